//! The rule for hosts that an untrusted caller names: HTTPS, directly, and only at public addresses.
//!
//! The resolver applies it to the addresses that a connection then uses, so a name cannot change in between. A proxy
//! would resolve the name itself, so none is used.

use std::net::IpAddr;

use url::{Host, Url};

/// The reason of a refused connection.
pub(super) const NOT_PUBLIC: &str = "only HTTPS to a public address, without a proxy, is allowed";

/// Returns false for another scheme, and for a host that is not public whatever DNS says.
pub fn is_public_url(url: &Url) -> bool {
    url.scheme() == "https"
        && match url.host() {
            Some(Host::Ipv4(address)) => is_public(address.into()),
            Some(Host::Ipv6(address)) => is_public(address.into()),
            Some(Host::Domain(_)) => !super::is_loopback(url),
            None => false,
        }
}

pub(super) fn is_public(address: IpAddr) -> bool {
    match super::policy::without_embedding(address) {
        IpAddr::V4(v4) => {
            // This network, carrier-grade NAT, protocol assignments, benchmarks, and multicast with all above it (RFC
            // 6890).
            let is_special = matches!(
                v4.octets(),
                [0 | 224.., ..] | [100, 64..128, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            !(is_special || v4.is_loopback() || v4.is_private() || v4.is_link_local())
        }
        IpAddr::V6(v6) => match v6.segments() {
            // Protocol assignments, such as Teredo.
            [0x2001, ..0x200, ..] => false,
            [first, ..] => (0x2000..0x4000).contains(&first),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_https_urls_pass() {
        let passes = |url: String| is_public_url(&url.parse().unwrap());
        let inner = "127.0.0.2 0.0.0.0 10.1.2.3 172.31.0.1 192.168.0.1 169.254.0.1 100.64.0.1 100.127.0.1 198.19.0.1 192.0.0.8
            224.0.0.1 255.255.255.255 2130706433 0x7f.1 localhost a.localhost [::] [::1] [fe80::1] [fd00::1] [fec0::1] [ff02::1]
            [::ffff:10.0.0.1] [::10.0.0.1] [64:ff9b::a00:1] [64:ff9b:1::1] [2002:7f00:1::] [2001::1]";
        for host in inner.split_whitespace() {
            assert!(!passes(format!("https://{host}")), "{host}");
        }
        for host in [
            "r.example:5000",
            "203.0.113.7",
            "172.32.0.1",
            "100.128.0.1",
            "[2001:db8::1]",
            "[64:ff9b::cb00:7107]",
        ] {
            assert!(
                passes(format!("https://{host}")) && !passes(format!("http://{host}")),
                "{host}"
            );
        }
    }
}

//! containerd's destination policy, from 2.4.4, 2.3.9 and 2.0.15 on.
//!
//! A host may send containerd only to public addresses and to those of its own class, and not from HTTPS to HTTP. Behind
//! a proxy, only the scheme counts. The ranges are those of its package `callscreen`.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::LazyLock;

use ipnet::IpNet;
use reqwest::Response;
use url::{Host, Url};

use super::{Http, is_loopback, slow_lookup};

/// The reason of a refused connection.
pub(super) const FORBIDDEN: &str = "containerd's destination policy does not let the registry lead there";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Class {
    Public,
    Private,
    Loopback,
    LinkLocal,
    CarrierNat,
    Metadata,
    Testing,
    Reserved,
}

/// The first range that has an address decides. All other addresses are public.
const RANGES: [(Class, &str); 8] = [
    (
        Class::Metadata,
        "169.254.169.254/32 169.254.169.252/32 169.254.170.2/32 169.254.170.23/32 169.254.0.23/32 169.254.42.42/32 \
         168.63.129.16/32 100.100.100.200/32 192.0.0.192/32 fd00:ec2::254/128 fd00:ec2::23/128 fd20:ce::254/128 \
         fd00:42::42/128 fd00:c1::a9fe:a9fe/128 fd00:a9fe:a9fe::1/128 fe80::a9fe:a9fe/128",
    ),
    (
        Class::Public,
        "192.0.0.9/32 192.0.0.10/32 2001:1::1/128 2001:1::2/127 2001:3::/32 2001:4:112::/48 2001:20::/28 2001:30::/28",
    ),
    (
        Class::Private,
        "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16 fc00::/7 fec0::/10",
    ),
    (Class::Loopback, "127.0.0.0/8 0.0.0.0/8 ::/127"),
    (Class::LinkLocal, "169.254.0.0/16 fe80::/10"),
    (Class::CarrierNat, "100.64.0.0/10"),
    (
        Class::Testing,
        "192.0.2.0/24 198.51.100.0/24 203.0.113.0/24 198.18.0.0/15 2001:db8::/32 3fff::/20 2001:2::/48",
    ),
    (
        Class::Reserved,
        "224.0.0.0/3 192.0.0.0/24 192.88.99.2/32 ff00::/8 2001::/23 100::/63 5f00::/16 64:ff9b:1::/48 ::/96 \
         ::ffff:0:0:0/96",
    ),
];

impl Class {
    fn of(address: IpAddr) -> Self {
        static NETWORKS: LazyLock<Vec<(IpNet, Class)>> = LazyLock::new(|| {
            let parse = |(class, ranges): (Class, &'static str)| {
                let networks = ranges.split(' ').map(|range| range.parse().expect("a network"));
                networks.map(move |network| (network, class))
            };
            RANGES.into_iter().flat_map(parse).collect()
        });
        let address = without_embedding(address);
        let found = NETWORKS.iter().find(|(network, _)| network.contains(&address));
        found.map_or(Self::Public, |(_, class)| *class)
    }
}

/// Returns the IPv4 address to which a mapped, NAT64 or 6to4 address leads, and any other as it is.
pub(super) fn without_embedding(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else { return address };
    match v6.segments() {
        [0, 0, 0, 0, 0, 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into()
        }
        _ => address,
    }
}

tokio::task_local! {
    static CURRENT: Policy;
}

/// Where one host may send containerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    own: Class,
    allows_http: bool,
}

impl Policy {
    /// That of a mirror on the node.
    pub const OF_MIRROR: Self = Self {
        own: Class::Loopback,
        allows_http: true,
    };

    fn new(host: &Url, address: Option<IpAddr>) -> Self {
        Self {
            own: address.map_or(Class::Public, Class::of),
            allows_http: host.scheme() == "http" || is_loopback(host),
        }
    }

    /// Runs `work`, whose requests fail if they go elsewhere.
    pub(crate) async fn apply<F: Future>(self, work: F) -> F::Output {
        CURRENT.scope(self, work).await
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(|policy| *policy).ok()
    }

    pub(super) fn admits(self, address: IpAddr) -> bool {
        [Class::Public, self.own].contains(&Class::of(address))
    }

    /// Returns false if the URL itself shows that it is forbidden.
    pub(super) fn admits_url(self, url: &Url, is_proxied: bool) -> bool {
        (self.allows_http || url.scheme() == "https") && (is_proxied || literal(url).is_none_or(|it| self.admits(it)))
    }
}

fn literal(url: &Url) -> Option<IpAddr> {
    match url.host()? {
        Host::Ipv4(address) => Some(address.into()),
        Host::Ipv6(address) => Some(address.into()),
        Host::Domain(_) => None,
    }
}

impl Http {
    /// Returns the policy of the host that has sent `response`.
    pub(crate) fn policy_behind(&self, response: &Response) -> Policy {
        let address = response.remote_addr().filter(|_| !self.is_proxied(response.url()));
        Policy::new(response.url(), address.map(|address| address.ip()))
    }

    /// Returns the policy of a host; none if DNS has no prompt answer for it.
    pub async fn policy_of(&self, host: &Url) -> Option<Policy> {
        let addresses = self.direct_addresses(host).await?;
        // A host with both families may answer from its private address.
        let address = addresses.into_iter().max_by_key(|it| Class::of(*it) != Class::Public);
        Some(Policy::new(host, address))
    }

    /// Returns whether containerd would go to `url` under a policy; none if DNS has no prompt answer for it.
    pub async fn is_admitted(&self, policy: Policy, url: &Url) -> Option<bool> {
        let addresses = self.direct_addresses(url).await?;
        let has_way = addresses.is_empty() || addresses.iter().any(|address| policy.admits(*address));
        Some(has_way && policy.admits_url(url, self.is_proxied(url)))
    }

    /// The list is empty for a host behind a proxy.
    async fn direct_addresses(&self, url: &Url) -> Option<Vec<IpAddr>> {
        if self.is_proxied(url) {
            return Some(Vec::new());
        }
        if let Some(address) = literal(url) {
            return Some(vec![address]);
        }
        // The request that follows reports why a lookup fails.
        let found = slow_lookup::look_up_briefly(url.domain()?).await.ok()?;
        Some(found.iter().map(|address| address.ip()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_leads_to_public_addresses_and_to_its_own_class() {
        for (from, to, is_admitted) in [
            ("https://10.0.0.1", "https://192.168.0.1", true),
            ("https://10.0.0.1", "https://[fd12::1]", true),
            ("https://10.0.0.1", "https://8.8.8.8", true),
            ("https://10.0.0.1", "http://10.0.0.1", false),
            ("https://10.0.0.1", "https://100.64.0.1", false),
            ("https://10.0.0.1", "https://[fd00:ec2::254]", false),
            ("https://8.8.8.8", "https://[64:ff9b::a00:1]", false),
            ("https://8.8.8.8", "https://168.63.129.16", false),
            ("https://8.8.8.8", "https://203.0.113.7", false),
            ("https://8.8.8.8", "https://192.0.0.9", true),
            ("http://127.0.0.1:4001", "https://10.0.0.1", false),
            ("https://127.0.0.1:5000", "http://[::1]", true),
        ] {
            let from = from.parse().unwrap();
            let policy = Policy::new(&from, literal(&from));
            assert_eq!(
                policy.admits_url(&to.parse().unwrap(), false),
                is_admitted,
                "{from} {to}"
            );
        }
    }

    #[test]
    fn only_the_scheme_counts_behind_a_proxy() {
        let policy = Policy::new(&"https://r.example".parse().unwrap(), None);
        assert!(policy.admits_url(&"https://10.0.0.1".parse().unwrap(), true));
        assert!(!policy.admits_url(&"http://8.8.8.8".parse().unwrap(), true));
    }
}

//! DNS resolution and the order in which addresses are tried.
//!
//! The system resolver is called for every connection unless it is slow, so DNS changes are followed. The first of
//! several addresses may be dead: the HTTP library tries those of one family in turn within the connect timeout, and
//! starts the other family in parallel after 300 ms. This module rotates the addresses, so that each connection starts
//! with another one.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use super::policy::{FORBIDDEN, Policy};
use super::public::{NOT_PUBLIC, is_public};
use super::slow_lookup;

pub(super) const TO_LOOPBACK: &str =
    "another machine has redirected or linked to this one's loopback, which is blocked";

/// The addresses that a client may connect to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Reach {
    /// All addresses.
    #[default]
    Everywhere,
    /// All but link-local addresses, in any notation: cloud metadata services there expose the node's credentials, and
    /// a DNS name or a redirect could steer a proxy to them (SSRF).
    NotLinkLocal,
}

impl Reach {
    /// Returns whether `address` is allowed.
    pub fn covers(self, address: IpAddr) -> bool {
        self == Self::Everywhere || !is_link_local(address)
    }

    /// Returns false if the host of `url` is a blocked IP address; names are checked when they are resolved.
    pub fn covers_url(self, url: &Url) -> bool {
        match url.host() {
            Some(url::Host::Ipv4(address)) => self.covers(address.into()),
            Some(url::Host::Ipv6(address)) => self.covers(address.into()),
            Some(url::Host::Domain(_)) | None => true,
        }
    }
}

/// Whether a connection to `address` arrives on loopback.
pub(super) fn is_this_machine(address: IpAddr) -> bool {
    address.to_canonical().is_loopback() || address.to_canonical().is_unspecified()
}

/// The same for a URL, without DNS.
pub(super) fn names_this_machine(url: &Url) -> bool {
    let address = url
        .host_str()
        .and_then(|host| host.trim_matches(['[', ']']).parse().ok());
    super::is_loopback(url) || address.is_some_and(is_this_machine)
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => {
            v6.is_unicast_link_local()
                || v6
                    .to_ipv4_mapped()
                    .or_else(|| v6.to_ipv4())
                    .is_some_and(|v4| v4.is_link_local())
        }
    }
}

/// The system resolver, with round-robin within each address family.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    pub(super) turn: Arc<AtomicUsize>,
    pub(super) reach: Reach,
    pub(super) is_public_only: bool,
    pub(super) is_remote_only: bool,
    pub(super) is_for_proxy: bool,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let reach = self.reach;
        let is_public_only = self.is_public_only;
        let is_remote_only = self.is_remote_only;
        let policy = Policy::current().filter(|_| !self.is_for_proxy);
        Box::pin(async move {
            let mut all: Vec<SocketAddr> = slow_lookup::look_up_briefly(name.as_str()).await?;
            if let Some(policy) = policy {
                all.retain(|found| policy.admits(found.ip()));
                if all.is_empty() {
                    return Err(FORBIDDEN.into());
                }
            }
            if is_remote_only && all.iter().any(|found| is_this_machine(found.ip())) {
                return Err(TO_LOOPBACK.into());
            }
            let is_allowed = |address| reach.covers(address) && (!is_public_only || is_public(address));
            let found: Vec<SocketAddr> = all.iter().copied().filter(|found| is_allowed(found.ip())).collect();
            if found.is_empty() && is_public_only {
                return Err(NOT_PUBLIC.into());
            }
            if found.is_empty() && !all.is_empty() {
                return Err(format!("`{}` has link-local addresses only, which are blocked", name.as_str()).into());
            }
            Ok(Box::new(rotated(found, turn).into_iter()) as Addrs)
        })
    }
}

/// Rotates the addresses of each family. The first family stays first: the other one is tried after 300 ms anyway.
fn rotated(addresses: Vec<SocketAddr>, turn: usize) -> Vec<SocketAddr> {
    let first_is_v4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (mut first, mut second): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv4() == first_is_v4);
    for family in [&mut first, &mut second] {
        if !family.is_empty() {
            let by = turn % family.len();
            family.rotate_left(by);
        }
    }
    first.append(&mut second);
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_rotate_within_family() {
        let addresses =
            |texts: &[&str]| -> Vec<SocketAddr> { texts.iter().map(|text| text.parse().unwrap()).collect() };
        let found = addresses(&["[::1]:0", "10.0.0.1:0", "[::2]:0", "10.0.0.2:0", "10.0.0.3:0"]);
        let expected = addresses(&["[::2]:0", "[::1]:0", "10.0.0.2:0", "10.0.0.3:0", "10.0.0.1:0"]);
        assert_eq!(rotated(found, 1), expected);
        assert!(rotated(Vec::new(), 7).is_empty());
    }

    #[test]
    fn link_local_detected_in_every_notation() {
        for text in ["169.254.169.254", "fe80::1", "::ffff:169.254.169.254", "::169.254.1.1"] {
            assert!(!Reach::NotLinkLocal.covers(text.parse().unwrap()), "{text}");
            assert!(Reach::Everywhere.covers(text.parse().unwrap()), "{text}");
        }
        for text in ["127.0.0.1", "10.0.0.1", "::1", "2001:db8::1", "170.254.1.1"] {
            assert!(Reach::NotLinkLocal.covers(text.parse().unwrap()), "{text}");
        }
        for url in ["http://169.254.169.254/x", "http://[fe80::1]/", "http://2852039166/"] {
            assert!(!Reach::NotLinkLocal.covers_url(&Url::parse(url).unwrap()), "{url}");
        }
    }
}

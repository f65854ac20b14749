//! Peer discovery: static seeds, DNS names that are resolved periodically, and mDNS.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

use super::address::canonical;
use super::mdns::Mdns;

/// Addresses tried per round.
pub(crate) const MAX_CANDIDATES: usize = 8;
/// Targets resolved per SRV name.
const MAX_SRV_TARGETS: usize = 32;
/// Timeout for resolving one seed.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);

/// The default peer port.
pub(crate) const PORT: u16 = 4011;

/// Sources of peer addresses.
#[derive(Debug)]
pub(super) struct Discovery {
    /// `host[:port]`, each one member or a name with many, and names of SRV records.
    seeds: Vec<String>,
    /// For SRV names. Recreated after a failure: the DNS configuration may appear with the network.
    resolver: Option<TokioResolver>,
    /// Present if `swarm.mdns` is on.
    mdns: Option<Mdns>,
}

impl Discovery {
    /// Uses the system's DNS configuration to resolve `seeds`.
    pub(crate) fn new(seeds: Vec<String>, mdns: Option<Mdns>) -> Self {
        Self {
            seeds,
            resolver: None,
            mdns,
        }
    }

    /// Waits until mDNS finds a new peer; never returns without mDNS.
    pub(crate) async fn changed(&self) {
        match &self.mdns {
            Some(mdns) => mdns.changed().await,
            None => std::future::pending().await,
        }
    }

    /// Returns the addresses of the seeds and those found by mDNS, and a message for each seed that does not resolve.
    pub(crate) async fn addresses(&mut self) -> (Vec<SocketAddr>, Vec<String>) {
        let mut failures = Vec::new();
        if self.resolver.is_none() && self.seeds.iter().any(|seed| is_service(seed)) {
            match TokioResolver::builder_tokio().and_then(|builder| builder.build()) {
                Ok(resolver) => self.resolver = Some(resolver),
                Err(error) => failures.push(format!(
                    "SRV records in swarm.seeds cannot be looked up: {error}; check /etc/resolv.conf"
                )),
            }
        }

        let mut all: BTreeSet<SocketAddr> = self.mdns.iter().flat_map(Mdns::addresses).collect();
        let lookups = self
            .seeds
            .iter()
            .map(|seed| tokio::time::timeout(DNS_TIMEOUT, self.look_up(seed)));
        for (seed, found) in self.seeds.iter().zip(futures::future::join_all(lookups).await) {
            let reason = match found {
                Ok(Ok(found)) if found.is_empty() => "no address".to_owned(),
                Ok(Ok(found)) => {
                    all.extend(found.into_iter().map(canonical));
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no answer within {DNS_TIMEOUT:?}"),
            };
            failures.push(format!(
                "seed `{seed}` does not resolve: {reason}; check swarm.seeds and DNS"
            ));
        }

        // The next round builds a new resolver, and so picks up a changed /etc/resolv.conf.
        if !failures.is_empty() {
            self.resolver = None;
        }
        (all.into_iter().collect(), failures)
    }

    async fn look_up(&self, seed: &str) -> io::Result<Vec<SocketAddr>> {
        let mut found = Vec::new();
        match &self.resolver {
            Some(resolver) if is_service(seed) => {
                let answer = resolver.srv_lookup(seed).await.map_err(io::Error::other)?;
                let records = answer.answers().iter().filter_map(|record| match &record.data {
                    RData::SRV(service) => Some((service.target.clone(), service.port)),
                    _ => None,
                });
                // Any member will do, so priorities and weights are ignored.
                for (target, port) in records.take(MAX_SRV_TARGETS) {
                    match resolver.lookup_ip(target.clone()).await {
                        Ok(addresses) => found.extend(addresses.iter().map(|ip| SocketAddr::new(ip, port))),
                        Err(error) => {
                            tracing::debug!(seed, %target, %error, "DNS lookup failed for an SRV target");
                        }
                    }
                }
            }
            _ => found.extend(tokio::net::lookup_host(with_port(seed)).await?),
        }
        Ok(found)
    }
}

/// Whether a seed names SRV records, as `_service._protocol.domain` does.
fn is_service(seed: &str) -> bool {
    seed.starts_with('_')
}

/// Appends the default port if the seed has none.
fn with_port(seed: &str) -> String {
    let has_port = match seed.rsplit_once(':') {
        Some((host, port)) => port.parse::<u16>().is_ok() && (!host.contains(':') || host.ends_with(']')),
        None => false,
    };
    match seed.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{PORT}"),
        Err(_) if has_port => seed.to_owned(),
        Err(_) => format!("{seed}:{PORT}"),
    }
}

#[cfg(test)]
mod tests {
    mod dns;

    use hickory_resolver::config::{NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;

    use self::dns::{Record, answer};
    use super::*;

    #[test]
    fn seed_port_is_optional() {
        for (seed, full) in [
            ("10.0.0.2", "10.0.0.2:4011"),
            ("10.0.0.2:5", "10.0.0.2:5"),
            ("node.example", "node.example:4011"),
            ("fd00::2", "[fd00::2]:4011"),
            ("[fd00::2]", "[fd00::2]:4011"),
            ("[fd00::2]:5", "[fd00::2]:5"),
        ] {
            assert_eq!(with_port(seed), full);
        }
    }

    #[tokio::test]
    async fn unresolvable_seed_does_not_hide_others() {
        let seeds = vec!["no.such.name.invalid".into(), "127.0.0.1:7".into()];
        let (found, failures) = Discovery::new(seeds, None).addresses().await;
        assert_eq!(found, [SocketAddr::from(([127, 0, 0, 1], 7))]);
        assert!(matches!(&failures[..], [only] if only.contains("`no.such.name.invalid` does not resolve")));
    }

    async fn serve_names(records: Vec<Record>) -> SocketAddr {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut packet = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut packet).await {
                let _ = socket
                    .send_to(&answer(&packet[..length], &records).unwrap(), from)
                    .await;
            }
        });
        address
    }

    #[tokio::test]
    async fn srv_records_give_hosts_and_ports() {
        let service = "_swarm._tcp.nodes.example";
        let dns = serve_names(vec![
            Record::service(service, 5000, "a.nodes.example"),
            Record::service(service, 5001, "b.nodes.example"),
            Record::address("a.nodes.example", [10, 0, 0, 1].into()),
            Record::address("b.nodes.example", [10, 0, 0, 2].into()),
        ])
        .await;
        let mut server = NameServerConfig::udp(dns.ip());
        server
            .connections
            .iter_mut()
            .for_each(|connection| connection.port = dns.port());
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
        let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
            .build()
            .unwrap();
        let seeds = vec![service.into(), "_other._tcp.nodes.example".into()];
        let (found, _) = Discovery {
            seeds,
            resolver: Some(resolver),
            mdns: None,
        }
        .addresses()
        .await;
        assert_eq!(
            found,
            [
                SocketAddr::from(([10, 0, 0, 1], 5000)),
                SocketAddr::from(([10, 0, 0, 2], 5001))
            ]
        );
    }
}

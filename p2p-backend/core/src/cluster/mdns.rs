//! Discovery on the local link (mDNS, RFC 6762 and 6763). Results are unauthenticated hints, each costing one dial.
//!
//! Each node announces `_shoal._tcp.local.` with its advertised address and the cluster key's fingerprint, so that two
//! clusters on one link do not dial each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use mdns_sd::{IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use nydus_host::sync::lock;
use tokio::sync::Notify;

use super::key::{ClusterKeys, Fingerprint};
use super::peer::Peer;

const SERVICE: &str = "_shoal._tcp.local.";
/// The property with the fingerprint.
const KEY: &str = "key";
/// Bounds memory: any host on the link can announce any number of peers.
const MAX_PEERS: usize = 256;

/// Announces this node and browses for peers until dropped.
#[derive(derive_more::Debug)]
#[debug("Mdns(name: {name:?}, heard: {peers:?})")]
pub(super) struct Mdns {
    daemon: ServiceDaemon,
    name: String,
    peers: Arc<DiscoveredPeers>,
}

#[derive(Debug, Default)]
struct DiscoveredPeers {
    found: Mutex<BTreeMap<String, SocketAddr>>,
    changed: Notify,
}

impl DiscoveredPeers {
    fn found(&self) -> MutexGuard<'_, BTreeMap<String, SocketAddr>> {
        lock(&self.found)
    }

    fn handle(&self, event: ServiceEvent, keys: &ClusterKeys, own: &str) {
        match event {
            ServiceEvent::ServiceResolved(service) if service.fullname != own => {
                let Some(address) = member(&service, keys) else { return };
                let mut found = self.found();
                if found.len() >= MAX_PEERS && !found.contains_key(&service.fullname) {
                    return tracing::debug!(%address, "mDNS peer limit of {MAX_PEERS} reached, announcement ignored");
                }
                if found.insert(service.fullname.clone(), address) != Some(address) {
                    tracing::debug!(%address, "peer discovered by mDNS");
                    self.changed.notify_one();
                }
            }
            ServiceEvent::ServiceRemoved(_, name) => drop(self.found().remove(&name)),
            _ => {}
        }
    }
}

/// Returns the announced address if the fingerprint matches this cluster.
fn member(service: &ResolvedService, keys: &ClusterKeys) -> Option<SocketAddr> {
    let mut fingerprint = [0; 4];
    hex::decode_to_slice(service.txt_properties.get_property_val_str(KEY)?, &mut fingerprint).ok()?;
    keys.find(Fingerprint(fingerprint))?;
    // IPv4 first, loopback last.
    let ip = service
        .addresses
        .iter()
        .map(|ip| ip.to_ip_addr())
        .min_by_key(|ip| (ip.is_loopback(), *ip))?;
    Some(SocketAddr::new(ip, service.port))
}

impl Mdns {
    /// Announces `peer` at `address` (at each interface's address if unspecified) and starts browsing. A specific
    /// `listen` address restricts both to its interface.
    pub(crate) fn start(
        peer: Peer,
        address: SocketAddr,
        listen: SocketAddr,
        keys: ClusterKeys,
    ) -> Result<Self, mdns_sd::Error> {
        let daemon = ServiceDaemon::new()?;
        if !listen.ip().is_unspecified() {
            daemon.disable_interface(IfKind::All)?;
            daemon.enable_interface(IfKind::Addr(listen.ip()))?;
        }

        let name = peer.to_string();
        let host = format!("{name}.local.");
        // The key's fingerprint lets nodes ignore other clusters on the same network.
        let fingerprint = keys.own().fingerprint().to_string();
        let properties = &[(KEY, fingerprint)][..];
        let service = if address.ip().is_unspecified() {
            ServiceInfo::new(SERVICE, &name, &host, "", address.port(), properties)?.enable_addr_auto()
        } else {
            ServiceInfo::new(SERVICE, &name, &host, address.ip(), address.port(), properties)?
        };
        let name = service.get_fullname().to_owned();
        daemon.register(service)?;

        let peers = Arc::new(DiscoveredPeers::default());
        tokio::spawn(listen_to(daemon.browse(SERVICE)?, peers.clone(), keys, name.clone()));
        Ok(Self { daemon, name, peers })
    }

    /// Returns the announced addresses.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.peers.found().values().copied().collect()
    }

    /// Waits until a new peer is discovered.
    pub(crate) async fn changed(&self) {
        self.peers.changed.notified().await;
    }
}

async fn listen_to(events: Receiver<ServiceEvent>, peers: Arc<DiscoveredPeers>, keys: ClusterKeys, own: String) {
    // It ends with the daemon.
    while let Ok(event) = events.recv_async().await {
        peers.handle(event, &keys, &own);
    }
}

impl Drop for Mdns {
    fn drop(&mut self) {
        // If this fails, the record expires by its TTL.
        let _ = self.daemon.unregister(&self.name);
        let _ = self.daemon.shutdown();
    }
}

#[cfg(test)]
mod tests {
    use super::super::key::ClusterKey;
    use super::*;

    fn resolved(name: u16, port: u16, key: &str) -> ServiceEvent {
        let service = ServiceInfo::new(
            SERVICE,
            &format!("node{name}"),
            "host.local.",
            "10.0.0.7",
            port,
            &[(KEY, key)][..],
        );
        ServiceEvent::ServiceResolved(Box::new(service.unwrap().as_resolved_service()))
    }

    #[test]
    fn peers_are_filtered_by_key_and_bounded() {
        let ours = ClusterKeys::from(ClusterKey::new([1; 32]));
        let other = ClusterKey::new([2; 32]);
        let key = ours.own().fingerprint().to_string();
        let peers = DiscoveredPeers::default();
        peers.handle(resolved(1, 4011, &key), &ours, "me");
        peers.handle(resolved(2, 4012, &other.fingerprint().to_string()), &ours, "me");
        peers.handle(resolved(3, 4013, "no fingerprint"), &ours, "me");
        peers.handle(resolved(4, 4014, &key), &ours, &format!("node4.{SERVICE}"));
        let all: Vec<SocketAddr> = peers.found().values().copied().collect();
        assert_eq!(
            all,
            [SocketAddr::from(([10, 0, 0, 7], 4011))],
            "not another cluster's, nor ourselves"
        );
        peers.handle(
            ServiceEvent::ServiceRemoved(SERVICE.into(), format!("node1.{SERVICE}")),
            &ours,
            "me",
        );
        assert!(peers.found().is_empty());
        for name in 0..2 * MAX_PEERS as u16 {
            peers.handle(resolved(name, 4011, &key), &ours, "me");
        }
        assert_eq!(peers.found().len(), MAX_PEERS);
    }
}

//! Members that tell the local link where they are (mDNS, RFC 6762 and 6763): a hint that costs a try, and proves nothing.
//!
//! Each node announces one service, `_shoal._tcp.local.`, at the address that members are told, with the fingerprint of its cluster's
//! key, so that two clusters on one link do not try each other.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mdns_sd::{IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio::sync::Notify;

use super::key::{ClusterKeys, Fingerprint};
use super::peer::Peer;

const SERVICE: &str = "_shoal._tcp.local.";
/// The property with the fingerprint.
const KEY: &str = "key";
/// Members that are remembered: anybody on the link can announce as many as it likes.
const MOST: usize = 256;

/// Announces this node, and hears of others, until it is dropped.
pub(super) struct Mdns {
    daemon: ServiceDaemon,
    name: String,
    heard: Arc<Heard>,
}

/// What was heard.
#[derive(Debug, Default)]
struct Heard {
    found: Mutex<BTreeMap<String, SocketAddr>>,
    news: Notify,
}

impl Heard {
    fn found(&self) -> MutexGuard<'_, BTreeMap<String, SocketAddr>> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn hear(&self, event: ServiceEvent, keys: &ClusterKeys, own: &str) {
        match event {
            ServiceEvent::ServiceResolved(service) if service.fullname != own => {
                let Some(address) = member(&service, keys) else { return };
                let mut found = self.found();
                if found.len() >= MOST && !found.contains_key(&service.fullname) {
                    return tracing::debug!(%address, "{MOST} members were heard of by mDNS; further ones are left out");
                }
                if found.insert(service.fullname.clone(), address) != Some(address) {
                    tracing::debug!(%address, "heard of a member by mDNS");
                    self.news.notify_one();
                }
            }
            ServiceEvent::ServiceRemoved(_, name) => drop(self.found().remove(&name)),
            _ => {}
        }
    }
}

/// Returns where a member of our cluster says that it is.
fn member(service: &ResolvedService, keys: &ClusterKeys) -> Option<SocketAddr> {
    let mut fingerprint = [0; 4];
    hex::decode_to_slice(service.txt_properties.get_property_val_str(KEY)?, &mut fingerprint).ok()?;
    keys.find(Fingerprint(fingerprint))?;
    // IPv4 first, and what is on this machine last.
    let ip = service.addresses.iter().map(|ip| ip.to_ip_addr()).min_by_key(|ip| (ip.is_loopback(), *ip))?;
    Some(SocketAddr::new(ip, service.port))
}

impl Mdns {
    /// Announces that `peer` is at `address`, or, if that names none, at the one that each interface has, and begins to listen; on
    /// the interface of `listen` only, if that is one address.
    pub(super) fn start(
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
        let fingerprint = keys.own().fingerprint().to_string();
        let properties = &[(KEY, fingerprint)][..];
        let service = if address.ip().is_unspecified() {
            ServiceInfo::new(SERVICE, &name, &host, "", address.port(), properties)?.enable_addr_auto()
        } else {
            ServiceInfo::new(SERVICE, &name, &host, address.ip(), address.port(), properties)?
        };
        let name = service.get_fullname().to_owned();
        daemon.register(service)?;
        let heard = Arc::new(Heard::default());
        tokio::spawn(listen_to(daemon.browse(SERVICE)?, heard.clone(), keys, name.clone()));
        Ok(Self { daemon, name, heard })
    }

    /// Returns where members say that they are.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.heard.found().values().copied().collect()
    }

    /// Waits until another one is heard of.
    pub(super) async fn news(&self) {
        self.heard.news.notified().await;
    }
}

async fn listen_to(events: Receiver<ServiceEvent>, heard: Arc<Heard>, keys: ClusterKeys, own: String) {
    // It ends with the daemon.
    while let Ok(event) = events.recv_async().await {
        heard.hear(event, &keys, &own);
    }
}

impl std::fmt::Debug for Mdns {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mdns").field("name", &self.name).field("heard", &self.heard).finish_non_exhaustive()
    }
}

impl Drop for Mdns {
    fn drop(&mut self) {
        // Others forget it in a while even if it cannot be said.
        let _ = self.daemon.unregister(&self.name);
        let _ = self.daemon.shutdown();
    }
}

#[cfg(test)]
mod tests {
    use super::super::key::ClusterKey;
    use super::*;

    fn resolved(name: u16, port: u16, key: &str) -> ServiceEvent {
        let service =
            ServiceInfo::new(SERVICE, &format!("node{name}"), "host.local.", "10.0.0.7", port, &[(KEY, key)][..]);
        ServiceEvent::ServiceResolved(Box::new(service.unwrap().as_resolved_service()))
    }

    #[test]
    fn members_of_this_cluster_are_heard_and_leave_and_nobody_fills_the_memory() {
        let (ours, other) = (ClusterKeys::from(ClusterKey::new([1; 32])), ClusterKey::new([2; 32]));
        let key = ours.own().fingerprint().to_string();
        let heard = Heard::default();
        heard.hear(resolved(1, 4011, &key), &ours, "me");
        heard.hear(resolved(2, 4012, &other.fingerprint().to_string()), &ours, "me");
        heard.hear(resolved(3, 4013, "no fingerprint"), &ours, "me");
        heard.hear(resolved(4, 4014, &key), &ours, &format!("node4.{SERVICE}"));
        let all: Vec<SocketAddr> = heard.found().values().copied().collect();
        assert_eq!(all, [SocketAddr::from(([10, 0, 0, 7], 4011))], "not another cluster's, nor ourselves");
        heard.hear(ServiceEvent::ServiceRemoved(SERVICE.into(), format!("node1.{SERVICE}")), &ours, "me");
        assert!(heard.found().is_empty());
        for name in 0..2 * MOST as u16 {
            heard.hear(resolved(name, 4011, &key), &ours, "me");
        }
        assert_eq!(heard.found().len(), MOST);
    }
}

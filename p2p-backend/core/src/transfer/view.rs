//! The scheduler's view of the cluster membership.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use nydus_scheduler::port::Event;
use nydus_scheduler::{Peer, Time, View, Zone};
use tokio::sync::watch;

use super::Driver;
use crate::cluster::Table;
use crate::cluster::member::{Member, Standing};
use crate::peers::find;

/// Changes within this interval are coalesced.
const COALESCE_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the number that all nodes give to a zone.
fn zone(name: &str) -> Zone {
    let hash = blake3::derive_key("shoal swarm: number of a zone", name.as_bytes());
    Zone(u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]))
}

/// Logs the peers that are ready in `table` and not in `other`, in one line however many they are.
fn log_changes(event: &str, table: &Table, other: &Table, me: Peer) {
    let is_ready = |member: &Member| member.standing == Standing::Ready && member.peer() != me;
    let mut changed = table
        .iter()
        .filter(|member| is_ready(member) && !find(other, &member.peer()).as_ref().is_some_and(is_ready));
    if let Some(first) = changed.next() {
        tracing::info!(peer = %first.peer(), address = %first.address, others = changed.count(), "{event}");
    }
}

/// Sends the scheduler a new view whenever the membership changes.
pub(super) async fn watch_members(driver: Arc<Driver>, mut table: watch::Receiver<Table>) {
    // This records since when each member has been ready, by the local clock. A restart begins that time anew.
    let mut since: HashMap<(Peer, u32), Time> = HashMap::new();
    let mut view = Arc::new(View::default());
    let mut before = Table::default();
    loop {
        let now = driver.now();
        let members = table.borrow_and_update().clone();
        let is_alone = members.len() == 1;
        let has_ready = members.iter().any(|member| member.standing == Standing::Ready);
        since.retain(|(peer, boot), _| find(&members, peer).is_some_and(|member| member.boot == *boot));
        let member = |member: &Member| {
            let home = member.standing == Standing::Ready;
            let since = if home {
                *since.entry((member.peer(), member.boot)).or_insert(now)
            } else {
                now
            };
            nydus_scheduler::Member {
                peer: member.peer(),
                zone: zone(&member.zone),
                since,
                home,
            }
        };
        view = Arc::new(view.next(members.iter().map(member).collect(), now));
        driver.peers.set_view(view.clone());
        // A new member becomes eligible as a home node after a few seconds, which changes the view too.
        let settles = view.settles(now);

        if let Some(node) = driver.peers.node() {
            // This closes the pooled connections to former members.
            node.forget(&members);
            let me = node.identity().peer();
            log_changes("peer joined", &members, &before, me);
            log_changes("peer left", &before, &members, me);
            before = members.clone();
        }
        let ready = members
            .iter()
            .filter(|member| member.standing == Standing::Ready)
            .count();
        // An empty member list before discovery starts does not mean that the node is alone.
        if !is_alone || has_ready {
            driver.feed(Event::View(view.clone()));
        }
        driver.metrics.members.set(i64::try_from(ready).unwrap_or(i64::MAX));

        let settled = async {
            match settles {
                Some(at) => tokio::time::sleep(at.since(now) + Duration::from_millis(1)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = table.changed() => {
                if changed.is_err() {
                    return;
                }
                tokio::time::sleep(COALESCE_INTERVAL).await;
            }
            () = settled => {}
        }
    }
}

//! Finds the nodes that an operator names. Gossip carries no host names, so each member is asked for its own.

use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use nydus_backend_core::cluster::member::Member;
use nydus_backend_core::orders::{Answer, ORDER, Order};
use nydus_backend_core::peers::{Peers, host_name};

use crate::collections::Error;

/// Members that are asked at once, and how long each may take.
const CONCURRENCY: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(5);
/// Names in an error.
const MAX_SHOWN: usize = 20;

/// Kubernetes may know a node by its full name while its host name is short, or the reverse.
fn is_called(typed: &str, host: &str, address: Option<IpAddr>) -> bool {
    if let Ok(typed) = typed.parse::<IpAddr>() {
        return Some(typed) == address;
    }
    let begins = |full: &str, short: &str| {
        full.split('.')
            .next()
            .is_some_and(|first| first.eq_ignore_ascii_case(short))
    };
    typed.eq_ignore_ascii_case(host) || begins(typed, host) || begins(host, typed)
}

/// Every answer to an order has the name, and an empty order costs nothing.
async fn host_of(peers: &Peers, member: &Member) -> Option<String> {
    let order = serde_json::to_vec(&Order::default()).ok()?;
    let answer = peers.ask(member.peer(), ORDER, order.into(), TIMEOUT).await?;
    Some(serde_json::from_slice::<Answer>(&answer).ok()?.name)
}

/// Keeps the named ones of `others`, and returns whether this node is named. Fails for a name that no node has.
pub(super) async fn retain(
    peers: &Peers,
    names: &[String],
    own: Option<&Member>,
    others: &mut Vec<Member>,
) -> Result<bool, Error> {
    // Gossip carries no host names, so each member is asked for its own.
    let ask = |member: Member| async move {
        (
            host_of(peers, &member)
                .await
                .unwrap_or_else(|| member.address.ip().to_string()),
            Some(member.address.ip()),
        )
    };
    let mut nodes: Vec<_> = futures::stream::iter(others.clone())
        .map(ask)
        .buffered(CONCURRENCY)
        .collect()
        .await;
    nodes.push((host_name(), own.map(|own| own.address.ip())));

    let is_unknown = |typed: &&String| !nodes.iter().any(|(host, address)| is_called(typed, host, *address));
    if let Some(unknown) = names.iter().find(is_unknown) {
        let known = Vec::from_iter(nodes.iter().take(MAX_SHOWN).map(|(host, _)| host));
        return Err(Error::Invalid(format!(
            "no node that answers has the host name or address {unknown:?}; the cluster has {}, such as {known:?}",
            nodes.len()
        )));
    }

    // `nodes` has the order of `others`, with this node last.
    let mut verdicts = nodes
        .iter()
        .map(|(host, address)| names.iter().any(|typed| is_called(typed, host, *address)));
    others.retain(|_| verdicts.next() == Some(true));
    Ok(verdicts.next() == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_goes_by_its_short_name_its_full_name_and_its_address() {
        for (typed, host, expected) in [
            ("GPU-1", "gpu-1", true),
            ("ip-1.ec2.internal", "ip-1", true),
            ("ip-1", "ip-1.ec2.internal", true),
            ("10.0.0.1", "gpu-1", true),
            ("10.0.0.2", "10", false),
            ("gpu-1", "gpu-10", false),
            ("a.west", "a.east", false),
        ] {
            assert_eq!(
                is_called(typed, host, "10.0.0.1".parse().ok()),
                expected,
                "{typed} {host}"
            );
        }
    }
}

//! Holds back prefetch and pulls of whole blobs while the node's cluster is forming. Lazy reads pass.

use std::ops::Range;
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_scheduler::protocol::Urgency;
use tokio::sync::watch;

use super::context::FetchContext;
use crate::cache::store::Pin;
use crate::cluster::{Formed, Node};
use crate::peers::Peers;

/// The pieces that lazy reads have wanted while the cluster was forming.
type Demands = Vec<(Digest, Range<u64>)>;

#[derive(Debug)]
pub(super) struct StartGate {
    peers: Arc<Peers>,
    demands: watch::Sender<Demands>,
}

impl StartGate {
    pub(crate) fn new(peers: &Arc<Peers>) -> Self {
        Self {
            peers: peers.clone(),
            demands: watch::Sender::default(),
        }
    }

    fn pending(&self) -> Option<&Formed> {
        self.peers
            .node()
            .map(Node::formed)
            .filter(|formed| !formed.is_reached())
    }

    /// Whether a caller may not fetch yet.
    pub(crate) fn holds(&self, context: &FetchContext) -> bool {
        can_wait(context) && self.pending().is_some()
    }

    /// Returns when it holds no caller any more.
    pub(crate) async fn opened(&self) {
        if let Some(formed) = self.pending() {
            formed.wait().await;
        }
    }

    /// Returns when a caller may fetch these pieces. Cancel-safe.
    pub(crate) async fn pass(&self, context: &FetchContext, pin: &Pin, pieces: Range<u64>) {
        let Some(formed) = self.pending() else { return };
        if !can_wait(context) {
            return self.demands.send_modify(|demands| demands.push((pin.digest(), pieces)));
        }
        if pin.next_absent(pieces.start).is_none_or(|absent| absent >= pieces.end) {
            return;
        }
        let overlaps = |(digest, other): &(Digest, Range<u64>)| {
            *digest == pin.digest() && other.start < pieces.end && pieces.start < other.end
        };
        let mut demands = self.demands.subscribe();
        tokio::select! {
            () = formed.wait() => {}
            // nydusd's reader waits for the response to that prefetch.
            _ = demands.wait_for(|demands| demands.iter().any(overlaps)), if !context.whole => {}
        }
    }
}

fn can_wait(context: &FetchContext) -> bool {
    let is_pull = context.whole && !context.verifies;
    (is_pull || context.urgency == Urgency::Prefetch) && !context.no_peer
}

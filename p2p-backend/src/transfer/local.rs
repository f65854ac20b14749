//! What collections need of the driver besides reads: blobs that come from a local caller, signatures, and requests to members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use nydus_rafs::Digest;
use nydus_scheduler::{Object, Peer};

use super::Driver;
use super::view::find;
use crate::cache::inflight::FetchGroup;
use crate::cache::pieces::PieceSource;
use crate::cache::store::Pin;
use crate::cluster::member::{Member, Standing};
use crate::cluster::{DocumentRequest, RequestError, SignedAttestation, Table};

/// For a peer's answer to [`DocumentRequest::Keep`], which does not wait for its download.
const KEEP_TIMEOUT: Duration = Duration::from_secs(5);
/// No piece has this number, so a signature of sums is no attestation.
const WHOLE: u32 = u32::MAX;

/// Why a member has not answered; completes "it".
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unanswered {
    #[error("runs an older release")]
    Older,
    #[error("has left the cluster, or is down")]
    Gone,
    #[error("cannot be reached: {0}")]
    Failed(RequestError),
}

/// Answers one kind of [`DocumentRequest`].
pub(crate) trait Responder: std::fmt::Debug + Send + Sync {
    fn asked(self: Arc<Self>, request: Bytes) -> BoxFuture<'static, Option<Bytes>>;
}

impl Driver {
    /// Runs blocking work, which a stop waits for.
    pub(crate) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.tasks.spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Stores a piece unless it is cached or in flight. Returns false if there is no room. Blocks.
    pub(crate) fn insert(&self, pin: &Pin, piece: u64, bytes: &Bytes) -> io::Result<bool> {
        let (mut claims, _wanted) = pin.blob().claim(piece..piece + 1, &FetchGroup::new([0; 32], false));
        let Some(claim) = claims.pop() else { return Ok(true) };
        if !claim.inflight().complete(bytes, blake3::hash(bytes).into()) {
            return Err(io::Error::other("the piece is being written by another request"));
        }
        self.store.keep(pin, claim, PieceSource::Registry, || {})
    }

    /// Returns whether all of a blob is cached and matches its hash, if it has one; peers then learn of it.
    pub(crate) async fn is_whole(self: &Arc<Self>, pin: &Pin) -> bool {
        let (own, pin) = (self.clone(), pin.clone());
        self.blocking(move || own.verify_now(&pin) && pin.stored() == pin.size() && (pin.proved() || !pin.has_check()))
            .await
    }

    pub(crate) fn peer(&self) -> Option<Peer> {
        self.identity.as_ref().map(|identity| identity.peer())
    }

    /// Returns the other ready members, each with whether it is in this node's zone.
    pub(crate) fn other_members(&self) -> Vec<(Peer, bool)> {
        let Some(table) = self.node().map(|node| node.table()) else { return Vec::new() };
        let zone = table.iter().find(|member| Some(member.peer()) == self.peer()).map(|member| &member.zone);
        let others =
            table.iter().filter(|member| member.standing == Standing::Ready && Some(member.peer()) != self.peer());
        others.map(|member| (member.peer(), Some(&member.zone) == zone)).collect()
    }

    /// Returns this node's record, and those of the other members.
    pub(crate) fn members(&self) -> (Option<Member>, Vec<Member>) {
        let table = self.node().map(|node| node.table()).unwrap_or_default();
        let (mut own, others): (Vec<_>, _) = table.iter().cloned().partition(|it| Some(it.peer()) == self.peer());
        (own.pop(), others)
    }

    pub(crate) async fn lost_members(&self) -> Vec<Member> {
        let Some(node) = self.node() else { return Vec::new() };
        node.lost().await
    }

    /// Waits until this node is a ready member, or for `limit`.
    pub(crate) async fn await_joining(&self, limit: Duration) {
        let Some((node, me)) = self.node().zip(self.peer()) else { return };
        let is_ready = |table: &Table| find(table, &me).is_some_and(|own| own.standing != Standing::Joining);
        // Its peers then fail with their own causes.
        drop(tokio::time::timeout(limit, node.watch().wait_for(is_ready)).await);
    }

    /// Returns an answer of at most `limit` bytes. It waits for as long as the peer is a member.
    pub(crate) async fn ask_member(
        &self,
        member: &Member,
        request: DocumentRequest,
        body: Bytes,
        limit: usize,
    ) -> Result<Bytes, Unanswered> {
        let node = self.node().ok_or(Unanswered::Gone)?;
        let mut members = node.watch();
        let gone = async { members.wait_for(|table| find(table, &member.peer()).is_none()).await.is_ok() };
        tokio::select! {
            biased;
            _ = gone => Err(Unanswered::Gone),
            answer = node.ask_about_document(member, request, body, limit) => answer.map_err(|error| match error {
                RequestError::Status { status: http::StatusCode::NOT_FOUND, .. } => Unanswered::Older,
                error => Unanswered::Failed(error),
            }),
        }
    }

    /// None if the peer fails, or is of a release without replicas.
    pub(crate) async fn ask_keeper(&self, peer: Peer, request: Bytes) -> Option<Bytes> {
        self.ask(peer, DocumentRequest::Keep, request, KEEP_TIMEOUT).await
    }

    /// Signs that `sums` are those of the files `of`; none without a cluster.
    pub(crate) fn sign_sums(&self, of: &Digest, sums: &[u8]) -> Option<Vec<u8>> {
        let signed = SignedAttestation::sign(self.identity.as_ref()?, of, WHOLE, blake3::hash(sums).into());
        Some([&signed.by.0[..], &signed.signature.0].concat())
    }

    /// Returns the member that made a signature of [`Driver::sign_sums`], unless this node takes no member's word.
    pub(crate) fn trusted_signer(&self, of: &Digest, sums: &[u8], signature: &[u8]) -> Option<Peer> {
        let (by, signature) = signature.split_first_chunk()?;
        let (by, signature) = (Peer(*by), crate::cluster::peer::Signature(signature.try_into().ok()?));
        let is_member = self.other_members().iter().any(|(peer, _)| *peer == by);
        let holds = SignedAttestation { by, sum: blake3::hash(sums).into(), signature }.holds(of, WHOLE);
        (is_member && holds && !self.wants_proof()).then_some(by)
    }

    /// Quarantines a peer that has signed false sums of `object`.
    pub(crate) fn distrust(self: &Arc<Self>, peer: Peer, object: Object) {
        let state = &mut *self.state();
        state.scheduler.distrust(self.now(), peer, object).into_iter().for_each(|command| self.execute(state, command));
        self.feed_all(state, []);
    }
}

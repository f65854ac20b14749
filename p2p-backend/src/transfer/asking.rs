//! Our requests to members, and what comes back.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::AbortHandle;

use super::flights::Draft;
use super::{Driver, Mind, view};
use crate::cluster::{Answer, AskError, Record, Records, Vouched};
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::message::{Ask, Frame, Sum, Vouch};
use nydus_scheduler::port::{End, Exchange, Input};
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Object, Peer};

/// How often the swarm hears that bytes come.
const STEP: usize = 64 << 10;

/// How long a member is not asked for what this node reads from the registry meanwhile, whose request would wait for that.
const REGISTRY_FIRST: Duration = Duration::from_millis(1);

/// Introductions in one answer at most: one for each thing that is said in it.
const INTRODUCTIONS: usize = 64;

/// A request that is out.
#[derive(Debug)]
pub(super) struct Asking {
    to: Peer,
    task: AbortHandle,
    /// Pieces that have come whole and wait for what becomes of them.
    arrived: HashMap<u32, Arrived>,
}

/// A piece that has come whole.
#[derive(Debug)]
pub(super) struct Arrived {
    pub(super) from: Peer,
    pub(super) bytes: Bytes,
    pub(super) sum: Sum,
    pub(super) vouched: Vouched,
}

impl Asking {
    /// Takes no more from it.
    pub(super) fn leave(self) {
        self.task.abort();
    }

    /// Takes a piece that has come out of it.
    pub(super) fn take(&mut self, piece: u32) -> Option<Arrived> {
        self.arrived.remove(&piece)
    }
}

/// A piece that is coming.
struct Coming {
    piece: u32,
    draft: Draft,
    /// Of what is in the draft.
    hash: Box<blake3::Hasher>,
    told: usize,
    left: u32,
}

/// Receives the answer to one ask.
struct Receiver {
    driver: Arc<Driver>,
    exchange: Exchange,
    object: Object,
    size: Option<u64>,
    coming: Option<Coming>,
}

impl Driver {
    pub(super) fn ask(self: &Arc<Self>, mind: &mut Mind, exchange: Exchange, to: Peer, ask: Ask) {
        let member = self.node().and_then(|node| view::find(&node.table(), &to));
        let Some(member) = member else {
            mind.inputs.push_back(Input::Ended { exchange, end: End::Refused });
            return;
        };
        tracing::trace!(%to, ?exchange, group = ask.group, mask = ?ask.mask, manner = ?ask.manner, "asking a member");
        let own = self.clone();
        let mut receiver =
            Receiver { driver: self.clone(), exchange, object: ask.object, size: ask.size, coming: None };
        let task = self.spawn(async move {
            if own.reads(&ask) {
                tokio::time::sleep(REGISTRY_FIRST).await;
            }
            let Some(node) = own.node() else { return };
            let end = match node.ask(&member, ask.encode().into()).await {
                Ok(answer) => receiver.receive(answer).await,
                Err(error) => {
                    tracing::debug!(%to, %error, "could not ask a member");
                    if matches!(error, AskError::Status { .. }) { End::Declined } else { End::Refused }
                }
            };
            receiver.end(end);
        });
        mind.asking.insert(exchange, Asking { to, task, arrived: HashMap::new() });
    }

    /// Whether the registry is being read for something that is asked for.
    fn reads(&self, ask: &Ask) -> bool {
        let mind = self.mind();
        let of = |piece| mind.reading.values().any(|read| read.digest == ask.object.0 && read.pieces.contains(&piece));
        ask.mask.pieces(ask.group).any(of)
    }
}

impl Receiver {
    async fn receive(&mut self, mut answer: Answer) -> End {
        let (mut records, mut introductions) = (Records::default(), 0);
        loop {
            match answer.next().await {
                Ok(Some(part)) => {
                    self.driver.limits.down.take(part.len() as u64).await;
                    records.push(part);
                    loop {
                        match records.read() {
                            Ok(Some(Record::Introduction(list))) => {
                                introductions += 1;
                                if introductions > INTRODUCTIONS {
                                    return End::Broken;
                                }
                                self.meet(&list).await;
                            }
                            Ok(Some(record)) => {
                                if !self.take(record) {
                                    return End::Broken;
                                }
                            }
                            Ok(None) => break,
                            Err(error) => {
                                tracing::debug!(%error, "a member answers nonsense");
                                return End::Broken;
                            }
                        }
                    }
                }
                Ok(None) if records.is_between() => {
                    self.arrive(None);
                    return End::Finished;
                }
                Ok(None) | Err(_) => return End::Broken,
            }
        }
    }

    /// Takes in those whom the next message names.
    async fn meet(&mut self, list: &[u8]) {
        self.arrive(None);
        let Some(node) = self.driver.node() else { return };
        for peer in node.introduce(list).await {
            self.driver.feed(Input::Introduced { exchange: self.exchange, peer });
        }
    }

    /// Takes the next thing in the answer; false if it cannot be there.
    fn take(&mut self, record: Record) -> bool {
        match record {
            Record::Message(message) => {
                self.arrive(None);
                let Ok(frame) = Frame::decode(&message) else { return false };
                tracing::trace!(exchange = ?self.exchange, ?frame, "a member says");
                self.driver.feed(Input::Framed { exchange: self.exchange, frame });
            }
            Record::Piece { piece, offset, length } => {
                self.arrive(None);
                let whole = self.size.map(|size| size.saturating_sub(u64::from(piece) * PIECE).min(PIECE));
                let end = u64::from(offset) + u64::from(length);
                if end > PIECE || whole.is_some_and(|whole| whole != end) {
                    return false;
                }
                let within = offset as usize..(offset + length) as usize;
                let draft = self.driver.mind().flights.draft(&self.object.0, piece, within);
                let Some(draft) = draft else { return false };
                let mut hash = Box::new(blake3::Hasher::new());
                hash.update(&draft.lock().unwrap_or_else(PoisonError::into_inner));
                self.coming = Some(Coming { piece, draft, hash, told: 0, left: length });
            }
            Record::Bytes(bytes) => {
                let Some(coming) = &mut self.coming else { return false };
                let got = {
                    let mut draft = coming.draft.lock().unwrap_or_else(PoisonError::into_inner);
                    draft.extend_from_slice(&bytes);
                    draft.len()
                };
                coming.hash.update(&bytes);
                coming.left = coming.left.saturating_sub(u32::try_from(bytes.len()).unwrap_or(u32::MAX));
                if coming.told == 0 || got >= coming.told + STEP {
                    coming.told = got;
                    let (piece, got) = (coming.piece, u32::try_from(got).unwrap_or(u32::MAX));
                    self.driver.feed(Input::Bytes { exchange: self.exchange, piece, got });
                }
            }
            // Taken by [`Self::meet`].
            Record::Introduction(_) => return false,
            Record::Vouch { piece, vouched } => {
                if self.coming.as_ref().is_none_or(|coming| coming.piece != piece || coming.left > 0) {
                    return false;
                }
                self.arrive(Some(vouched));
            }
        }
        true
    }

    /// The piece that was coming is here, or never will be whole.
    fn arrive(&mut self, vouched: Option<Vouched>) {
        let Some(Coming { piece, draft, hash, left, .. }) = self.coming.take() else { return };
        let (exchange, object) = (self.exchange, self.object);
        if left > 0 {
            return self.driver.mind().flights.break_off(&object.0, piece, &draft);
        }
        let bytes = Bytes::from(std::mem::take(&mut *draft.lock().unwrap_or_else(PoisonError::into_inner)));
        let sum = *hash.finalize().as_bytes();
        let vouched = vouched.filter(|vouched| vouched.holds(&object.0, piece));
        let vouch = vouched.map(|vouched| Vouch { by: vouched.by, sum: vouched.sum });
        let mut mind = self.driver.mind();
        if let Some((asking, vouched)) = mind.asking.get_mut(&exchange).zip(vouched) {
            let from = asking.to;
            asking.arrived.insert(piece, Arrived { from, bytes, sum, vouched });
        }
        self.driver.feed_all(&mut mind, [Input::Arrived { exchange, piece, sum, vouch }]);
    }

    fn end(&mut self, end: End) {
        self.break_off();
        tracing::trace!(exchange = ?self.exchange, ?end, "an ask ended");
        let mut mind = self.driver.mind();
        self.driver.feed_all(&mut mind, [Input::Ended { exchange: self.exchange, end }]);
        mind.asking.remove(&self.exchange);
    }

    fn break_off(&mut self) {
        if let Some(coming) = self.coming.take() {
            self.driver.mind().flights.break_off(&self.object.0, coming.piece, &coming.draft);
        }
    }
}

impl Drop for Receiver {
    /// A request that is left has sent something, too.
    fn drop(&mut self) {
        self.break_off();
    }
}

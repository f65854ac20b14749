//! Members' requests to us: one task each, which says what the swarm wants said, in order.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{Driver, DriverState};
use crate::cache::inflight::{End, PieceSubscription, Step};
use crate::cache::pieces::Look;
use crate::cache::store::Pin;
use crate::cluster::{BrokenOff, Parts, PeerHandler, Record};
use nydus_scheduler::port::{Event, IncomingId};
use nydus_scheduler::protocol::{Frame, PieceRequest, Report, Summary};
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Object, Peer};

/// How long an asker may take nothing before it counts as gone.
const PATIENCE: Duration = Duration::from_secs(10);
/// Parts of an answer that wait for the network.
const WAITING: usize = 4;
/// Bytes of one read from the disk.
const READ: u64 = 256 << 10;

/// Through which an answer is said; dropped, the answer is whole.
#[derive(Debug)]
pub(super) struct ResponseWriter(mpsc::UnboundedSender<ResponsePart>);

/// What is to be said. The swarm limits how much waits here: a few pieces for each of a limited number of asks.
#[derive(Debug)]
enum ResponsePart {
    Introduction(Bytes),
    Frame(Bytes),
    Piece(Sending),
    Abort,
}

/// A piece that is to be sent.
#[derive(Debug)]
struct Sending {
    pin: Pin,
    object: Object,
    piece: u32,
    offset: u64,
    map: Bytes,
    /// Where its bytes come, if they are not on the disk.
    subscription: Option<PieceSubscription>,
}

impl ResponseWriter {
    pub(super) fn frame(&self, introduction: Option<Bytes>, frame: &Frame) {
        if let Some(introduction) = introduction {
            let _ = self.0.send(ResponsePart::Introduction(introduction));
        }
        // An asker that is gone is told of by its task.
        let _ = self.0.send(ResponsePart::Frame(frame.encode().into()));
    }

    pub(super) fn abort(&self) {
        let _ = self.0.send(ResponsePart::Abort);
    }
}

/// Hands a part of an answer over to the network; false if the asker is gone, or takes nothing.
async fn hand_over(parts: &mpsc::Sender<Result<Bytes, BrokenOff>>, part: Bytes) -> bool {
    tokio::time::timeout(PATIENCE, parts.send(Ok(part))).await.is_ok_and(|sent| sent.is_ok())
}

/// What became of an answer.
enum Outcome {
    Whole,
    Disconnected,
    Aborted,
}

impl PeerHandler for Driver {
    fn requested(&self, from: Peer, request: &[u8]) -> Result<Parts, String> {
        let request = PieceRequest::decode(request).map_err(|error| error.to_string())?;
        let Some(own) = self.me.upgrade() else { return Err("this node is ending".into()) };
        let (writer, queued) = mpsc::unbounded_channel();
        let (sender, parts) = mpsc::channel(WAITING);
        tracing::trace!(%from, group = request.group, mask = ?request.mask, mode = ?request.mode, "a member asks");
        let mut state = self.state();
        state.next += 1;
        let incoming = IncomingId(state.next);
        state.uploads.insert(incoming, ResponseWriter(writer));
        self.feed_all(&mut state, [Event::Requested { from, incoming, request }]);
        drop(state);
        self.spawn(async move {
            if let Outcome::Disconnected = own.say(incoming, queued, &sender).await {
                let mut state = own.state();
                state.uploads.remove(&incoming);
                own.feed_all(&mut state, [Event::Disconnected { incoming }]);
            }
        });
        Ok(parts)
    }

    fn reported(&self, from: Peer, report: &[u8]) -> Result<(), String> {
        let report = Report::decode(report).map_err(|error| error.to_string())?;
        self.feed(Event::Reported { from, report });
        Ok(())
    }

    fn gossiped(&self, from: Peer, summary: &[u8]) {
        match Summary::decode(summary) {
            Ok(summary) => {
                tracing::trace!(%from, objects = summary.objects.len(), "a member tells what it holds");
                self.note_tombstones(&summary.forgotten);
                self.feed(Event::Summarized { from, summary });
            }
            Err(error) => tracing::debug!(%from, %error, "a member gossips nonsense"),
        }
    }
}

impl Driver {
    /// Returns where those are whom a frame names and who are new, to be said before it.
    pub(super) fn introduction(&self, state: &DriverState, frame: &Frame) -> Option<Bytes> {
        let new = state.scheduler.new_in(frame);
        if new.is_empty() { None } else { self.node()?.introduction(&new) }
    }

    pub(super) fn send(
        &self,
        state: &mut DriverState,
        incoming: IncomingId,
        object: Object,
        piece: u32,
        offset: u32,
        map: &Frame,
    ) {
        let introduction = self.introduction(state, map);
        let Some(pin) = self.store.held(&object.0) else {
            if let Some(writer) = state.uploads.remove(&incoming) {
                writer.abort();
            }
            // Else it would count as being sent until nobody believes that any more.
            state.events.extend([Event::Lost { object, piece }, Event::Disconnected { incoming }]);
            return;
        };
        let Some(writer) = state.uploads.get(&incoming) else { return };
        let subscription = match pin.look(u64::from(piece)) {
            Look::Inflight(subscription) => Some(subscription),
            Look::Ready | Look::Absent => None,
        };
        let sending = Sending { pin, object, piece, offset: u64::from(offset), map: map.encode().into(), subscription };
        if let Some(introduction) = introduction {
            let _ = writer.0.send(ResponsePart::Introduction(introduction));
        }
        let _ = writer.0.send(ResponsePart::Piece(sending));
    }

    async fn say(
        &self,
        incoming: IncomingId,
        mut queued: mpsc::UnboundedReceiver<ResponsePart>,
        parts: &mpsc::Sender<Result<Bytes, BrokenOff>>,
    ) -> Outcome {
        loop {
            let say = tokio::select! {
                say = queued.recv() => say,
                () = parts.closed() => return Outcome::Disconnected,
            };
            let went = match say {
                None => return Outcome::Whole,
                Some(ResponsePart::Introduction(list)) => hand_over(parts, Record::Introduction(list).encode()).await,
                Some(ResponsePart::Frame(frame)) => hand_over(parts, Record::Message(frame).encode()).await,
                Some(ResponsePart::Piece(sending)) => {
                    let piece = sending.piece;
                    match self.send_piece(sending, parts).await {
                        Some(true) => {
                            self.feed(Event::Sent { incoming, piece });
                            true
                        }
                        Some(false) => false,
                        None => {
                            let _ = parts.send(Err(BrokenOff)).await;
                            return Outcome::Disconnected;
                        }
                    }
                }
                Some(ResponsePart::Abort) => {
                    let _ = parts.send(Err(BrokenOff)).await;
                    return Outcome::Aborted;
                }
            };
            if !went {
                return Outcome::Disconnected;
            }
        }
    }

    /// Sends a piece; false if the asker is gone, none if the piece is.
    async fn send_piece(&self, sending: Sending, parts: &mpsc::Sender<Result<Bytes, BrokenOff>>) -> Option<bool> {
        let Sending { pin, object, piece, offset, map, mut subscription } = sending;
        let extent = pin.extent(u64::from(piece));
        let mut at = extent.start + offset;
        let length = u32::try_from(extent.end.checked_sub(at)?).ok()?;
        let head = Record::Piece { piece, offset: u32::try_from(offset).ok()?, length };
        for record in [Record::Message(map), head] {
            if !hand_over(parts, record.encode()).await {
                return Some(false);
            }
        }
        while at < extent.end {
            let coming = match &mut subscription {
                Some(subscription) => match subscription.after(at - extent.start).await {
                    Step::Bytes(bytes) => Some(bytes),
                    Step::End(End::Stored) => None,
                    Step::End(_) => return None,
                },
                None => None,
            };
            let bytes = match coming {
                Some(bytes) => bytes,
                None => {
                    subscription = None;
                    let within = at..extent.end.min(at + self.limits.up.part(READ));
                    let Some(bytes) = pin.bytes(u64::from(piece), within).await else {
                        self.feed(Event::Lost { object, piece });
                        return None;
                    };
                    bytes
                }
            };
            let mut rest = bytes;
            while !rest.is_empty() {
                let part = self.limits.up.part(rest.len() as u64);
                let part = rest.split_to(usize::try_from(part).unwrap_or(rest.len()));
                self.limits.up.take(part.len() as u64).await;
                at += part.len() as u64;
                if !hand_over(parts, part).await {
                    return Some(false);
                }
            }
        }
        let signed = match subscription {
            // What just came from the registry is signed when it is whole, which is before it is on the disk.
            Some(mut subscription) => tokio::select! {
                signed = self.attestations.wait(&object.0, piece) => Some(signed),
                _ = subscription.after(extent.end - extent.start) => self.attestations.get(&object.0, piece),
            },
            None => self.attestations.get(&object.0, piece),
        }?;
        self.fetcher.metrics.to_peers.inc_by(u64::from(length));
        Some(hand_over(parts, Record::Attestation { piece, signed }.encode()).await)
    }
}

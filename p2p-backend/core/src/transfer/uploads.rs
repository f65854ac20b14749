//! Requests from peers: one task each, which writes the scheduler's frames and pieces in order.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nydus_scheduler::port::IncomingId;
use nydus_scheduler::protocol::{Frame, PieceRequest, Report, Summary};
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Event, Object, Peer};
use tokio::sync::mpsc;

use super::{Driver, DriverState};
use crate::cache::holds::Hold;
use crate::cache::inflight::{End, PieceSubscription, Step};
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::cluster::{BrokenOff, Parts, PeerHandler, Record};

/// A peer that accepts no byte for this long counts as disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Parts of a response that wait for the network. More would hide a full link from the scheduler.
const BUFFERED: usize = 1;
/// Bytes of one read from the disk.
const READ: u64 = 256 << 10;

/// Dropping it ends the response. The scheduler bounds what is queued; a send fails only if the task has reported a
/// disconnect.
pub(super) type ResponseWriter = mpsc::UnboundedSender<ResponsePart>;
type Connection = mpsc::Sender<Result<Bytes, BrokenOff>>;

#[derive(Debug)]
pub(crate) enum ResponsePart {
    Record(Record),
    Piece {
        pin: Pin,
        _hold: Hold,
        piece: u32,
        offset: u32,
        inflight: Option<PieceSubscription>,
    },
    Abort,
}

async fn write(connection: &Connection, part: Bytes) -> Option<()> {
    connection.send_timeout(Ok(part), WRITE_TIMEOUT).await.ok()
}

/// Answers what peers ask about pieces.
#[derive(Debug, Clone)]
pub struct Uploader {
    pub driver: Arc<Driver>,
}

impl PeerHandler for Uploader {
    /// Passes a peer's piece request to the scheduler, and returns the stream of the response, which a new task writes.
    fn requested(&self, from: Peer, message: &[u8]) -> Result<Parts, String> {
        let request = PieceRequest::decode(message).map_err(|error| error.to_string())?;
        let own = self.clone();
        let (writer, queued) = mpsc::unbounded_channel();
        let (connection, parts) = mpsc::channel(BUFFERED);
        tracing::trace!(
            %from,
            group = request.group,
            mask = ?request.mask,
            mode = ?request.mode,
            "piece request received"
        );

        // A peer of another release or configuration may name an origin that must not supply this object.
        if !self.driver.scopes.permits(&request.origin, request.object) {
            tracing::debug!(
                %from,
                origin = &*request.origin,
                "piece request denied: this node keeps that origin in a scope"
            );
            let denied = Record::Message(Frame::Denied { mask: request.mask }.encode().into());
            return connection
                .try_send(Ok(denied.encode()))
                .map(|()| parts)
                .map_err(|error| error.to_string());
        }

        let mut state = self.driver.state();
        state.next += 1;
        let incoming = IncomingId(state.next);
        state.uploads.insert(incoming, writer);
        if request.is_bulk_in(message) {
            state.scheduler.mark_as_bulk(incoming);
        }

        // The scheduler knows nothing of an idle small blob that is only on the disk (asleep), so it gets such a
        // request after the task below has loaded the blob.
        let digest = request.object.0;
        let mut requested = Some(Event::Requested {
            from,
            incoming,
            request,
        });
        self.driver
            .feed_all(&mut state, requested.take_if(|_| !self.driver.store.is_asleep(&digest)));
        drop(state);

        self.driver.tasks.spawn(async move {
            if let Some(requested) = requested {
                own.driver.wake(digest).await;
                own.driver.feed(requested);
            }
            if own.respond(incoming, queued, &connection).await.is_none() {
                own.driver.state().uploads.remove(&incoming);
                own.driver.feed(Event::Disconnected { incoming });
                // The send fails only if the connection is gone already or takes nothing more.
                let _ = connection.send_timeout(Err(BrokenOff), WRITE_TIMEOUT).await;
            }
        });
        Ok(parts)
    }

    fn reported(&self, from: Peer, report: &[u8]) -> Result<(), String> {
        Report::decode(report)
            .map(|report| self.driver.feed(Event::Reported { from, report }))
            .map_err(|error| error.to_string())
    }

    fn gossiped(&self, from: Peer, summary: &[u8]) {
        match Summary::decode(summary) {
            Ok(summary) => {
                tracing::trace!(%from, objects = summary.objects.len(), "summary received");
                self.driver.eraser().note_tombstones(&summary.forgotten);
                self.driver.feed(Event::Summarized { from, summary });
            }
            Err(error) => tracing::debug!(%from, %error, "malformed summary"),
        }
    }
}

impl Uploader {
    /// The addresses of recent members go before the frame that names them.
    pub(crate) fn answer(&self, state: &DriverState, id: IncomingId, frame: &Frame) {
        let recent = state.scheduler.new_in(frame);
        if let Some(list) = self
            .driver
            .peers
            .node()
            .filter(|_| !recent.is_empty())
            .and_then(|node| node.introduction(&recent))
        {
            state.queue(id, ResponsePart::Record(Record::Introduction(list)));
        }
        state.queue(id, ResponsePart::Record(Record::Message(frame.encode().into())));
    }

    /// Queues a piece, from `offset` on, in the response to a peer. If the blob has left the cache, it aborts that
    /// response.
    pub(crate) fn send(&self, state: &mut DriverState, id: IncomingId, object: Object, piece: u32, offset: u32) {
        let Some(pin) = self.driver.store.pin_if_awake(&object.0) else {
            state.abort_upload(id);
            return state.events.push_back(Event::Lost { object, piece });
        };

        let inflight = match pin.look(piece.into()) {
            PieceLookup::Inflight(subscription) => Some(subscription),
            // A piece that the disk did not take may still be in memory.
            PieceLookup::Absent => state.uncached.subscribe(object, piece),
            PieceLookup::Ready => None,
        };
        // The peer needs all of the piece, so a read that is out of order must not put off the rest.
        if let Some(subscription) = &inflight {
            subscription.piece.demand(pin.extent(piece.into()));
        }

        // The hold protects the piece from eviction until it is sent.
        let _hold = Hold::new(&pin.holds, piece.into()..u64::from(piece) + 1);
        state.queue(
            id,
            ResponsePart::Piece {
                pin,
                _hold,
                piece,
                offset,
                inflight,
            },
        );
    }

    /// Writes the queued records and pieces to a peer's connection in order. Returns `None` if the response is cut off.
    async fn respond(
        &self,
        incoming: IncomingId,
        mut queued: mpsc::UnboundedReceiver<ResponsePart>,
        connection: &Connection,
    ) -> Option<()> {
        loop {
            let part = tokio::select! {
                part = queued.recv() => part,
                () = connection.closed() => return None,
            };
            match part {
                None => return Some(()),
                Some(ResponsePart::Abort) => return None,
                Some(ResponsePart::Record(record)) => write(connection, record.encode()).await?,
                Some(ResponsePart::Piece {
                    pin,
                    _hold,
                    piece,
                    offset,
                    inflight,
                }) => {
                    self.send_piece(&pin, piece, offset, inflight, connection).await?;
                    // Room for another part means that the connection has taken this piece.
                    tokio::time::timeout(WRITE_TIMEOUT, connection.reserve())
                        .await
                        .ok()?
                        .ok()?;
                    self.driver.feed(Event::Sent { incoming, piece });
                }
            }
        }
    }

    /// Sends a piece from `offset` on within the upload rate limit, and then its attestation (its signed hash). Returns
    /// `None` if the piece is lost or the peer is gone.
    async fn send_piece(
        &self,
        pin: &Pin,
        piece: u32,
        offset: u32,
        mut inflight: Option<PieceSubscription>,
        connection: &Connection,
    ) -> Option<()> {
        let digest = pin.digest();
        let extent = pin.extent(piece.into());
        let mut at = extent.start + u64::from(offset);
        let length = u32::try_from(extent.end.checked_sub(at)?).ok()?;
        write(connection, Record::Piece { piece, offset, length }.encode()).await?;

        while at < extent.end {
            // The bytes come from the running download, and from the disk once the piece is stored.
            let step = match &mut inflight {
                Some(subscription) => subscription.after(at - extent.start).await,
                None => Step::End(End::Stored),
            };
            let mut bytes = match step {
                Step::Bytes(bytes) => bytes,
                Step::End(End::Stored) => {
                    let within = at..extent.end.min(at + self.driver.limits.up.part(READ));
                    // `true` marks a long sequential read, which may bypass the page cache.
                    let bytes = self.driver.store.read(pin, piece.into(), within, true).await;
                    if bytes.is_none() {
                        self.driver.feed(Event::Lost {
                            object: Object(digest),
                            piece,
                        });
                    }
                    bytes?
                }
                Step::End(_) => return None,
            };
            // Under a rate limit the parts are small, because a long pause would look like a stall to the peer.
            bytes.truncate(self.driver.limits.up.part(bytes.len() as u64) as usize);
            self.driver.limits.up.take(bytes.len() as u64).await;
            at += bytes.len() as u64;
            write(connection, bytes).await?;
        }

        if let Some(mut subscription) = inflight {
            // A piece from the registry is signed when it is complete, before it is on disk.
            tokio::select! {
                _ = self.driver.attestations.wait(&digest, piece) => {}
                _ = subscription.after(extent.end - extent.start) => {}
            }
        }
        let signed = self.driver.attestations.get(&digest, piece)?;
        self.driver.metrics.to_peers.inc_by(length.into());
        write(connection, Record::Attestation { piece, signed }.encode()).await
    }
}

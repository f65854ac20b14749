//! Outgoing requests to peers and their responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::{End, Event, OutgoingId};
use nydus_scheduler::protocol::{Frame, PieceAttestation, PieceRequest, Report, Sum, Summary};
use nydus_scheduler::wire::Message as _;
use nydus_scheduler::{Object, Peer};
use tokio::task::AbortHandle;

use super::congestion::Arrival;
use super::inflight::Draft;
use super::{Driver, DriverState};
use crate::cluster::{Answer, Record, Records, RequestError, SignedAttestation};
use crate::peers::find;

/// Download progress is reported to the scheduler after this many bytes.
const STEP: usize = 64 << 10;
/// Or after this time on a slow link, because any byte shows that the peer is alive.
pub(super) const STEP_TIME: Duration = Duration::from_millis(50);

/// Delay of a peer request for pieces that are also being read from the registry, so that it does not hold up that
/// read.
const REGISTRY_FIRST: Duration = Duration::from_millis(1);

/// Maximum introductions per response: one per message.
const MAX_INTRODUCTIONS: usize = 64;
/// Across a partition, later reports would otherwise wait as long as TCP does.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// A request in flight.
#[derive(Debug)]
pub(super) struct PeerRequest {
    to: Peer,
    pub object: Object,
    task: AbortHandle,
    /// Complete pieces that the scheduler has yet to accept or reject.
    pub arrived: HashMap<u32, Arrived>,
}

/// A completely received piece.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub from: Peer,
    pub bytes: Bytes,
    pub sum: Sum,
    pub signed: SignedAttestation,
    /// The size of the blob, if the peer has stated one.
    pub(super) blob_size: Option<u64>,
}

impl PeerRequest {
    pub(crate) fn cancel(self) {
        self.task.abort();
    }
}

/// A partly received piece.
struct PartialPiece {
    piece: u32,
    draft: Draft,
    /// Covers the bytes in the draft.
    hash: Box<blake3::Hasher>,
    reported: usize,
    reported_at: Instant,
    arrival: Arrival,
    left: u32,
}

/// Receives the response to one piece request.
struct Receiver {
    driver: Arc<Driver>,
    outgoing: OutgoingId,
    object: Object,
    size: Option<u64>,
    /// See [`Arrived::blob_size`].
    size_at_peer: Option<u64>,
    /// The bytes of the piece before the request's offset.
    beginning: Vec<u8>,
    coming: Option<PartialPiece>,
}

/// Sends the scheduler's messages to peers.
#[derive(Debug, Clone)]
pub(super) struct Requester {
    pub driver: Arc<Driver>,
}

impl Requester {
    /// Sends a piece request to a peer, in a task that passes the response on to the scheduler.
    pub(crate) fn request(&self, state: &mut DriverState, outgoing: OutgoingId, to: Peer, mut request: PieceRequest) {
        // A peer that is not in the member list has no address, and counts as having refused the connection.
        let member = self.driver.peers.node().and_then(|node| find(&node.table(), &to));
        let Some(member) = member else {
            state.events.push_back(Event::Ended {
                outgoing,
                end: End::Refused,
            });
            return;
        };
        tracing::trace!(
            %to,
            ?outgoing,
            group = request.group,
            mask = ?request.mask,
            mode = ?request.mode,
            "sending a piece request"
        );

        // The scheduler does not know whether the bytes of an interrupted piece are still there. If not, the response
        // could not be used, and one healthy peer after the other would count as broken.
        let first = request.mask.pieces(request.group).next().unwrap_or_default();
        let beginning = state
            .inflight
            .beginning((request.object.0, first), request.offset as usize);
        request.offset = beginning.len() as u32;

        let own = self.clone();
        let mut receiver = Receiver {
            driver: self.driver.clone(),
            outgoing,
            object: request.object,
            size: request.size,
            size_at_peer: None,
            beginning,
            coming: None,
        };
        let object = request.object;
        let is_bulk = state.scheduler.requests_in_bulk(object);
        let task = self.driver.tasks.spawn(async move {
            // If the registry is being asked for the same pieces, that read gets a head start.
            if own.reads(&request) {
                tokio::time::sleep(REGISTRY_FIRST).await;
            }
            let Some(node) = own.driver.peers.node() else { return };
            let message = if is_bulk {
                request.encode_as_bulk()
            } else {
                request.encode()
            };
            // The callback reports the steps of a handshake, which the scheduler takes as signs of life.
            let end = match node
                .request(&member, message.into(), &|| own.driver.connecting(outgoing))
                .await
            {
                Ok(answer) => receiver.receive(answer).await,
                Err(error) => {
                    tracing::debug!(%to, %error, "piece request failed");
                    end_of(error)
                }
            };
            receiver.end(end);
        });

        let request = PeerRequest {
            to,
            object,
            task,
            arrived: HashMap::new(),
        };
        state.peer_requests.insert(outgoing, request);
    }

    /// Whether a registry read overlaps the request.
    fn reads(&self, request: &PieceRequest) -> bool {
        let state = self.driver.state();
        request
            .mask
            .pieces(request.group)
            .any(|piece| state.reads.values().any(|read| read.covers(request.object, piece)))
    }

    pub(crate) async fn report(self, to: Peer, report: Report) {
        let Some(node) = self.driver.peers.node() else { return };
        let Some(member) = find(&node.table(), &to) else { return };
        match tokio::time::timeout(REPORT_TIMEOUT, node.report(&member, report.encode().into())).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%to, %error, "report failed"),
            Err(_) => tracing::debug!(%to, "report timed out"),
        }
    }

    pub(super) fn gossip(&self, summary: &Summary) {
        let Some(node) = self.driver.peers.node() else { return };
        self.driver.eraser().save_tombstones(&summary.forgotten);
        node.gossip(
            self.driver.tombstones.audience(&summary.forgotten),
            summary.encode().into(),
        );
    }
}

/// Translates the failure of a piece request for the scheduler.
fn end_of(error: RequestError) -> End {
    match error {
        RequestError::Status { .. } => End::Declined,
        // An overloaded peer looks the same. A dead one refuses the next connection.
        RequestError::Link(error) if error.is_disconnect() || error.is_timeout() => End::Broken,
        RequestError::Http(_) => End::Broken,
        _ => End::Refused,
    }
}

impl Receiver {
    /// Reads a peer's response record by record, within the download rate limit, and returns how it has ended.
    async fn receive(&mut self, mut answer: Answer) -> End {
        let mut records = Records::default();
        let mut introductions = 0;
        loop {
            match answer.next().await {
                Ok(Some(part)) => {
                    self.driver.limits.down.take(part.len() as u64).await;
                    records.push(part);
                    loop {
                        match records.read() {
                            // An introduction has the addresses of new members that the next message names.
                            Ok(Some(Record::Introduction(list))) => {
                                introductions += 1;
                                if introductions > MAX_INTRODUCTIONS {
                                    return End::Broken;
                                }
                                self.register_referred_peers(&list).await;
                            }
                            Ok(Some(record)) => {
                                if !self.take(record) {
                                    return End::Broken;
                                }
                            }
                            Ok(None) => break,
                            Err(error) => {
                                tracing::debug!(%error, "malformed response from a peer");
                                return End::Broken;
                            }
                        }
                    }
                }
                // A response may end only between two records. That also ends a piece without an attestation.
                Ok(None) if records.is_between() => {
                    self.end_piece(None);
                    return End::Finished;
                }
                Ok(None) | Err(_) => return End::Broken,
            }
        }
    }

    /// Registers the peers that the next message refers to.
    async fn register_referred_peers(&mut self, list: &[u8]) {
        self.end_piece(None);
        let Some(node) = self.driver.peers.node() else { return };
        for peer in node.introduce(list).await {
            self.driver.feed(Event::Introduced {
                outgoing: self.outgoing,
                peer,
            });
        }
    }

    /// Handles the next item of the response; returns false on a protocol violation.
    fn take(&mut self, record: Record) -> bool {
        match record {
            Record::Message(message) => {
                // A message ends the current piece, which then has no attestation.
                self.end_piece(None);
                let Ok(frame) = Frame::decode(&message) else {
                    return false;
                };
                tracing::trace!(outgoing = ?self.outgoing, ?frame, "frame received");
                if let Frame::Map(map) = &frame {
                    self.size_at_peer = map.size.map(|size| size.bytes).or(self.size_at_peer);
                }
                self.driver.feed(Event::Framed {
                    outgoing: self.outgoing,
                    frame,
                });
            }
            Record::Piece { piece, offset, length } => return self.begin_piece(piece, offset, length),
            Record::Bytes(bytes) => return self.take_bytes(&bytes),
            // `receive` handles introductions, and never passes one here.
            Record::Introduction(_) => return false,
            // The signed hash of a piece must directly follow its last byte.
            Record::Attestation { piece, signed } => {
                if self
                    .coming
                    .as_ref()
                    .is_none_or(|coming| coming.piece != piece || coming.left > 0)
                {
                    return false;
                }
                self.end_piece(Some(signed));
            }
        }
        true
    }

    /// Prepares to receive a piece from `offset` on. Returns false if the range does not fit the piece.
    fn begin_piece(&mut self, piece: u32, offset: u32, length: u32) -> bool {
        // A previous piece that is still open ends here, without an attestation.
        self.end_piece(None);

        // A peer always sends up to the end of the piece, which can be checked if the blob's size is known.
        let whole = self
            .size
            .map(|size| size.saturating_sub(u64::from(piece) * PIECE).min(PIECE));
        let end = u64::from(offset) + u64::from(length);
        if end > PIECE || whole.is_some_and(|whole| whole != end) {
            return false;
        }

        let Some(beginning) = self.beginning.get(..offset as usize) else {
            return false;
        };
        let key = (self.object.0, piece);
        let draft = self.driver.state().inflight.draft(key, beginning, end as usize);
        let mut hash = Box::new(blake3::Hasher::new());
        hash.update(&lock(&draft));
        self.coming = Some(PartialPiece {
            piece,
            draft,
            hash,
            reported: 0,
            reported_at: Instant::now(),
            arrival: Arrival::begin(self.object, piece),
            left: length,
        });
        true
    }

    /// Appends to the piece that is arriving, and reports the progress in steps. Returns false if there is none.
    fn take_bytes(&mut self, bytes: &[u8]) -> bool {
        let Some(coming) = &mut self.coming else { return false };
        let got = {
            let mut draft = lock(&coming.draft);
            draft.extend_from_slice(bytes);
            draft.len()
        };
        coming.hash.update(bytes);
        coming.left = coming
            .left
            .saturating_sub(u32::try_from(bytes.len()).unwrap_or(u32::MAX));

        // On a slow link the report goes by time, because any byte shows that the peer is alive.
        if coming.reported == 0 || got >= coming.reported + STEP || coming.reported_at.elapsed() >= STEP_TIME {
            coming.reported = got;
            coming.reported_at = Instant::now();
            let piece = coming.piece;
            let got = u32::try_from(got).unwrap_or(u32::MAX);
            self.driver.feed(Event::Bytes {
                outgoing: self.outgoing,
                piece,
                got,
            });
            if coming.left > 0 {
                // A very slow piece pauses read-ahead if a container waits for it, or may be given up if no one does.
                coming.arrival.give_up_if_crawling(&self.driver, got.into());
            }
        }
        true
    }

    /// Ends the current piece. A complete one is reported to the scheduler with `signed`, its attestation.
    fn end_piece(&mut self, signed: Option<SignedAttestation>) {
        let Some(coming) = self.coming.take() else { return };
        let piece = coming.piece;
        let outgoing = self.outgoing;
        let object = self.object;
        // The bytes of an incomplete piece are kept, so that the next peer can resume it.
        if coming.left > 0 {
            return self.driver.state().inflight.interrupt((object.0, piece), &coming.draft);
        }

        let bytes = Bytes::from_owner(std::mem::take(&mut *lock(&coming.draft)));
        let sum = *coming.hash.finalize().as_bytes();
        // An attestation whose signature is invalid counts as missing.
        let signed = signed.filter(|signed| signed.holds(&object.0, piece));
        let attestation = signed.map(|signed| PieceAttestation {
            by: signed.by,
            sum: signed.sum,
        });

        let mut state = self.driver.state();
        // The bytes wait here until the scheduler, which compares the two hashes, accepts or rejects them.
        if let Some(request) = state.peer_requests.get_mut(&outgoing)
            && let Some(signed) = signed
        {
            let from = request.to;
            let arrived = Arrived {
                from,
                bytes,
                sum,
                signed,
                blob_size: self.size_at_peer,
            };
            request.arrived.insert(piece, arrived);
        }
        self.driver.feed_all(
            &mut state,
            [Event::Arrived {
                outgoing,
                piece,
                sum,
                attestation,
            }],
        );
    }

    fn end(&mut self, end: End) {
        self.break_off();
        tracing::trace!(outgoing = ?self.outgoing, ?end, "piece request ended");
        let mut state = self.driver.state();
        let outgoing = self.outgoing;
        self.driver.feed_all(&mut state, [Event::Ended { outgoing, end }]);
        state.peer_requests.remove(&self.outgoing);
    }

    fn break_off(&mut self) {
        if let Some(coming) = self.coming.take() {
            self.driver
                .state()
                .inflight
                .interrupt((self.object.0, coming.piece), &coming.draft);
        }
    }
}

impl Drop for Receiver {
    /// Accounts for the bytes of a cancelled request too.
    fn drop(&mut self) {
        self.break_off();
    }
}

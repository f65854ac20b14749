//! Reads of the registry.

use std::time::Duration;

use nydus_scheduler::grid::PIECE;
use nydus_scheduler::port::{Credential, End, ReadEnd, ReadRequest, RegistryReadId};
use nydus_scheduler::protocol::PieceAttestation;
use nydus_scheduler::{Event, Time};

use crate::attack::Attack;
use crate::calls::CONNECT_TIMEOUT;
use crate::event::{Job, SimEvent};
use crate::host::Cost;
use crate::node::{Stored, peer, sum};
use crate::registry::RegistryMode;
use crate::sickness::Sickness;
use crate::stream::{Packet, Part, Source, Stream};
use crate::world::{World, object_number};

/// The mirror checks its connection to the registry when a read has kept peers waiting for this many microseconds.
const QUIET: u64 = 150_000;
/// A check fails if it has no connection after this many microseconds.
const PROMPT: u64 = 300_000;
/// A node's checks are at least this many microseconds apart.
const CHECK_INTERVAL: u64 = 2_000_000;
/// Microseconds after which it gives up on a silent body.
const STALL_TIMEOUT: u64 = 10_000_000;

impl World<'_> {
    /// Returns how long the registry takes to answer a node without a body.
    pub(crate) fn registry_round_trip(&self, node: usize) -> u64 {
        self.delay(Some(node), None) + self.registry.latency + self.delay(None, Some(node))
    }

    pub(crate) fn read(&mut self, node: usize, request: ReadRequest) {
        let ReadRequest {
            reading,
            object,
            pieces,
            offset,
            credential,
            ..
        } = request;
        let object = object_number(&object);
        let first = pieces.start;
        let offset = u64::from(offset);
        let sickness = self.nodes[node].sickness;
        self.nodes[node].open_reads.insert(reading.0);
        self.schedule(self.now + QUIET, SimEvent::Work(node, Job::WatchRead(reading.0)));
        if sickness == Some(Sickness::NoRoute) {
            return self.notify(
                self.now + CONNECT_TIMEOUT,
                node,
                Event::ReadEnded {
                    reading,
                    end: ReadEnd::Failed,
                },
            );
        }
        if self.is_sick_or_slow(node) {
            self.read_by_sick_nodes
                .extend(pieces.clone().map(|piece| (object, piece)));
        }
        self.registry.requests += 1;
        let there = self.nodes[node].coming.get(&(object, first)).copied().unwrap_or(0);
        if offset > there {
            self.outcome.violation(format!(
                "node {node} resumes piece {first} at {offset}, but has {there} bytes of it"
            ));
        }
        let end = match (self.registry.mode, credential) {
            (RegistryMode::Down, _) => Some(ReadEnd::Failed),
            (RegistryMode::RequiresToken, Credential::Own) => Some(ReadEnd::Denied),
            (RegistryMode::RequiresToken, Credential::Caller(_)) if !self.nodes[node].authorized => {
                Some(ReadEnd::Denied)
            }
            _ if sickness == Some(Sickness::ServerErrors) => Some(ReadEnd::Failed),
            _ if sickness == Some(Sickness::RateLimited) || self.registry.is_rate_limited(self.now) => {
                Some(ReadEnd::RateLimited(Duration::from_secs(1)))
            }
            _ => None,
        };
        if let Some(end) = end {
            return self.notify(
                self.now + self.registry_round_trip(node),
                node,
                Event::ReadEnded { reading, end },
            );
        }
        if sickness == Some(Sickness::StuckRoute) {
            let end = ReadEnd::TimedOut;
            return self.notify(self.now + STALL_TIMEOUT, node, Event::ReadEnded { reading, end });
        }
        let mut stream = Stream::new(Source::Registry(reading.0), node, object, self.scenario.segment);
        if self.registry.mode == RegistryMode::Pausing {
            stream.pause_after = Some(PIECE / 2);
        }
        let pieces = pieces.map(|piece| Part::Piece {
            piece,
            offset: if piece == first { offset } else { 0 },
        });
        stream
            .parts
            .extend(pieces.chain([Part::Small(Packet::End(End::Finished))]));
        self.next += 1;
        self.streams.insert(self.next, Box::new(stream));
        self.nodes[node].readings.insert(reading.0, self.next);
        let open = self.nodes.iter().map(|node| node.readings.len()).sum();
        self.outcome.open_requests = self.outcome.open_requests.max(open);
        self.schedule(
            self.now + self.delay(Some(node), None) + self.registry.latency,
            SimEvent::Open(self.next),
        );
    }

    /// Checks whether the registry takes a connection if a read keeps peers waiting, as the mirror's
    /// `transfer/reach.rs` does.
    pub(crate) fn watch_read(&mut self, number: usize, reading: u64) {
        let now = self.now;
        let node = &mut self.nodes[number];
        if !node.open_reads.contains(&reading) {
            return;
        }
        let is_quiet = node
            .scheduler
            .keeps_peers_waiting(RegistryReadId(reading), Time(now - QUIET));
        if is_quiet && node.next_connect_check <= now {
            node.next_connect_check = now + CHECK_INTERVAL;
            if node.sickness == Some(Sickness::NoRoute) {
                self.schedule(now + PROMPT, SimEvent::Work(number, Job::CannotConnect));
            } else {
                let round_trip = self.delay(Some(number), None) + self.delay(None, Some(number));
                self.schedule(now + round_trip, SimEvent::Work(number, Job::CanConnect));
            }
        }
        self.schedule(now + QUIET, SimEvent::Work(number, Job::WatchRead(reading)));
    }

    pub(crate) fn stop_read(&mut self, node: usize, reading: u64) {
        self.nodes[node].open_reads.remove(&reading);
        if let Some(stream) = self.nodes[node].readings.remove(&reading) {
            self.streams.remove(&stream);
        }
    }

    pub(crate) fn registry_bytes(&mut self, node: usize, reading: u64, key: (u32, u32), got: u64, reports: bool) {
        let reading = RegistryReadId(reading);
        let piece = key.1;
        self.nodes[node].coming.insert(key, got);
        if reports {
            self.step(
                node,
                Event::ReadBytes {
                    reading,
                    piece,
                    got: u32::try_from(got).unwrap_or(u32::MAX),
                },
            );
        }
        if got == PIECE {
            let taint = u8::from(self.nodes[node].attack == Some(Attack::FalseAttestation));
            let attestation = PieceAttestation {
                by: peer(node),
                sum: sum(taint),
            };
            self.nodes[node].disk.insert(key, Stored { taint, attestation });
            self.nodes[node].coming.remove(&key);
            self.charge(Cost::Signature);
            self.step(
                node,
                Event::ReadPiece {
                    reading,
                    piece,
                    sum: sum(taint),
                },
            );
        }
        self.unblock(node, key);
    }

    pub(crate) fn read_ends(&mut self, node: usize, reading: u64) {
        self.stop_read(node, reading);
        self.step(
            node,
            Event::ReadEnded {
                reading: RegistryReadId(reading),
                end: ReadEnd::Finished,
            },
        );
    }
}

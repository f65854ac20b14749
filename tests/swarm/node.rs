//! A simulated node: scheduler, disk and readers.

use std::collections::{BTreeMap, BTreeSet};

use nydus_scheduler::grid::PIECE;
use nydus_scheduler::protocol::{PieceAttestation, Sum};
use nydus_scheduler::read_ahead::Windows;
use nydus_scheduler::{Peer, Scheduler};

use crate::attack::Attack;
use crate::pool::Pool;
use crate::reader::BlobReader;
use crate::sickness::Sickness;

/// The corruption of a piece; zero is intact.
pub type Taint = u8;

/// Returns the hash of a piece with this taint.
pub fn sum(taint: Taint) -> Sum {
    [taint; 32]
}

/// Returns the peer ID of node `number`.
pub fn peer(number: usize) -> Peer {
    let mut name = [0; 32];
    let mut rng = fastrand::Rng::with_seed(number as u64 ^ 0x05ea_5eed);
    rng.fill(&mut name);
    name[28..].copy_from_slice(&u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes());
    Peer(name)
}

/// Returns the node number of a peer.
pub fn number(peer: &Peer) -> usize {
    let [.., a, b, c, d] = peer.0;
    u32::from_le_bytes([a, b, c, d]) as usize
}

/// A piece on disk.
#[derive(Debug, Clone, Copy)]
pub struct Stored {
    /// Its corruption.
    pub taint: Taint,
    /// Its attestation.
    pub attestation: PieceAttestation,
}

/// A node.
#[derive(Debug)]
pub struct Node {
    /// Its scheduler.
    pub scheduler: Scheduler,
    /// What is on its disk, by object and piece.
    pub disk: BTreeMap<(u32, u32), Stored>,
    /// The bytes received so far of pieces in flight from the registry.
    pub coming: BTreeMap<(u32, u32), u64>,
    /// Streams that wait for a piece in flight.
    pub blocked: BTreeMap<(u32, u32), BTreeSet<u64>>,
    /// Received pieces that are not yet kept or rejected, by request and piece.
    pub arrived: BTreeMap<(u64, u32), Stored>,
    /// Streams from the registry, by request.
    pub readings: BTreeMap<u64, u64>,
    /// Whether it is running.
    pub alive: bool,
    /// A dead host is silent, a dead process refuses.
    pub silent: bool,
    /// It is paused until this time.
    pub asleep: u64,
    /// Its side of a partition.
    pub side: u8,
    /// Its attack, if it is malicious.
    pub attack: Option<Attack>,
    /// What is wrong with it.
    pub sickness: Option<Sickness>,
    /// It reads nothing.
    pub idle: bool,
    /// Objects that it has begun to read.
    pub opened: u32,
    /// Whether its disk is full.
    pub full: bool,
    /// Whether reads from its disk hang.
    pub disk_hangs: bool,
    /// The creation time of its view.
    pub viewed: u64,
    /// Peers known from outside its view.
    pub known_peers: BTreeSet<usize>,
    /// The start time of its reader.
    pub began: Option<u64>,
    /// The end time of its reader.
    pub done: Option<u64>,
    /// When its reader last made progress.
    pub progress: u64,
    /// Its unfinished readers, by object.
    pub readers: BTreeMap<u32, BlobReader>,
    /// The windows that limit what its readers fetch ahead.
    pub windows: Windows,
    /// The time at which its disk will have written all pieces that it has got.
    pub written_at: u64,
    /// Its reads of the registry that have not ended, including those that get no response.
    pub open_reads: BTreeSet<u64>,
    /// The earliest time for its next check of whether the registry takes a connection.
    pub next_connect_check: u64,
    /// Whether the registry accepts its reader's token.
    pub authorized: bool,
    /// The time of its next tick.
    pub tick: u64,
    /// Piece requests received.
    pub requests_received: u64,
    /// The deletion time of each deleted object.
    pub unlinked: BTreeMap<u32, u64>,
    /// Its connections, by peer.
    pub pools: BTreeMap<usize, Pool>,
}

impl Node {
    /// Returns a node with an empty disk.
    pub fn new(scheduler: Scheduler) -> Self {
        Self {
            scheduler,
            disk: BTreeMap::new(),
            coming: BTreeMap::new(),
            blocked: BTreeMap::new(),
            arrived: BTreeMap::new(),
            readings: BTreeMap::new(),
            alive: true,
            silent: false,
            asleep: 0,
            side: 0,
            attack: None,
            full: false,
            disk_hangs: false,
            sickness: None,
            idle: false,
            opened: 0,
            viewed: 0,
            known_peers: BTreeSet::new(),
            began: None,
            done: None,
            progress: 0,
            readers: BTreeMap::new(),
            windows: Windows::default(),
            written_at: 0,
            open_reads: BTreeSet::new(),
            next_connect_check: 0,
            authorized: true,
            tick: u64::MAX,
            requests_received: 0,
            unlinked: BTreeMap::new(),
            pools: BTreeMap::new(),
        }
    }

    /// Whether the run waits for its reader.
    pub(crate) fn counts(&self) -> bool {
        self.attack.is_none() && self.sickness.is_none() && !self.idle
    }

    /// Returns how many bytes of a piece it can send, and the piece if it is complete.
    pub(crate) fn offers(&self, key: (u32, u32)) -> (u64, Option<Stored>) {
        match self.disk.get(&key) {
            Some(stored) => (PIECE, Some(*stored)),
            None => (self.coming.get(&key).copied().unwrap_or(0), None),
        }
    }
}

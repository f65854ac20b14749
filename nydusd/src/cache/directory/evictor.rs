//! The thread that keeps a cache directory within its limits.
//!
//! Once a second it looks at the free space and for deleted files, and exchanges balances with the mirror. It runs a
//! *round* when a writer needs credit, the pressure rises, the use of an image changes or another daemon asks: it
//! measures the directory, grants credit, evicts the excess and measures again.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use nydus_control::jobs::Job;
use nydus_host::space::Size;

use super::CacheDir;
use super::eviction::{Candidate, GRACE, Holding, Holdings, Outcome, Rank};
use super::inventory::Inventory;
use super::peers::{self, Member, Peer, Status};
use crate::cache::file;
use crate::cache::room::{Estimate, Measurement, Plan, Request};
use crate::cache::shared::Shared;
use crate::cache::state::millis;

const TICK: Duration = Duration::from_secs(1);
/// The tick for ten seconds after another daemon has asked, and the pause after a round that fell short.
const QUICK_TICK: Duration = Duration::from_millis(100);
/// The pause between rounds without progress doubles up to this. With a quota, it is also the longest time between two
/// measurements.
const MAX_BACKOFF: Duration = Duration::from_secs(32);
/// How long other daemons have to evict their part.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for other daemons to publish their status, when all have met the limits at once. Each would evict the whole
/// excess.
const JOIN_DELAY: Duration = Duration::from_millis(1500);
/// The tick while there are other daemons: their writers wait for this one.
const SHARED_TICK: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Pressure {
    #[default]
    None,
    Soft,
    Hard,
    Full,
}

#[derive(Debug, Default)]
struct Evictor {
    path: PathBuf,
    member: Option<Member>,
    joined: Option<Instant>,
    has_peers: bool,
    /// What the last round left.
    pressure: Pressure,
    backoff: Duration,
    due: Option<Instant>,
    /// An eviction that the next round continues.
    unfinished: Option<Job>,
    woken: Option<Instant>,
    /// Since when other daemons are asked without enough effect.
    waiting_since: Option<Instant>,
    /// The warnings that are not repeated until the pressure has ended, and when each last applied.
    warned: HashMap<Warning, Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Warning {
    Unmeasured,
    Quota,
    Disk,
    Kept,
}

impl Warning {
    fn text(self) -> &'static str {
        match self {
            Self::Unmeasured => "cannot measure the cache, so nothing is evicted: check its directory and its disk",
            Self::Quota => "images in use exceed the cache's quota; evicted chunks are fetched again: raise the quota",
            Self::Disk => {
                "disk nearly full; evicting chunks of images in use, which are fetched again: free some space"
            }
            Self::Kept => "the cache is over its limit and keeps blobs that it cannot evict; new chunks are not cached",
        }
    }
}

/// The state of the directory, and what follows from it.
struct Survey {
    measured: Measurement,
    plan: Plan,
    holdings: Holdings,
    peers: Vec<Peer>,
}

/// Returns the bytes that can give way because no image in use has them, in this daemon and the others.
fn unused_bytes(holdings: &Holdings, peers: &[Peer]) -> u64 {
    let own_unused = holdings
        .0
        .iter()
        .filter(|holding| !holding.in_use && !holding.is_irreplaceable)
        .map(|holding| holding.entry.used);
    let others_unused = steps(peers)
        .filter(|(rank, ..)| !rank.in_use)
        .map(|(_, bytes, _)| bytes);
    own_unused.chain(others_unused).sum()
}

/// Starts the thread, which ends when the directory is closed or dropped.
pub(super) fn spawn(dir: &Arc<CacheDir>, path: &Path) -> io::Result<()> {
    let evictor = Evictor {
        path: path.to_owned(),
        ..Evictor::default()
    };
    dir.shared.room.track_requests(dir.jobs());
    let shared = dir.shared.clone();
    let dir = Arc::downgrade(dir);
    std::thread::Builder::new()
        .name("evictor".to_owned())
        .spawn(move || evictor.run(&shared, &dir))
        .map(drop)
}

impl Evictor {
    /// Runs the eviction thread until the directory is closed. A round starts when a writer or another daemon asks for
    /// one, when its timer expires, or when space gets scarcer.
    fn run(mut self, shared: &Shared, dir: &Weak<CacheDir>) {
        let mut ticked = Instant::now();
        let mut written = 0;
        loop {
            // Daemons that share the directory signal through files, which are polled faster during an exchange.
            let is_busy = self.woken.is_some_and(|at| at.elapsed() < 100 * QUICK_TICK) || self.waiting_since.is_some();
            let tick = if self.has_peers { SHARED_TICK } else { TICK };
            let (request, _job) = shared
                .room
                .next_request(if is_busy { QUICK_TICK } else { tick })
                .unzip();
            let Some(dir) = dir.upgrade().filter(|_| !shared.room.is_closed()) else {
                return;
            };
            if ticked.elapsed() >= TICK {
                ticked = Instant::now();
                let is_idle = std::mem::replace(&mut written, shared.room.written()) == written;
                self.tick(&dir, is_idle && request.is_none());
            }

            if shared.room.take_outdated() {
                self.due.get_or_insert_with(|| Instant::now() + MAX_BACKOFF);
            }
            let was_woken = self.member.as_mut().is_some_and(Member::was_woken);
            self.woken = if was_woken { Some(Instant::now()) } else { self.woken };
            let is_due = self.due.is_some_and(|due| due <= Instant::now()) || self.pressure(&dir) > self.pressure;
            if (request.is_some() || was_woken || is_due) && !self.round(&dir, request.unwrap_or_default()) {
                // The writers are still short of space and will ask again at once, so the pause avoids a busy loop.
                drop(dir);
                std::thread::sleep(QUICK_TICK);
            }
        }
    }

    /// Does the periodic housekeeping, which includes noticing cache files that someone has deleted.
    fn tick(&mut self, dir: &CacheDir, is_idle: bool) {
        // This frees the copies in memory of streamed chunks that no reader came for.
        dir.shared.unread.expire();
        let account = dir.shared.room.account();
        if let Some(meter) = dir.shared.meter.as_ref().filter(|_| account.limits.follows_kubelet()) {
            meter.exchange(account.own);
        }
        let deleted = dir
            .open_files()
            .into_values()
            .filter(|cache| cache.release_if_deleted())
            .count();
        if deleted > 0 {
            tracing::warn!(
                dir = %self.path.display(),
                files = deleted,
                "cache files were deleted; their chunks are fetched again"
            );
            dir.shared.room.request_measurement();
        }

        // An idle daemon returns its credit, the bytes that it may still write, so that other daemons can use it.
        if let Some(member) = self
            .member
            .as_mut()
            .filter(|it| is_idle && self.has_peers && it.status.credit > 0)
        {
            dir.shared.room.revoke_credit();
            member.status.credit = 0;
            log_sharing_error(peers::lock(&self.path).and_then(|_lock| member.publish()));
        }
    }

    fn pressure(&self, dir: &CacheDir) -> Pressure {
        let space = dir.shared.measure();
        match dir.shared.room.observe(space) {
            Estimate { used, budget } if used > budget.hard && space.disk.is_full() => Pressure::Full,
            Estimate { used, budget } if used > budget.hard => Pressure::Hard,
            Estimate { used, budget } if used > budget.soft => Pressure::Soft,
            _ => Pressure::None,
        }
    }

    /// Measures the directory, evicts the excess, and schedules the next round. Returns `false` if nothing was freed
    /// and the writers got less credit (bytes that they may write) than they should.
    fn round(&mut self, dir: &CacheDir, request: Request) -> bool {
        let job = dir.jobs().begin();
        let pressure = self.pressure(dir);
        let survey = self.survey(dir, request);
        let mut plan = survey.plan;
        let mut freed = 0;

        // `plan.unused` is all that should be evicted, and `plan.any` the part of it that may be data in use.
        if plan.unused > 0 {
            freed = self.evict(dir, survey, request);
            // A rise of this count tells fully downloaded images that they may have lost chunks.
            dir.history().displaced.add(freed);
            let no_space = request.no_space && freed == 0;
            plan = self.survey(dir, Request { no_space, ..request }).plan;
        }
        if plan.any == 0 {
            self.waiting_since = None;
        }

        // Blocked writers go on without caching, unless this daemon or another may still make room.
        let peers_may_help = self
            .waiting_since
            .is_some_and(|since| since.elapsed() < 2 * PEER_TIMEOUT);
        if plan.credit < request.write && freed == 0 && !peers_may_help {
            dir.shared.room.give_up();
        }

        // The lower value is kept, so that a rise during this round causes another.
        self.pressure = pressure.min(self.pressure(dir));
        self.backoff = match self.pressure {
            _ if peers_may_help => QUICK_TICK,
            Pressure::None => Duration::ZERO,
            _ if freed > 0 => QUICK_TICK,
            _ => (self.backoff * 2).clamp(TICK, MAX_BACKOFF),
        };

        // An eviction that the next round continues still counts as a running job.
        self.unfinished = (self.backoff == QUICK_TICK).then_some(job);
        let pause = Some(self.backoff).filter(|backoff| !backoff.is_zero());
        self.due = pause
            .or(dir.shared.room.limits().quota.map(|_| MAX_BACKOFF))
            .map(|pause| Instant::now() + pause);
        if !peers_may_help {
            self.waiting_since = None;
        }
        plan.missing == 0 && plan.credit >= request.write || freed > 0
    }

    /// Measures the directory, grants the writers credit (bytes that they may write), and publishes the result to the
    /// other daemons that share the directory.
    fn survey(&mut self, dir: &CacheDir, request: Request) -> Survey {
        let room = &dir.shared.room;
        let limits = dir.shared.room.limits();
        room.observe(dir.shared.measure());
        // Without a quota, daemons have nothing to share until the disk fills.
        let is_shared = match limits.quota {
            Some(quota) => quota > 0,
            None => self.member.is_some() || request.no_space || room.account().is_short(0),
        };
        let lock = is_shared.then(|| peers::lock(&self.path)).and_then(log_sharing_error);
        let peers = lock
            .as_ref()
            .and_then(|_| log_sharing_error(peers::list(&self.path, self.member.as_ref())));
        let peers = peers.unwrap_or_default();

        let written = room.written();
        let space = dir.shared.measure();
        let inventory = Inventory::of(&self.path).unwrap_or_else(|error| {
            self.warn_once(Warning::Unmeasured, &error);
            Inventory {
                // The running estimate of the directory's size replaces the measurement.
                used: room.observe(space).used,
                ..Inventory::default()
            }
        });
        let used = inventory.used;
        let holdings = Holdings::new(dir, inventory, &peers);
        let credits = peers.iter().map(|peer| peer.status.credit).filter(|credit| *credit > 0);
        let measured = Measurement {
            written,
            space,
            used,
            in_use: used.saturating_sub(unused_bytes(&holdings, &peers)),
            blobs: holdings.0.len(),
            promised: credits.clone().sum(),
            writers: credits.count() as u64,
        };

        let plan = room.settle(measured, request);
        self.has_peers = !peers.is_empty();
        if lock.is_some() {
            let evictable = self.has_peers.then(|| holdings.summary(&dir.checks()));
            log_sharing_error(self.publish(Status {
                credit: plan.credit + plan.missing,
                files: holdings.claimed(),
                evictable,
            }));

            // A daemon publishes what it could evict only once it knows of another, so it is made to look.
            for peer in &peers {
                if peer.status.evictable.is_none() && self.member.is_some() {
                    peer.wake();
                }
            }
        }
        let is_short = measured.account(limits).is_short(0);
        if plan.unused == 0 && !is_short && limits.quota.is_none_or(|quota| used < quota / 2) {
            // One eviction can take a small cache below half, so that alone is no end of the pressure.
            self.warned
                .retain(|warning, at| *warning == Warning::Unmeasured || at.elapsed() < MAX_BACKOFF);
        }
        Survey {
            measured,
            plan,
            holdings,
            peers,
        }
    }

    fn publish(&mut self, status: Status) -> io::Result<()> {
        let member = match self.member.take().filter(|member| !member.is_deleted()) {
            Some(member) => self.member.insert(member),
            None => self.member.insert(Member::join(&self.path)?),
        };
        self.joined.get_or_insert_with(Instant::now);
        member.status = status;
        member.publish()
    }

    /// Evicts this daemon's part of the excess, and asks the others for theirs. Returns the freed bytes.
    fn evict(&mut self, dir: &CacheDir, survey: Survey, request: Request) -> u64 {
        let Survey {
            measured,
            plan,
            holdings,
            peers,
        } = survey;
        let disk = measured.space.disk;
        let limits = dir.shared.room.limits();
        let recent = millis(SystemTime::now() - GRACE);

        // Daemons that have just met the limits wait for each other's status, or each would evict the whole excess.
        let is_unknown = |holding: &Holding| holding.open.is_none() && file::is_locked(&self.path.join(&holding.name));
        if self.joined.is_some_and(|at| at.elapsed() < JOIN_DELAY)
            && (peers.iter().any(|peer| peer.status.evictable.is_none()) || holdings.0.iter().any(is_unknown))
        {
            self.waiting_since = Some(Instant::now());
            return 0;
        }

        // Only `plan.any` bytes may come from images in use.
        let mut candidates = holdings.candidates(|holding| plan.any > 0 || !holding.in_use);

        // If the other daemons have not evicted their part in time, this one takes it on.
        let trusts_peers = self.waiting_since.is_none_or(|since| since.elapsed() < PEER_TIMEOUT);
        let (own, asked) = divide(plan, recent, &candidates, if trusts_peers { &peers } else { &[] });
        if !asked.is_empty() {
            for peer in asked {
                peers[peer].wake();
            }
            if plan.any > 0 {
                self.waiting_since.get_or_insert_with(Instant::now);
            }
        }
        if own > plan.any {
            candidates.retain(|candidate| !candidate.rank.in_use);
        }
        let Outcome { freed, in_use, kept } = holdings.evict(dir, &mut dir.checks(), candidates, own);

        tracing::debug!(dir = %self.path.display(), freed, in_use, used = measured.used, ?plan, "evicted");
        let sizes = format!(
            "the cache has {}, and {} of {} are free",
            Size(measured.used),
            Size(disk.available),
            Size(disk.size)
        );
        if in_use > 0 && limits.quota == Some(measured.account(limits).budget().hard) && !request.no_space {
            self.warn_once(Warning::Quota, &sizes);
        } else if in_use > 0 {
            self.warn_once(Warning::Disk, &sizes);
        }
        if let Some((blob, why)) = kept.first_key_value().filter(|_| freed < own.min(plan.any)) {
            let holders = holdings.holders(dir, &kept);
            self.warn_once(Warning::Kept, &format!("{holders}; {blob}: {why}"));
        }
        freed
    }

    fn warn_once(&mut self, warning: Warning, detail: &dyn std::fmt::Display) {
        if self.warned.insert(warning, Instant::now()).is_none() {
            tracing::warn!(dir = %self.path.display(), %detail, "{}", warning.text());
        }
    }
}

/// Returns the summaries of `peers`, each step with the peer's index.
fn steps(peers: &[Peer]) -> impl Iterator<Item = (Rank, u64, Option<usize>)> {
    let steps = peers.iter().map(|peer| peer.status.evictable.iter().flatten());
    steps
        .enumerate()
        .flat_map(|(peer, steps)| steps.map(move |&(rank, bytes)| (rank, bytes, Some(peer))))
}

/// Divides an eviction by rank: returns this daemon's bytes, and the peers that have a part.
fn divide(plan: Plan, recent: u64, candidates: &[Candidate], peers: &[Peer]) -> (u64, Vec<usize>) {
    let mut all: Vec<_> = candidates
        .iter()
        .map(|it| (it.rank, it.bytes, None))
        .chain(steps(peers))
        .collect();
    all.sort_by_key(|(rank, ..)| *rank);
    let mut taken = 0;
    let mut own = 0;
    let mut asked = Vec::new();
    for (rank, bytes, peer) in all {
        // Data that is in use or was just read goes only for the hard limit, other data for the soft limit too.
        let goal = if rank.in_use || rank.last_read > recent {
            plan.any
        } else {
            plan.unused
        };
        if taken >= goal {
            break;
        }
        let bytes = bytes.min(goal - taken);
        taken += bytes;
        match peer {
            Some(peer) if !asked.contains(&peer) => asked.push(peer),
            Some(_) => {}
            None => own += bytes,
        }
    }
    (own, asked)
}

/// On a full or read-only disk each daemon acts alone.
fn log_sharing_error<T>(result: io::Result<T>) -> Option<T> {
    result
        .inspect_err(|error| tracing::debug!(%error, "cannot share the cache's limits with other daemons"))
        .ok()
}

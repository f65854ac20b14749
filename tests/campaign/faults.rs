//! Injects each kind of fault, detects that a read has hit it, and clears it.
//!
//! Time is the subject here: each sleep is the moment or the length of a fault.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use axum::http::StatusCode;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::signal::{Signal, kill};
use nydus_tests::node::cache;
use nydus_tests::registry::fault_injector::{Audience, ResponseFault};

use crate::cache_evictor::Mode;
use crate::checker::{Checker, Victim};
use crate::kinds::Kind;
use crate::mount_churn;
use crate::readers::Readers;
use crate::rng::Rng;
use crate::schedule::Fault;
use crate::testbed::{TOKEN_LIFETIME, Testbed, URL_LIFETIME};

#[derive(Debug)]
pub(crate) struct ActiveFault {
    fault: Fault,
    /// The value of [`Self::count`] at the start.
    before: u64,
}

impl ActiveFault {
    pub(crate) async fn begin(fault: Fault, testbed: &mut Testbed) -> Result<Self> {
        let mut rng = Rng::new(fault.salt);
        let mut active = Self { fault, before: 0 };
        let half = rng.below(2) == 0;
        let pause = Duration::from_millis(rng.below(400));
        let proxy = &testbed.fixture.proxy;
        let inject = |response_fault: ResponseFault| {
            let injector = if half {
                proxy.registry_faults()
            } else {
                proxy.store_faults()
            };
            injector.set(response_fault);
        };
        // Count before injecting, so that no hit is missed.
        active.before = active.count(testbed);
        match active.fault.kind {
            Kind::RegistryGone => proxy.block(),
            Kind::RegistryKilled => testbed.fixture.registry.process.crash()?,
            Kind::RegistryWedged => kill(testbed.fixture.registry.process.pid(), Signal::SIGSTOP)?,
            Kind::StoreSilent => proxy.store_faults().set(ResponseFault::Hang),
            Kind::ServerErrors => {
                inject(ResponseFault::Status(StatusCode::from_u16(
                    *rng.pick(&[500, 502, 503, 504]),
                )?));
            }
            Kind::TooManyRequests => inject(ResponseFault::RetryAfter(1 + rng.below(2))),
            Kind::CutBodies => {
                proxy
                    .store_faults()
                    .set(ResponseFault::Truncated(usize::try_from(rng.below(64 << 10))?));
            }
            Kind::ShortBodies => {
                proxy
                    .store_faults()
                    .set(ResponseFault::EndsEarly(usize::try_from(rng.below(64 << 10))?));
            }
            Kind::SlowBodies => proxy
                .store_faults()
                .set(ResponseFault::Slow((16 << 10) + rng.below(128 << 10))),
            Kind::WrongLengths => proxy.store_faults().set(ResponseFault::Short),
            Kind::WrongBytes => proxy.store_faults().set(ResponseFault::Flipped(Audience::All)),
            Kind::WrongBytesFromMirror => proxy.store_faults().set(ResponseFault::Flipped(Audience::Mirrors)),
            Kind::TokensRevoked => proxy.revoke(),
            Kind::TokensShort => {
                proxy.set_lifetimes(Duration::from_secs(1), URL_LIFETIME);
                proxy.revoke();
            }
            Kind::MirrorKilled => testbed.node.mirror.crash()?,
            Kind::MirrorWedged => kill(testbed.node.mirror.pid(), Signal::SIGSTOP)?,
            Kind::AllSourcesGone => {
                testbed.node.mirror.crash()?;
                testbed.fixture.proxy.block();
            }
            Kind::NydusdKilled => {
                let start = testbed.start_in_background();
                for _ in 0..=rng.below(9) {
                    tokio::time::sleep(Duration::from_millis(rng.below(250))).await;
                    // This may hit a successor that is taking over.
                    testbed.kill_nydusd().await?;
                }
                testbed.discard(start);
            }
            Kind::HolderKilled => {
                for _ in 0..=rng.below(6) {
                    testbed.kill_holder().await?;
                    testbed.kill_nydusd().await?;
                    testbed.wait_for_holder().await?;
                }
            }
            Kind::NydusdAndSnapshotterKilled => {
                let start = testbed.start_in_background();
                for _ in 0..rng.below(4) {
                    tokio::time::sleep(pause).await;
                    testbed.kill_both().await?;
                    testbed.node.restart_snapshotter()?;
                }
                testbed.kill_both().await?;
                testbed.discard(start);
            }
            Kind::NydusdReplaced => {
                for _ in 0..=rng.below(3) {
                    testbed.replace_nydusd().await?;
                }
            }
            Kind::NydusdAndReadersKilled => {
                for _ in 0..=rng.below(3) {
                    let reader = usize::try_from(rng.below(Readers::COUNT as u64))?;
                    let first = rng.below(2) == 0;
                    if !first {
                        testbed.kill_nydusd().await?;
                    }
                    if testbed.shared.workers.kill(reader) {
                        testbed.shared.checker.count_kill(Victim::Reader);
                    }
                    if first {
                        testbed.kill_nydusd().await?;
                    }
                }
            }
            Kind::NydusdKilledDuringMounts => mount_churn::mount_and_unmount(testbed, &mut rng).await?,
            Kind::NydusdTerminated => {
                for _ in 0..=rng.below(3) {
                    testbed.terminate_nydusd(rng.below(2) == 0).await?;
                }
            }
            Kind::NydusdFilesRemoved => testbed.fail_over_without_files(half).await?,
            Kind::ReadersSignalled => {
                let mut sent = 0;
                while sent < 2000 {
                    sent += testbed.shared.workers.signal_all();
                    tokio::time::sleep(Duration::from_millis(rng.below(6))).await;
                }
            }
            Kind::SnapshotterKilled => {
                let start = testbed.start_in_background();
                for _ in 0..rng.below(4) {
                    tokio::time::sleep(pause).await;
                    testbed.kill_snapshotter()?;
                    testbed.node.restart_snapshotter()?;
                }
                testbed.kill_snapshotter()?;
                testbed.discard(start);
            }
            Kind::ContainerdKilled => {
                let start = testbed.start_in_background();
                tokio::time::sleep(pause).await;
                testbed.node.containerd.process.crash()?;
                testbed.discard(start);
            }
            Kind::CacheFull => {
                testbed.evictor.evict_all();
                testbed.evictor.set_mode(Mode::FillDisk);
            }
            Kind::ImageCollected => {
                testbed.evictor.set_mode(Mode::Idle);
                testbed.read_image()?;
                testbed.collect_image().await?;
                testbed.evictor.set_mode(Mode::FillDisk);
            }
            Kind::CacheCut => testbed.evictor.evict_all(),
            Kind::CacheHoles => {
                testbed.evictor.set_mode(Mode::Idle);
                // Let the cache fill again.
                tokio::time::sleep(Duration::from_secs(2)).await;
                active.before = active.count(testbed);
                for path in cache::data_files(&testbed.cache()) {
                    punch(&path, &mut rng)?;
                }
            }
            Kind::CacheDamaged => {
                // No successor may start before the damage is done.
                kill(testbed.node.snapshotter.pid(), Signal::SIGSTOP)?;
                testbed.evictor.set_mode(Mode::Idle);
                let holders = testbed.node.holder_pids();
                holders.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
                let killed = testbed.kill_nydusd().await;
                let damaged = killed.and_then(|()| damage(testbed, &mut rng));
                holders.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
                kill(testbed.node.snapshotter.pid(), Signal::SIGCONT)?;
                damaged?;
            }
        }
        Ok(active)
    }

    /// Returns whether a read has hit the fault.
    pub(crate) fn is_hit(&self, testbed: &Testbed, checker: &Checker) -> bool {
        let (errors, correct) = checker.in_window();
        let counted = self.count(testbed) > self.before;
        match self.fault.kind {
            Kind::AllSourcesGone => errors > 0,
            kind if kind.kills_nydusd() => correct > 0,
            Kind::ReadersSignalled | Kind::CacheDamaged | Kind::ImageCollected => correct > 0,
            Kind::SnapshotterKilled | Kind::ContainerdKilled | Kind::CacheFull | Kind::CacheCut | Kind::CacheHoles => {
                counted && correct > 0
            }
            _ => counted,
        }
    }

    /// Returns a counter that increases when a read hits the fault.
    fn count(&self, testbed: &Testbed) -> u64 {
        let proxy = &testbed.fixture.proxy;
        let counters = &proxy.counters;
        match self.fault.kind {
            Kind::RegistryGone => proxy.refused_connections(),
            Kind::RegistryKilled => counters.unreachable.load(Ordering::Relaxed),
            Kind::TokensRevoked => counters.refused.load(Ordering::Relaxed),
            Kind::TokensShort => counters.tokens.load(Ordering::Relaxed),
            Kind::StoreSilent
            | Kind::ServerErrors
            | Kind::TooManyRequests
            | Kind::CutBodies
            | Kind::ShortBodies
            | Kind::SlowBodies
            | Kind::WrongLengths
            | Kind::WrongBytes
            | Kind::WrongBytesFromMirror => proxy.registry_faults().hits() + proxy.store_faults().hits(),
            // Count cold reads; without a mirror, they come from nydusd directly.
            Kind::RegistryWedged
            | Kind::MirrorKilled
            | Kind::MirrorWedged
            | Kind::AllSourcesGone
            | Kind::NydusdKilled
            | Kind::HolderKilled
            | Kind::NydusdAndSnapshotterKilled
            | Kind::NydusdReplaced
            | Kind::NydusdAndReadersKilled
            | Kind::NydusdKilledDuringMounts
            | Kind::NydusdTerminated
            | Kind::NydusdFilesRemoved
            | Kind::ReadersSignalled
            | Kind::SnapshotterKilled
            | Kind::ContainerdKilled
            | Kind::CacheFull
            | Kind::ImageCollected
            | Kind::CacheCut
            | Kind::CacheHoles
            | Kind::CacheDamaged => counters.blobs.load(Ordering::Relaxed),
        }
    }

    /// Clears the fault.
    pub(crate) fn end(&self, testbed: &mut Testbed) -> Result<()> {
        let proxy = &testbed.fixture.proxy;
        match self.fault.kind {
            Kind::RegistryGone => proxy.unblock(),
            Kind::RegistryKilled => testbed.fixture.registry.restart()?,
            Kind::RegistryWedged => kill(testbed.fixture.registry.process.pid(), Signal::SIGCONT)?,
            Kind::StoreSilent
            | Kind::ServerErrors
            | Kind::TooManyRequests
            | Kind::CutBodies
            | Kind::ShortBodies
            | Kind::SlowBodies
            | Kind::WrongLengths
            | Kind::WrongBytes
            | Kind::WrongBytesFromMirror => {
                proxy.registry_faults().set(ResponseFault::None);
                proxy.store_faults().set(ResponseFault::None);
            }
            Kind::TokensShort => proxy.set_lifetimes(TOKEN_LIFETIME, URL_LIFETIME),
            Kind::MirrorKilled => testbed.node.mirror.restart()?,
            Kind::MirrorWedged => kill(testbed.node.mirror.pid(), Signal::SIGCONT)?,
            Kind::AllSourcesGone => {
                proxy.unblock();
                testbed.node.mirror.restart()?;
            }
            Kind::SnapshotterKilled | Kind::NydusdAndSnapshotterKilled => testbed.node.restart_snapshotter()?,
            Kind::ContainerdKilled => testbed.node.containerd.restart()?,
            Kind::ImageCollected => {
                let read = testbed.read_image();
                testbed.restore_image()?;
                testbed.evictor.set_mode(Mode::Evict);
                read?;
            }
            Kind::CacheFull | Kind::CacheHoles | Kind::CacheDamaged => testbed.evictor.set_mode(Mode::Evict),
            Kind::TokensRevoked
            | Kind::NydusdKilled
            | Kind::HolderKilled
            | Kind::NydusdReplaced
            | Kind::NydusdAndReadersKilled
            | Kind::NydusdKilledDuringMounts
            | Kind::NydusdTerminated
            | Kind::NydusdFilesRemoved
            | Kind::ReadersSignalled
            | Kind::CacheCut => {}
        }
        Ok(())
    }

    /// Starts a new container if the fault may have broken the old one, as a user would.
    pub(crate) async fn recover(&self, testbed: &mut Testbed, deadline: Instant) -> Result<()> {
        if self.fault.kind.needs_container() {
            testbed.move_readers(deadline).await
        } else {
            Ok(())
        }
    }
}

/// Punches a hole from a random offset to the end of the file.
fn punch(path: &std::path::Path, rng: &mut Rng) -> Result<()> {
    let file = std::fs::File::options().write(true).open(path)?;
    let len = i64::try_from(file.metadata()?.len())?;
    if len > 8192 {
        let from = i64::try_from(rng.below(u64::try_from(len / 8192)?))? * 4096;
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(&file, hole, from, len - from)?;
    }
    Ok(())
}

/// Damages each data file and chunk map in a random way.
fn damage(testbed: &Testbed, rng: &mut Rng) -> Result<()> {
    let files = cache::data_files(&testbed.cache());
    for path in &files {
        match rng.below(4) {
            0 => punch(path, rng)?,
            1 => std::fs::File::options()
                .write(true)
                .open(path)?
                .set_len(rng.below(1 << 20))?,
            2 => drop(std::fs::copy(rng.pick(&files), path)?),
            _ => {}
        }
    }
    for path in cache::chunk_maps(&testbed.cache()) {
        let mut bytes = std::fs::read(&path)?;
        match rng.below(3) {
            0 => bytes.truncate(usize::try_from(rng.below(bytes.len() as u64 + 1))?),
            1 => {
                for _ in 0..8 {
                    let at = usize::try_from(rng.below(bytes.len().max(1) as u64))?;
                    if let Some(byte) = bytes.get_mut(at) {
                        *byte ^= 1 << rng.below(8);
                    }
                }
            }
            _ => continue,
        }
        std::fs::write(&path, bytes)?;
    }
    Ok(())
}

//! Injects each kind of fault, detects that a read has hit it, and clears it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use axum::http::StatusCode;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::signal::{Signal, kill};
use nydus_tests::node::cache;
use nydus_tests::registry::Registry;
use nydus_tests::registry::fault_injector::{Sky, To, Weather};

use crate::cache_evictor::Trade;
use crate::checker::{Ledger, Victim};
use crate::kinds::Kind;
use crate::mount_churn;
use crate::readers::Readers;
use crate::rng::Dice;
use crate::schedule::Fault;
use crate::testbed::{ADDRESS_LIFE, Site, TOKEN_LIFE};

#[derive(Debug)]
pub(crate) struct Raging {
    fault: Fault,
    /// The value of [`Self::count`] at the start.
    before: u64,
}

impl Raging {
    pub(crate) async fn begin(fault: Fault, site: &mut Site) -> Result<Self> {
        let mut dice = Dice::new(fault.salt);
        let mut raging = Self { fault, before: 0 };
        let half = dice.below(2) == 0;
        let pause = Duration::from_millis(dice.below(400));
        let front = &site.bed.front;
        let sky = |weather: Weather| {
            let sky: &Sky = if half { front.registry_sky() } else { front.store_sky() };
            sky.set(weather);
        };
        // Count before injecting, so that no hit is missed.
        raging.before = raging.count(site);
        match raging.fault.kind {
            Kind::RegistryGone => front.shut(),
            Kind::RegistryKilled => site.bed.registry.process.crash()?,
            Kind::RegistryWedged => kill(site.bed.registry.process.pid(), Signal::SIGSTOP)?,
            Kind::StoreSilent => front.store_sky().set(Weather::Silent),
            Kind::ServerErrors => sky(Weather::Status(StatusCode::from_u16(*dice.pick(&[500, 502, 503, 504]))?)),
            Kind::TooManyRequests => sky(Weather::TooMany(1 + dice.below(2))),
            Kind::CutBodies => {
                front.store_sky().set(Weather::Cut(usize::try_from(dice.below(64 << 10))?));
            }
            Kind::SlowBodies => front.store_sky().set(Weather::Slow((16 << 10) + dice.below(128 << 10))),
            Kind::WrongLengths => front.store_sky().set(Weather::Short),
            Kind::WrongBytes => front.store_sky().set(Weather::Flipped(To::All)),
            Kind::WrongBytesFromMirror => front.store_sky().set(Weather::Flipped(To::Mirrors)),
            Kind::TokensRevoked => front.revoke(),
            Kind::TokensShort => {
                front.set_lives(Duration::from_secs(1), ADDRESS_LIFE);
                front.revoke();
            }
            Kind::MirrorKilled => site.node.mirror.crash()?,
            Kind::MirrorWedged => kill(site.node.mirror.pid(), Signal::SIGSTOP)?,
            Kind::AllSourcesGone => {
                site.node.mirror.crash()?;
                site.bed.front.shut();
            }
            Kind::NydusdKilled => {
                let start = site.start_beside();
                for _ in 0..=dice.below(9) {
                    tokio::time::sleep(Duration::from_millis(dice.below(250))).await;
                    // This may hit a successor that is taking over.
                    site.kill_nydusd().await?;
                }
                site.expect_nothing_of(start);
            }
            Kind::HolderKilled => {
                for _ in 0..=dice.below(6) {
                    site.kill_holder().await?;
                    site.kill_nydusd().await?;
                    site.wait_for_holder().await?;
                }
            }
            Kind::NydusdAndSnapshotterKilled => {
                let start = site.start_beside();
                for _ in 0..dice.below(4) {
                    tokio::time::sleep(pause).await;
                    site.kill_both().await?;
                    site.node.restart_snapshotter()?;
                }
                site.kill_both().await?;
                site.expect_nothing_of(start);
            }
            Kind::NydusdReplaced => {
                for _ in 0..=dice.below(3) {
                    site.replace_nydusd().await?;
                }
            }
            Kind::NydusdAndReadersKilled => {
                for _ in 0..=dice.below(3) {
                    let reader = usize::try_from(dice.below(Readers::COUNT as u64))?;
                    let first = dice.below(2) == 0;
                    if !first {
                        site.kill_nydusd().await?;
                    }
                    if site.shared.workers.kill(reader) {
                        site.shared.ledger.died(Victim::Reader);
                    }
                    if first {
                        site.kill_nydusd().await?;
                    }
                }
            }
            Kind::NydusdKilledAmongGuests => mount_churn::come_and_go(site, &mut dice).await?,
            Kind::NydusdTerminated => {
                for _ in 0..=dice.below(3) {
                    site.terminate_nydusd(dice.below(2) == 0).await?;
                }
            }
            Kind::NydusdFilesRemoved => site.fail_over_without_files(half).await?,
            Kind::ReadersSignalled => {
                let mut sent = 0;
                while sent < 2000 {
                    sent += site.shared.workers.signal_all();
                    tokio::time::sleep(Duration::from_millis(dice.below(6))).await;
                }
            }
            Kind::SnapshotterKilled => {
                let start = site.start_beside();
                for _ in 0..dice.below(4) {
                    tokio::time::sleep(pause).await;
                    site.kill_snapshotter()?;
                    site.node.restart_snapshotter()?;
                }
                site.kill_snapshotter()?;
                site.expect_nothing_of(start);
            }
            Kind::ContainerdKilled => {
                let start = site.start_beside();
                tokio::time::sleep(pause).await;
                site.node.containerd.process.crash()?;
                site.expect_nothing_of(start);
            }
            Kind::CacheFull => {
                site.thief.take_all();
                site.thief.turn(Trade::Hoards);
            }
            Kind::CacheCut => site.thief.take_all(),
            Kind::CacheHoles => {
                site.thief.turn(Trade::Rests);
                // Let the cache fill again.
                tokio::time::sleep(Duration::from_secs(2)).await;
                raging.before = raging.count(site);
                for path in cache::data_files(&site.cache()) {
                    punch(&path, &mut dice)?;
                }
            }
            Kind::CacheDamaged => {
                // No successor may start before the damage is done.
                kill(site.node.snapshotter.pid(), Signal::SIGSTOP)?;
                site.thief.turn(Trade::Rests);
                let holders = site.node.holder_pids();
                holders.iter().try_for_each(|pid| kill(*pid, Signal::SIGSTOP))?;
                let killed = site.kill_nydusd().await;
                let damaged = killed.and_then(|()| damage(site, &mut dice));
                holders.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
                kill(site.node.snapshotter.pid(), Signal::SIGCONT)?;
                damaged?;
            }
        }
        Ok(raging)
    }

    /// Returns whether a read has hit the fault.
    pub(crate) fn is_met(&self, site: &Site, ledger: &Ledger) -> bool {
        let (errors, right) = ledger.in_window();
        let counted = self.count(site) > self.before;
        match self.fault.kind {
            Kind::AllSourcesGone => errors > 0,
            Kind::NydusdKilled
            | Kind::HolderKilled
            | Kind::NydusdAndSnapshotterKilled
            | Kind::NydusdReplaced
            | Kind::NydusdAndReadersKilled
            | Kind::NydusdKilledAmongGuests
            | Kind::NydusdTerminated
            | Kind::NydusdFilesRemoved
            | Kind::ReadersSignalled
            | Kind::CacheDamaged => right > 0,
            Kind::SnapshotterKilled | Kind::ContainerdKilled | Kind::CacheFull | Kind::CacheCut | Kind::CacheHoles => {
                counted && right > 0
            }
            _ => counted,
        }
    }

    /// Returns a counter that increases when a read hits the fault.
    fn count(&self, site: &Site) -> u64 {
        let front = &site.bed.front;
        let seen = &front.seen;
        match self.fault.kind {
            Kind::RegistryGone => front.turned_away(),
            Kind::RegistryKilled => seen.unreachable.load(Ordering::Relaxed),
            Kind::TokensRevoked => seen.refused.load(Ordering::Relaxed),
            Kind::TokensShort => seen.tokens.load(Ordering::Relaxed),
            Kind::StoreSilent
            | Kind::ServerErrors
            | Kind::TooManyRequests
            | Kind::CutBodies
            | Kind::SlowBodies
            | Kind::WrongLengths
            | Kind::WrongBytes
            | Kind::WrongBytesFromMirror => front.registry_sky().met() + front.store_sky().met(),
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
            | Kind::NydusdKilledAmongGuests
            | Kind::NydusdTerminated
            | Kind::NydusdFilesRemoved
            | Kind::ReadersSignalled
            | Kind::SnapshotterKilled
            | Kind::ContainerdKilled
            | Kind::CacheFull
            | Kind::CacheCut
            | Kind::CacheHoles
            | Kind::CacheDamaged => seen.blobs.load(Ordering::Relaxed),
        }
    }

    /// Clears the fault.
    pub(crate) fn end(&self, site: &mut Site) -> Result<()> {
        let front = &site.bed.front;
        match self.fault.kind {
            Kind::RegistryGone => front.reopen(),
            Kind::RegistryKilled => {
                let port = site.bed.registry.host.rsplit_once(':').context("a host has a port")?.1.parse()?;
                site.bed.registry = Registry::start_at(&site.bed.scratch.dir("registry")?, port)?;
            }
            Kind::RegistryWedged => kill(site.bed.registry.process.pid(), Signal::SIGCONT)?,
            Kind::StoreSilent
            | Kind::ServerErrors
            | Kind::TooManyRequests
            | Kind::CutBodies
            | Kind::SlowBodies
            | Kind::WrongLengths
            | Kind::WrongBytes
            | Kind::WrongBytesFromMirror => {
                front.registry_sky().set(Weather::Clear);
                front.store_sky().set(Weather::Clear);
            }
            Kind::TokensShort => front.set_lives(TOKEN_LIFE, ADDRESS_LIFE),
            Kind::MirrorKilled => site.node.restart_mirror()?,
            Kind::MirrorWedged => kill(site.node.mirror.pid(), Signal::SIGCONT)?,
            Kind::AllSourcesGone => {
                front.reopen();
                site.node.restart_mirror()?;
            }
            Kind::SnapshotterKilled | Kind::NydusdAndSnapshotterKilled => site.node.restart_snapshotter()?,
            Kind::ContainerdKilled => site.node.containerd.restart()?,
            Kind::CacheFull | Kind::CacheHoles | Kind::CacheDamaged => site.thief.turn(Trade::Steals),
            Kind::TokensRevoked
            | Kind::NydusdKilled
            | Kind::HolderKilled
            | Kind::NydusdReplaced
            | Kind::NydusdAndReadersKilled
            | Kind::NydusdKilledAmongGuests
            | Kind::NydusdTerminated
            | Kind::NydusdFilesRemoved
            | Kind::ReadersSignalled
            | Kind::CacheCut => {}
        }
        Ok(())
    }

    /// Starts a new container if the fault may have broken the old one, as a user would.
    pub(crate) async fn recover(&self, site: &mut Site, deadline: Instant) -> Result<()> {
        if self.fault.kind.wants_container() { site.move_readers(deadline).await } else { Ok(()) }
    }
}

/// Punches a hole from a random offset to the end of the file.
fn punch(path: &std::path::Path, dice: &mut Dice) -> Result<()> {
    let file = std::fs::File::options().write(true).open(path)?;
    let len = i64::try_from(file.metadata()?.len())?;
    if len > 8192 {
        let from = i64::try_from(dice.below(u64::try_from(len / 8192)?))? * 4096;
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        fallocate(&file, hole, from, len - from)?;
    }
    Ok(())
}

/// Damages each data file and chunk map in a random way.
fn damage(site: &Site, dice: &mut Dice) -> Result<()> {
    let files = cache::data_files(&site.cache());
    for path in &files {
        match dice.below(4) {
            0 => punch(path, dice)?,
            1 => std::fs::File::options().write(true).open(path)?.set_len(dice.below(1 << 20))?,
            2 => drop(std::fs::copy(dice.pick(&files), path)?),
            _ => {}
        }
    }
    for path in cache::maps(&site.cache()) {
        let mut bytes = std::fs::read(&path)?;
        match dice.below(3) {
            0 => bytes.truncate(usize::try_from(dice.below(bytes.len() as u64 + 1))?),
            1 => {
                for _ in 0..8 {
                    let at = usize::try_from(dice.below(bytes.len().max(1) as u64))?;
                    if let Some(byte) = bytes.get_mut(at) {
                        *byte ^= 1 << dice.below(8);
                    }
                }
            }
            _ => continue,
        }
        std::fs::write(&path, bytes)?;
    }
    Ok(())
}

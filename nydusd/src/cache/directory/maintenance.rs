//! An operator's actions on a cache directory: list, prune and verify. All block.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use nydus_host::space::{Disk, ThresholdReport};
use nydus_host::sync::lock;
use nydusd_api::cache_files::DATA;

use super::CacheDir;
use super::eviction::{Checks, Holding, Holdings, check_sources};
use super::inventory::Inventory;
use super::peers;
use crate::cache::blob::Verified;
use crate::cache::file;

/// The contents of a cache directory.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) disk: Disk,
    pub(crate) used: u64,
    /// For each blob its allocated bytes, and its last read in milliseconds since the epoch.
    pub(crate) blobs: BTreeMap<String, (u64, Option<u64>)>,
}

impl CacheDir {
    pub(crate) fn contents(&self) -> io::Result<Contents> {
        let path = self.existing_path()?;
        let open = self.open_files();
        let Inventory { entries, used } = Inventory::of(path)?;
        let mut blobs = BTreeMap::new();
        for (name, entry) in entries {
            let last_read = open.get(&name).map_or(entry.last_read, |cache| cache.read_times().1);
            let blob: &mut (u64, _) = blobs.entry(entry.stem).or_insert((0, None));
            *blob = (
                blob.0 + entry.used,
                blob.1.max(Some(last_read).filter(|time| *time > 0 && entry.data > 0)),
            );
        }
        Ok(Contents {
            disk: self.shared.measure().disk,
            used,
            blobs,
        })
    }

    /// Says which thresholds the disk has, and why; `None` if it cannot be measured.
    pub(crate) fn thresholds(&self) -> Option<ThresholdReport> {
        self.shared.meter.as_ref()?.report().ok()
    }

    /// Evicts from the blobs that `filter` accepts, given their id and whether they are in use, until the directory has
    /// at most `to` bytes. Returns the freed bytes, and why blobs stayed.
    pub(crate) fn prune(
        &self,
        filter: impl Fn(&str, bool) -> bool,
        to: u64,
    ) -> io::Result<(u64, BTreeMap<String, String>)> {
        let mut checks = self.checks();
        // The sources are asked afresh whether evicted data could be fetched again.
        checks.clear();
        lock(&self.irreplaceable).clear();
        let (mut holdings, used) = self.holdings()?;

        // A file from which a newer version is copying chunks is deleted instead of punched: the copy has it open, and
        // so can go on reading.
        for holding in &mut holdings.0 {
            holding.goes_whole |= to == 0 && holding.donations.is_awaited();
        }
        let candidates = holdings.candidates(|holding| filter(&holding.entry.stem, holding.in_use));
        let bytes = if to == 0 { u64::MAX } else { used.saturating_sub(to) };
        let mut outcome = holdings.evict(self, &mut checks, candidates, bytes);
        let exported = holdings
            .0
            .iter()
            .filter(|it| it.is_exported && filter(&it.entry.stem, it.in_use));
        let why = "an EROFS mount reads it, until a minute after the image's last container is removed";
        outcome
            .kept
            .extend(exported.map(|holding| (holding.entry.stem.clone(), why.to_owned())));
        if outcome.freed >= bytes {
            outcome.kept.clear();
        } else {
            outcome.kept.extend(self.lost_idle_blobs(&mut checks, filter));
        }
        // The eviction thread measures the directory again, so that writers can use the freed space.
        self.shared.room.request_measurement();
        Ok((outcome.freed, outcome.kept))
    }

    /// Returns the blobs of idle images that no source delivers, with the reason. The mirror may have their only copy.
    fn lost_idle_blobs(&self, checks: &mut Checks, filter: impl Fn(&str, bool) -> bool) -> Vec<(String, String)> {
        let mut idle = self.images().map(|images| images.blobs()).unwrap_or_default();
        idle.retain(|blob, in_use| !*in_use && filter(&file::stem(blob), false));
        check_sources(self, checks, idle.keys().cloned());
        let failure = |blob| Some((file::stem(blob), checks.get(blob)?.1.failure.clone()?));
        idle.keys().filter_map(failure).collect()
    }

    /// Checks the chunks of the blobs that `filter` accepts, and evicts those that differ. Returns the blob and the
    /// result for each file.
    pub(crate) fn verify(
        &self,
        filter: impl Fn(&str) -> bool,
    ) -> io::Result<BTreeMap<String, (String, io::Result<Verified>)>> {
        // A numbered copy that is not open was left by a killed daemon, and is not trusted anyway.
        let is_wanted = |it: &Holding| {
            it.entry.data > 0 && filter(&it.entry.stem) && (it.open.is_some() || it.name.ends_with(DATA))
        };
        let verify = |Holding { name, entry, open, .. }| {
            let verified = open
                .map_or_else(|| self.open_unused_blob(&entry.stem), Ok)
                .and_then(|cache| cache.verify());
            // The daemon that has the file open checks it.
            let is_foreign = verified
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            (!is_foreign).then_some((name, (entry.stem, verified)))
        };
        Ok(self
            .holdings()?
            .0
            .0
            .into_iter()
            .filter(is_wanted)
            .filter_map(verify)
            .collect())
    }

    fn holdings(&self) -> io::Result<(Holdings, u64)> {
        let path = self.existing_path()?;
        // This daemon's own status is among these, and must not hide its files.
        let mut peers = if path.join(peers::DIRECTORY).exists() {
            peers::list(path, None)?
        } else {
            Vec::new()
        };
        peers.retain(|peer| !peer.is_own());
        let inventory = Inventory::of(path)?;
        let used = inventory.used;
        Ok((Holdings::new(self, inventory, &peers), used))
    }

    fn existing_path(&self) -> io::Result<&Path> {
        self.path()
            .ok_or_else(|| io::Error::other("no cache directory is configured"))
    }
}

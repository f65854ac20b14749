//! Says when each image is fetched whole for the first time, and how far it has come.
//!
//! The time follows from the snapshot's record, and the end is a file beside it, so neither starts over with a process.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_rafs::Algorithm;
use nydusd_api::cache::Completion;

use crate::meta::{Kind, Meta, Record};
use crate::status::SnapshotError;

/// The idle images of an earlier release are spread over so many times their `complete_after`: four hours by default.
const UPGRADE_SPREAD: u32 = 48;

#[derive(Debug)]
pub(crate) struct Schedule {
    layout: Layout,
    meta: Arc<Meta>,
    /// The template's.
    complete_after: Option<u32>,
    /// The first start of a release that completes every image.
    upgraded: SystemTime,
    stages: Mutex<HashMap<u64, Completion>>,
}

impl Schedule {
    /// Blocks.
    pub(super) fn new(layout: Layout, meta: Arc<Meta>, complete_after: Option<u32>) -> Self {
        let upgraded = first_start(&layout).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot record from when images complete; the next start tries again");
            SystemTime::now()
        });
        Self {
            layout,
            meta,
            complete_after,
            upgraded,
            stages: Mutex::default(),
        }
    }

    /// Returns how many seconds after its pull an image is fetched whole. Follows the current template, which a mounted
    /// image may not have. Blocks.
    pub(crate) fn complete_after(&self, image: u64) -> Result<Option<u32>, SnapshotError> {
        let wishes = self.meta.sharers(image)?.complete_after;
        if wishes.is_empty() {
            let record = self.meta.by_id(image)?;
            let labelled = record.and_then(|record| labels::complete_after(&record.labels)?.ok());
            return Ok(labelled.unwrap_or(self.complete_after));
        }
        let time = |wish: &Option<String>| {
            wish.as_deref()
                .and_then(|text| labels::parse_complete_after(text).ok())
                .unwrap_or(self.complete_after)
        };
        // The earliest counts, so that no image keeps another lazy, or its layer indexes unchecked.
        Ok(wishes.iter().filter_map(time).min())
    }

    /// Returns the time until an image is due; `None` if it stays lazy. Blocks.
    pub(crate) fn time_left(&self, record: &Record) -> Result<Option<Duration>, SnapshotError> {
        let Some(after) = self.complete_after(record.id)? else {
            return Ok(None);
        };
        let after = Duration::from_secs(after.into());
        let pulled = self.pull_time(record)?;
        let is_backlog = pulled < self.upgraded && !self.has_containers(record.id)?;
        let spread = if is_backlog { after * UPGRADE_SPREAD } else { after / 2 };
        let wait = after + spread.mul_f64(random_share(record));
        // A clock that was set back must not postpone the completion.
        let waited = pulled.max(self.upgraded).elapsed().unwrap_or(wait);
        Ok(Some(wait.saturating_sub(waited)))
    }

    /// Returns when the first image was pulled whose lazy layers end in `top`. If that is a lower layer of the image
    /// that has brought it, this is the later image that has unpacked a layer on it. Blocks.
    fn pull_time(&self, top: &Record) -> Result<SystemTime, SnapshotError> {
        let remaining = top.labels.get(labels::REMAINING_LAYERS);
        if !remaining.is_some_and(|layers| layers.contains(',')) {
            return Ok(top.created_at());
        }
        let is_layer = |it: &Record| it.kind == Kind::Committed || it.labels.contains_key(labels::TARGET);
        let above = self.meta.children(top.id)?.into_iter().filter(is_layer);
        let unpacked = above.filter(|layer| !labels::content(&layer.labels).is_image());
        Ok(unpacked
            .map(|layer| layer.created_at())
            .min()
            .unwrap_or(top.created_at()))
    }

    /// Blocks.
    pub(crate) fn has_containers(&self, image: u64) -> Result<bool, SnapshotError> {
        Ok(!self.meta.containers(&[image])?.concat().is_empty())
    }

    /// Blocks briefly.
    pub(crate) fn stage(&self, image: u64) -> Completion {
        let recorded = || match self.layout.completion_mark(image).exists() {
            true => Completion::Done,
            false => Completion::Waiting,
        };
        *lock(&self.stages).entry(image).or_insert_with(recorded)
    }

    /// The caller has the daemons told. Blocks.
    pub(crate) fn set_stage(&self, image: u64, stage: Completion) -> Result<(), SnapshotError> {
        if stage == Completion::Done {
            let mark = self.layout.completion_mark(image);
            private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))?;
        }
        lock(&self.stages).insert(image, stage);
        Ok(())
    }

    /// Forgets an image whose snapshot was removed.
    pub(crate) fn forget(&self, image: u64) {
        lock(&self.stages).remove(&image);
    }
}

/// Returns a number from 0 to 1 that stays the same for a snapshot, and differs between the nodes of a rollout.
fn random_share(record: &Record) -> f64 {
    let [high, low, ..] = Algorithm::Blake3.digest(&record.created.to_le_bytes()).0;
    f64::from(u16::from_be_bytes([high, low])) / f64::from(u16::MAX)
}

/// Returns the recorded time of the first start, which is now if there is none.
fn first_start(layout: &Layout) -> io::Result<SystemTime> {
    let path = layout.completions_since();
    let recorded = input::if_exists(input::read_text(&path, input::MAX_CONFIG))?;
    if let Some(Ok(time)) = recorded.map(|text| humantime::parse_rfc3339(text.trim())) {
        return Ok(time);
    }
    let now = SystemTime::now();
    private::replace(&path, format!("{}\n", humantime::format_rfc3339_nanos(now)))?;
    Ok(now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nydus_node::labels::Labels;

    const MINUTE: Duration = Duration::from_secs(60);

    struct Root {
        dir: tempfile::TempDir,
        meta: Arc<Meta>,
    }

    impl Root {
        fn new() -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let meta = Arc::new(Meta::open(&dir.path().join("meta")).expect("a new database"));
            Self { dir, meta }
        }

        fn start(&self) -> Schedule {
            Schedule::new(Layout::new(self.dir.path()), self.meta.clone(), Some(300))
        }

        fn pull(&self, name: &str, after: Option<&str>) -> Record {
            let mut labels = Labels::from([(labels::NYDUS_BOOTSTRAP.to_owned(), "true".to_owned())]);
            labels.extend(after.map(|after| (labels::COMPLETE_AFTER.to_owned(), after.to_owned())));
            let created = self.meta.create("key", "", Kind::Active, &labels, |_| Ok(()));
            let directory = Layout::new(self.dir.path()).snapshot(created.expect("created").id);
            std::fs::create_dir_all(directory).expect("made");
            self.meta.commit(name, "key", &labels).expect("committed")
        }
    }

    fn left(schedule: &Schedule, record: &Record) -> Duration {
        schedule.time_left(record).expect("read").expect("it completes")
    }

    #[test]
    fn time_counts_from_the_pull_across_restarts() {
        let root = Root::new();
        let path = Layout::new(root.dir.path()).completions_since();
        std::fs::write(path, "2001-01-01T00:00:00Z").expect("written");
        let mut record = root.pull("new", None);
        assert!((4 * MINUTE..8 * MINUTE).contains(&left(&root.start(), &record)));
        record.created -= 8 * MINUTE.as_nanos() as u64;
        assert_eq!(left(&root.start(), &record), Duration::ZERO);
        assert_eq!(
            root.start().time_left(&root.pull("lazy", Some("never"))).expect("read"),
            None
        );

        root.start().set_stage(record.id, Completion::Done).expect("marked");
        assert_eq!(root.start().stage(record.id), Completion::Done);
    }

    #[test]
    fn base_counts_from_the_pull_of_the_image_on_it() {
        let root = Root::new();
        let path = Layout::new(root.dir.path()).completions_since();
        std::fs::write(path, "2001-01-01T00:00:00Z").expect("written");
        let mut old = root.pull("old", None);
        old.created -= 8 * MINUTE.as_nanos() as u64;
        let layer = Labels::from([(labels::TARGET.to_owned(), "release".to_owned())]);
        let unpacking = root.meta.create("layer", "old", Kind::Active, &layer, |_| Ok(()));
        unpacking.expect("created");
        assert_eq!(left(&root.start(), &old), Duration::ZERO, "it is an image of its own");

        old.labels
            .insert(labels::REMAINING_LAYERS.to_owned(), "own,above".to_owned());
        assert!(left(&root.start(), &old) > 4 * MINUTE);
    }

    #[test]
    fn idle_images_of_an_earlier_release_are_spread_over_hours() {
        let root = Root::new();
        let records = Vec::from_iter((0..40).map(|number| root.pull(&number.to_string(), None)));
        let container = root
            .meta
            .create("container", "0", Kind::Active, &Labels::new(), |_| Ok(()));
        container.expect("created");
        let first = root.start();
        assert!(left(&first, &records[0]) < 8 * MINUTE, "it has a container");

        let times = Vec::from_iter(records[1..].iter().map(|record| left(&first, record)));
        assert!(times.iter().all(|time| (4 * MINUTE..246 * MINUTE).contains(time)));
        assert!(times.iter().any(|time| *time < 120 * MINUTE) && times.iter().any(|time| *time > 125 * MINUTE));
        assert_eq!(root.start().upgraded, first.upgraded);
    }
}

//! Decides what to fetch before it is read.
//!
//! | module | trigger | fetches |
//! | --- | --- | --- |
//! | [`stages`] | the mount | the profile and the prefetch table through [`startup`], then the rest through [`bulk`] |
//! | [`related`] | the first read of a file | libraries and modules that the file will load |
//! | [`readahead`] | a miss | the following chunks of the blob |
//! | [`neighbours`] | a miss, if a round trip is worth many chunks | the chunks on both sides |
//! | [`large_files`] | a long sequential read | as much of the file as fills the link |
//! | [`reuse`] | the mount | what other versions of the image have cached, from the disk |
//! | [`slow_registry`] | a registry that takes seconds for each answer | all that is missing, at once |
//! | [`completion`] | long use | all that is missing |
//!
//! They coordinate through the [`Forecast`]. The [`Recorder`] writes the profile for the next start.

pub(crate) mod bulk;
mod bulk_list;
pub(crate) mod completion;
mod file_list;
pub(crate) mod forecast;
pub(crate) mod image;
mod large_files;
mod metrics;
pub(crate) mod neighbours;
pub(crate) mod profile;
pub(crate) mod readahead;
mod recorder;
pub(crate) mod related;
pub(crate) mod reuse;
mod slow_registry;
mod stages;
pub(crate) mod startup;
mod window;

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use nydus_rafs::Ino;
pub(crate) use nydusd_api::types::PrefetchMetrics;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::cache::{CachedBlob, Event};
use crate::fetch::Fetcher;
use forecast::Forecast;
pub(crate) use image::Image;
pub(crate) use metrics::History;
use profile::shared::SharedProfile;
use readahead::{Miss, ReadAhead};
use recorder::Recorder;
use related::Access;
pub(crate) use stages::Scope;

/// All prefetch policy for one image. The reader reports to it, and it calls the image's fetchers.
#[derive(Debug, Default)]
pub(crate) struct Prefetcher {
    /// Chunks in the window of a sequential reader.
    window_chunks: u32,
    /// Stored bytes to fetch after a miss.
    amplify: u64,
    pub(crate) forecast: Arc<Forecast>,
    pub(crate) recorder: Arc<Recorder>,
    opened: OnceLock<mpsc::Sender<Access>>,
}

impl Prefetcher {
    pub(crate) fn new(window_chunks: u32, amplify: u64) -> Self {
        Self {
            window_chunks,
            amplify,
            ..Self::default()
        }
    }

    /// Returns the prefetcher for another load of the image. Only the recording goes on.
    pub(crate) fn renewed(&self) -> Self {
        Self {
            recorder: self.recorder.clone(),
            ..Self::new(self.window_chunks, self.amplify)
        }
    }

    /// Creates the read-ahead state for one of the image's blobs.
    pub(crate) fn readahead(&self, blob: &Arc<Fetcher>) -> ReadAhead {
        ReadAhead::new(blob.clone(), self.window_chunks, self.amplify)
    }

    /// Starts to record the profile of an image that was not read yet, until `unmounted` is cancelled at the latest.
    pub(crate) fn record(&self, image: &Image, unmounted: CancellationToken, runtime: &Handle) {
        if let Some(profiles) = image.profiles() {
            // The first read may come before the task runs.
            self.recorder.begin();
            let repository = image.route.place();
            let shared = SharedProfile::of(image);
            let recording = self
                .recorder
                .clone()
                .record_into(profiles, repository, shared, unmounted);
            runtime.spawn(image.jobs.track(recording));
        }
    }

    /// Returns the work of the [`stages`], which ends when the image's `stop` is cancelled at the latest.
    pub(crate) fn stages(&self, image: Image, scope: Scope) -> impl Future<Output = ()> + use<> {
        stages::run(Arc::new(image), self.forecast.clone(), scope)
    }

    /// Allows [`neighbours`], and starts the read-ahead of [`related`] files and the watch for a [`slow_registry`], once.
    /// They run until the image's `stop` is cancelled at the latest.
    pub(crate) fn start_related_prefetch(&self, image: Image, runtime: &Handle) {
        self.recorder.set_bootstrap(&image.bootstrap);
        let (sender, opened) = mpsc::channel(related::MAX_FILES);
        if image.prefetches_startup() && self.amplify > 0 && self.opened.set(sender).is_ok() {
            self.forecast.allow_guesses();
            let watching = image
                .jobs
                .track(slow_registry::watch(image.blobs.clone(), image.route.clone()));
            runtime.spawn(image.stop.clone().run_until_cancelled_owned(watching));
            let image = Arc::new(image);
            let following = image
                .jobs
                .track(related::run(image.clone(), self.forecast.clone(), opened));
            runtime.spawn(image.stop.clone().run_until_cancelled_owned(following));
        }
    }

    /// Called for a read at offset 0 of a file: the kernel does not report opens.
    pub(crate) fn on_open(&self, file: Ino) {
        self.report(Access::Opened(file));
    }

    /// Called before a read waits for the bytes of a file at `offset`.
    pub(crate) fn record_file_miss(&self, file: Ino, offset: u64) {
        self.report(Access::Missed(file, offset));
    }

    fn report(&self, access: Access) {
        // The channel is full or closed once the limits of related files are reached.
        if let Some(slot) = self.opened.get().and_then(|opened| opened.try_reserve().ok()) {
            slot.send(access);
        }
    }

    /// Called for every read.
    pub(crate) fn on_read(&self, cached: &CachedBlob, chunks: Range<usize>) {
        for at in chunks.clone() {
            cached.layout.slot(at).note(Event::Read);
        }
        self.recorder.record_read(cached.chunks(chunks));
    }

    /// Called before a read on the slow path fetches; `waits` if some of its chunks are not ready.
    pub(crate) fn on_miss<'r>(&self, readahead: &'r ReadAhead, chunks: Range<usize>, waits: bool) -> Option<Miss<'r>> {
        readahead.on_miss(&self.forecast, chunks, waits)
    }
}

//! Exports a profile as a list of files.

use nydus_rafs::{FormatError, profile};
use serde_json::{Value, json};

use crate::prefetch::{Image, Prefetcher};

impl Prefetcher {
    /// Lists the files that starts have read, also one that is still going on, in order and in the format of
    /// `nydusify optimize --prefetch-files`. Blocks.
    pub(crate) fn profiled_files(&self, image: &Image) -> Result<Value, FormatError> {
        let ranks = profile::ranks(image.recorded_runs().into_iter().chain([self.recorder.chunks_read()]));
        let mut files = Vec::new();
        profile::visit_files(&image.bootstrap, |file| {
            // JSON cannot hold a name that is not UTF-8.
            let Some(((first, ranges), path)) = file.ranked(&ranks).zip(file.path.to_str()) else {
                return;
            };
            let ranges = Vec::from_iter(ranges.into_iter().map(|range| (range.start, range.end - range.start)));
            let is_whole = ranges == [(0, file.size)];
            files.push((
                first,
                if is_whole {
                    json!({"path": path})
                } else {
                    json!({"path": path, "ranges": ranges})
                },
            ));
        })?;
        files.sort_by_key(|(first, _)| *first);
        Ok(json!({"version": "v1", "files": Vec::from_iter(files.into_iter().map(|(_, file)| file))}))
    }
}

//! Exports a profile as a list of files.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use nydus_rafs::{FormatError, Kind};
use serde_json::{Value, json};

use crate::prefetch::Image;

impl Image {
    /// Lists the files that earlier starts have read, in order, in the format of `nydusify optimize --prefetch-files`. Blocks.
    pub(crate) fn profiled_files(&self) -> Result<Value, FormatError> {
        let ranks = self.profile();
        let mut chunks = HashMap::new();
        for (index, _) in (0u16..).zip(&self.blobs) {
            for chunk in self.bootstrap.chunks(index)?.all() {
                if let Some(rank) = super::key(chunk).and_then(|key| ranks.get(&key)) {
                    chunks.insert((index, chunk.plain.start), *rank);
                }
            }
        }
        let bootstrap = &self.bootstrap;
        let (mut files, mut open) = (Vec::new(), vec![(bootstrap.root(), PathBuf::from("/"))]);
        let mut seen = HashSet::new();
        while let Some((ino, path)) = open.pop().filter(|_| !chunks.is_empty()) {
            let attr = bootstrap.attr(ino)?;
            if attr.kind == Kind::Directory {
                // A crafted image may contain a directory cycle.
                if !seen.insert(ino) {
                    continue;
                }
                for entry in bootstrap.entries(ino, 0)? {
                    let entry = entry?;
                    if !matches!(entry.name.as_encoded_bytes(), b"." | b"..") {
                        open.push((entry.ino, path.join(entry.name)));
                    }
                }
                continue;
            }
            if attr.kind != Kind::Regular {
                continue;
            }
            let (mut first, mut ranges, mut whole) = (usize::MAX, Vec::<(u64, u64)>::new(), true);
            for extent in bootstrap.extents(ino, 0..attr.size)? {
                let extent = extent?;
                let Some(rank) = chunks.get(&(extent.blob, extent.plain.start)) else {
                    whole = false;
                    continue;
                };
                first = first.min(*rank);
                match ranges.last_mut() {
                    Some((at, size)) if *at + *size == extent.file.start => *size = extent.file.end - *at,
                    _ => ranges.push((extent.file.start, extent.file.end - extent.file.start)),
                }
            }
            // JSON cannot hold a name that is not UTF-8.
            if let Some(path) = path.to_str().filter(|_| !ranges.is_empty()) {
                files
                    .push((first, if whole { json!({"path": path}) } else { json!({"path": path, "ranges": ranges}) }));
            }
        }
        files.sort_by_key(|(first, _)| *first);
        Ok(json!({"version": "v1", "files": files.into_iter().map(|(_, file)| file).collect::<Vec<_>>()}))
    }
}

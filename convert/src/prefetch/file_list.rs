//! The list of files, or byte ranges of files, that an image reads at startup.
//!
//! The format is JSON, `{"version": "v1", "files": [{"path": "/a", "ranges": [[offset, size], …]}]}`, where a file
//! without ranges is read whole. Older tools write one absolute path per line.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use nydus_host::text::{decode, from_json};
use serde::Deserialize;

/// An error in parsing a file list.
#[derive(Debug, thiserror::Error)]
pub enum FileListError {
    /// The JSON has another shape.
    #[error("the list is not JSON of the form {{\"version\":\"v1\",\"files\":[{{\"path\":\"/a\"}}]}}")]
    Form(#[from] serde_json::Error),
    /// The version is unknown.
    #[error("unsupported prefetch file version: {0} (expected v1)")]
    Version(String),
    /// The lines cannot be read.
    #[error("the list cannot be read as lines")]
    Lines(#[from] io::Error),
}

/// A file to prefetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefetchFile {
    /// Its absolute path.
    pub path: PathBuf,
    /// The byte ranges, or `None` for the whole file.
    pub ranges: Option<Vec<Range<u64>>>,
}

#[derive(Deserialize)]
struct List {
    version: String,
    files: Vec<File>,
}

#[derive(Deserialize)]
struct File {
    path: PathBuf,
    ranges: Option<Vec<[u64; 2]>>,
}

impl PrefetchFile {
    /// Parses a list that is either JSON or one path per line. Relative paths are skipped with a warning.
    pub fn list(text: &[u8]) -> Result<Vec<Self>, FileListError> {
        // Paths need not be UTF-8.
        let decoded = decode(text);
        let text = decoded.as_ref().map_or(text, |text| text.as_bytes());
        let mut lines = text.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii);
        if !lines.any(|line| line.starts_with(b"{")) {
            let lines = super::patterns::read(text)?;
            return Ok(lines.into_iter().map(|path| Self { path, ranges: None }).collect());
        }

        let List { version, files } = from_json(text)?;
        if version != "v1" {
            return Err(FileListError::Version(version));
        }
        let mut list = Vec::new();
        for File { path, ranges } in files {
            if !path.is_absolute() {
                tracing::warn!(path = %path.display(), "prefetch file skipped: not an absolute path");
                continue;
            }
            let ranges = ranges.map(|ranges| {
                ranges
                    .into_iter()
                    .map(|[at, size]| at..at.saturating_add(size))
                    .collect()
            });
            list.push(Self { path, ranges });
        }
        Ok(list)
    }

    /// Returns whether `bytes` overlaps the ranges to prefetch.
    pub(crate) fn needs(&self, bytes: &Range<u64>) -> bool {
        let overlaps = |range: &Range<u64>| range.start.max(bytes.start) < range.end.min(bytes.end);
        self.ranges.as_ref().is_none_or(|ranges| ranges.iter().any(overlaps))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_parses_json_and_lines() {
        let file = |path: &str, ranges: Option<Vec<Range<u64>>>| PrefetchFile {
            path: path.into(),
            ranges,
        };
        let json = br#" {"version":"v1","files":[{"path":"/a"},{"path":"b"},{"path":"/c","ranges":[[5,10],[1,18446744073709551615]]}]}"#;
        let list = PrefetchFile::list(json).expect("it is well formed");
        assert_eq!(list, [file("/a", None), file("/c", Some(vec![5..15, 1..u64::MAX]))]);
        assert_eq!(
            PrefetchFile::list(b"/a\n\nb\n/c\n").expect("lines"),
            [file("/a", None), file("/c", None)]
        );
        assert_eq!(PrefetchFile::list(b" \n").expect("nothing"), []);
        assert!(matches!(
            PrefetchFile::list(br#"{"version":"v2","files":[]}"#),
            Err(FileListError::Version(_))
        ));
        assert!(matches!(
            PrefetchFile::list(b"{\"files\":[]}"),
            Err(FileListError::Form(_))
        ));
    }

    #[test]
    fn needs_matches_overlapping_ranges() {
        let file = |range| PrefetchFile {
            path: "/a".into(),
            ranges: Some(vec![range]),
        };
        for (range, needed) in [
            (0..10, false),
            (0..11, true),
            (19..20, true),
            (20..30, false),
            (15..15, false),
        ] {
            assert_eq!(file(range.clone()).needs(&(10..20)), needed, "{range:?}");
        }
        assert!(
            PrefetchFile {
                path: "/a".into(),
                ranges: None
            }
            .needs(&(0..1))
        );
    }
}

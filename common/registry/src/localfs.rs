//! Blobs as plain files, named by their ids.

use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nydus_rafs::BlobId;

use crate::config;
use crate::error::SourceError;

/// Directories with blobs, or a single file that serves every blob id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalFs {
    blob_file: Option<PathBuf>,
    dirs: Vec<PathBuf>,
}

impl LocalFs {
    /// Creates the backend without opening a file. Fails if neither `blob_file` nor `dir` is set.
    pub(crate) fn open(config: &config::LocalFs) -> Result<Self, SourceError> {
        let set = |text: &String| (!text.is_empty()).then(|| PathBuf::from(text));
        let blob_file = set(&config.blob_file);
        let dirs: Vec<_> = set(&config.dir)
            .into_iter()
            .chain(config.alt_dirs.iter().filter_map(set))
            .collect();
        if blob_file.is_none() && dirs.is_empty() {
            return Err(SourceError::Config(
                "backend `localfs` needs `dir` or `blob_file`".to_owned(),
            ));
        }
        Ok(Self { blob_file, dirs })
    }

    /// Returns the first path, for messages.
    pub(crate) fn place(&self) -> &Path {
        self.blob_file
            .as_deref()
            .or(self.dirs.first().map(PathBuf::as_path))
            .unwrap_or(Path::new(""))
    }

    /// Reads exactly the bytes `stored`.
    pub(crate) async fn read(&self, blob: &BlobId, stored: Range<u64>) -> Result<Bytes, SourceError> {
        self.with_file(blob, move |file, path, id| {
            let failed = |reason: String| unreadable(path, id, reason);
            // Checks the length before allocating.
            let size = file.metadata().map_err(|error| failed(error.to_string()))?.len();
            if stored.start > stored.end || stored.end > size {
                return Err(SourceError::Outside {
                    place: path.display().to_string(),
                    blob: id.clone(),
                    stored,
                    size,
                });
            }
            let length = usize::try_from(stored.end - stored.start).map_err(|error| failed(error.to_string()))?;
            let mut bytes = vec![0; length];
            file.read_exact_at(&mut bytes, stored.start)
                .map_err(|error| failed(error.to_string()))?;
            Ok(Bytes::from(bytes))
        })
        .await
    }

    /// Returns the size of a blob.
    pub(crate) async fn size(&self, blob: &BlobId) -> Result<u64, SourceError> {
        let size = |file: File, path: &Path, id: &BlobId| {
            Ok(file.metadata().map_err(|error| unreadable(path, id, error))?.len())
        };
        self.with_file(blob, size).await
    }

    /// Opens the blob and runs `work` on a thread that may block.
    async fn with_file<T: Send + 'static>(
        &self,
        blob: &BlobId,
        work: impl FnOnce(File, &Path, &BlobId) -> Result<T, SourceError> + Send + 'static,
    ) -> Result<T, SourceError> {
        let this = self.clone();
        let id = blob.clone();
        let task = tokio::task::spawn_blocking(move || {
            let (file, path) = this.find(&id)?;
            work(file, &path, &id)
        });
        task.await.map_err(|error| unreadable(self.place(), blob, error))?
    }

    /// Opens the configured blob file, or the blob in the first directory that has it. Reports the first error.
    fn find(&self, blob: &BlobId) -> Result<(File, PathBuf), SourceError> {
        let name = blob.as_str();
        let candidates: Vec<PathBuf> = match &self.blob_file {
            Some(file) => vec![file.clone()],
            None => self.dirs.iter().map(|dir| dir.join(name)).collect(),
        };
        let mut first = None;
        for path in candidates {
            match nydus_host::input::open(&path) {
                Ok((file, size)) => {
                    // A failed download leaves an empty file; another directory may have the blob.
                    if size > 0 || self.dirs.len() < 2 {
                        return Ok((file, path));
                    }
                }
                Err(error) => {
                    let reason = match error.kind() {
                        ErrorKind::NotFound => "file not found; copy the blob into the directory".to_owned(),
                        _ => error.to_string(),
                    };
                    first.get_or_insert((path, reason));
                }
            }
        }
        let (path, reason) = first.unwrap_or_else(|| (self.place().to_owned(), "it is empty".to_owned()));
        Err(unreadable(&path, blob, reason))
    }
}

fn unreadable(path: &Path, blob: &BlobId, reason: impl ToString) -> SourceError {
    SourceError::File {
        path: path.to_owned(),
        blob: blob.clone(),
        reason: reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn read_is_exact_or_fails() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let blob: BlobId = "b".parse().unwrap();
        std::fs::write(dirs[0].path().join("b"), "").unwrap();
        std::fs::write(dirs[1].path().join("b"), "0123456789").unwrap();
        let [first, second] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap().to_owned());
        let config = config::LocalFs {
            dir: first.clone(),
            alt_dirs: vec![second],
            ..Default::default()
        };
        let local = LocalFs::open(&config).unwrap();
        assert_eq!(local.read(&blob, 2..5).await.unwrap(), "234");
        assert_eq!(local.read(&blob, 3..3).await.unwrap(), "");
        assert_eq!(local.size(&blob).await.unwrap(), 10);
        assert!(matches!(
            local.read(&blob, 8..11).await,
            Err(SourceError::Outside { size: 10, .. })
        ));
        let absent: BlobId = "absent".parse().unwrap();
        let error = local.read(&absent, 0..1).await.unwrap_err().to_string();
        assert!(error.contains(&first) && error.contains("absent"), "{error}");
        assert!(LocalFs::open(&config::LocalFs::default()).is_err());
    }
}

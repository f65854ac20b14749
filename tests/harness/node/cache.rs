//! Inspects and damages nydusd's cache directory.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};

/// Lists the data files of the blobs.
pub fn data_files(dir: &Path) -> Vec<PathBuf> {
    with_suffix(dir, ".blob.data")
}

/// Lists the chunk maps.
pub fn chunk_maps(dir: &Path) -> Vec<PathBuf> {
    with_suffix(dir, ".chunk_map")
}

/// Truncates a file, so that its chunks must be fetched again.
pub fn truncate(path: &Path) {
    // The file may have been removed already.
    drop(
        OpenOptions::new()
            .write(true)
            .open(path)
            .and_then(|file| file.set_len(0)),
    );
}

fn with_suffix(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.to_string_lossy().ends_with(suffix))
        .collect();
    paths.sort();
    paths
}

/// Returns whether nydusd has finished writing a profile into this directory.
pub fn has_profile(profiles: &Path) -> bool {
    count_profiles(profiles) > 0
}

/// Counts the finished profiles. A repository has one that the node has recorded, and one that it has from the cluster.
pub fn count_profiles(profiles: &Path) -> usize {
    let files = std::fs::read_dir(profiles).into_iter().flatten().flatten();
    files
        .filter(|file| !file.file_name().as_encoded_bytes().starts_with(b"."))
        .count()
}

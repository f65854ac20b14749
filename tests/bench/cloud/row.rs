//! The rows of the table.

use anyhow::{Context as _, Result};

/// What a reader does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Downloads parallel ranges from the origin into files.
    Ranges,
    /// Asks a mirror for the whole blob.
    Blob,
    /// Reads the file from nydusd.
    Read,
    /// The same through `mmap`.
    Map,
    /// Reads the file while another image of that nydusd starts.
    Start,
}

/// The mirrors between a reader and the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    Lone,
    /// One node of four empty ones.
    Four,
    /// A node that joins one that has the blob.
    Peer,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Row {
    pub(super) key: &'static str,
    pub(super) work: Work,
    pub(super) route: Route,
    /// Each has a blob of its own.
    pub(super) readers: usize,
    pub(super) has_slow_disk: bool,
}

const ALL: [Row; 16] = [
    row("ranges", Work::Ranges, Route::Direct, 1),
    row("nydusd", Work::Read, Route::Direct, 1),
    row("mmap", Work::Map, Route::Direct, 1),
    row("blob", Work::Blob, Route::Lone, 1),
    row("both", Work::Read, Route::Lone, 1),
    row("four-blob", Work::Blob, Route::Four, 1),
    row("four-nydusd", Work::Read, Route::Four, 1),
    row("peer", Work::Blob, Route::Peer, 1),
    row("peer-nydusd", Work::Read, Route::Peer, 1),
    row("many-files", Work::Read, Route::Lone, 32),
    row("many-blobs", Work::Blob, Route::Lone, 32),
    row("start", Work::Start, Route::Lone, 1),
    row("start-direct", Work::Start, Route::Direct, 1),
    on_slow_disk("slow-ranges", Work::Ranges, Route::Direct),
    on_slow_disk("slow-nydusd", Work::Read, Route::Direct),
    on_slow_disk("slow-both", Work::Read, Route::Lone),
];

const fn row(key: &'static str, work: Work, route: Route, readers: usize) -> Row {
    Row {
        key,
        work,
        route,
        readers,
        has_slow_disk: false,
    }
}

const fn on_slow_disk(key: &'static str, work: Work, route: Route) -> Row {
    Row {
        has_slow_disk: true,
        ..row(key, work, route, 1)
    }
}

/// Returns the rows of a list of keys, or all.
pub(super) fn select(keys: Option<&str>) -> Result<Vec<Row>> {
    let Some(keys) = keys else { return Ok(ALL.to_vec()) };
    let find = |key| {
        let found = ALL.into_iter().find(|row| row.key == key);
        found.with_context(|| format!("`CLOUD` names `{key}`; there are {}", ALL.map(|row| row.key).join(", ")))
    };
    keys.split(',').map(find).collect()
}

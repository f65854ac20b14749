//! The JSON report that `-J` writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use nydus_rafs::{BlobId, Compressor};
use serde::Serialize;

use crate::recipe::Recipe;

/// The result of a command. The fields are in upstream's order.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Version of the builder.
    pub version: String,
    /// The path of the bootstrap, unless it is inlined.
    pub bootstrap: String,
    /// The blobs that files refer to, in the order of the image.
    pub blobs: Vec<String>,
    /// Always empty: external blobs are not supported.
    pub external_bootstrap: String,
    /// Always empty.
    pub external_blobs: Vec<String>,
    /// Timings and counters.
    pub trace: Trace,
    /// RAFS version.
    pub fs_version: String,
    /// The builder's compressor.
    pub compressor: &'static str,
}

/// Times and counters.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Trace {
    /// Seconds, by step.
    pub consumed_time: BTreeMap<&'static str, f64>,
    /// Counters, by name.
    pub registered_events: BTreeMap<&'static str, serde_json::Value>,
}

impl Trace {
    /// Records the duration of a step.
    pub(crate) fn took(&mut self, step: &'static str, time: Duration) {
        self.consumed_time.insert(step, time.as_secs_f64());
    }
}

/// Returns the version that reports carry.
pub fn version() -> String {
    format!("v{}", env!("CARGO_PKG_VERSION"))
}

/// Returns the name of a compressor on command lines.
pub(crate) fn compressor_name(compressor: Compressor) -> &'static str {
    match compressor {
        Compressor::None => "none",
        Compressor::Lz4Block => "lz4_block",
        Compressor::Gzip => "gzip",
        Compressor::Zstd => "zstd",
    }
}

impl Report {
    /// Creates a report.
    pub(crate) fn new(bootstrap: Option<&Path>, blobs: &[BlobId], recipe: Recipe, trace: Trace) -> Self {
        Self {
            version: version(),
            bootstrap: bootstrap.map_or_else(String::new, |path| path.display().to_string()),
            blobs: blobs.iter().map(BlobId::to_string).collect(),
            external_bootstrap: String::new(),
            external_blobs: Vec::new(),
            trace,
            fs_version: recipe.version.number().to_string(),
            compressor: compressor_name(recipe.compressor),
        }
    }

    /// Writes the report to `path`, if given, as pretty-printed JSON.
    pub fn save(&self, path: Option<&PathBuf>) -> anyhow::Result<()> {
        self.put(path, serde_json::to_vec_pretty(self))
    }

    /// Writes the report to `path`, if given, on one line.
    pub(crate) fn save_compact(&self, path: Option<&PathBuf>) -> anyhow::Result<()> {
        self.put(path, serde_json::to_vec(self))
    }

    fn put(&self, path: Option<&PathBuf>, json: serde_json::Result<Vec<u8>>) -> anyhow::Result<()> {
        let Some(path) = path else { return Ok(()) };
        let json = json.context("writing the report")?;
        std::fs::write(path, json).with_context(|| format!("writing {}", path.display()))
    }
}

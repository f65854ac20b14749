//! Handlers for metrics, superblocks and runtime settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use nydusd_api::types::{BackendMetrics, CacheMetrics};
use serde_json::json;

use super::{ApiError, Reply};
use crate::daemon::Daemon;
use crate::instance::Instance;

/// Upper bounds of the latency buckets, in milliseconds.
const LATENCY_BOUNDS: [u64; 8] = [1, 20, 50, 100, 500, 1_000, 2_000, 5_000];

/// Finds the image that matches `key` or, if the request has no id, the only image.
fn find_image(
    daemon: &Daemon,
    kind: &str,
    key: impl Fn(&Instance) -> bool,
    id: bool,
) -> Result<Arc<Instance>, ApiError> {
    let all = daemon.namespace().all();
    let found = match (id, all.as_slice()) {
        (true, _) => all.iter().find(|instance| key(instance)),
        (false, [only]) => Some(only),
        (false, _) => None,
    };
    found
        .cloned()
        .ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, format!("{kind}(Metrics(Stats(NoCounter)))")))
}

fn mounted_at(daemon: &Daemon, kind: &str, id: Option<&str>) -> Result<Arc<Instance>, ApiError> {
    find_image(daemon, kind, |instance| Some(instance.mountpoint()) == id, id.is_some())
}

pub(super) fn filesystem(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    let instance = mounted_at(daemon, "GlobalMetrics", id)?;
    Reply::json(&instance.counters().snapshot(instance.mountpoint()))
}

pub(super) fn files(daemon: &Daemon, id: Option<&str>, latest: bool) -> Result<Reply, ApiError> {
    let instance = mounted_at(daemon, "FsFilesMetrics", id)?;
    if latest {
        return Reply::json(&instance.counters().take_latest());
    }
    let files = instance.counters().files().unwrap_or_default();
    Reply::json(
        &files
            .into_iter()
            .map(|(ino, file)| (ino.to_string(), file))
            .collect::<BTreeMap<_, _>>(),
    )
}

pub(super) fn pattern(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    let instance = mounted_at(daemon, "Pattern", id)?;
    Reply::json(&instance.counters().pattern())
}

pub(super) async fn profile(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    let instance = mounted_at(daemon, "Profile", id)?;
    let failed = |error: String| ApiError::internal(format!("Profile({error:?})"));
    let list = move || {
        let loaded = instance.load()?;
        anyhow::Ok(loaded.prefetcher.profiled_files(&instance.image(&loaded))?)
    };
    let listed = tokio::task::spawn_blocking(list).await;
    let files = listed
        .map_err(|error| failed(error.to_string()))?
        .map_err(|error| failed(error.to_string()))?;
    Reply::json(&files)
}

pub(super) fn prefetch(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    Reply::json(&mounted_at(daemon, "PrefetchMetrics", id)?.prefetch_metrics())
}

pub(super) fn backend(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    let instance = mounted_at(daemon, "BackendMetrics", id)?;
    let counters = instance.route().counters().snapshot();
    let mut by_size = [0; 8];
    for (sizes, bound) in counters.latency_sizes.iter().zip(LATENCY_BOUNDS) {
        // Only buckets are recorded, so each request counts with its bucket's upper bound.
        for (sum, count) in by_size.iter_mut().zip(sizes) {
            *sum += count * bound;
        }
    }
    Reply::json(&BackendMetrics {
        backend_type: instance.route().kind().to_owned(),
        read_count: counters.reads,
        read_errors: counters.errors,
        read_amount_total: counters.asked,
        read_cumulative_latency_millis_total: counters.latency_total,
        read_cumulative_latency_millis_dist: by_size,
        read_count_block_size_dist: counters.sizes,
        read_latency_sizes_dist: counters.latency_sizes,
    })
}

/// Reports an image's cache metrics in upstream's format. Fields without a counterpart here are constant.
pub(super) fn cache(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    let by_id = |instance: &Instance| {
        // Upstream's key is the configuration's id; a snapshotter may also use the mountpoint.
        Some(instance.description().config.id.as_str()) == id || Some(instance.mountpoint()) == id
    };
    let instance = find_image(daemon, "BlobcacheMetrics", by_id, id.is_some())?;
    let store = instance.store();
    let counters = store.counters();
    let began = counters.prefetch_began.get();
    let ended = counters.prefetch_ended.get();
    let prefetch = instance.description().config.rafs.prefetch;
    Reply::json(&CacheMetrics {
        underlying_files: instance.file_names().collect(),
        store_path: store.dir().to_string_lossy().into_owned(),
        partial_hits: counters.partial_hits.get(),
        whole_hits: counters.whole_hits.get(),
        total: counters.reads.get(),
        entries_count: counters.chunks.get(),
        prefetch_data_amount: counters.prefetch_bytes.get(),
        prefetch_requests_count: counters.prefetch_requests.get(),
        prefetch_workers: if prefetch.enable { prefetch.threads as u64 } else { 0 },
        prefetch_unmerged_chunks: 0,
        prefetch_cumulative_time_millis: counters.prefetch_millis.get(),
        prefetch_begin_time_secs: began / 1_000,
        prefetch_begin_time_millis: began % 1_000,
        prefetch_end_time_secs: ended / 1_000,
        prefetch_end_time_millis: ended % 1_000,
        buffered_backend_size: 0,
        data_all_ready: false,
    })
}

/// Summarises the superblock of a mounted image in upstream's format. Fields that are not tracked here are constant.
pub(super) fn superblock(daemon: &Daemon, mountpoint: &str) -> Result<Reply, ApiError> {
    let Some(instance) = daemon.namespace().get(mountpoint) else {
        let message = "BackendInfo(MountFilesystem(Other(\"object or filesystem doesn't exist\")))";
        return Err(ApiError::internal(message));
    };
    let summary = instance.summary();
    let blobs = instance.blob_sizes().count();
    let is_v6 = summary.version == 6;
    let forever = json!({"secs": 1u64 << 32, "nanos": 0});
    Reply::json(&json!({
        "magic": if is_v6 { 0xe0f5_e1e2_u32 } else { 0x5241_4653 },
        "version": if is_v6 { 0x600 } else { 0x500 },
        "sb_size": if is_v6 { 128 } else { 8192 },
        "root_inode": instance.root().0,
        "chunk_size": summary.chunk_size,
        "batch_size": 0,
        "inodes_count": summary.inodes,
        "flags": {"bits": 0},
        "inode_table_entries": 0,
        "inode_table_offset": 0,
        "blob_table_size": 0,
        "blob_table_offset": 0,
        "extended_blob_table_offset": 0,
        "extended_blob_table_entries": blobs,
        "blob_device_table_count": blobs,
        "blob_device_table_offset": 0,
        "prefetch_table_offset": 0,
        "prefetch_table_entries": summary.prefetch_entries,
        "attr_timeout": forever,
        "entry_timeout": forever,
        "is_chunk_dict": false,
        "meta_blkaddr": 0,
        "root_nid": if is_v6 { instance.root().0 } else { 0 },
        "chunk_table_offset": 0,
        "chunk_table_size": 0,
    }))
}

pub(super) fn config(daemon: &Daemon, id: Option<&str>) -> Result<Reply, ApiError> {
    Reply::json(&daemon.dynamic(id))
}

pub(super) fn set_config(
    daemon: &Daemon,
    id: Option<&str>,
    values: &BTreeMap<String, String>,
) -> Result<Reply, ApiError> {
    let refused = || ApiError::internal("Configure(ResponsePayloadType)");
    if daemon.set_dynamic(id, values) {
        Ok(Reply::NoContent)
    } else {
        Err(refused())
    }
}

//! `nydusctl metrics`: prints the counters of mounted images.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, ValueEnum};
use nydusd_api::types::{BackendMetrics, CacheMetrics, FsMetrics, PrefetchMetrics};
use nydusd_api::{Client, ClientError};
use serde::Serialize;

use super::{mountpoints, print, select_mountpoint};

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Group of metrics
    category: Category,
    /// Show the backend's bandwidth at this interval
    #[arg(short = 'I', long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    interval: Option<u64>,
    /// Mountpoint inside the daemon; without it, all
    #[arg(long, value_name = "MOUNTPOINT")]
    id: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Category {
    Backend,
    Cache,
    Fsstats,
    Prefetch,
}

pub(super) async fn run(client: &Client, Options { category, interval, id }: Options, raw: bool) -> anyhow::Result<()> {
    let ids = match (category, interval, id) {
        (Category::Backend, Some(seconds), id) => return watch(client, id, Duration::from_secs(seconds)).await,
        (_, Some(_), _) => bail!("--interval is for `metrics backend`"),
        (_, None, Some(id)) => vec![id],
        (_, None, None) => mountpoints(client).await?,
    };
    for id in &ids {
        let heading = if ids.len() > 1 && !raw {
            format!("== {id}\n")
        } else {
            String::new()
        };
        let text = match category {
            Category::Backend => render(&client.backend_metrics(Some(id)).await?, raw, backend),
            Category::Cache => render(&cache_metrics(client, id).await?, raw, cache),
            Category::Prefetch => render(&client.prefetch_metrics(Some(id)).await?, raw, prefetch),
            Category::Fsstats => render(&client.fs_metrics(Some(id)).await?, raw, filesystem),
        }?;
        print(&format!("{heading}{text}"))?;
    }
    Ok(())
}

fn render<T: Serialize>(metrics: &T, raw: bool, table: fn(&T) -> String) -> serde_json::Result<String> {
    if raw {
        serde_json::to_string(metrics)
    } else {
        Ok(table(metrics))
    }
}

/// Upstream identifies a cache only by the configuration's id; Shoal also accepts the mountpoint.
async fn cache_metrics(client: &Client, mountpoint: &str) -> Result<CacheMetrics, ClientError> {
    match client.cache_metrics(Some(mountpoint)).await {
        Err(error) if error.refusal().is_some() => {
            let mounts = client.info().await?.backend_collection.unwrap_or_default();
            let id = mounts
                .get(mountpoint)
                .and_then(|mount| mount.config["id"].as_str())
                .map(str::to_owned);
            client.cache_metrics(id.as_deref()).await
        }
        other => other,
    }
}

async fn watch(client: &Client, id: Option<String>, every: Duration) -> anyhow::Result<()> {
    let id = select_mountpoint(client, id).await?;
    let mut last = client.backend_metrics(Some(&id)).await?;
    loop {
        tokio::time::sleep(every).await;
        let now = client.backend_metrics(Some(&id)).await?;
        let bytes = now.read_amount_total.saturating_sub(last.read_amount_total);
        let requests = now.read_count.saturating_sub(last.read_count);
        let errors = now.read_errors.saturating_sub(last.read_errors);
        let rate = bytes / 1024 / every.as_secs().max(1);
        print(&format!(
            "Backend Read Bandwidth: {rate} KB/S   Requests: {requests}   Errors: {errors}"
        ))?;
        last = now;
    }
}

fn backend(metrics: &BackendMetrics) -> String {
    const SIZES: [&str; 8] = ["<1K", "1K~", "4K~", "16K~", "64K~", "128K~", "512K~", "1M~"];
    let mut out = String::new();
    let _ = writeln!(out, "Backend Type:       {}", metrics.backend_type);
    let megabytes = metrics.read_amount_total / 1024 / 1024;
    let _ = writeln!(
        out,
        "Read Amount:        {} Bytes ({megabytes} MB)",
        metrics.read_amount_total
    );
    let _ = writeln!(out, "Read Count:         {}", metrics.read_count);
    let _ = writeln!(out, "Read Errors:        {}\n", metrics.read_errors);
    let counts = &metrics.read_count_block_size_dist;
    let average: Vec<u64> = metrics
        .read_cumulative_latency_millis_dist
        .iter()
        .zip(counts)
        .map(|(millis, count)| millis.checked_div(*count).unwrap_or(0))
        .collect();
    row(&mut out, "Block Sizes:", SIZES);
    row(&mut out, "Average Latency(millis):", average);
    row(&mut out, "Request Count:", counts);
    out.truncate(out.trim_end().len());
    out
}

fn prefetch(metrics: &PrefetchMetrics) -> String {
    let rows = [
        ("Prefetched and Read:", metrics.hit_chunks, metrics.hit_bytes),
        ("Prefetched, Unused:", metrics.unused_chunks, metrics.unused_bytes),
        ("Fetched on Demand:", metrics.missed_chunks, metrics.missed_bytes),
    ];
    rows.map(|(name, chunks, bytes)| format!("{name:<28}{chunks} chunks, {} KB", bytes / 1024))
        .join("\n")
}

fn cache(metrics: &CacheMetrics) -> String {
    format!(
        "Partial Hits:               {}\nWhole Hits:                 {}\nTotal Read:                 {}\n\
         Directory:                  {}\nFiles:                      {}\nChunks Cached:              {}\n\
         Prefetch Workers:           {}\nPrefetch Amount:            {} KB\nPrefetch Requests:          {}",
        metrics.partial_hits,
        metrics.whole_hits,
        metrics.total,
        metrics.store_path,
        metrics.underlying_files.join(" "),
        metrics.entries_count,
        metrics.prefetch_workers,
        metrics.prefetch_data_amount / 1024,
        metrics.prefetch_requests_count,
    )
}

/// Formats a file system's read latencies and operation counters as text.
fn filesystem(metrics: &FsMetrics) -> String {
    const PERIODS: [&str; 8] = ["<200us", "~1ms", "~20ms", "~50ms", "~500ms", "~1s", "~2s", "2s~"];
    const OPERATIONS: [&str; 15] = [
        "Getattr",
        "Readlink",
        "Open",
        "Release",
        "Read",
        "Statfs",
        "Getxattr",
        "Listxattr",
        "Opendir",
        "Lookup",
        "Readdir",
        "Readdirplus",
        "Access",
        "Forget",
        "BatchForget",
    ];

    let mut out = String::new();
    row(&mut out, "Read Latency:", PERIODS);
    row(&mut out, "Reads Count:", metrics.read_latency_dist);
    let _ = writeln!(out, "\nRead Errors: {}", metrics.fop_errors[4]);
    let _ = writeln!(
        out,
        "Read Data: {}Bytes ({}MB)\n\nFOP Counters:",
        metrics.data_read,
        metrics.data_read / 1024 / 1024
    );

    let counters: Vec<String> = OPERATIONS
        .iter()
        .zip(metrics.fop_hits)
        .map(|(name, hits)| format!("{name}({hits})"))
        .collect();
    let _ = write!(out, "{}", counters.join(" "));
    out
}

fn row<T: std::fmt::Display>(out: &mut String, name: &str, cells: impl IntoIterator<Item = T>) {
    let _ = write!(out, "{name:<25}");
    for cell in cells {
        let _ = write!(out, "{cell:<8}");
    }
    out.truncate(out.trim_end().len());
    out.push('\n');
}

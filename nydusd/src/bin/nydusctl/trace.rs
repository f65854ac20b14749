//! `nydusctl trace`: what reads wait for while containers start, and which fetched bytes they use.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use nydusd_api::Client;
use serde_json::Value;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Duration of the trace [default: until Ctrl-C]
    #[arg(short, long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// Write each read and request as trace events, for ui.perfetto.dev
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Records a trace and returns a table of wait times or, with `raw`, the daemon's response.
pub(super) async fn run(client: &Client, options: &Options, raw: bool) -> anyhow::Result<String> {
    client
        .record_trace(true)
        .await
        .context("cannot start a trace in this nydusd")?;
    let interrupted = tokio::signal::ctrl_c();
    match options.seconds {
        Some(seconds) => tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(seconds)) => {}
            done = interrupted => done?,
        },
        None => interrupted.await?,
    }
    client.record_trace(false).await?;
    let report = client.trace().await?;
    if let Some(path) = &options.output {
        std::fs::write(path, serde_json::to_vec(&report)?)
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    if raw {
        Ok(report.to_string())
    } else {
        table(&report["otherData"])
    }
}

fn table(totals: &Value) -> anyhow::Result<String> {
    let (Some(reads), Some(parts)) = (totals["reads"].as_u64(), totals["for"].as_object()) else {
        bail!("invalid trace summary: {totals}");
    };
    let all = totals["waited"].as_f64().unwrap_or(0.0);
    let mut out = format!("{reads} reads waited, {:.2} s in all", all / 1e3);
    let mut parts: Vec<(&str, f64)> = parts
        .iter()
        .map(|(name, time)| (name.as_str(), time.as_f64().unwrap_or(0.0)))
        .collect();
    parts.sort_by(|a, b| b.1.total_cmp(&a.1));
    for (name, time) in parts.into_iter().filter(|(_, time)| *time > 0.0) {
        write!(
            out,
            "\n  {name:<11} {:>7.2} s {:>4.0} %",
            time / 1e3,
            100.0 * time / all.max(f64::MIN_POSITIVE)
        )?;
    }
    write_sources(&mut out, totals)?;
    if let Some(lost @ 1..) = totals["lost"].as_u64() {
        write!(out, "\n{lost} events were dropped: record for a shorter time")?;
    }
    Ok(out)
}

/// Appends the bytes that each source has fetched, the largest first.
fn write_sources(out: &mut String, totals: &Value) -> std::fmt::Result {
    let Some(sources) = totals["sources"].as_object().filter(|sources| !sources.is_empty()) else {
        return Ok(());
    };
    let megabytes = |bytes: &Value| bytes.as_f64().unwrap_or(0.0) / 1e6;
    let mut rows: Vec<(&str, f64, f64)> = sources
        .iter()
        .map(|(name, sum)| (name.as_str(), megabytes(&sum["fetched"]), megabytes(&sum["read"])))
        .collect();
    rows.sort_by(|a, b| b.1.total_cmp(&a.1));
    let all: f64 = rows.iter().map(|(_, fetched, _)| fetched).sum();
    let read_chunks = megabytes(&totals["read_chunks"]);
    write!(
        out,
        "\n{all:.1} MB were fetched, and the chunks that were read have {read_chunks:.1} MB"
    )?;
    for (name, fetched, read) in rows {
        write!(out, "\n  {name:<18} {fetched:>8.1} MB fetched {read:>8.1} MB read")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_sorts_waits_and_omits_zeros() {
        let totals =
            json!({"reads": 3, "waited": 2000.0, "for": {"disk": 0.0, "queue": 500.0, "transfer": 1500.0}, "lost": 0});
        let expected = "3 reads waited, 2.00 s in all\n  transfer       1.50 s   75 %\n  queue          0.50 s   25 %";
        assert_eq!(table(&totals).unwrap(), expected);
        assert!(table(&json!({})).is_err());
    }

    #[test]
    fn table_lists_bytes_by_source() {
        let sources = json!({"miss": {"fetched": 1e6, "read": 1e6}, "profile": {"fetched": 8e6, "read": 25e5}});
        let totals = json!({"reads": 0, "for": {}, "sources": sources, "read_chunks": 4e6});
        let expected = [
            "0 reads waited, 0.00 s in all",
            "9.0 MB were fetched, and the chunks that were read have 4.0 MB",
            "  profile                 8.0 MB fetched      2.5 MB read",
            "  miss                    1.0 MB fetched      1.0 MB read",
        ];
        assert_eq!(table(&totals).unwrap(), expected.join("\n"));
    }
}

//! Tells the mirror that the snapshotter runs, and of recent failures, for the status page and the alerts.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use axum::http::Method;
use nydus_control::client::Client;
use nydus_control::socket::status::{Program, RECENT_FAILURE, REPORT_INTERVAL, REPOSITORY, Report, UnreadableImage};

use super::system_api::Sources;
use crate::blocking;
use crate::daemons::failures::{FailedReads, failed_reads};
use crate::meta::Meta;
use crate::snapshots::skipped::SkippedLayers;

const NO_INDEXES: &str = "cannot read the index repository, so its pulls are not lazy; run `shoal-node doctor` there";

/// `data_dir` is the mirror's. Never returns.
pub(crate) async fn keep_sending(sources: Sources, skipped: Arc<SkippedLayers>, data_dir: PathBuf) {
    let mirror = Client::mirror(&data_dir).with_timeout(REPORT_INTERVAL);
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        if let Err(error) = send(&sources, &skipped, &mirror).await {
            // A node need not have a mirror.
            tracing::trace!(%error, "cannot report to the mirror");
        }
    }
}

async fn send(sources: &Sources, skipped: &SkippedLayers, mirror: &Client) -> Result<()> {
    let mut failed = failed_reads(&sources.daemons).await;
    failed.retain(|failed| failed.age < RECENT_FAILURE);
    if !failed.is_empty() {
        let unreadable = |FailedReads { image, cause, age, .. }| UnreadableImage { image, cause, age };
        let body = serde_json::to_vec(&Vec::from_iter(failed.into_iter().map(unreadable)))?;
        mirror.call(Method::POST, "/status/failures", body.into()).await?;
    }

    // Each start needs the database, so a snapshotter that cannot read it stays silent.
    blocking::on(&sources.meta, Meta::containerd).await?;
    let trouble = Box::pin(skipped.lookups.lacks_index_repository())
        .await
        .then_some((REPOSITORY.into(), NO_INDEXES.into()));
    let report = Report {
        program: Program::Snapshotter,
        troubles: trouble.into_iter().collect(),
        read: 0,
    };
    let body = serde_json::to_vec(&report)?;
    mirror.call(Method::POST, "/status/reports", body.into()).await?;
    Ok(())
}

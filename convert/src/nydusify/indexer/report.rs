//! What the running indexer tells its operator: the list of images on a socket in its container, and metrics, which
//! have no names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use axum::routing::get;
use axum::{Json, Router};
use nydus_control::client::Client;
use nydus_host::sync::lock;
use nydus_host::{private, text};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, UnixListener};

use super::catalog::{Catalog, State};
use super::records::Records;
use super::repository::Ability;
use super::{Settings, Time};

const STATES: [(State, &str); 4] = [
    (State::Indexed, "indexed"),
    (State::Waiting, "waiting"),
    (State::Refused, "refused"),
    (State::Skipped, "skipped"),
];

/// What the signer's loops share.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub(super) catalog: Catalog,
    pub(super) records: Records,
    pub(super) platforms: Vec<String>,
    /// Those of the index repository.
    pub(super) troubles: BTreeMap<Ability, &'static str>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Line {
    image: String,
    state: State,
    pods: u32,
    reason: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) key_id: String,
    pub(super) surveyed: Time,
    /// The names whose registry has not answered since the indexer started.
    pub(super) unresolved: Vec<String>,
    troubles: Vec<String>,
    pub(super) records: Records,
    lines: Vec<Line>,
}

impl Report {
    fn of(
        Knowledge {
            catalog,
            records,
            troubles,
            ..
        }: &Knowledge,
        key_id: &str,
    ) -> Self {
        let mut lines = Vec::new();
        let mut unresolved = Vec::new();
        for (image, entry) in &catalog.entries {
            unresolved.extend(entry.is_unresolved().then(|| image.clone()));
            lines.push(Line {
                image: image.clone(),
                state: entry.state,
                pods: entry.demand.pods,
                reason: entry.reason.clone(),
            });
        }
        lines.sort_by_key(|line| line.state);
        let mut troubles = Vec::from_iter(troubles.values().map(ToString::to_string));
        troubles.dedup();
        Self {
            key_id: key_id.to_owned(),
            surveyed: catalog.surveyed,
            unresolved,
            troubles,
            records: records.clone(),
            lines,
        }
    }

    pub(super) async fn ask(settings: &Settings) -> Result<Self> {
        let answer = Client::unix(socket(settings)).get("/").await;
        let answer =
            answer.context("the indexer does not answer: see its log, and run this in its container `signer`")?;
        Ok(serde_json::from_str(&answer)?)
    }
}

fn socket(settings: &Settings) -> PathBuf {
    settings.work_dir.join("status.sock")
}

/// Returns the table of all images.
///
/// # Errors
///
/// If the indexer does not answer.
pub async fn status(settings: &Settings) -> Result<String> {
    let report = Report::ask(settings).await?;
    anyhow::ensure!(
        report.surveyed > 0,
        "the indexer has not listed the workloads yet: see its log"
    );
    let mut table = String::new();
    for trouble in &report.troubles {
        writeln!(table, "Note: {trouble}")?;
    }
    table += "STATE     PODS  IMAGE\n";
    for Line {
        image,
        state,
        pods,
        reason,
    } in &report.lines
    {
        let name = STATES.iter().find(|(one, _)| one == state).map_or("", |(_, name)| name);
        let reason = if reason.is_empty() {
            String::new()
        } else {
            format!("  ({reason})")
        };
        writeln!(
            table,
            "{name:8}{pods:6}  {}",
            text::printable(&format!("{image}{reason}"))
        )?;
    }
    Ok(table)
}

fn metrics(catalog: &Catalog) -> String {
    let mut text = "# HELP nydusify_indexer_images The images that the cluster names.\n\
        # TYPE nydusify_indexer_images gauge\n"
        .to_owned();
    for (state, name) in STATES {
        let count = catalog.entries.values().filter(|entry| entry.state == state).count();
        text += &format!("nydusify_indexer_images{{state=\"{name}\"}} {count}\n");
    }
    text += "# HELP nydusify_indexer_survey_timestamp_seconds When the workloads were last listed.\n\
        # TYPE nydusify_indexer_survey_timestamp_seconds gauge\n";
    text + &format!("nydusify_indexer_survey_timestamp_seconds {}\n", catalog.surveyed)
}

/// Serves both until one fails.
pub(super) async fn serve(settings: &Settings, knowledge: Arc<Mutex<Knowledge>>, key_id: String) -> Result<()> {
    let path = socket(settings);
    let local = private::listen(&path).and_then(UnixListener::from_std);
    let local = local.with_context(|| format!("listening on {}", path.display()))?;
    // The first serves IPv4 too, and fails on a kernel without IPv6.
    let addresses = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
    let addresses = addresses.map(|address| SocketAddr::new(address, settings.metrics_port));
    let public = TcpListener::bind(&addresses[..]).await;
    let public = public.with_context(|| format!("listening on port {}", settings.metrics_port))?;

    let counted = knowledge.clone();
    let count = get(async move || metrics(&lock(&counted).catalog));
    let list = get(async move || Json(Report::of(&lock(&knowledge), &key_id)));
    tokio::try_join!(
        axum::serve(local, Router::new().route("/", list)).into_future(),
        axum::serve(public, Router::new().route("/metrics", count)).into_future(),
    )?;
    Ok(())
}

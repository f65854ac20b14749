//! `nydusctl swarm`: inspects the cluster through a node's nydus-p2p, and deletes blobs.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bytes::Bytes;
use clap::{Args, Subcommand};
use hyper::http::request::Builder;
use hyper::{Request, StatusCode};
use nydus_control::client::Client;
use nydus_registry::overview::{Blob, Delivery, Diagnosis, Peer};
use serde::de::DeserializeOwned;

const DEFAULT_ADDRESS: &str = "127.0.0.1:4002";
const BLOBS: &str = "/swarm/blobs";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Metrics address of nydus-p2p (`metrics_listen`) [default: 127.0.0.1:4002]
    #[arg(long, global = true, value_name = "ADDRESS")]
    address: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show this node's peer ID, state, traffic and problems
    Status,
    /// List the nodes of the cluster
    Peers,
    /// List the cached blobs: all of them for root, and the public ones for other users or with --address
    Blobs {
        /// Control socket of nydus-p2p [default: control.sock in the `data_dir` of its configuration]
        #[arg(long, value_name = "PATH")]
        socket: Option<PathBuf>,
    },
    /// Delete a blob on all nodes, and do not cache it for 24 h
    Forget {
        /// The blob: sha256: and 64 hex digits
        digest: String,
        /// Control socket of nydus-p2p [default: control.sock in the `data_dir` of its configuration]
        #[arg(long, value_name = "PATH")]
        socket: Option<PathBuf>,
    },
}

/// Runs a subcommand and returns its output.
pub(super) async fn run(Options { address, command }: &Options, raw: bool) -> anyhow::Result<String> {
    let text = match (command, address) {
        (Command::Forget { digest, socket }, _) => return forget(digest, &control_socket(socket.as_deref())?).await,
        (Command::Status, _) => query(address.as_deref(), "/swarm/status").await?,
        (Command::Peers, _) => query(address.as_deref(), "/swarm/peers").await?,
        (Command::Blobs { socket: Some(socket) }, _) => all_blobs(socket).await?,
        (Command::Blobs { socket: None }, address) => match own_socket().filter(|_| address.is_none()) {
            Some(socket) => all_blobs(&socket).await?,
            None => query(address.as_deref(), BLOBS).await?,
        },
    };
    if raw {
        return Ok(String::from_utf8_lossy(&text).into_owned());
    }
    Ok(match command {
        Command::Peers => peers(&parse::<Vec<Peer>>(&text)?),
        Command::Blobs { .. } => blobs(&parse::<Vec<Blob>>(&text)?),
        _ => status(parse::<Option<Diagnosis>>(&text)?.as_ref()),
    })
}

async fn query(address: Option<&str>, path: &str) -> anyhow::Result<Bytes> {
    let address = address.unwrap_or(DEFAULT_ADDRESS);
    let text = ask(&Client::tcp(address), Request::get(path).header("host", address)).await;
    text.with_context(|| {
        format!("cannot query nydus-p2p at {address}; check that it runs and that this is its metrics_listen")
    })
}

fn control_socket(named: Option<&Path>) -> anyhow::Result<PathBuf> {
    match named {
        Some(socket) => Ok(socket.to_owned()),
        None => Ok(crate::cache::places::mirror_dir(None)?.join("control.sock")),
    }
}

/// Returns the control socket of this node's mirror, if this user may enter its `data_dir`.
fn own_socket() -> Option<PathBuf> {
    control_socket(None).ok().filter(|socket| socket.exists())
}

async fn all_blobs(socket: &Path) -> anyhow::Result<Bytes> {
    let text = ask(&Client::unix(socket), Request::get(BLOBS)).await;
    text.with_context(|| format!("cannot query nydus-p2p at {}; check that it runs", socket.display()))
}

async fn forget(digest: &str, socket: &Path) -> anyhow::Result<String> {
    let path = format!("/swarm/forget/{digest}");
    let body = ask(&Client::unix(socket), Request::post(path)).await;
    let body = body.with_context(|| {
        format!(
            "cannot delete {digest} through {}; check that nydus-p2p runs with a [swarm] section, that this \
             is control.sock in its data_dir, and that you are its user",
            socket.display()
        )
    })?;
    Ok(forget_summary(digest, parse(&body)?))
}

fn forget_summary(digest: &str, Delivery { reachable, members }: Delivery) -> String {
    let mut out = format!(
        "deleting {digest} on {reachable} of {members} nodes: peers serve it for up to 10 s more, and do not cache it \
         again for 24 h"
    );
    if reachable < members {
        out += "\ngossip may not reach the others: run `nydusctl swarm status` there, and repeat this command on them";
    }
    out
}

fn parse<T: DeserializeOwned>(text: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(text).context("unknown response format: use the same version of nydusctl and nydus-p2p")
}

async fn ask(client: &Client, request: Builder) -> anyhow::Result<Bytes> {
    match client.exchange(request, Bytes::new()).await {
        Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => {
            bail!("the node is not in a cluster: its configuration has no [swarm] section")
        }
        answer => Ok(answer?.1),
    }
}

fn status(diagnosis: Option<&Diagnosis>) -> String {
    let Some(Diagnosis { status, problems }) = diagnosis else {
        return "The node is starting.".into();
    };
    let mut out = String::new();
    let _ = writeln!(out, "Peer:                   {}", status.peer);
    let _ = writeln!(out, "Address:                {}", status.address);
    let _ = writeln!(
        out,
        "Zone:                   {}",
        if status.zone.is_empty() { "-" } else { &status.zone }
    );
    let _ = writeln!(out, "Standing:               {}", status.standing);
    let _ = writeln!(out, "Members ready:          {}", status.members);
    let _ = writeln!(out, "Stored:                 {}", megabytes(status.stored_bytes));
    let _ = writeln!(out, "From registries:        {}", megabytes(status.registry_bytes));
    let _ = writeln!(out, "From members:           {}", megabytes(status.peer_bytes));
    let _ = writeln!(out, "To members:             {}", megabytes(status.sent_bytes));
    let ratio = status
        .egress_ratio
        .map_or_else(|| "-".into(), |ratio| format!("{ratio:.3}"));
    let _ = writeln!(out, "Registry's part:        {ratio}");
    let _ = write!(out, "Quarantines:            {}", status.quarantines);
    for problem in problems {
        let _ = write!(out, "\nProblem:                {problem}");
    }
    out
}

fn peers(peers: &[Peer]) -> String {
    let mut out = format!("{:<54} {:<24} {:<9} {:>5} ZONE", "PEER", "ADDRESS", "STANDING", "BOOT");
    for peer in peers {
        let own = if peer.own { " (this node)" } else { "" };
        let zone = if peer.zone.is_empty() { "-" } else { &peer.zone };
        let _ = write!(
            out,
            "\n{:<54} {:<24} {:<9} {:>5} {zone}{own}",
            peer.peer, peer.address, peer.standing, peer.boot
        );
    }
    out
}

fn blobs(blobs: &[Blob]) -> String {
    let mut out = format!("{:<71} {:>12} {:>12} VERIFIED", "DIGEST", "STORED", "SIZE");
    for blob in blobs {
        let stored = megabytes(blob.stored_bytes);
        let size = megabytes(blob.size);
        let _ = write!(
            out,
            "\n{:<71} {stored:>12} {size:>12} {}",
            blob.digest,
            if blob.proved { "yes" } else { "no" }
        );
    }
    out
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_lists_optional_problems() {
        let released = r#"{"peer":"p","address":"a","zone":"","standing":"joining","members":0,"stored_bytes":0,
            "registry_bytes":0,"peer_bytes":0,"sent_bytes":0,"egress_ratio":null,"quarantines":0"#;
        let printed = |rest: &str| status(Some(&parse(format!("{released}{rest}").as_bytes()).unwrap()));
        assert!(!printed("}").contains("Problem"));
        assert!(printed(r#","problems":["no UDP"]}"#).ends_with("\nProblem:                no UDP"));
    }

    #[test]
    fn forget_reports_reached_nodes() {
        let printed = |reachable| forget_summary("d", Delivery { reachable, members: 3 });
        assert!(printed(3).contains("on 3 of 3 nodes") && !printed(3).contains("others"));
        assert!(printed(1).contains("on 1 of 3 nodes") && printed(1).contains("others"));
    }
}

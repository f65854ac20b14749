//! Tells whether containerd is pulling an image, for any client.
//!
//! A pull holds a lease with an expiry from its first request until its last layer is unpacked. A killed one leaves its
//! lease behind for a day.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use nydus_containerd::messages::{Labels, Resources, Timestamp, named};
use nydus_containerd::{Message, service};

use crate::client::{self, Client, EXPIRY, LEASE};

/// A pull that has been silent for this long has ended without its lease, or will not end in time.
const STALLED: Duration = Duration::from_secs(30);
/// An older lease with a layer that is not unpacked yet is that of a killed pull.
const MAX_AGE: Duration = Duration::from_secs(900);
/// Begins the key of a snapshot into which a layer is unpacked.
const UNPACKING: &str = "extract-";

#[derive(Message)]
struct Leases {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Lease>,
}

#[derive(Message)]
struct Lease {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(message, optional, tag = "2")]
    created_at: Option<Timestamp>,
    #[prost(map = "string, string", tag = "3")]
    labels: Labels,
}

#[derive(Message)]
struct Downloads {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Download>,
}

#[derive(Message)]
struct Download {
    #[prost(message, optional, tag = "2")]
    updated_at: Option<Timestamp>,
    #[prost(string, tag = "3")]
    reference: String,
}

fn age(time: Option<&Timestamp>) -> Duration {
    let since_epoch = time.map_or(Duration::ZERO, |time| Duration::new(time.seconds, time.nanos));
    (SystemTime::UNIX_EPOCH + since_epoch).elapsed().unwrap_or_default()
}

pub(super) async fn is_any_running(containerd: &Client) -> Result<bool> {
    // No pull outlives containerd, which makes its socket anew at each start.
    let socket = containerd.socket.metadata().and_then(|socket| socket.modified());
    let namespaces = containerd.namespaces().await?;
    let uptime = socket
        .context("inspecting containerd's socket")?
        .elapsed()
        .unwrap_or_default();
    for namespace in namespaces {
        let leases: Leases = namespace.call(&service("leases.v1.Leases/List"), ()).await?;
        for lease in leases.all {
            let may_be_pull = lease.labels.contains_key(EXPIRY) && lease.id != LEASE;
            if may_be_pull && age(lease.created_at.as_ref()) < uptime && is_alive(&namespace, &lease).await? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

async fn is_alive(namespace: &Client, lease: &Lease) -> Result<bool> {
    let list = service("leases.v1.Leases/ListResources");
    let held: Option<Resources> = client::found(namespace.call(&list, named(&lease.id)).await)?;
    let Some(held) = held else { return Ok(false) };
    let statuses = namespace.call(&service("content.v1.Content/ListStatuses"), ()).await;
    // A download that ends during the listing fails it.
    let Some(Downloads { all: downloads }) = client::found(statuses)? else {
        return Ok(true);
    };
    let own = downloads
        .iter()
        .filter(|download| held.all.iter().any(|resource| resource.id == download.reference));
    let is_unpacking = held.all.iter().any(|resource| resource.id.starts_with(UNPACKING));
    Ok(match own.map(|download| age(download.updated_at.as_ref())).min() {
        Some(silence) => silence < STALLED,
        None if is_unpacking => age(lease.created_at.as_ref()) < MAX_AGE,
        None => age(lease.created_at.as_ref()) < STALLED,
    })
}

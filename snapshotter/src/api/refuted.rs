//! Names the containers of an image that the mirror has made from a peer's false checksums. The mirror knows no
//! containers.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::time::Duration;

use nydus_control::socket::collections::concealed;
use nydus_host::text;
use nydus_node::kubernetes::{self, Severity};
use nydus_registry::http::{Proxy, Timeouts};
use nydus_registry::registry::{Access, Call, Client, ClientOptions, Reference, Scheme};

use super::images;
use super::system_api::Sources;
use crate::blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RESPONSE: usize = 1 << 20;
/// Containers in one message.
const MAX_NAMED: usize = 5;

/// Keeps reporting the images that a mirror has made from checksums which proved false, each once. `events` are the
/// kubeconfig and the Node that gets an Event.
pub(crate) async fn watch(sources: Sources, events: Option<(PathBuf, String)>) {
    let mut mirrors = HashMap::new();
    let mut told = HashSet::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let found = match check(&sources, &mut mirrors).await {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(
                    error = text::report(&*error),
                    "could not ask the mirror about its images"
                );
                continue;
            }
        };
        for (image, containers) in found.into_iter().filter(|both| told.insert(both.clone())) {
            tracing::error!(
                image,
                ?containers,
                "this image was made from a peer's false checksums; stop its containers, and remove it"
            );
            let Some((kubeconfig, node)) = &events else { continue };
            let count = containers.len();
            let named = &containers[..containers.len().min(MAX_NAMED)];
            let message = format!(
                "{image} was made from a peer's false checksums; remove it, and stop its {count} containers: {}",
                named.join(", ")
            );
            if let Err(error) =
                kubernetes::create_event(kubeconfig, node, None, Severity::Warning, "ImageRefuted", &message).await
            {
                tracing::warn!(error = text::report(&*error), "cannot create an Event");
            }
        }
    }
}

/// Returns the images that a mirror has made from checksums which proved false, with their containers.
async fn check(sources: &Sources, mirrors: &mut HashMap<String, Client>) -> anyhow::Result<Vec<(String, Vec<String>)>> {
    let instances = blocking::on(&sources.meta, |meta| meta.instances()).await?;
    let names = instances
        .iter()
        .filter_map(|instance| instance.image.as_ref()?.parse::<Reference>().ok());

    // Only model images are made by a mirror, and the host in their name is that mirror.
    let mut layers = BTreeSet::new();
    let hosts: BTreeSet<_> = names
        .filter(is_model_image)
        .map(|name| name.host().to_owned())
        .collect();
    for host in hosts {
        if !mirrors.contains_key(&host) {
            let options = ClientOptions {
                scheme: Scheme::Http,
                proxy: Proxy::Direct,
                timeouts: Timeouts::MIRROR,
                ..ClientOptions::default()
            };
            mirrors.insert(host.clone(), Client::new(&host, options)?);
        }
        layers.extend(refuted_layers(&mirrors[&host]).await?);
    }
    if layers.is_empty() {
        return Ok(Vec::new());
    }
    let names = sources.daemons.repositories().names().await;
    let sources = sources.clone();
    let images = blocking::spawn(move || images::list(&sources, names)).await??.images;
    let refuted = images
        .into_iter()
        .filter(|image| image.blobs.iter().any(|blob| layers.contains(&concealed(blob))));
    Ok(refuted
        .map(|image| (image.names.first().cloned().unwrap_or_default(), image.containers))
        .collect())
}

/// Asks a mirror for its refuted layers, which are [`concealed`]. An error status counts as none.
async fn refuted_layers(client: &Client) -> anyhow::Result<Vec<String>> {
    let url = client.url("v2/_refuted").await?;
    let response = client
        .call(&Call::new(axum::http::Method::GET, url, "", Access::Pull))
        .await?;
    if !response.status().is_success() {
        return Ok(Vec::new());
    }
    let body = client.http().body(response).beginning(MAX_RESPONSE).await.0;
    Ok(serde_json::from_slice(&body)?)
}

/// Whether a name is that of a model image, which a mirror on this node makes.
fn is_model_image(name: &Reference) -> bool {
    let is_local = ["127.0.0.1:", "localhost:", "[::1]:"]
        .iter()
        .any(|local| name.host().starts_with(local));
    is_local && ["hf/", "model/"].iter().any(|kind| name.repository().starts_with(kind))
}

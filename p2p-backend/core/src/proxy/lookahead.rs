//! Uses the time in which containerd reads an image's configuration: fetches the layers that a start of a Nydus image
//! needs whole, and tells the snapshotter of the pull. That saves it a round trip.

use std::sync::{Arc, Mutex};

use http::header::RANGE;
use http::{HeaderMap, HeaderName, HeaderValue};
use nydus_control::socket::layers::Announcement;
use nydus_control::socket::providers::POLL_LIMIT;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_registry::image::{Descriptor, Manifest, Platform, host_architecture};
use nydus_registry::registry::head::AWAITED;
use tokio::sync::broadcast;

use super::request::{ParsedRequest, Target};
use super::{Proxy, manifest, text};
use crate::origin::Origin;

const BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
/// Marks the ondemand layer of Nydus 3, which has the data of a recorded start.
const ONDEMAND: &str = "containerd.io/snapshot/nydus-blob-optimized";
/// Those that may come before the waiting snapshotter has got the first.
const MAX_ANNOUNCEMENTS: usize = 16;
const MAX_FOREIGN: usize = 4096;

/// Only a snapshotter that is waiting hears of a pull. Otherwise it learns of it at the first Prepare.
#[derive(Debug)]
pub struct Announcements {
    sender: broadcast::Sender<Announcement>,
    /// The manifests that an index has listed for other platforms. `ctr` reads those too, but unpacks none.
    foreign: Mutex<Lru<Digest, (), MAX_FOREIGN>>,
}

impl Announcements {
    pub fn new() -> Self {
        Self {
            sender: broadcast::Sender::new(MAX_ANNOUNCEMENTS),
            foreign: Mutex::default(),
        }
    }

    fn note_platforms(&self, index: &Manifest) {
        let is_foreign = |platform: &Platform| platform.os != "linux" || platform.architecture != host_architecture();
        let others = index
            .manifests
            .iter()
            .filter(|entry| entry.platform.as_ref().is_some_and(is_foreign));
        let mut foreign = lock(&self.foreign);
        for digest in others.filter_map(Descriptor::sha256) {
            foreign.insert(digest, ());
        }
    }

    pub async fn next(&self) -> Option<Announcement> {
        let next = tokio::time::timeout(POLL_LIMIT, self.sender.subscribe().recv()).await;
        next.ok()?.ok()
    }
}

impl Proxy {
    /// `answer` has the headers of a successful response. containerd reads only the manifests that it lacks.
    pub(super) fn look_ahead(self: &Arc<Self>, parsed: &ParsedRequest, answer: &HeaderMap) {
        let Some(manifest) = self.announce(parsed, answer) else {
            return;
        };
        let Some(bootstrap) = bootstrap_of(&manifest) else {
            return;
        };
        let ondemand = manifest
            .layers
            .iter()
            .rfind(|layer| layer.annotation(ONDEMAND).is_some());
        for layer in std::iter::once(bootstrap).chain(ondemand) {
            self.fetch_ahead(parsed, layer);
        }
    }

    /// Fetches a layer into the cache, with the rights of the caller that has read its manifest.
    fn fetch_ahead(self: &Arc<Self>, parsed: &ParsedRequest, layer: &Descriptor) {
        let Some((target, range)) = whole_layer(parsed, layer) else {
            return;
        };
        let Ok(permit) = self.requests.clone().try_acquire_owned() else {
            return;
        };
        // Such a request fetches its range, and sends nothing.
        let request = ParsedRequest {
            target,
            head: true,
            // nydusd verifies each chunk, so the mirror need not hash the layer during the start.
            verifies: layer.annotation(ONDEMAND).is_some(),
            ..parsed.clone()
        };
        let headers = HeaderMap::from_iter([
            (RANGE, range),
            (HeaderName::from_static(AWAITED), HeaderValue::from_static("1")),
        ]);
        let own = self.clone();
        self.tasks.spawn(async move {
            // The request of containerd or nydusd meets the same failure, and reports it.
            if let Err(failure) = Box::pin(own.execute(&request, &headers, None, permit)).await {
                tracing::debug!(%failure, "cannot fetch a layer ahead");
            }
        });
    }

    /// Announces the manifest of an image for this platform, and returns it.
    fn announce(&self, parsed: &ParsedRequest, answer: &HeaderMap) -> Option<Manifest> {
        let is_manifest = matches!(parsed.target, Target::Manifest { .. } | Target::Tag { .. });
        if !is_manifest || parsed.head || parsed.containerd.is_none() {
            return None;
        }
        let repo = parsed.target.repo()?;
        let registry = parsed.registry.as_deref()?;
        let origin = Origin::Registry { registry, repo }.to_string();
        let kept = self.manifests.kept_manifest(&origin, manifest::digest_of(answer)?)?;
        let manifest = serde_json::from_slice::<Manifest>(&kept.body).ok()?;
        self.announcements.note_platforms(&manifest);
        if manifest.layers.is_empty() || lock(&self.announcements.foreign).contains_key(&kept.digest) {
            return None;
        }
        let announcement = Announcement {
            image: format!("{registry}/{repo}@sha256:{}", kept.digest),
            manifest: String::from_utf8_lossy(&kept.body).into_owned(),
            is_converted: bootstrap_of(&manifest).is_some(),
        };
        // The send fails only if no snapshotter is polling.
        drop(self.announcements.sender.send(announcement));
        Some(manifest)
    }
}

fn bootstrap_of(manifest: &Manifest) -> Option<&Descriptor> {
    manifest.layers.last().filter(|top| top.annotation(BOOTSTRAP).is_some())
}

/// Returns a layer of the request's repository, with the range of all its bytes.
fn whole_layer(parsed: &ParsedRequest, layer: &Descriptor) -> Option<(Target, HeaderValue)> {
    let target = Target::Blob {
        repo: parsed.target.repo()?.to_owned(),
        digest: layer.sha256()?,
    };
    // Without its end, the first piece would be requested alone, to learn the size.
    Some((target, text(&format!("bytes=0-{}", layer.size?.checked_sub(1)?))))
}

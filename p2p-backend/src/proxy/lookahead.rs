//! Uses the time in which containerd reads an image's configuration: fetches the bootstrap of a Nydus image, and tells
//! the snapshotter of the pull. That saves it a round trip.

use std::sync::Arc;

use http::header::RANGE;
use http::{HeaderMap, HeaderName, HeaderValue};
use nydus_control::socket::plain::Announcement;
use nydus_control::socket::providers::POLL_LIMIT;
use nydus_registry::image::Manifest;
use nydus_registry::registry::head::AWAITED;
use tokio::sync::broadcast;

use super::request::{ParsedRequest, Target};
use super::{Proxy, manifest};
use crate::origin::Origin;

const BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
/// Those that may come before the waiting snapshotter has got the first.
const MAX_ANNOUNCEMENTS: usize = 16;

/// Only a snapshotter that is waiting hears of a pull. Otherwise it learns of it at the first Prepare.
#[derive(Debug)]
pub(crate) struct Announcements(broadcast::Sender<Announcement>);

impl Announcements {
    pub(super) fn new() -> Self {
        Self(broadcast::Sender::new(MAX_ANNOUNCEMENTS))
    }

    pub(crate) async fn next(&self) -> Option<Announcement> {
        let next = tokio::time::timeout(POLL_LIMIT, self.0.subscribe().recv()).await;
        next.ok()?.ok()
    }
}

impl Proxy {
    /// `answer` has the headers of a successful response. containerd reads only the manifests that it lacks.
    pub(super) fn look_ahead(self: &Arc<Self>, parsed: &ParsedRequest, answer: &HeaderMap) {
        let Some(target) = self.announce(parsed, answer) else {
            return;
        };
        let Ok(permit) = self.requests.clone().try_acquire_owned() else {
            return;
        };
        // Such a request fetches its range, and sends nothing.
        let request = ParsedRequest {
            target,
            head: true,
            ..parsed.clone()
        };
        let headers = HeaderMap::from_iter([
            (RANGE, HeaderValue::from_static("bytes=0-")),
            (HeaderName::from_static(AWAITED), HeaderValue::from_static("1")),
        ]);
        let own = self.clone();
        self.tasks.spawn(async move {
            // containerd's own request meets the same failure, and reports it.
            if let Err(failure) = Box::pin(own.execute(&request, &headers, None, permit)).await {
                tracing::debug!(%failure, "cannot fetch a bootstrap ahead");
            }
        });
    }

    /// Announces the manifest of an image, and returns its bootstrap if it has one.
    fn announce(&self, parsed: &ParsedRequest, answer: &HeaderMap) -> Option<Target> {
        let is_manifest = matches!(parsed.target, Target::Manifest { .. } | Target::Tag { .. });
        if !is_manifest || parsed.head || parsed.containerd.is_none() {
            return None;
        }
        let repo = parsed.target.repo()?;
        let registry = parsed.registry.as_deref()?;
        let origin = Origin::Registry { registry, repo }.to_string();
        let kept = self.manifests.kept_manifest(&origin, manifest::digest_of(answer)?)?;
        let top = serde_json::from_slice::<Manifest>(&kept.body).ok()?.layers.pop()?;
        let bootstrap = top.annotation(BOOTSTRAP).and(top.sha256());
        let announcement = Announcement {
            image: format!("{registry}/{repo}@sha256:{}", kept.digest),
            manifest: String::from_utf8_lossy(&kept.body).into_owned(),
            is_converted: bootstrap.is_some(),
        };
        // It fails only if nobody listens.
        drop(self.announcements.0.send(announcement));
        Some(Target::Blob {
            repo: repo.to_owned(),
            digest: bootstrap?,
        })
    }
}

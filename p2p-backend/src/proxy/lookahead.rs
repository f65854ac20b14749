//! Fetches the bootstrap of a Nydus image while containerd still reads its configuration, which saves the pull a round
//! trip.

use std::sync::Arc;

use http::header::RANGE;
use http::{HeaderMap, HeaderName, HeaderValue};
use nydus_registry::image::Manifest;
use nydus_registry::registry::head::AWAITED;

use super::request::{ParsedRequest, Target};
use super::{Proxy, manifest};
use crate::origin::Origin;

const BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";

impl Proxy {
    /// `answer` has the headers of a successful response. containerd reads only the manifests that it lacks.
    pub(super) fn look_ahead(self: &Arc<Self>, parsed: &ParsedRequest, answer: &HeaderMap) {
        let Some(target) = self.bootstrap_of(parsed, answer) else {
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

    fn bootstrap_of(&self, parsed: &ParsedRequest, answer: &HeaderMap) -> Option<Target> {
        let is_manifest = matches!(parsed.target, Target::Manifest { .. } | Target::Tag { .. });
        if !is_manifest || parsed.head || parsed.containerd.is_none() {
            return None;
        }
        let repo = parsed.target.repo()?;
        let registry = parsed.registry.as_deref()?;
        let origin = Origin::Registry { registry, repo }.to_string();
        let kept = self.manifests.kept_manifest(&origin, manifest::digest_of(answer)?)?;
        let top = serde_json::from_slice::<Manifest>(&kept.body).ok()?.layers.pop()?;
        Some(Target::Blob {
            repo: repo.to_owned(),
            digest: top.annotation(BOOTSTRAP).and(top.sha256())?,
        })
    }
}

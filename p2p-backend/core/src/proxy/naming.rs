//! Learns the names of images from the manifests that callers read, and which of them are public.

use std::sync::Arc;

use http::HeaderMap;
use nydus_scheduler::{Access, Authorization};

use super::ANY_MANIFEST;
use super::manifest::{Manifests, digest_of};
use super::outage::ANONYMOUS_TOKEN;
use super::request::{ParsedRequest, RequestParser, Target};
use crate::names::{Names, key};
use crate::origin::{Origin, parse_digest};
use crate::scope::Scopes;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::upstream::{Anonymous, Call, Upstreams};

/// Keeps [`Names`] current for images.
#[derive(Debug)]
pub struct Naming {
    driver: Arc<Driver>,
    upstreams: Arc<Upstreams>,
    names: Arc<Names>,
    scopes: Arc<Scopes>,
    tasks: Tasks,
    parser: Arc<RequestParser>,
    manifests: Arc<Manifests>,
}

impl Naming {
    pub(crate) fn new(services: &Services, parser: &Arc<RequestParser>, manifests: &Arc<Manifests>) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            upstreams: services.upstreams.clone(),
            names: services.names.clone(),
            scopes: services.scopes.clone(),
            tasks: services.tasks.clone(),
            parser: parser.clone(),
            manifests: manifests.clone(),
        })
    }

    /// `answer` has the headers of a successful response.
    pub fn note_names(&self, parsed: &ParsedRequest, answer: &HeaderMap) {
        let (repo, tag) = match &parsed.target {
            Target::Tag { repo, tag } => (repo, Some(tag.as_str())),
            Target::Manifest { repo, .. } => (repo, None),
            _ => return,
        };
        let Some((registry, digest)) = parsed.registry.as_deref().zip(digest_of(answer)) else {
            return;
        };
        let origin = Origin::Registry { registry, repo }.to_string();
        if let Some(tag) = tag {
            self.names.note_tag(&origin, &digest, tag);
        }
        let manifest = self.manifests.kept_manifest(&origin, digest);
        if let Some(manifest) = manifest {
            self.names.note_manifest(&self.scopes, &origin, tag, &manifest.body);
        }
    }

    /// Asks in the background whether a manifest needs no credential, and if so lets the status page name its image.
    ///
    /// It serves callers whose token the mirror has got. Their repositories have challenged no request, so the probes
    /// of `outage` pass them by.
    pub fn publish_if_public(self: &Arc<Self>, registry: &str, repo: &str, digest: &str) {
        let Some(parsed) = parse_digest(digest) else {
            return;
        };
        let key = key(&[Origin::Registry { registry, repo }.to_string().as_bytes(), &parsed.0]);
        if !self.names.should_ask(key) {
            return;
        }

        let own = self.clone();
        let path = format!("/v2/{repo}/manifests/{digest}");
        let [registry, repo] = [registry, repo].map(str::to_owned);
        self.tasks.spawn(async move {
            let call = Call {
                registry: &registry,
                repo: &repo,
                path: &path,
                accept: Some(&ANY_MANIFEST),
                ..Call::default()
            };
            if let Anonymous::Granted(_) = own.upstreams.probe().head_anonymously(&call).await {
                own.names.publish(key);
            }
        });
    }

    /// Marks the names as public whose content has turned out to need no credential.
    pub(crate) fn settle_names(&self) {
        let is_granted =
            |access: &Access| self.driver.auth_cache(|cache, now| cache.lookup(access, now)) != Authorization::Unknown;
        for (key, access) in self.names.unsettled() {
            // A caller without a credential may have read with the lent account.
            let Origin::Registry { registry, .. } = Origin::parse(&access.origin) else {
                continue;
            };
            let lends =
                self.parser.lists(registry) && self.upstreams.links().registry_client(registry).is_some_and(|it| it.1);
            if !lends && is_granted(&access.by(ANONYMOUS_TOKEN)) {
                self.names.publish(key);
            }
        }
    }
}

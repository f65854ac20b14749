//! Remembers the registries to which the mirror could not connect, so that callers with a route of their own do not
//! wait each time.

use std::sync::{Arc, Mutex};

use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_registry::http::HttpError;

use crate::origin::error::UpstreamError;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::upstream::Upstreams;

/// With `*`, callers choose the names.
const MAX_REGISTRIES: usize = 1024;

#[derive(Debug)]
pub(crate) struct Reachability {
    upstreams: Arc<Upstreams>,
    tasks: Tasks,
    unreachable: Mutex<Lru<String, Unreachable, MAX_REGISTRIES>>,
}

#[derive(Debug)]
struct Unreachable {
    error: UpstreamError,
    is_probed: bool,
}

impl Reachability {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            upstreams: services.upstreams.clone(),
            tasks: services.tasks.clone(),
            unreachable: Mutex::default(),
        })
    }

    /// Takes the outcome of a request to a registry.
    pub(crate) fn note(&self, registry: &str, error: Option<&UpstreamError>) {
        let mut unreachable = lock(&self.unreachable);
        let Some(error) = error
            .filter(|error| matches!(error, UpstreamError::Unreachable { .. }))
            .cloned()
        else {
            unreachable.remove(registry);
            return;
        };
        match unreachable.get_mut(registry) {
            Some(known) => known.error = error,
            None => {
                unreachable.insert(
                    registry.to_owned(),
                    Unreachable {
                        error,
                        is_probed: false,
                    },
                );
            }
        }
    }

    /// Fails at once if the last connection has timed out, and then tries another in the background.
    pub(crate) fn check(self: &Arc<Self>, registry: &str) -> Result<(), UpstreamError> {
        let mut unreachable = lock(&self.unreachable);
        let Some(known) = unreachable.get_mut(registry) else {
            return Ok(());
        };
        let UpstreamError::Unreachable {
            source: HttpError::Connect { host, slow: true, .. },
            ..
        } = &known.error
        else {
            return Ok(());
        };
        if !known.is_probed {
            known.is_probed = true;
            self.tasks.spawn(self.clone().probe(registry.to_owned(), host.clone()));
        }
        Err(known.error.clone())
    }

    /// `host` may be the registry's store of blobs. Any outcome but another timeout makes a real attempt worth its
    /// time.
    async fn probe(self: Arc<Self>, registry: String, host: String) {
        let client = self.upstreams.links().registry_client(&registry);
        let outcome = match client.zip(format!("https://{host}/v2/").parse().ok()) {
            Some(((client, _), url)) => client
                .http()
                .send(reqwest::Request::new(http::Method::HEAD, url))
                .await
                .err(),
            None => None,
        };
        let mut unreachable = lock(&self.unreachable);
        if !matches!(outcome, Some(HttpError::Connect { slow: true, .. })) {
            unreachable.remove(&registry);
        } else if let Some(known) = unreachable.get_mut(&registry) {
            known.is_probed = false;
        }
    }
}

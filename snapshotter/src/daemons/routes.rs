//! The routes for the snapshotter's own reads. They have the settings, credentials and sources that nydusd has for the same image.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, Result};
use nydus_registry::{BackendKind, Credential, CredentialSource, Route, RouteOptions};
use nydusd::backend_source;
use nydusd::config::Template;
use serde_json::{Value, json};

use super::sources::RemoteSource;
use super::{Daemons, Inner, template};
use crate::labels::{self, Labels};
use crate::meta::Record;

impl Daemons {
    /// Whether images are read from the registries that they were pulled from.
    pub(crate) fn reads_registries(&self) -> bool {
        self.inner.template.backend_type() == Some(BackendKind::Registry)
    }

    /// Opens the route of an image that is being pulled with these labels.
    pub(crate) async fn route_for_pull(&self, labels: &Labels, options: RouteOptions) -> Result<Route> {
        let inner = self.inner.clone();
        let labels = labels.clone();
        tokio::task::spawn_blocking(move || inner.route(&labels, None, options)).await?
    }

    /// Opens the route to all sources of a snapshot.
    pub(crate) async fn route(&self, record: &Record, options: RouteOptions) -> Result<Route> {
        let inner = self.inner.clone();
        let record = record.clone();
        tokio::task::spawn_blocking(move || inner.route(&record.labels, Some(&record), options)).await?
    }
}

impl Inner {
    /// Blocks.
    fn route(self: Arc<Self>, labels: &Labels, snapshot: Option<&Record>, options: RouteOptions) -> Result<Route> {
        let instance = snapshot.map(|record| self.meta.instance(record.id)).transpose()?.flatten();
        let earlier = instance.map(|instance| self.layout.image_config(&instance.daemon, instance.id));
        let super::Settings { work_dir, skip_verify, keychain, .. } = &self.settings;
        let filled =
            template::fill(self.template.clone(), 0, labels, work_dir, *skip_verify, keychain, earlier.as_deref())?;
        let filled = Template::parse(&filled.text)?;
        let reference = labels::reference(labels);
        let own = move |_: &Self| Ok(RemoteSource::of(reference.clone().context("its labels name no image")?));
        let in_use = backend_source::credential(&json!({"config": filled.backend_table()})).ok();
        let mut renewal = self.clone().credentials(in_use, own);
        if let Some(record) = snapshot.cloned() {
            renewal = renewal.with_alternatives(move || {
                let inner = self.clone();
                let record = record.clone();
                async move {
                    let list = inner.alternatives(record.clone()).await.map_err(|error| error.full_text())?;
                    backend_source::alternatives(list.into(), |name| inner.clone().credentials_of(record.clone(), name))
                }
            });
        }
        Ok(Route::to(&filled.resolve_any()?.config.backend, RouteOptions { renewal: Some(renewal), ..options })?)
    }

    fn credentials_of(self: Arc<Self>, record: Record, repository: String) -> CredentialSource {
        self.credentials(None, move |inner| inner.remote(&record, &repository)?.context("the image was removed"))
    }

    /// Offers one credential after the other for the repository that `find` returns.
    fn credentials(
        self: Arc<Self>,
        in_use: Option<Credential>,
        find: impl Fn(&Self) -> Result<RemoteSource> + Clone + Send + Sync + 'static,
    ) -> CredentialSource {
        let list = {
            let inner = self.clone();
            let find = find.clone();
            move || -> Result<Vec<Credential>> {
                let sections = inner.candidates(find(&inner)?)?;
                sections.iter().map(|section| backend_source::credential(section).map_err(anyhow::Error::msg)).collect()
            }
        };
        let reader = Reader::new(self);
        let next = Arc::new(move || {
            let next =
                || backend_source::credential(&reader.next_section(find(&reader.inner)?)?).map_err(anyhow::Error::msg);
            match next()? {
                found if found != Credential::Anonymous && in_use.as_ref() == Some(&found) => next(),
                found => Ok(found),
            }
        });
        CredentialSource::new(move || {
            let next = next.clone();
            look_up(move || next())
        })
        .with_candidates(move || look_up(list.clone()))
    }
}

async fn look_up<T: Send + 'static>(lookup: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(lookup).await.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
}

/// Tries credentials apart from nydusd and other routes, under a number that no image has.
struct Reader {
    inner: Arc<Inner>,
    number: u64,
    has_asked: AtomicBool,
}

impl Reader {
    fn new(inner: Arc<Inner>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
        Self { inner, number: NEXT.fetch_sub(1, Ordering::Relaxed), has_asked: false.into() }
    }

    fn next_section(&self, remote: RemoteSource) -> Result<Value> {
        Ok(self.inner.next_credential(self.number, remote, self.has_asked.swap(true, Ordering::Relaxed))?)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.inner.tried_credentials.forget(self.number);
    }
}

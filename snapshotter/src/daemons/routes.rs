//! The routes for the snapshotter's own reads. They have the settings, credentials and sources that nydusd has for the
//! same image.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_node::auth::keychain::Keychain;
use nydus_node::auth::providers::Unrenewable;
use nydus_node::index_repository::IndexRepository;
use nydus_node::labels::{self, Labels, PullSecret};
use nydus_node::layout::Layout;
use nydus_registry::registry::Reference;
use nydus_registry::route::{Candidates, Readability};
use nydus_registry::{BackendKind, Credential, CredentialSource, Route, RouteOptions};
use nydusd_api::backend_source;
use nydusd_api::config::Template;
use serde_json::{Value, json};

use super::credentials::Credentials;
use super::locations::{Locations, RemoteSource};
use super::{Settings, template};
use crate::blocking;
use crate::meta::{Meta, Record};

/// For the test whether the node's own identity may read an image. After it, the image is downloaded.
const IDENTITY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a missing blob waits for fresh credentials. It asks only once, so that a pull is refused in time.
const CANDIDATES_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(derive_more::Debug)]
// The template may hold credentials.
#[debug("Routes(..)")]
pub(crate) struct Routes {
    pub(super) layout: Layout,
    pub(super) settings: Settings,
    pub(super) template: Template,
    pub(super) meta: Arc<Meta>,
    pub(super) locations: Arc<Locations>,
    pub(super) credentials: Arc<Credentials>,
}

impl Routes {
    /// Returns the images whose passwords only kubelet can renew. Blocks.
    pub(crate) fn unrenewable(&self) -> Unrenewable {
        self.settings.keychain.unrenewable()
    }

    pub(crate) fn keychain(&self) -> &Keychain {
        &self.settings.keychain
    }

    pub(crate) fn cache_dir(&self) -> &Path {
        &self.settings.work_dir
    }

    /// Returns the template's limit for prefetch in bytes per second; 0 for none.
    pub(crate) fn bandwidth_limit(&self) -> Result<u64> {
        Ok(self.template.resolve()?.config.rafs.prefetch.bandwidth_limit)
    }

    /// Fails unless the manifest of `image` can be read with `secret`. No other credential is tried.
    pub(crate) async fn check_secret(&self, image: &Reference, secret: &PullSecret) -> Result<()> {
        let mut template = template::with_registry_backend(&self.template)?;
        template::set_repository(&mut template, image, self.settings.skip_verify);
        template::set_credential(&mut template, &secret.into());
        let route = route_within(&template, RUNTIME_REQUEST)?;
        tokio::time::timeout(RUNTIME_REQUEST, Box::pin(route.manifest(image.target()))).await??;
        Ok(())
    }

    /// Whether images are read from the registries that they were pulled from.
    pub(crate) fn reads_registries(&self) -> bool {
        self.template.backend_type() == Some(BackendKind::Registry)
    }

    /// Opens the route of an image that is being pulled with these labels.
    pub(crate) async fn route_for_pull(self: &Arc<Self>, labels: &Labels, options: RouteOptions) -> Result<Route> {
        let routes = self.clone();
        let template = self.template.clone();
        let labels = labels.clone();
        blocking::spawn(move || routes.open(template, &labels, None, options)).await?
    }

    /// Opens the route to the repository in these labels, also if nydusd reads its blobs elsewhere.
    pub(crate) async fn route_to_repository(self: &Arc<Self>, labels: Labels) -> Result<Route> {
        let template = template::with_registry_backend(&self.template)?;
        let routes = self.clone();
        blocking::spawn(move || routes.open(template, &labels, None, RouteOptions::default())).await?
    }

    /// Opens the route to the index repository, which tries no other credential.
    pub(crate) async fn route_to_indexes(
        self: &Arc<Self>,
        repository: IndexRepository,
        options: RouteOptions,
    ) -> Result<Route> {
        let routes = self.clone();
        let skip_verify = self.settings.skip_verify;
        blocking::run(move || repository.route(&routes.template, skip_verify, routes.keychain(), options)).await
    }

    /// Whether kubelet has sent a password for `image` that may be a service account's. Blocks.
    pub(crate) fn may_lose_access(&self, image: &Reference) -> bool {
        let keychain = &self.settings.keychain;
        self.reads_registries() && keychain.has_secret(image) && keychain.unrenewable().contains(image)
    }

    /// Whether `blob` may be out of reach once the password of the pull with these labels has ended.
    pub(crate) async fn loses_access(self: &Arc<Self>, labels: &Labels, blob: &str) -> bool {
        let Some(image) = labels::reference(labels).filter(|_| self.reads_registries()) else {
            return false;
        };
        if self.settings.keychain.find_for_pull(&image).is_none() {
            return false;
        }
        !self.is_renewable(image, blob).await.unwrap_or_else(|error| {
            tracing::warn!(
                blob,
                error = format!("{error:#}"),
                "cannot test whether a password can be renewed"
            );
            false
        })
    }

    /// Without a service account's token, a provider may fall back on the node's own identity.
    async fn is_renewable(self: &Arc<Self>, image: Reference, blob: &str) -> Result<bool> {
        let mut template = self.locations.template_for(&image);
        let ask = move |routes: &Self| {
            let is_unrenewable = routes.unrenewable().contains(&image);
            Ok(is_unrenewable.then(|| routes.keychain().provided_for_mount(&image)))
        };
        let Some(provided) = blocking::on(self, ask).await? else {
            return Ok(true);
        };
        let Some(credential) = provided else { return Ok(false) };
        template::set_credential(&mut template, &credential);
        let route = route_within(&template, IDENTITY_TIMEOUT)?;
        let found = route.probe(&blob.parse()?, &|| ()).await;
        Ok(matches!(found, Readability::Readable))
    }

    /// Opens the route to all sources of a snapshot.
    pub(crate) async fn route(self: &Arc<Self>, record: &Record, options: RouteOptions) -> Result<Route> {
        let routes = self.clone();
        let template = self.template.clone();
        let record = record.clone();
        blocking::spawn(move || routes.open(template, &record.labels, Some(&record), options)).await?
    }

    /// Opens a route that renews its credential and, for a `snapshot`, falls back to its other sources. Blocks.
    fn open(
        self: Arc<Self>,
        template: Template,
        labels: &Labels,
        snapshot: Option<&Record>,
        options: RouteOptions,
    ) -> Result<Route> {
        // If the image is mounted, its configuration file has a credential for labels that lack one.
        let instance = snapshot.map_or(Ok(None), |record| self.meta.instance(record.id))?;
        let earlier = instance.map(|instance| self.layout.image_config(&instance.daemon, instance.id));

        // The snapshot ID 0 is a dummy, because only the backend of the result is used.
        let filled = template::fill(
            template,
            0,
            labels,
            &self.settings.work_dir,
            self.settings.skip_verify,
            &self.settings.keychain,
            earlier.as_deref(),
        )?;
        let filled = Template::parse(&filled.text)?;

        // After a rejection, the route asks for further credentials of the image's repository.
        let reference = labels::reference(labels);
        let own = move |_: &Self| Ok(RemoteSource::of(reference.clone().context("its labels name no image")?));
        let in_use = backend_source::credential(&json!({"config": filled.backend_table()})).ok();
        let mut renewal = self.clone().credential_source(in_use, own);
        if let Some(record) = snapshot.cloned() {
            renewal = renewal.with_alternatives(move || {
                let routes = self.clone();
                let record = record.clone();
                async move {
                    let list = routes.locations.alternatives(record.clone()).await;
                    let list = list.map_err(|error| error.full_text())?;
                    backend_source::alternatives(list.into(), |name| {
                        routes.clone().credentials_of(record.clone(), name)
                    })
                }
            });
        }

        let resolved = filled.resolve()?;
        let options = RouteOptions {
            renewal: Some(renewal),
            ..options
        };
        Ok(Route::open(&resolved.config.backend, options)?)
    }

    fn credentials_of(self: Arc<Self>, record: Record, repository: String) -> CredentialSource {
        self.credential_source(None, move |routes| {
            let remote = routes.locations.remote(&record, &repository)?;
            remote.context("the image was removed")
        })
    }

    /// Offers one credential after the other for the repository that `find` returns.
    fn credential_source(
        self: Arc<Self>,
        in_use: Option<Credential>,
        find: impl Fn(&Self) -> Result<RemoteSource> + Clone + Send + Sync + 'static,
    ) -> CredentialSource {
        // A missing blob is tried with all candidates. It asks only once (no `patience`), so that a pull is refused in
        // time.
        let list = {
            let routes = self.clone();
            let find = find.clone();
            move || -> Result<Candidates> {
                let list = routes.credentials.candidates(find(&routes)?, CANDIDATES_TIMEOUT)?;
                let found = backend_source::candidates(&list).map_err(anyhow::Error::msg)?;
                Ok(Candidates {
                    patience: Duration::ZERO,
                    ..found
                })
            }
        };

        // The reader keeps its place among the credentials. The one `in_use` was just rejected, and is passed over.
        let reader = Reader::new(self);
        let next = Arc::new(move || {
            let next =
                || backend_source::credential(&reader.next_section(find(&reader.routes)?)?).map_err(anyhow::Error::msg);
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

fn route_within(template: &Template, deadline: Duration) -> Result<Route> {
    let options = RouteOptions {
        deadline,
        ..RouteOptions::default()
    };
    Ok(Route::open(&template.resolve()?.config.backend, options)?)
}

async fn look_up<T: Send + 'static>(lookup: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T, String> {
    blocking::run(lookup).await.map_err(|error| format!("{error:#}"))
}

/// Tries credentials apart from nydusd and other routes, under a number that no image has.
struct Reader {
    routes: Arc<Routes>,
    number: u64,
    has_asked: AtomicBool,
}

impl Reader {
    fn new(routes: Arc<Routes>) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
        Self {
            routes,
            number: NEXT.fetch_sub(1, Ordering::Relaxed),
            has_asked: false.into(),
        }
    }

    fn next_section(&self, remote: RemoteSource) -> Result<Value> {
        let refused = self.has_asked.swap(true, Ordering::Relaxed);
        Ok(self.routes.credentials.next_credential(self.number, remote, refused)?)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.routes.credentials.forget(self.number);
    }
}

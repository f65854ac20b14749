//! The source or target of a command: image reference, location and credentials.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use nydus_convert::nydusify::layout::Layout;
use nydus_convert::nydusify::location::{Location, LocationError};
use nydus_host::private;
use nydus_host::sync::lock;
use nydus_registry::Credential;
use nydus_registry::credentials::docker_config;
use nydus_registry::http::{HttpError, Pools, Proxy, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, RegistryError, Scheme};

/// Connection pools shared by all endpoints.
static POOLS: LazyLock<Pools> = LazyLock::new(Pools::default);

/// The timeout for the first byte of a blob.
static BLOB_TIMEOUT: OnceLock<Duration> = OnceLock::new();

/// Why the last lookup of a credential failed, by repository or host.
static FAILED_LOOKUPS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Sets [`BLOB_TIMEOUT`]; only the first call has an effect.
pub(crate) fn set_blob_timeout(limit: Duration) {
    BLOB_TIMEOUT.get_or_init(|| limit);
}

/// Returns an image's credential from Docker's configuration. Falls back to anonymous access, since the registry
/// may be public.
pub(crate) async fn account(image: &Reference) -> Credential {
    look_up(image.name()).await.unwrap_or_default()
}

async fn look_up(registry: String) -> Option<Credential> {
    let name = registry.clone();
    // Credential helpers are external programs and may block.
    let reason = match tokio::task::spawn_blocking(move || Credential::from_docker_config(&name)).await {
        Ok(Ok(credential)) => {
            lock(&FAILED_LOOKUPS).remove(&registry);
            return Some(credential);
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => format!("the task that reads Docker's configuration failed: {error}"),
    };
    if lock(&FAILED_LOOKUPS).insert(registry.clone(), reason.clone()).is_none() {
        tracing::warn!("{reason}; accessing {registry} without it");
    }
    None
}

/// The source or the target of a command.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) name: Reference,
    /// The archive or OCI layout directory, if the image is not in a registry.
    pub(crate) archive: Option<PathBuf>,
    /// Skips certificate verification.
    pub(crate) insecure: bool,
    pub(crate) plain_http: bool,
}

impl Endpoint {
    /// Returns an endpoint in a registry whose scheme is detected.
    pub(crate) fn registry(name: &Reference, insecure: bool) -> Self {
        Self {
            name: name.clone(),
            archive: None,
            insecure,
            plain_http: false,
        }
    }

    /// Opens the location for reading.
    pub(crate) async fn source(&self, work_dir: &Path) -> anyhow::Result<Location> {
        let Some(path) = self.archive.clone() else {
            return self.repository().await;
        };
        let name = self.name.clone();
        let work_dir = work_dir.to_owned();
        let opening = tokio::task::spawn_blocking(move || Layout::open(&path, &name, &work_dir));
        Ok(Location::Layout(Arc::new(
            opening.await.context("the task that reads the archive failed")??,
        )))
    }

    /// Opens the location for writing.
    pub(crate) async fn target(&self) -> anyhow::Result<Location> {
        match &self.archive {
            Some(path) => Ok(Location::Layout(Arc::new(Layout::create(path)?))),
            None => self.repository().await,
        }
    }

    /// Creates the registry client for this endpoint, with the user's credential and a way to renew it.
    async fn repository(&self) -> anyhow::Result<Location> {
        let credential = account(&self.name).await;
        let options = ClientOptions {
            scheme: if self.plain_http { Scheme::Http } else { Scheme::Auto },
            tls: Tls {
                skip_verify: self.insecure,
                ..Tls::default()
            },
            timeouts: Timeouts {
                stall: Duration::from_secs(60),
                ..Timeouts::REGISTRY
            },
            proxy: Proxy::Environment,
            credential,
            pools: POOLS.with(crate::certificates::of(self.name.registry())),
            ..ClientOptions::default()
        };
        let client = Client::for_reference(&self.name, options)
            .with_context(|| format!("creating the client for {}", self.name.registry()))?;

        let name = self.name.clone();
        // Docker Hub's login is not stored under the name of its host.
        client.renew_with(move |host| look_up(if host == name.host() { name.name() } else { host }));

        // This sets the first-byte timeout of requests for a whole blob.
        if let Some(limit) = BLOB_TIMEOUT.get() {
            client.wait_for_whole_blobs(*limit);
        }
        Ok(Location::Repository {
            client,
            name: self.name.repository().to_owned(),
        })
    }

    /// Returns the flag that set the location: `name` or its `-archive` variant.
    pub(crate) fn flag(&self, name: &str) -> String {
        if self.archive.is_some() {
            format!("{name}-archive")
        } else {
            name.to_owned()
        }
    }

    /// Describes the credential that was used, if `error` is a 401 or 403 from this registry, or says how to trust a
    /// certificate.
    pub(crate) fn auth_hint(&self, error: &anyhow::Error) -> Option<String> {
        if self.archive.is_some() {
            return None;
        }
        let found = |cause: &(dyn std::error::Error + 'static)| match cause.downcast_ref::<LocationError>() {
            Some(LocationError::Registry(error)) => Some(error.clone()),
            _ => cause.downcast_ref::<RegistryError>().cloned(),
        };
        let error = error.chain().find_map(found)?;
        if let RegistryError::Http(HttpError::Untrusted { host, .. }) = &error {
            return Some(format!(
                "to trust {host}, name a folder with its CA as ca.crt with --cert-dir"
            ));
        }

        if !matches!(error.status()?.as_u16(), 401 | 403) {
            return None;
        }

        // A refusal by another host gets no hint. This registry's challenge may name the scope that is needed.
        let mut scope = String::new();
        if let RegistryError::Refused(refusal) = &error {
            if !refusal.url.contains(&format!("://{}/", self.name.host())) {
                return None;
            }
            let challenge = refusal
                .challenges
                .iter()
                .filter_map(|value| value.to_str().ok())
                .find_map(|text| {
                    let (_, rest) = text.split_once("scope=\"")?;
                    rest.split('"').next()
                });
            scope = challenge
                .map(|scope| format!(" with the scope `{scope}`"))
                .unwrap_or_default();
        }

        let host = self.name.registry();
        if let Some(reason) = lock(&FAILED_LOOKUPS).get(&self.name.name()) {
            return Some(format!("{reason}; repair that, or run `docker login {host}`"));
        }
        let account = match docker_config::account(&self.name.name()) {
            docker_config::Account::Nowhere => {
                format!(
                    "this user has no Docker configuration, so {host} was accessed anonymously{scope}; run `docker \
                     login {host}`"
                )
            }
            docker_config::Account::Unknown(path) => format!(
                "{} is invalid or has no entry for host {host}, so it was accessed anonymously{scope}; run `docker \
                 login {host}`",
                path.display()
            ),
            docker_config::Account::Entry(entry, path) => format!(
                "used entry `{entry}` of {} for host {host}{scope}; check that account's password and permissions",
                path.display()
            ),
        };
        Some(account)
    }
}

/// Adds the credentials that were used to an authorization error.
pub(crate) fn with_auth_hint(error: anyhow::Error, endpoints: &[&Endpoint]) -> anyhow::Error {
    let mut lines: Vec<String> = endpoints
        .iter()
        .filter_map(|endpoint| endpoint.auth_hint(&error))
        .collect();
    lines.dedup();
    match lines.is_empty() {
        true => error,
        false => error.context(lines.join("; ")),
    }
}

/// The work directory. Dropping it removes the directory if this run created it.
pub(crate) struct WorkDir {
    pub(crate) path: PathBuf,
    created: bool,
}

impl WorkDir {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        let created = !path.exists();
        private::create_dir(path).with_context(|| format!("creating the work directory {}", path.display()))?;
        Ok(Self {
            path: path.to_owned(),
            created,
        })
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.created
            && let Err(error) = std::fs::remove_dir(&self.path)
            // An unfinished conversion leaves a marker file for the next one.
            && error.kind() != ErrorKind::DirectoryNotEmpty
        {
            tracing::warn!(dir = %self.path.display(), %error, "cannot delete the work directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_new_work_dir_is_private() {
        let shared = tempfile::tempdir().unwrap();
        std::fs::set_permissions(shared.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let mode = |path: &Path| {
            WorkDir::create(path)
                .unwrap()
                .path
                .metadata()
                .unwrap()
                .permissions()
                .mode()
                & 0o777
        };
        assert_eq!([mode(&shared.path().join("new")), mode(shared.path())], [0o700, 0o755]);
    }
}

//! Finds the credential that one of a registry's hosts accepts.
//!
//! containerd's clients differ. CRI shows each host the image's credential, or else the account that it has for that
//! host. nerdctl shows each host its own login. A lazy read does not know which client has pulled, so it tries all, and
//! another server than the registry sees the image's credential last.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::time::Instant;

use crate::credentials::Credential;
use crate::hosts::{Host, Hosts};
use crate::registry::{Client, RegistryError, is_denial};

/// A host that has refused all credentials is not shown them again for this long, which could lock the accounts.
const SEARCH_PAUSE: Duration = Duration::from_secs(10);

/// The credentials for one host.
pub(super) struct HostAccess {
    pub(super) resolves: bool,
    is_foreign: bool,
    is_ignored_by_cri: bool,
    /// From containerd's configuration.
    configured: Option<Credential>,
    image: Mutex<Credential>,
    /// Held while credentials are tried.
    search: tokio::sync::Mutex<()>,
    /// Counts the searches that have found one.
    found: AtomicU64,
    failed_at: Mutex<Option<Instant>>,
}

impl HostAccess {
    pub(super) fn new(table: &Hosts, registry: &str, host: &Host, client: &Client, image: &Credential) -> Self {
        let is_foreign = host.is_foreign_to(registry);
        if is_foreign {
            client.set_credential(Credential::Anonymous);
        }
        // For a registry to which this host redirects.
        let own = client.host().to_owned();
        client.renew_with(move |host| login(Some(host).filter(|host| *host != own)));
        let configured = table.accounts.get(client.host()).and_then(|auth| {
            let report = |error: &_| tracing::warn!(host = client.host(), %error, "containerd's account is invalid");
            Credential::from_auth(auth).inspect_err(report).ok()
        });
        Self {
            resolves: host.resolves,
            is_foreign,
            is_ignored_by_cri: host.is_ignored_by_cri,
            configured,
            image: Mutex::new(image.clone()),
            search: tokio::sync::Mutex::default(),
            found: AtomicU64::new(0),
            failed_at: Mutex::default(),
        }
    }

    /// Takes the image's new credential.
    pub(super) fn offer(&self, client: &Client, credential: &Credential) {
        let old = std::mem::replace(&mut *lock(&self.image), credential.clone());
        *lock(&self.failed_at) = None;
        if !self.is_foreign {
            client.set_credential(credential.clone());
        } else if client.uses(&old) {
            // The next refusal starts a search, also if it is a 404.
            client.set_credential(Credential::Anonymous);
        }
    }

    /// Sends `request` with `client`, and after a denial with each other credential. The client keeps the one that is
    /// accepted.
    pub(super) async fn send<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        client: &Client,
        request: impl Fn(Client) -> F,
    ) -> Result<T, RegistryError> {
        let found = self.found.load(Ordering::Acquire);
        let denial = match request(client.clone()).await {
            Err(error) if self.is_denial(client, &error) => error,
            outcome => return outcome,
        };

        // One request searches at a time. If `found` has changed, another has already given the client a new
        // credential.
        let search = self.search.lock().await;
        if self.found.load(Ordering::Acquire) != found {
            drop(search);
            return request(client.clone()).await;
        }
        if lock(&self.failed_at).is_some_and(|at| at.elapsed() < SEARCH_PAUSE) {
            return Err(denial);
        }

        // The candidates are a login for this host, the credential in containerd's configuration, and the image's.
        let image = lock(&self.image).clone();
        let own_login = login(self.is_foreign.then(|| client.host().to_owned())).await;
        let mut others: Vec<_> = own_login.into_iter().chain(self.configured.clone()).collect();
        // A token is good only where it was issued.
        others.extend(
            Some(image.clone()).filter(|image| !self.is_ignored_by_cri && !matches!(image, Credential::Bearer(_))),
        );
        others.retain(|other| *other != Credential::Anonymous && !client.uses(other));
        others.dedup();

        for other in others {
            match request(client.as_user(other.clone())?).await {
                Ok(answer) => {
                    client.set_credential(other);
                    self.found.fetch_add(1, Ordering::Release);
                    return Ok(answer);
                }
                Err(error) if is_denial(&error) => {}
                Err(error) => return Err(error),
            }
        }

        // Further searches pause for a while, unless the image's credential was replaced during this one.
        *lock(&self.failed_at) = (*lock(&self.image) == image).then(Instant::now);
        Err(denial)
    }

    /// Some hosts hide private content from an anonymous token. One that has not challenged gets no credential in any
    /// case.
    fn is_denial(&self, client: &Client, error: &RegistryError) -> bool {
        let is_hidden = error.status() == Some(http::StatusCode::NOT_FOUND) && client.was_challenged();
        (self.is_foreign || self.configured.is_some())
            && (is_denial(error) || (is_hidden && client.uses(&Credential::Anonymous)))
    }
}

/// Returns the entry in Docker's configuration of another server than the registry, whose own the snapshotter looks up.
async fn login(host: Option<String>) -> Option<Credential> {
    let host = host?;
    let lookup = tokio::task::spawn_blocking(move || {
        let report = |error: &_| tracing::warn!(host, %error, "cannot read credentials from Docker's configuration");
        Credential::from_docker_config(&host).inspect_err(report).ok()
    });
    lookup.await.ok().flatten()
}

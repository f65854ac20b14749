//! Watches the cluster's pull Secrets, so that a rotated password reaches nydusd without a pull.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams, WatchEvent, WatchParams};
use nydus_host::backoff::doubling;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_registry::Credential;
use nydus_registry::credentials::pattern::{matches_image, of_server};
use nydus_registry::registry::Reference;
use serde::Deserialize;

use crate::auth::credentials::ResolvedCredential;
use crate::kubernetes;
use crate::labels::PullSecret;

/// The types of pull Secrets. A field selector takes only one.
const TYPES: [&str; 2] = ["kubernetes.io/dockerconfigjson", "kubernetes.io/dockercfg"];
const PAGE_SIZE: u32 = 200;
/// First and longest delay after a failure.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(15));
/// Former accounts that are remembered for each Secret.
const MAX_FORMER: usize = 32;

/// The accounts of all pull Secrets, in memory only.
#[derive(Debug, Default)]
pub struct Secrets(Mutex<HashMap<Key, Accounts>>);

/// Type, namespace and name.
type Key = (&'static str, String, String);

#[derive(Debug, Default)]
struct Accounts {
    /// By registry, optionally with a path and wildcards.
    current: BTreeMap<String, PullSecret>,
    former: Vec<PullSecret>,
}

#[derive(Deserialize)]
struct DockerConfig {
    auths: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
struct Entry {
    username: Option<String>,
    password: Option<String>,
    auth: Option<String>,
}

impl Secrets {
    /// Returns the accounts for `image` in two lists: the likely successors of the `rejected` credentials, and the
    /// others. Each wrong one costs a read a second, so those of the same Secret come first, then those of the same
    /// user, then the most specific.
    pub fn find(&self, image: &Reference, rejected: &[ResolvedCredential]) -> [Vec<PullSecret>; 2] {
        let name = image.name();
        let all = lock(&self.0);
        let mut found = Vec::new();
        let has_user = |name: &str| {
            rejected
                .iter()
                .any(|it| matches!(it, ResolvedCredential::Basic { user, .. } if user == name))
        };
        for (key, Accounts { current, former }) in all.iter() {
            let replaces = former.iter().any(|account| rejected.contains(&account.into()));
            for (pattern, account) in current.iter().filter(|(pattern, _)| matches_image(pattern, &name)) {
                found.push(((replaces, has_user(&account.user), pattern.len(), key), account));
            }
        }
        found.sort_by_key(|(rank, _)| std::cmp::Reverse(*rank));
        let mut lists = [Vec::new(), Vec::new()];
        for ((replaces, has_user, ..), account) in found {
            lists[usize::from(!replaces && !has_user)].push(account.clone());
        }
        lists
    }

    fn update(&self, kind: &'static str, secret: &Secret) -> Key {
        let key = key(kind, secret);
        let current = accounts(secret).unwrap_or_else(|| {
            tracing::debug!(
                namespace = key.1,
                name = key.2,
                "skipping a pull Secret that is not a Docker configuration"
            );
            BTreeMap::new()
        });
        let mut all = lock(&self.0);
        let known = all.entry(key.clone()).or_default();
        let old = std::mem::replace(&mut known.current, current);
        let replaced = old
            .into_values()
            .filter(|old| !known.current.values().any(|new| new == old));
        known.former.splice(0..0, replaced);
        known.former.truncate(MAX_FORMER);
        key
    }

    /// Follows the Secrets of all namespaces. While the API is unreachable the known ones stay. Never returns.
    pub async fn watch(self: Arc<Self>, kubeconfig: PathBuf) {
        futures::future::join_all(TYPES.map(|kind| self.watch_type(&kubeconfig, kind))).await;
    }

    /// Watches the Secrets of one type, and retries with backoff. Never returns.
    async fn watch_type(&self, kubeconfig: &Path, kind: &'static str) {
        let mut version = None;
        let mut backoff = doubling(RETRY_DELAYS);

        // Each type has its own watch. Only the first warns, so that an outage is logged once.
        let mut warned = kind != TYPES[0];
        loop {
            match self.follow(kubeconfig, kind, &mut version).await {
                Ok(()) => {
                    backoff = doubling(RETRY_DELAYS);
                    warned = kind != TYPES[0];
                }
                Err(error) => {
                    if !std::mem::replace(&mut warned, true) {
                        tracing::warn!(
                            error = text::report(&*error),
                            "cannot watch pull Secrets; retrying: remote.auth.kubeconfig_path must allow `list` \
                             and `watch` on secrets"
                        );
                    }
                    version = None;
                }
            }
            tokio::time::sleep(backoff.delay()).await;
        }
    }

    /// Lists the Secrets unless there is a `version`, and applies changes until the server ends the watch.
    async fn follow(&self, kubeconfig: &Path, kind: &'static str, version: &mut Option<String>) -> anyhow::Result<()> {
        let api = Api::<Secret>::all(kubernetes::client(kubeconfig).await?);
        let selector = format!("type={kind}");
        let from = match version.take() {
            Some(version) => version,
            None => self.list(&api, kind, &selector).await?,
        };
        let mut events = std::pin::pin!(api.watch(&WatchParams::default().fields(&selector), &from).await?);
        *version = Some(from);
        while let Some(event) = events.try_next().await? {
            *version = match event {
                WatchEvent::Added(secret) | WatchEvent::Modified(secret) => {
                    self.update(kind, &secret);
                    secret.metadata.resource_version
                }
                WatchEvent::Deleted(secret) => {
                    lock(&self.0).remove(&key(kind, &secret));
                    secret.metadata.resource_version
                }
                WatchEvent::Bookmark(bookmark) => Some(bookmark.metadata.resource_version),
                // The version is too old.
                WatchEvent::Error(status) if status.code == 410 => None,
                WatchEvent::Error(status) => anyhow::bail!("{}", status.message),
            };
        }
        Ok(())
    }

    /// Returns the version of the list.
    async fn list(&self, api: &Api<Secret>, kind: &'static str, selector: &str) -> anyhow::Result<String> {
        let mut page = ListParams::default().fields(selector).limit(PAGE_SIZE);
        let mut present = HashSet::new();
        loop {
            let list = api.list(&page).await?;
            present.extend(list.items.iter().map(|secret| self.update(kind, secret)));
            page.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());
            if page.continue_token.is_none() {
                lock(&self.0).retain(|key, _| key.0 != kind || present.contains(key));
                tracing::info!(kind, count = present.len(), "watching pull Secrets");
                return Ok(list.metadata.resource_version.unwrap_or_default());
            }
        }
    }
}

fn key(kind: &'static str, secret: &Secret) -> Key {
    (
        kind,
        secret.metadata.namespace.clone().unwrap_or_default(),
        secret.metadata.name.clone().unwrap_or_default(),
    )
}

/// Parses a pull Secret into its accounts, by the pattern of the images that they are for.
fn accounts(secret: &Secret) -> Option<BTreeMap<String, PullSecret>> {
    let data = secret.data.as_ref()?;
    let entries = match data.get(".dockerconfigjson") {
        Some(config) => text::from_json::<DockerConfig>(&config.0).ok()?.auths,
        None => text::from_json(&data.get(".dockercfg")?.0).ok()?,
    };
    // As in kubelet, `auth` overrides the other two.
    let account = |entry: Entry| match entry
        .auth
        .filter(|auth| !auth.is_empty())
        .map(|auth| Credential::from_auth(&auth))
    {
        Some(Ok(Credential::Basic { user, password })) => Some(PullSecret { user, secret: password }),
        Some(_) => None,
        None => Some(PullSecret {
            user: entry.username.filter(|user| !user.is_empty())?,
            secret: entry.password?,
        }),
    };
    let accounts = entries
        .into_iter()
        .filter_map(|(server, entry)| Some((of_server(&server), account(entry)?)));
    Some(accounts.collect())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;

    fn put(secrets: &Secrets, name: &str, key: &str, content: &Value) {
        let mut secret = Secret::default();
        secret.metadata.name = Some(name.to_owned());
        secret.data = Some([(key.to_owned(), ByteString(content.to_string().into()))].into());
        secrets.update(TYPES[0], &secret);
    }

    fn login(secrets: &Secrets, name: &str, server: &str, user: &str, password: &str) {
        put(
            secrets,
            name,
            ".dockerconfigjson",
            &json!({"auths": {server: {"username": user, "password": password}}}),
        );
    }

    fn passwords(secrets: &Secrets, image: &str, rejected: &[ResolvedCredential]) -> [Vec<String>; 2] {
        secrets
            .find(&image.parse().unwrap(), rejected)
            .map(|list| list.into_iter().map(|it| it.secret).collect())
    }

    #[test]
    fn accounts_stay_with_their_registry() {
        let secrets = Secrets::default();
        login(&secrets, "hub", "https://index.docker.io/v1/", "u", "hub");
        login(&secrets, "team", "R.example:5000/team", "u", "team");
        put(
            &secrets,
            "old",
            ".dockercfg",
            &json!({"*.example": {"auth": "dTpvbGQ=", "username": "x", "password": "y"}}),
        );
        put(&secrets, "broken", ".dockerconfigjson", &json!([]));
        let others = |image| passwords(&secrets, image, &[])[1].clone();
        assert_eq!(others("nginx"), ["hub"]);
        assert_eq!(others("r.example:5000/team/app:1"), ["team"]);
        assert_eq!(others("r.example/team/app"), ["old"]);
        assert_eq!(
            [others("r.example:5000/other"), others("r.example.org/a")].concat(),
            [""; 0]
        );
    }

    #[test]
    fn rotated_secret_comes_first() {
        let secrets = Secrets::default();
        login(&secrets, "a", "r.example", "robot-1", "one");
        login(&secrets, "b", "r.example/app", "robot-1", "stale");
        login(&secrets, "c", "r.example/app", "else", "other");
        login(&secrets, "a", "r.example", "robot-2", "two");
        let rejected = ResolvedCredential::Basic {
            user: "robot-1".into(),
            password: "one".into(),
        };
        assert_eq!(
            passwords(&secrets, "r.example/app", &[rejected]),
            [vec!["two", "stale"], vec!["other"]]
        );
    }
}

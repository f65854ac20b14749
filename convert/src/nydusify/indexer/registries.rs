//! Opens repositories. An image's name is a tenant's input, so only the listed registries are contacted.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::http::{HeaderMap, HeaderName};
use nydus_control::socket::SOCKET;
use nydus_control::socket::providers::AS_NODE;
use nydus_host::input;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_registry::Credential;
use nydus_registry::hosts::host_of;
use nydus_registry::http::{Pools, Reach, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, Scheme, is_denial};
use serde::Deserialize;

use super::Settings;
use super::records::MAX_IMAGES;
use crate::nydusify::transfer::location::{Location, registry_error};

const TIMEOUTS: Timeouts = Timeouts {
    stall: Duration::from_secs(60),
    ..Timeouts::REGISTRY
};

#[derive(Debug, Clone, PartialEq)]
enum Account {
    /// Of the indexer's Secret, or none.
    Own(Credential),
    /// The same, with tokens that may push.
    Pushing(Credential),
    /// What the node's credential providers issue. The mirror reads with it.
    Node,
}

/// How a listed registry is reached.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Entry {
    url: String,
    #[serde(default)]
    skip_verify: bool,
    ca_file: Option<PathBuf>,
}

pub(super) struct Registries<'s> {
    settings: &'s Settings,
    pools: Pools,
    /// Each with its registry. They keep their tokens.
    clients: Mutex<Vec<(String, Account, Client)>>,
    /// The account that has last read each repository.
    chosen: Mutex<Lru<String, Account, MAX_IMAGES>>,
    /// The account's file as the clients have seen it.
    account: Mutex<Vec<u8>>,
}

impl<'s> Registries<'s> {
    pub(super) fn new(settings: &'s Settings) -> Self {
        Self {
            settings,
            pools: Pools::default(),
            clients: Mutex::default(),
            chosen: Mutex::default(),
            account: Mutex::default(),
        }
    }

    /// Takes the account anew if its file has changed, and returns whether it has. A file that cannot be read is
    /// reported by the next use.
    pub(super) fn renew(&self) -> bool {
        let current = input::read(&self.settings.account, input::MAX_LIST).unwrap_or_default();
        let mut known = lock(&self.account);
        let has_changed = *known != current;
        if has_changed {
            *known = current;
            lock(&self.clients).clear();
        }
        has_changed
    }

    /// Returns the repository of an image, with the account that [`Self::find`] has found.
    pub(super) fn of_image(&self, image: &Reference) -> Result<Location> {
        self.open(image, &self.accounts(image)?[0])
    }

    pub(super) fn of_indexes(&self) -> Result<Location> {
        let repository = &self.settings.repository;
        let first = self.credentials(repository)?.into_iter().next();
        self.open(repository, &Account::Pushing(first.unwrap_or_default()))
    }

    /// Returns the index repository as any pod of this node can read it.
    pub(super) fn of_indexes_for_pods(&self) -> Result<Location> {
        self.open(&self.settings.repository, &Account::Node)
    }

    /// Tries the accounts of an image until `attempt` finds something with one. Some registries hide what they refuse.
    pub(super) async fn find<T>(
        &self,
        image: &Reference,
        attempt: impl AsyncFn(&Location) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let mut refusal = None;
        let mut is_missing = false;
        for (position, account) in self.accounts(image)?.into_iter().enumerate() {
            match attempt(&self.open(image, &account)?).await {
                Ok(Some(found)) => {
                    lock(&self.chosen).insert(image.name(), account);
                    return Ok(Some(found));
                }
                Ok(None) => is_missing = true,
                Err(error) if registry_error(&error).is_some_and(is_denial) => refusal = refusal.or(Some(error)),
                // The registry has answered, and must not be left alone for the mirror's sake.
                Err(error) if account == Account::Node && position > 0 => {
                    refusal = refusal.map(|it| it.context(format!("the node's identity was not tried ({error:#})")));
                }
                Err(error) => return Err(error),
            }
        }
        refusal.filter(|_| !is_missing).map_or(Ok(None), Err)
    }

    /// Whether reading a manifest of `image` uses up pulls of the nodes: Docker Hub counts anonymous ones by address.
    pub(super) fn shares_quota(&self, image: &Reference) -> bool {
        let entry = self.settings.registries.get(image.registry());
        let is_hub = entry.is_some_and(|entry| entry.url.trim_end_matches('/').ends_with(host_of("docker.io")));
        is_hub && !self.has_account(image)
    }

    pub(super) fn has_account(&self, image: &Reference) -> bool {
        self.credentials(image).is_ok_and(|found| !found.is_empty())
    }

    fn credentials(&self, image: &Reference) -> Result<Vec<Credential>> {
        Ok(Credential::from_pull_secret(&self.settings.account, &image.name())?)
    }

    /// Returns at least two, in kubelet's order, but for the one that has last worked.
    fn accounts(&self, image: &Reference) -> Result<Vec<Account>> {
        let mut accounts = Vec::from_iter(self.credentials(image)?.into_iter().map(Account::Own));
        if accounts.is_empty() {
            accounts.push(Account::Own(Credential::Anonymous));
        }
        accounts.push(Account::Node);
        let chosen = lock(&self.chosen).get(&image.name()).cloned();
        accounts.sort_by_key(|account| Some(account) != chosen.as_ref());
        Ok(accounts)
    }

    fn open(&self, image: &Reference, account: &Account) -> Result<Location> {
        let registry = image.registry();
        let mut clients = lock(&self.clients);
        let client = match clients.iter().find(|known| known.0 == registry && known.1 == *account) {
            Some((.., client)) => client.clone(),
            None => {
                let client = self.connect(registry, account)?;
                clients.push((registry.to_owned(), account.clone(), client.clone()));
                client
            }
        };
        let name = image.repository().to_owned();
        Ok(Location::Repository { client, name })
    }

    fn connect(&self, registry: &str, account: &Account) -> Result<Client> {
        let unlisted = || format!("its registry is not listed: add {registry} to the value `registries`");
        let entry = self.settings.registries.get(registry).with_context(unlisted)?;
        let (scheme, host) = entry.url.split_once("://").with_context(unlisted)?;
        let host = host.trim_end_matches('/');
        let (Account::Own(credential) | Account::Pushing(credential)) = account else {
            let mut headers = HeaderMap::new();
            headers.insert("x-dragonfly-registry", registry.parse()?);
            headers.insert(HeaderName::from_static(AS_NODE), 1.into());
            return Ok(Client::through_socket(
                self.settings.mirror_dir.join(SOCKET),
                host,
                headers,
                TIMEOUTS,
            )?);
        };
        let options = ClientOptions {
            scheme: if scheme == "http" { Scheme::Http } else { Scheme::Https },
            tls: Tls {
                skip_verify: entry.skip_verify,
                ca_cert_files: Vec::from_iter(entry.ca_file.clone()),
            },
            timeouts: TIMEOUTS,
            reach: Reach::NotLinkLocal,
            credential: credential.clone(),
            pools: self.pools.clone(),
            ..ClientOptions::default()
        };
        Ok(Client::new(host, options)?)
    }
}

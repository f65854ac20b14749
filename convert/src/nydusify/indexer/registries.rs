//! Opens repositories. An image's name is a tenant's input, so only the listed registries are contacted.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_host::input;
use nydus_host::sync::lock;
use nydus_registry::Credential;
use nydus_registry::hosts::host_of;
use nydus_registry::http::{Pools, Reach, Timeouts, Tls};
use nydus_registry::registry::{Client, ClientOptions, Reference, Scheme};
use serde::Deserialize;

use super::Settings;
use crate::nydusify::transfer::location::Location;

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
    /// By registry. They keep their tokens. That of the index repository, whose tokens may push, has no name.
    clients: Mutex<HashMap<Option<String>, Client>>,
    /// The account's file as the clients have seen it.
    account: Mutex<Vec<u8>>,
}

impl<'s> Registries<'s> {
    pub(super) fn new(settings: &'s Settings) -> Self {
        Self {
            settings,
            pools: Pools::default(),
            clients: Mutex::default(),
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

    pub(super) fn of_image(&self, image: &Reference) -> Result<Location> {
        self.open(image, Some(image.registry().to_owned()))
    }

    pub(super) fn of_indexes(&self) -> Result<Location> {
        self.open(&self.settings.repository, None)
    }

    /// Whether reading a manifest of `image` uses up pulls of the nodes: Docker Hub counts anonymous ones by address.
    pub(super) fn shares_quota(&self, image: &Reference) -> bool {
        let entry = self.settings.registries.get(image.registry());
        let is_hub = entry.is_some_and(|entry| entry.url.trim_end_matches('/').ends_with(host_of("docker.io")));
        is_hub && !self.credential(image).is_ok_and(|found| found != Credential::Anonymous)
    }

    fn credential(&self, image: &Reference) -> Result<Credential> {
        Ok(Credential::from_docker_config_at(
            self.settings.account.clone(),
            image.registry(),
        )?)
    }

    fn open(&self, image: &Reference, key: Option<String>) -> Result<Location> {
        let mut clients = lock(&self.clients);
        let client = match clients.get(&key) {
            Some(client) => client.clone(),
            None => self.connect(image)?,
        };
        clients.insert(key, client.clone());
        let name = image.repository().to_owned();
        Ok(Location::Repository { client, name })
    }

    fn connect(&self, image: &Reference) -> Result<Client> {
        let registry = image.registry();
        let unlisted = || format!("its registry is not listed: add {registry} to the value `registries`");
        let entry = self.settings.registries.get(registry).with_context(unlisted)?;
        let (scheme, host) = entry.url.split_once("://").with_context(unlisted)?;
        let options = ClientOptions {
            scheme: if scheme == "http" { Scheme::Http } else { Scheme::Https },
            tls: Tls {
                skip_verify: entry.skip_verify,
                ca_cert_files: Vec::from_iter(entry.ca_file.clone()),
            },
            timeouts: Timeouts {
                stall: Duration::from_secs(60),
                ..Timeouts::REGISTRY
            },
            reach: Reach::NotLinkLocal,
            credential: self.credential(image)?,
            pools: self.pools.clone(),
            ..ClientOptions::default()
        };
        Ok(Client::new(host.trim_end_matches('/'), options)?)
    }
}

//! The entries `[[mirror]]` and `[[registry]]`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use nydus_control::mirror_config::canonical;
use nydus_host::text::without_userinfo;
use nydus_registry::credentials::Credential;
use nydus_registry::http::Reach;
use serde::{Deserialize, Deserializer};
use url::Url;

use super::error::{ConfigError, PrepareError, invalid_value, read_secret};
use super::{ANY_REGISTRY, Settings, remove_repeated};

/// Another `nydus-p2p`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpstreamMirror {
    /// Its scheme, host and port.
    #[serde(deserialize_with = "url")]
    pub url: Url,
    /// Whether it is sent the callers' Authorization, and its answers about tags and access are trusted.
    #[serde(default)]
    pub trusted: bool,
    /// Disables certificate verification.
    #[serde(default)]
    pub skip_verify: bool,
    /// PEM files with additional CAs.
    #[serde(default)]
    pub ca_files: Vec<PathBuf>,
}

/// A registry that callers may name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registry {
    /// `host[:port]` as callers name it, or `*` for all others that have HTTPS and a public address.
    pub name: String,
    /// Its URL; empty: `https://` and the name.
    #[serde(default, deserialize_with = "some_url")]
    pub url: Option<Url>,
    /// Disables certificate verification.
    #[serde(default)]
    pub skip_verify: bool,
    /// PEM files with additional CAs.
    #[serde(default)]
    pub ca_files: Vec<PathBuf>,
    /// The account used for requests without an Authorization header.
    #[serde(default)]
    pub lend: Option<Account>,
    /// Whether the node's hosts say where it is read: they do unless the file gives its `url`.
    #[serde(skip)]
    pub(crate) follows_hosts: bool,
}

/// A user of a registry.
#[derive(Clone, PartialEq, Eq, Deserialize, derive_more::Debug)]
#[serde(deny_unknown_fields)]
#[debug("Account(username: {username:?})")]
pub struct Account {
    /// The user's name.
    pub username: String,
    /// A file whose first line is the password or token.
    pub password_file: PathBuf,
}

impl Account {
    pub fn credential(&self, registry: &str) -> Result<Credential, PrepareError> {
        let password = read_secret(registry, &self.password_file, |line| Ok(line.to_owned()))?;
        let user = self.username.clone();
        Ok(Credential::Basic { user, password })
    }
}

impl Settings {
    /// Validates the mirrors and registries, and adds Docker Hub where it is not configured.
    pub(super) fn check_upstreams(&mut self) -> Result<(), ConfigError> {
        remove_repeated(&mut self.mirrors);
        for mirror in &self.mirrors {
            usable(&mirror.url, "mirror.url")?;
        }
        self.add_docker_hub();
        self.check_registries()
    }

    fn add_docker_hub(&mut self) {
        if !self
            .registries
            .iter()
            .any(|registry| canonical(&registry.name) == "docker.io")
        {
            self.registries.push(Registry {
                name: "docker.io".into(),
                url: None,
                skip_verify: false,
                ca_files: Vec::new(),
                lend: None,
                follows_hosts: false,
            });
        }
    }

    /// Validates the registries, makes their names canonical, and fills in their default URLs.
    fn check_registries(&mut self) -> Result<(), ConfigError> {
        for registry in &mut self.registries {
            registry.name = canonical(&registry.name);
        }
        remove_repeated(&mut self.registries);

        let mut names = BTreeSet::new();
        for registry in &mut self.registries {
            if registry.name.is_empty() || registry.name.contains(['/', '@', ' ', '?', '#']) {
                return invalid_value(
                    "registry.name",
                    format!("`{}` is not host[:port]", without_userinfo(&registry.name)),
                );
            }
            if !names.insert(registry.name.clone()) {
                return invalid_value(
                    "registry.name",
                    format!(
                        "`{}` is configured twice, with different settings; remove one",
                        registry.name
                    ),
                );
            }
            if registry.name == ANY_REGISTRY {
                if registry.url.is_some() || registry.skip_verify || registry.lend.is_some() {
                    return invalid_value(
                        "registry.name",
                        "`*` takes only ca_files; list the registry by its name".into(),
                    );
                }
            } else if registry.url.is_none() {
                let host = if registry.name == "docker.io" {
                    "registry-1.docker.io"
                } else {
                    &registry.name
                };
                let url = Url::parse(&format!("https://{host}")).map_err(|source| ConfigError::Value {
                    key: "registry.name".into(),
                    reason: format!("`{}` is not host[:port]: {source}", registry.name),
                })?;
                registry.url = Some(url);
                registry.follows_hosts = true;
            }
            if let Some(url) = &registry.url {
                usable(url, "registry.url")?;
            }
        }
        self.default_registry = canonical(&self.default_registry);
        names.remove(ANY_REGISTRY);
        if !self.default_registry.is_empty() && !names.contains(&self.default_registry) {
            let reason = format!("`{}` has no [[registry]] entry; add one", self.default_registry);
            return invalid_value("default_registry", reason);
        }
        Ok(())
    }
}

/// Validates the URL of an upstream. Errors name the setting `key`.
fn usable(url: &Url, key: &str) -> Result<(), ConfigError> {
    let value = |reason: String| invalid_value(key, reason);
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none() {
        return value(format!(
            "`{}` is not http://host[:port] or https://host[:port]",
            without_userinfo(url.as_str())
        ));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return value("credentials do not belong into a URL; use [registry.lend]".into());
    }
    if url.fragment().is_some() || url.query().is_some() {
        return value(format!(
            "`{url}` has a query or fragment; give scheme, host, port and path only"
        ));
    }
    if !Reach::NotLinkLocal.covers_url(url) {
        return value(format!("`{url}` is a link-local address, which is never asked"));
    }
    Ok(())
}

fn url<'de, D: Deserializer<'de>>(from: D) -> Result<Url, D::Error> {
    let text = String::deserialize(from)?;
    let shown = without_userinfo(&text);
    let wrong = |error| {
        serde::de::Error::custom(format!(
            "`{shown}` is not http://host[:port] or https://host[:port]: {error}"
        ))
    };
    Url::parse(&text).map_err(wrong)
}

fn some_url<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Url>, D::Error> {
    url(from).map(Some)
}

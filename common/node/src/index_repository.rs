//! The repository that has the signed indexes of images without an artifact of their own.
//!
//! It has parts of every tenant's images. So its credential is in no keychain, where a pod's image could reach it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::Result;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::{KeyError, PublicKey};
use nydus_registry::{Credential, Route, RouteOptions};
use nydusd_api::config::Template;

use crate::auth::credentials;
use crate::auth::keychain::Keychain;
use crate::labels::{self, Labels, PullSecret};
use crate::template;

/// Its files are read at each use, because they arrive and change while the snapshotter runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexRepository {
    pub reference: Reference,
    /// Has the format of Docker's `config.json`.
    pub auth: Option<PathBuf>,
    /// Has the public key of its indexer.
    pub key: Option<PathBuf>,
}

impl IndexRepository {
    /// Blocks.
    pub fn keys(&self) -> Vec<PublicKey> {
        match self.key.as_deref().map(PublicKey::read_all) {
            Some(Ok(keys)) => keys,
            None => Vec::new(),
            Some(Err(KeyError::Read { error, .. })) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Some(Err(error)) => {
                tracing::warn!(%error, "image.index_repository_key is ignored");
                Vec::new()
            }
        }
    }

    /// Blocks.
    pub fn secret(&self) -> Result<Option<PullSecret>> {
        let Some(path) = self.auth.clone() else { return Ok(None) };
        let credential = Credential::from_docker_config_at(path, &self.reference.name())?;
        Ok(credentials::resolve(credential).map(PullSecret::from))
    }

    /// Without a credential of its own, the route has that of the node. Blocks.
    pub fn route(
        &self,
        template: &Template,
        skip_verify: bool,
        keychain: &Keychain,
        options: RouteOptions,
    ) -> Result<Route> {
        let template = template::with_registry_backend(template)?;
        let labels = Labels::from([(labels::IMAGE_REF.to_owned(), self.reference.to_string())]);
        // Only the backend of the result is used.
        let filled = template::fill(template, 0, &labels, Path::new("/"), skip_verify, keychain, None)?;
        let mut filled = Template::parse(&filled.text)?;
        if let Some(secret) = self.secret()? {
            template::set_credential(&mut filled, &(&secret).into());
        }
        Ok(Route::open(&filled.resolve()?.config.backend, options)?)
    }
}

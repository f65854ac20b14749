//! What collections ask of the sources: where a URL belongs, which files are there, and whether a caller may read one.

use std::sync::Arc;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{StreamExt as _, TryStreamExt as _};
use http::HeaderValue;
use nydus_backend_core::origin::{Credential, Listener};
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::Settings;
use nydus_backend_core::transfer::context::FetchContext;
use nydus_control::socket::collections::{check_paths, is_unambiguous};
use nydus_scheduler::Object;
use url::Url;

use super::endpoint::Endpoint;
use super::resume::SentPrefixes;
use super::{Failure, Kind, Source, hub};
use crate::sources::files::bucket;
use crate::sources::files::bucket::locator_of_key;
use crate::sources::source::path;
use crate::sources::source::question::{Validation, successful};

/// Files of a bucket that are asked about at once.
const CONCURRENCY: usize = 64;

#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) path: String,
    pub(crate) size: u64,
    pub(crate) object: Object,
    pub(crate) locator: String,
}

/// Whether a listed path can be sent to a source, and be that of a file in a directory.
pub(crate) fn is_usable(path: &str) -> bool {
    is_unambiguous(path.as_bytes()) && check_paths([path]).is_ok()
}

/// What a URL or a locator names at a source.
#[derive(Debug)]
pub(crate) enum Located {
    /// `[datasets/]ORG/NAME`, revision and path.
    InRepository([String; 3]),
    Package,
    File(Url),
}

/// The configured sources.
#[derive(Debug)]
pub(crate) struct Catalog {
    endpoints: Vec<Arc<Endpoint>>,
}

impl Catalog {
    /// Blocks briefly.
    pub(crate) fn new(services: &Services, sources: &[Arc<Source>], settings: &Settings) -> Arc<Self> {
        let sent = Arc::new(SentPrefixes::load(&settings.data_dir));
        let endpoint = |source| Endpoint::new(services, source, &sent, settings.prefetch);
        Arc::new(Self {
            endpoints: sources.iter().map(endpoint).collect(),
        })
    }

    pub(super) fn sources(&self) -> impl Iterator<Item = &Arc<Source>> {
        self.endpoints.iter().map(|endpoint| &endpoint.source)
    }

    pub(super) fn endpoint(&self, name: &str) -> Result<&Arc<Endpoint>, Failure> {
        let found = self
            .endpoints
            .iter()
            .find(|endpoint| endpoint.source.client.name == name);
        found.ok_or_else(|| Failure::Source(name.to_owned()))
    }

    pub(crate) fn named(&self, name: &str) -> Result<&Arc<Source>, Failure> {
        self.endpoint(name).map(|endpoint| &endpoint.source)
    }

    /// Returns the names of the hubs, in the order of the configuration.
    pub(crate) fn hubs(&self) -> impl Iterator<Item = &str> {
        self.sources()
            .filter(|source| source.kind == Kind::HuggingFace)
            .map(|source| &*source.client.name)
    }

    /// Returns the credential that is sent to a source for a caller. A hub takes an account's password as the token.
    pub(crate) fn credential(
        &self,
        name: &str,
        theirs: &Credential,
        listener: Listener,
    ) -> Result<Credential, Failure> {
        let source = self.named(name)?;
        let token = |basic: &HeaderValue| {
            let account = STANDARD.decode(basic.as_bytes().strip_prefix(b"Basic ")?).ok()?;
            let password = account.splitn(2, |byte| *byte == b':').nth(1)?;
            let mut token = HeaderValue::from_bytes(&[b"Bearer ", password.trim_ascii()].concat()).ok()?;
            token.set_sensitive(true);
            Some(token)
        };
        let for_hub = theirs
            .authorization
            .as_ref()
            .filter(|_| source.kind == Kind::HuggingFace)
            .and_then(token);
        let authorization = for_hub.or_else(|| theirs.authorization.clone());
        let query = theirs.query.clone();

        // The source's shared account is only for a caller with neither a header nor a presigned query.
        let is_lent = source.client.lends(listener) && authorization.is_none() && query.is_none();
        Ok(Credential {
            authorization,
            query,
            is_lent,
            spelling: theirs.spelling.clone(),
            ..Credential::default()
        })
    }

    /// Returns the source with the longest URL above `url`, and the path there as `url` spells it.
    pub(crate) fn source_of(&self, url: &Url) -> Option<(&str, String)> {
        let path = path::canonical(url.path())?;
        let below = self
            .sources()
            .filter(|source| source.kind != Kind::PyPi && source.client.url.origin() == url.origin());
        let depth = |source: &Source| {
            let base = path::canonical(source.client.url.path())?;
            path.starts_with(&base).then(|| base.matches('/').count())
        };
        let below =
            below.filter_map(|source| Some((&*source.client.name, url.path().splitn(depth(source)? + 1, '/').last()?)));
        below
            .min_by_key(|(_, rest)| rest.len())
            .map(|(name, rest)| (name, rest.to_owned()))
    }

    /// The same if that source is a file server.
    pub(crate) fn server_of(&self, url: &Url) -> Option<(String, String)> {
        let (name, locator) = self.source_of(url)?;
        (self.named(name).ok()?.kind == Kind::Files).then(|| (name.to_owned(), locator))
    }

    /// Records the name of a file before it is read.
    pub(crate) fn note_name(&self, name: &str, locator: &str, object: Object, size: u64) {
        if let Ok(endpoint) = self.endpoint(name) {
            endpoint.note_name(locator, object, size, false);
        }
    }

    /// Returns the source that has a key of a bucket, and the locator there.
    pub(crate) fn source_of_key(&self, bucket: &str, key: &str) -> Option<(&str, String)> {
        let mut servers = self.sources().filter(|source| source.kind == Kind::Files);
        servers.find_map(|source| Some((&*source.client.name, locator_of_key(&source.client, bucket, key)?)))
    }

    pub(crate) fn locate(&self, name: &str, locator: &str) -> Option<Located> {
        let source = self.named(name).ok()?;
        match source.kind {
            Kind::HuggingFace => hub::front::split(locator).map(Located::InRepository),
            Kind::PyPi => Some(Located::Package),
            Kind::Files => Some(Located::File(source.url(locator, None))),
        }
    }

    /// Returns the commit of a revision, and its files.
    pub(crate) async fn list_repository(
        &self,
        name: &str,
        repository: &str,
        revision: &str,
        credential: &Credential,
    ) -> Result<(String, Vec<Listed>), Failure> {
        Box::pin(hub::front::list(self.endpoint(name)?, repository, revision, credential)).await
    }

    /// Returns the files below `prefix`, which ends with a slash unless it is empty. Also returns the keys that cannot
    /// be asked for.
    pub(crate) async fn list_bucket(
        &self,
        name: &str,
        bucket: &str,
        prefix: &str,
        credential: &Credential,
    ) -> Result<(Vec<Listed>, Vec<String>), Failure> {
        let source = self.named(name)?;
        let mut keys = bucket::keys(&source.client, bucket, prefix, credential).await?;
        // Consoles and Hadoop make an empty object for each folder.
        keys.retain(|key| !key.ends_with('/') && !key.ends_with("_$folder$") && key.starts_with(prefix));
        let odd = keys.extract_if(.., |key| !is_usable(&key[prefix.len()..])).collect();
        let describe = |key: String| async move {
            let locator = locator_of_key(&source.client, bucket, &key).ok_or(Failure::Path)?;
            let validation = Validation::Name(Instant::now());
            let (context, size) = self.admit(name, &locator, credential, validation).await?;
            Ok::<_, Failure>(Listed {
                path: key[prefix.len()..].to_owned(),
                size,
                object: context.access.object,
                locator,
            })
        };
        Ok((
            futures::stream::iter(keys)
                .map(describe)
                .buffered(CONCURRENCY)
                .try_collect()
                .await?,
            odd,
        ))
    }

    /// Returns the context and the size of a file that the caller may read.
    pub(crate) async fn admit(
        &self,
        name: &str,
        locator: &str,
        credential: &Credential,
        validation: Validation,
    ) -> Result<(FetchContext, u64), Failure> {
        Box::pin(self.endpoint(name)?.admit(locator, credential, validation)).await
    }

    /// Succeeds if the source itself has just accepted the caller for a file.
    pub(crate) async fn confirm(&self, name: &str, locator: &str, credential: &Credential) -> Result<(), Failure> {
        successful(Box::pin(self.named(name)?.resolve(locator, credential)).await?.document)?;
        Ok(())
    }
}

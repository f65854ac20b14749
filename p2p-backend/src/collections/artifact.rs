//! Lists an artifact or an image of a registry.
//!
//! Its caller has a password and knows the repository by another name, so the mirror gets the registry's token for it.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION};
use nydus_backend_core::origin::Origin;
use nydus_backend_core::proxy::logins::Logins;
use nydus_backend_core::proxy::{ANY_MANIFEST, Proxy};
use nydus_backend_core::scope::Scopes;
use nydus_backend_core::services::Services;
use nydus_backend_core::upstream::REGISTRY;
use nydus_control::socket::collections::check_title;
use nydus_control::socket::layers::StoredImage;
use nydus_host::text;
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::image::{self, Descriptor, Manifest};
use nydus_registry::registry::MAX_MANIFEST;
use nydus_registry::signed_index;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;

use super::address::Address;
use super::listing::{File, Listing, Shape};
use super::reading::Reader;
use super::{Caller, Error};

pub(crate) const BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
/// Image indexes above a manifest.
const MAX_NESTING: usize = 8;
/// Artifacts with signed layer indexes of one image.
const MAX_SIGNED: usize = 4;
const IMAGE_CONFIGS: [&str; 3] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/vnd.nydus.image.config.v1+json",
];

/// `OS/ARCHITECTURE[/VARIANT]`.
#[derive(Debug, Clone)]
pub(crate) struct Platform(Vec<String>);

impl Platform {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let name = |part: &str| match &*part.to_ascii_lowercase() {
            "x86_64" => "amd64".to_owned(),
            "aarch64" => "arm64".to_owned(),
            other => other.to_owned(),
        };
        let parts: Vec<String> = text.split('/').map(name).collect();
        let is_valid = (2..=3).contains(&parts.len()) && !parts.iter().any(String::is_empty);
        let invalid = || {
            Error::Invalid(format!(
                "{text:?} is no platform; write it like linux/amd64 or linux/arm/v7"
            ))
        };
        is_valid.then_some(Self(parts)).ok_or_else(invalid)
    }

    fn is(&self, listed: &image::Platform) -> bool {
        let mut parts = [&listed.os, &listed.architecture, &listed.variant]
            .into_iter()
            .zip(&self.0);
        // arm64 is v8 unless it says otherwise.
        parts.all(|(listed, own)| listed == own || (own == "v8" && listed.is_empty()))
    }
}

fn object_of(blob: &Descriptor) -> Result<Object, Error> {
    let object = blob
        .sha256()
        .map(Object)
        .filter(|object| object.check() == Check::Sha256);
    object.ok_or_else(|| {
        Error::Invalid(format!(
            "its manifest has the digest {:?}; only sha256 is supported",
            blob.digest
        ))
    })
}

/// Returns the path of a layer that is a file as it is: a ModelPack's raw one, or one that ORAS does not unpack.
fn path_of(blob: &Descriptor) -> Option<&str> {
    let is_model = ["cncf", "cnai"]
        .iter()
        .any(|body| blob.media_type.starts_with(&format!("application/vnd.{body}.model.")));
    let is_raw = if is_model {
        blob.media_type.ends_with(".raw")
    } else {
        blob.annotation("io.deis.oras.content.unpack") != Some("true")
    };
    let names = [
        "org.cncf.model.filepath",
        "org.cnai.model.filepath",
        "org.opencontainers.image.title",
    ];
    names
        .iter()
        .find_map(|name| blob.annotation(name))
        .filter(|_| is_raw)
        .map(|path| path.trim_start_matches("./"))
}

/// Returns a layer that `nydusify convert` refuses.
fn unconvertible<'l>(config: Option<&Descriptor>, layers: &'l [Descriptor]) -> Option<&'l Descriptor> {
    let is_image = config.is_some_and(|config| IMAGE_CONFIGS.contains(&&*config.media_type));
    layers.iter().find(|layer| {
        let kind = &layer.media_type;
        let is_tar = ["tar", "tar+gzip", "tar+zstd", "tar.gzip", "tar.zstd"]
            .iter()
            .any(|end| kind.ends_with(end));
        let is_named = ["org.cncf.model.filepath", "org.opencontainers.image.title"]
            .iter()
            .any(|name| layer.annotation(name).is_some());
        match kind.starts_with("application/vnd.cncf.model.") {
            _ if is_image => !is_tar,
            true => !(is_tar || (is_named && kind.ends_with(".raw"))),
            false => !is_named && layer.annotation("io.deis.oras.content.unpack") != Some("true"),
        }
    })
}

/// Whether a layer may be stored outside the registry, as those of Windows images are.
fn is_foreign(layer: &Descriptor) -> bool {
    !layer.urls.is_empty()
        || [".foreign.", ".nondistributable."]
            .iter()
            .any(|kind| layer.media_type.contains(kind))
}

/// Ranks an entry of an index; none if it is for another platform.
fn rank(entry: &Descriptor, wanted: &Platform) -> Option<bool> {
    let platform = entry
        .platform
        .as_ref()
        .filter(|platform| !platform.architecture.is_empty());
    let is_nydus = entry.artifact_type.contains("nydus")
        || (platform.is_some() && entry.features().any(|feature| feature.contains("nydus")));
    platform.is_none_or(|platform| wanted.is(platform)).then_some(is_nydus)
}

pub(super) fn read_manifest(bytes: &[u8]) -> Result<Manifest, Error> {
    text::from_json(bytes).map_err(|error| Error::Invalid(format!("its manifest is malformed: {error}")))
}

/// The manifest of an image or an artifact, as received and as parsed.
struct ChosenManifest {
    bytes: Bytes,
    manifest: Manifest,
    /// The image indexes that have led to it, the outermost first.
    indexes: Vec<Bytes>,
}

/// Lists what a registry has.
#[derive(Debug)]
pub(crate) struct Artifacts {
    scopes: Arc<Scopes>,
    proxy: Arc<Proxy>,
    logins: Arc<Logins>,
    reader: Arc<Reader>,
}

impl Artifacts {
    pub(crate) fn new(
        services: &Services,
        proxy: &Arc<Proxy>,
        logins: &Arc<Logins>,
        reader: &Arc<Reader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            scopes: services.scopes.clone(),
            proxy: proxy.clone(),
            logins: logins.clone(),
            reader: reader.clone(),
        })
    }

    pub(super) fn repository<'r>(&'r self, registry: &'r str, name: &'r str, caller: &'r Caller) -> Repository<'r> {
        Repository {
            artifacts: self,
            registry,
            name,
            caller,
        }
    }
}

/// A repository of a registry, as one caller sees it.
#[derive(Clone, Copy)]
pub(super) struct Repository<'r> {
    artifacts: &'r Artifacts,
    registry: &'r str,
    name: &'r str,
    caller: &'r Caller,
}

impl Repository<'_> {
    async fn manifest(self, revision: &str) -> Result<Bytes, Error> {
        self.document(&format!("manifests/{revision}")).await
    }

    /// Returns the blobs of the signed layer indexes of an image, whichever keys they have.
    pub(super) async fn signed_indexes(self, digest: &str) -> Result<Vec<File>, Error> {
        let listed = match self.document(&format!("referrers/{digest}")).await {
            // Registries without the referrers API refuse it in many ways. Their list has the tag `sha256-HEX`.
            Err(_) => self.manifest(&digest.replace(':', "-")).await,
            listed => listed,
        };
        let mut artifacts = match listed {
            Err(Error::Missing(_)) => Vec::new(),
            listed => read_manifest(&listed?)?.manifests,
        };
        artifacts.retain(|entry| entry.artifact_type == signed_index::ARTIFACT_TYPE);

        let mut files = Vec::new();
        for artifact in artifacts.into_iter().rev().take(MAX_SIGNED) {
            match self.list(&format!("sha256:{}", object_of(&artifact)?.0)).await {
                Err(Error::Missing(_)) => {}
                listing => {
                    let listing = listing?;
                    self.artifacts.reader.admit_all(&listing, self.caller).await?;
                    files.extend(listing.files);
                }
            }
        }
        Ok(files)
    }

    /// Reads a manifest or a list of referrers through this mirror's registry front end, logged in as the caller.
    async fn document(self, route: &str) -> Result<Bytes, Error> {
        let Artifacts { logins, proxy, .. } = self.artifacts;
        let theirs = self.caller.credential.authorization.as_ref();
        let path = format!("/v2/{}/{route}", self.name);
        let mut request = http::Request::get(&path)
            .header(REGISTRY, self.registry)
            .header(ACCEPT, &ANY_MANIFEST);
        if let Some(authorization) = logins.log_in(self.registry, self.name, &path, theirs).await? {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request
            .body(Body::empty())
            .map_err(|error| Error::Invalid(error.to_string()))?;
        let (head, body) = Box::pin(proxy.clone().answer(request)).await.into_parts();
        let body = to_bytes(body, MAX_MANIFEST)
            .await
            .map_err(|error| Error::Unavailable(error.to_string()))?;
        if head.status.is_success() {
            return Ok(body);
        }

        let said = serde_json::from_slice::<serde_json::Value>(&body).unwrap_or_default();
        let said = said["errors"][0]["message"].as_str().unwrap_or_default();
        let error = Error::of_status(head.status, format!("the registry returned {} ({said})", head.status));

        // After a 401 the cached login is dropped, because the registry may have begun to ask for a token.
        logins.log_out(self.registry, self.name, theirs, error.status());
        Err(error)
    }

    /// Follows image indexes from `revision` down to the manifest for the caller's platform.
    async fn choose_manifest(self, revision: &str) -> Result<ChosenManifest, Error> {
        let mut bytes = self.manifest(revision).await?;
        let mut manifest = read_manifest(&bytes)?;
        let mut indexes = Vec::new();
        for _ in 0..MAX_NESTING {
            if manifest.manifests.is_empty() {
                break;
            }
            let best = best_entry(&manifest, self.caller)?;
            indexes.push(bytes);
            bytes = self.manifest(&format!("sha256:{}", object_of(best)?.0)).await?;
            manifest = read_manifest(&bytes)?;
        }
        if !manifest.manifests.is_empty() {
            return Err(Error::Invalid(format!(
                "it has more than {MAX_NESTING} nested image indexes; name a manifest by its digest"
            )));
        }
        if manifest.config.is_none() && manifest.layers.is_empty() {
            return Err(Error::Invalid(
                "its manifest lists neither images nor layers; push it again".into(),
            ));
        }
        Ok(ChosenManifest {
            bytes,
            manifest,
            indexes,
        })
    }

    /// Stores the manifests that lead from `revision` to that of `listing`, for an outage. Returns their keys.
    pub(super) async fn keep_manifests(self, revision: &str, listing: &Listing) -> Result<Vec<Digest>, Error> {
        let chosen = self.choose_manifest(revision).await?;
        if format!("sha256:{}", Algorithm::Sha256.digest(&chosen.bytes)) != listing.address.revision() {
            return Err(Error::Unavailable("its tag has moved meanwhile; pin it again".into()));
        }
        let Manifest { config, layers, .. } = &chosen.manifest;
        let blob = |blob: &Descriptor| Some((blob.sha256()?.to_string(), blob.size?));
        let manifests = chosen.indexes.iter().chain([&chosen.bytes]);
        let image = StoredImage {
            registry: self.registry.to_owned(),
            repository: self.name.to_owned(),
            tag: Some(revision.to_owned()).filter(|tag| !tag.contains(':')),
            manifests: manifests.map(|bytes| String::from_utf8_lossy(bytes).into()).collect(),
            blobs: layers.iter().chain(config).filter_map(blob).collect(),
        };
        Ok(self.artifacts.proxy.records.keep_for_pin(&image).await)
    }

    /// Lists the files of an OCI artifact, or the blobs of an image, under the digest of its manifest.
    pub(super) async fn list(self, revision: &str) -> Result<Listing, Error> {
        let Artifacts { scopes, reader, .. } = self.artifacts;
        let registry = self.registry;
        let repo = self.name;
        let caller = self.caller;
        let chosen = self.choose_manifest(revision).await?;
        let origin = Origin::Registry { registry, repo };
        let Manifest { config, layers, .. } = chosen.manifest;
        let revision = format!("sha256:{}", Algorithm::Sha256.digest(&chosen.bytes));
        let address = Address::Artifact {
            registry: registry.to_owned(),
            repository: repo.to_owned(),
            revision,
        };
        let access = |layer: &Descriptor| object_of(layer).map(|stated| scopes.access(&origin.to_string(), stated));
        let file = |path: &str, layer: &Descriptor| {
            let size = layer
                .size
                .ok_or_else(|| Error::Invalid(format!("its manifest lacks the size of {path:?}")))?;
            Ok(File::of_access(path.to_owned(), size, &access(layer)?))
        };

        let is_image = config
            .as_ref()
            .is_some_and(|config| IMAGE_CONFIGS.contains(&&*config.media_type));

        // Without an image index, only the configuration shows whether the image is for the wanted platform.
        if let (Some(wanted), Some(config)) = (&caller.platform, &config)
            && is_image
            && chosen.indexes.is_empty()
            && config.size.is_some_and(|size| size <= MAX_MANIFEST as u64)
        {
            let config = reader.read_all(&file("config", config)?, caller).await?;
            check_platform(&config, wanted)?;
        }

        // An artifact whose layers all have paths is listed as a directory.
        if let Some(files) = layers
            .iter()
            .map(|layer| Some(file(path_of(layer)?, layer)))
            .collect::<Option<Result<_, Error>>>()
            .filter(|_| !is_image)
        {
            return list_directory(address, repo, files?);
        }

        // Anything else is listed as blobs, by their digests.
        let bootstrap = layers
            .iter()
            .rfind(|layer| layer.annotation(BOOTSTRAP) == Some("true"))
            .map(|layer| access(layer).map(|access| access.object))
            .transpose()?;
        let blobs: BTreeMap<&str, &Descriptor> =
            layers.iter().chain(&config).map(|blob| (&*blob.digest, blob)).collect();
        let mut files = Vec::new();
        for (digest, blob) in blobs {
            let file = file(digest, blob)?;
            // A foreign layer may be stored outside the registry. Any other error is reported when it is read.
            if is_foreign(blob) && matches!(Box::pin(reader.admit(&file, caller)).await, Err(Error::Missing(_))) {
                tracing::debug!(%address, digest, "passing over a foreign layer that the registry does not hold");
            } else {
                files.push(file);
            }
        }

        let mut listing = Listing::new(address, repo, Shape::Layers { bootstrap }, files)?;

        // A layer that cannot be converted matters only if the image has no Nydus bootstrap yet.
        let unreadable = unconvertible(config.as_ref(), &layers).filter(|_| bootstrap.is_none());
        listing.unreadable = unreadable.map(|layer| layer.media_type.clone());
        Ok(listing)
    }
}

/// Lists `files` as a directory. Fails if one of their paths is not a valid title.
fn list_directory(address: Address, repo: &str, files: Vec<File>) -> Result<Listing, Error> {
    let listing = Listing::new(address, repo, Shape::Directory, files)?;
    listing
        .files
        .iter()
        .try_for_each(|file| check_title(&file.path))
        .map_err(Error::Invalid)?;
    Ok(listing)
}

/// Fails unless the configuration of an image names the wanted platform.
fn check_platform(config: &[u8], wanted: &Platform) -> Result<(), Error> {
    let own: image::Platform = serde_json::from_slice(config).unwrap_or_default();
    if !wanted.is(&own) {
        let image::Platform { os, architecture, .. } = own;
        return Err(Error::Missing(format!(
            "it is only for {os:?} on {architecture:?}, not for {}",
            wanted.0.join("/")
        )));
    }
    Ok(())
}

/// Returns the entry of an image index that suits the caller's platform best, by default that of this node.
fn best_entry<'m>(manifest: &'m Manifest, caller: &Caller) -> Result<&'m Descriptor, Error> {
    let own = || Platform::parse(&format!("linux/{}", std::env::consts::ARCH));
    let wanted = caller.platform.clone().map_or_else(own, Ok)?;
    let ranked = manifest
        .manifests
        .iter()
        .rev()
        .filter_map(|entry| Some((rank(entry, &wanted)?, entry)));
    let missing = || {
        Error::Missing(format!(
            "its image index has nothing for the platform {}",
            wanted.0.join("/")
        ))
    };
    let (_, best) = ranked.max_by_key(|(rank, _)| *rank).ok_or_else(missing)?;
    Ok(best)
}

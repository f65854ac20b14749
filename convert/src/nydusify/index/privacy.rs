//! Keeps the indexes of private images out of a repository that anyone can read, or any pod.
//!
//! An index has names and parts of files, and a registry may make a repository public when the first push creates it.
//! Whether it has can be seen only from something that is there, so a marker goes first.

use anyhow::Context as _;
use bytes::Bytes;
use nydus_registry::Credential;
use nydus_registry::registry::{BlobRequest, Client, RegistryError};
use nydus_registry::signed_index::ARTIFACT_TYPE;
use serde_json::json;

use crate::nydusify::transfer::location::{Location, registry_error};
use crate::nydusify::transfer::push::Destination;
use crate::nydusify::transfer::referrers::Repository;
use crate::nydusify::transfer::retry::with_retry;
use crate::oci::{Descriptor, names};

pub(crate) const MARKER_TAG: &str = "shoal-marker";
const MARKER_TYPE: &str = "text/plain";
const MARKER_CONFIG: &[u8] = b"{}";
const MARKER: &[u8] = b"Shoal tries to read this without a login, to find out whether the repository is private.\n";

/// Says why the index of an image must not be pushed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Withheld {
    #[error(
        "anyone can read the index repository {0} without a login, so it takes only images that are public in the same \
         registry; make it private, or pass --allow-public (in the chart, indexer.allowPublic=true)"
    )]
    Public(String),
    #[error(
        "any pod can read the index repository {0} with the identity of its node, so it takes only images that are \
         public in the same registry; deny that identity the repository, or set indexer.allowPublic=true"
    )]
    OpenToPods(String),
    #[error("it is not proved that the index repository {0} refuses readers without its account")]
    Unproved(String, #[source] anyhow::Error),
}

/// Pushes the marker, and returns why private images are withheld, unless the repository refuses anonymous readers and
/// the identity of the node. `for_pods` is the repository as read with that.
///
/// # Errors
///
/// If the marker cannot be pushed.
pub(crate) async fn examine(indexes: &Destination, for_pods: Option<&Location>) -> anyhow::Result<Option<Withheld>> {
    let name = indexes.location.to_string();
    let pushed = push_marker(indexes).await;
    pushed.with_context(|| format!("pushing the tag {MARKER_TAG} to the index repository {name}"))?;

    let read = async {
        if Stranger::at(&indexes.location)?.reads_marker().await? {
            return Ok(Some(Withheld::Public(name.clone())));
        }
        let Some(pod) = for_pods.map(Stranger::at).transpose()? else {
            return Ok(None);
        };
        // The 404 of a mirror that lacks this route would pass for a refusal.
        pod.client.ping().await.context("asking this node's mirror")?;
        Ok(pod.reads_marker().await?.then(|| Withheld::OpenToPods(name.clone())))
    };
    Ok(read.await.unwrap_or_else(|error| Some(Withheld::Unproved(name, error))))
}

/// Fails with [`Withheld`] if an index would show anonymous readers more than its registry gives them already. `image`
/// is the digest of a manifest in `source`, and `blobs` are those from which the index is made.
pub(super) async fn admit(
    indexes: &Destination,
    for_pods: Option<&Location>,
    source: &Location,
    image: &str,
    blobs: &[String],
) -> anyhow::Result<()> {
    let Some(withheld) = examine(indexes, for_pods).await? else {
        return Ok(());
    };
    // The client of `source` may have the identity of the node.
    let Stranger { client, repository } = Stranger::at(source)?;
    let stranger = Stranger {
        repository,
        ..Stranger::at(&indexes.location)?
    };
    // Another registry may be open only to this network.
    let is_same_registry = client.host() == stranger.client.host();
    let is_public = async { anyhow::Ok(is_same_registry && stranger.reads_image(image, blobs).await?) };
    match is_public.await {
        Ok(true) => Ok(()),
        Ok(false) => Err(withheld.into()),
        Err(error) => Err(error.context(withheld)),
    }
}

/// Returns one of the two manifests of the marker.
fn marker_manifest(is_second: bool) -> Bytes {
    // With the type of the indexes, since some registries accept only those that they are told.
    let config = Descriptor::of(ARTIFACT_TYPE, MARKER_CONFIG);
    let layers = [Descriptor::of(MARKER_TYPE, MARKER)];
    let mut manifest =
        json!({"schemaVersion": 2, "mediaType": names::OCI_MANIFEST, "config": config, "layers": layers});
    if is_second {
        manifest["annotations"] = json!({"org.opencontainers.image.revision": "2"});
    }
    manifest.to_string().into()
}

/// Moves the marker's tag to its other manifest, as that of an artifact moves for a profile. Returns `false` if the
/// registry takes the manifest only without the tag.
///
/// # Errors
///
/// If the repository takes no push.
pub(crate) async fn move_marker(indexes: &Destination) -> anyhow::Result<bool> {
    push_marker(indexes).await?;
    let current = Repository::of(&indexes.location)?
        .digest_of(MARKER_TAG)
        .await?
        .flatten();
    let other = marker_manifest(current == Some(Descriptor::of("", &marker_manifest(false)).digest));
    match indexes.put(MARKER_TAG, names::OCI_MANIFEST, &other).await {
        Err(error) if registry_error(&error).is_some_and(|cause| !cause.is_transient()) => {
            indexes
                .put(&Descriptor::of("", &other).digest, names::OCI_MANIFEST, &other)
                .await?;
            Ok(false)
        }
        moved => moved.map(|()| true),
    }
}

async fn push_marker(indexes: &Destination) -> anyhow::Result<()> {
    let repository = Repository::of(&indexes.location)?;
    // A registry with immutable tags refuses even the same manifest.
    if repository.has_manifest(MARKER_TAG).await? {
        return Ok(());
    }
    for blob in [MARKER_CONFIG, MARKER] {
        indexes
            .push_bytes(&Descriptor::of("", blob).digest, blob.into())
            .await?;
    }
    indexes
        .put(MARKER_TAG, names::OCI_MANIFEST, &marker_manifest(false))
        .await?;

    // Otherwise a 404 would pass for a refusal.
    let is_there = repository.has_manifest(MARKER_TAG).await?;
    anyhow::ensure!(is_there, "the registry has not kept it; check its rules for tags");
    Ok(())
}

/// A reader of one repository who has no login. Each method fails for an answer that is neither a grant nor a refusal.
struct Stranger<'l> {
    client: Client,
    repository: &'l str,
}

impl<'l> Stranger<'l> {
    fn at(location: &'l Location) -> anyhow::Result<Self> {
        let Location::Repository { client, name } = location else {
            anyhow::bail!("{location} is a file, and indexes are read and written only in registries");
        };
        Ok(Self {
            client: client.as_user(Credential::Anonymous)?,
            repository: name,
        })
    }

    async fn reads_blob(&self, digest: &str, request: &BlobRequest) -> anyhow::Result<bool> {
        is_granted(async || self.client.blob(self.repository, digest, request).await.map(|_| true)).await
    }

    /// Asks for the whole blob, because a mirror remembers a grant for ranges.
    async fn reads_marker(&self) -> anyhow::Result<bool> {
        let blob = Descriptor::of("", MARKER).digest;
        Ok(self.reads_blob(&blob, &BlobRequest::default()).await? || self.reads_manifest(MARKER_TAG).await?)
    }

    async fn reads_manifest(&self, target: &str) -> anyhow::Result<bool> {
        is_granted(async || self.client.manifest(self.repository, target).await.map(|_| true)).await
    }

    /// Asks for the manifest with HEAD, which registries do not count as a pull. Some show it and guard the blobs.
    async fn reads_image(&self, image: &str, blobs: &[String]) -> anyhow::Result<bool> {
        let head = async || Ok(self.client.has_manifest(self.repository, image).await?.is_some());
        if !is_granted(head).await? {
            return Ok(false);
        }
        for blob in blobs {
            if !self.reads_blob(blob, &BlobRequest::range(0..1)).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

async fn is_granted(request: impl AsyncFn() -> Result<bool, RegistryError>) -> anyhow::Result<bool> {
    let ask = async || match request().await {
        Err(error) if is_refusal(&error) => Ok(false),
        answer => Ok(answer?),
    };
    with_retry("reading without a login", ask).await
}

/// Some registries answer 404 for what the caller must not see. From a token service, that is a fault. With
/// `MANIFEST_UNKNOWN` the registry has let the caller into the repository, and only lacks the marker so far.
fn is_refusal(error: &RegistryError) -> bool {
    match (error.status().map(|status| status.as_u16()), error) {
        (Some(401 | 403), _) => true,
        (Some(404), RegistryError::Refused(refusal)) => {
            !String::from_utf8_lossy(&refusal.body).contains("MANIFEST_UNKNOWN")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use nydus_registry::registry::{ClientOptions, Scheme};
    use nydus_test_support::registry::{MockRegistry, Mode};

    use super::*;

    #[tokio::test]
    async fn missing_marker_is_no_refusal() {
        let registry = MockRegistry::start();
        let options = ClientOptions {
            scheme: Scheme::Http,
            ..ClientOptions::default()
        };
        let stranger = Stranger {
            client: Client::new(&registry.host, options).unwrap(),
            repository: "indexes",
        };
        for (body, is_refusal) in [
            (r#"{"errors": [{"code": "NAME_UNKNOWN"}]}"#, true),
            (r#"{"errors": [{"code": "MANIFEST_UNKNOWN"}]}"#, false),
        ] {
            registry.set(Mode::StatusWithBody(404, body));
            let answer = stranger.reads_manifest(MARKER_TAG).await;
            assert_eq!(answer.ok(), is_refusal.then_some(false), "{body}");
        }
    }
}

//! Why a plain image is unpacked. The log of a pull and `shoal-node doctor` say the same, because both ask here.

use std::io;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use nydus_host::{input, private, text};
use nydus_registry::Route;
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydusd_api::config::Template;
use serde::{Deserialize, Serialize};

use super::apart::Apart;
use super::manifest::{Pulled, hex};
use super::mirror::Mirror;
use super::signed::Lookup;
use super::stack::blobs_of;
use super::{MIN_REMAINING, Options, check_readable, cluster, detect, signed, within};
use crate::auth::keychain::Keychain;
use crate::hosts::saved_runtime;
use crate::layout::Layout;

/// The reason for which an image is unpacked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NotLazy {
    #[error("it is neither a Nydus nor an eStargz image, and experimental.enable_cluster_index is off")]
    Off,
    #[error("its layer sha256:{0} is no ordinary gzip layer")]
    NotGzip(String),
    #[error("less than {} MiB of downloads would be saved", MIN_REMAINING >> 20)]
    Small,
    #[error("no node has offered an index of its layer sha256:{0}")]
    NoIndex(String),
    #[error("its layer indexes are too large for the downloads that they would save")]
    LargeIndexes,
    #[error("nydusd has just failed to reach its registry")]
    Unreachable,
    #[error("its credential provider takes a service account's token, so its password cannot be renewed")]
    Unrenewable,
    #[error("{0}")]
    Failed(String),
    #[error("it is Shoal's own image, which must run without the mirror")]
    OwnImage,
    #[error("no signed index is attached to it")]
    Unsigned,
    #[error("its index is signed with the key {0:?}, which is not in image.index_keys")]
    OtherKey(String),
    #[error("the index of its layer sha256:{0} has no valid signature of a key in image.index_keys")]
    BadSignature(String),
    #[error("only a pull with its secret can look for a signed index")]
    Unasked,
    #[error(
        "the runtime handler {0:?} has a snapshotter of its own, which needs all layers in containerd's content store"
    )]
    ForeignHandler(String),
    #[error("its layers are in containerd's content store already")]
    Stored,
    #[error("its base is unpacked on this node without its compressed layers, which a lazy mount would download again")]
    DiscardedBase,
    #[error("no signed index is attached to it, and {0} has none")]
    NotIndexed(String),
    #[error("the index repository {0}: {1}")]
    IndexRepository(String, String),
    #[error("only its lower layers have an index")]
    OnlyLower,
    #[error("it has a 32-bit program, which may fail on the inode numbers of a lazy image")]
    Program32,
}

impl From<anyhow::Error> for NotLazy {
    fn from(error: anyhow::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|error| Self::Failed(text::report(&*error)))
    }
}

impl NotLazy {
    /// Whether something is broken.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(
            self,
            Self::Failed(_) | Self::IndexRepository(..) | Self::BadSignature(_)
        )
    }

    /// Returns what the owner of a pod can do.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::NotIndexed(_) => {
                "other nodes start it lazily once the indexer has reached it, for which `nydusify indexer request` \
                 waits; if they do not, your operator finds the cause in `nydusify indexer status`"
            }
            Self::Off | Self::Unsigned | Self::NotGzip(_) | Self::OtherKey(_) | Self::BadSignature(_) => {
                "ask your operator for Shoal's indexer, sign it with `nydusify index` and a key of the nodes, or convert \
                 it with `nydusify convert`"
            }
            Self::OnlyLower => {
                "before a rollout, wait for this version's index with `nydusify indexer request`, or make it with \
                 `nydusify index`"
            }
            Self::ForeignHandler(_) => "convert it with `nydusify convert`",
            Self::Program32 => "build it without such programs, or convert it with `nydusify convert`",
            Self::Unrenewable => "let the identity of the nodes read it",
            Self::NoIndex(_) => "none is needed, because the next nodes get an index from this one",
            Self::Small | Self::LargeIndexes | Self::Stored | Self::DiscardedBase | Self::OwnImage => {
                "none is needed, because lazy loading would gain nothing"
            }
            Self::Failed(_) | Self::IndexRepository(..) | Self::Unreachable | Self::Unasked => {
                "ask your operator to run `shoal-node doctor` with this image on the pod's node"
            }
        }
    }

    /// Chooses between the reason why no signed index has served, and that of the other ways.
    pub(super) fn or(self, other: Self) -> Self {
        match (&self, &other) {
            (_, Self::Off | Self::NotGzip(_)) if self != Self::Off => self,
            (Self::Off | Self::Unsigned | Self::NotIndexed(_) | Self::Small, _) => other,
            _ => self,
        }
    }

    /// Keeps the reason in the snapshot of the first unpacked layer, and so for as long as the image. Blocks.
    pub(super) fn save(&self, layout: &Layout, id: u64, manifest: &str) -> Result<()> {
        let path = layout.snapshot(id).join(file_name(manifest)?);
        private::write(&path, serde_json::to_vec(self)?).with_context(|| format!("writing {}", path.display()))
    }

    /// Returns why this node has unpacked the image with that manifest digest, if it has. Blocks.
    pub fn saved(layout: &Layout, manifest: &str) -> Result<Option<Self>> {
        let name = file_name(manifest)?;
        let snapshots = match layout.snapshots().read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            snapshots => snapshots.context("listing the snapshots")?,
        };
        for snapshot in snapshots {
            let path = snapshot?.path().join(&name);
            if path.exists() {
                let bytes =
                    input::read(&path, input::MAX_STATE).with_context(|| format!("reading {}", path.display()))?;
                // A crash may have cut it short.
                return Ok(serde_json::from_slice(&bytes).ok());
            }
        }
        Ok(None)
    }
}

fn file_name(manifest: &str) -> Result<String> {
    Ok(format!("not-lazy-{}", hex(manifest)?))
}

/// The settings of a node that decide whether a plain image is lazy.
#[derive(Debug)]
pub struct Forecaster {
    pub(crate) options: Options,
    pub(crate) layout: Layout,
    /// The `data_dir` of the node's mirror.
    pub(crate) mirror: PathBuf,
    /// nydusd's. These three open the index repository.
    pub(crate) template: PathBuf,
    pub(crate) skip_verify: bool,
    pub(crate) keychain: Keychain,
}

impl Forecaster {
    /// Returns by what a pull of a plain image would be lazy now, on a node without its layers. Without a `route`, its
    /// registry is not asked.
    pub async fn forecast(
        &self,
        route: Option<&Route>,
        image: &Reference,
        digest: &str,
        manifest: &Manifest,
    ) -> Result<&'static str, NotLazy> {
        if let Some(handler) = saved_runtime(&self.layout.hosts()).foreign_handler {
            return Err(NotLazy::ForeignHandler(handler));
        }
        let pulled = Pulled::of_manifest(digest, manifest)?;
        let by_signature = async {
            ensure!(self.options.uses_signatures(), NotLazy::Off);
            let route = route.context(NotLazy::Unasked)?;
            signed::forecast(&self.lookup(route.clone()).await?, &pulled, image).await
        };
        let unsigned = match Box::pin(by_signature).await {
            Ok(how) => return Ok(how),
            Err(unsigned) => unsigned,
        };
        self.forecast_unsigned(route, image, &pulled)
            .await
            .map_err(|other| NotLazy::from(unsigned).or(other))
    }

    /// Fails if the node has an index repository, and cannot read it.
    pub async fn check_index_repository(&self) -> Result<()> {
        match self.apart().await? {
            Some(apart) => apart.probe().await,
            None => Ok(()),
        }
    }

    async fn apart(&self) -> Result<Option<Apart>> {
        let Some(repository) = &self.options.index_repository else {
            return Ok(None);
        };
        let template = Template::load(&self.template)?;
        let options = within(signed::TRANSFER_TIMEOUT);
        let opening = async { repository.route(&template, self.skip_verify, &self.keychain, options) };
        Apart::open(repository, opening).await.map(Some)
    }

    async fn lookup(&self, route: Route) -> Result<Lookup> {
        let apart = self.apart().await?;
        Ok(Lookup::new(&self.options, self.options.keys(), route, apart))
    }

    async fn forecast_unsigned(
        &self,
        route: Option<&Route>,
        image: &Reference,
        pulled: &Pulled,
    ) -> Result<&'static str, NotLazy> {
        if let Some(route) = route.filter(|_| pulled.plain == pulled.layers.len())
            && detect::find(&self.options, route, pulled, image).await?.is_some()
        {
            return Ok("by its attached Nydus image");
        }
        let claims = cluster::find_claims(&self.options, &Mirror::at(&self.mirror), pulled, image).await?;
        let layers = cluster::indexed_layers(pulled, claims)?;
        if let Some(route) = route {
            check_readable(route, blobs_of(&layers)).await?;
        }
        Ok("by the cluster's layer indexes")
    }
}

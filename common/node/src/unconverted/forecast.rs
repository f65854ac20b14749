//! Predicts for `shoal-node doctor` whether an unconverted image would be lazy, and stores nothing.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use nydus_registry::Route;
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydusd_api::config::Template;

use super::apart::Apart;
use super::layers::blobs_of;
use super::manifest::Pulled;
use super::signed::Lookup;
use super::way::{self, Facts, Way};
use super::{NotLazy, Options, attached, check_readable, cluster, signed, within};
use crate::auth::keychain::Keychain;
use crate::hosts::saved_runtime;
use crate::labels::Content;
use crate::layout::Layout;
use crate::mirror::MirrorClient;

/// The settings of a node that decide whether an unconverted image is lazy.
#[derive(Debug)]
pub struct Forecaster {
    pub options: Options,
    pub layout: Layout,
    /// The `data_dir` of the node's mirror.
    pub mirror: PathBuf,
    /// nydusd's configuration. With the next two fields, it opens the index repository.
    pub template: PathBuf,
    pub skip_verify: bool,
    pub keychain: Keychain,
}

impl Forecaster {
    /// Returns by what a pull of an unconverted image would be lazy now, on a node without its layers. Without a `route`, its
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
        let mut facts = Facts::new(&self.options, Content::Files);
        facts.image = Ok(&pulled);
        let mut failures = Vec::new();
        loop {
            let way = way::decide(&facts, &failures)?;
            match Box::pin(self.rehearse(way, route, image, &pulled)).await {
                Ok(how) => return Ok(how),
                Err(error) => failures.push((way, error.into())),
            }
        }
    }

    /// Makes the requests with which a pull would try this way.
    async fn rehearse(
        &self,
        way: Way,
        route: Option<&Route>,
        image: &Reference,
        pulled: &Pulled,
    ) -> Result<&'static str> {
        let options = &self.options;
        match way {
            Way::Signed => {
                let route = route.context(NotLazy::Unasked)?.clone();
                let lookup = Lookup::new(options, options.keys(), route, self.apart().await?);
                signed::forecast(&lookup, pulled, image).await
            }
            Way::Attached => {
                let found = attached::find(options, route.context(NotLazy::Off)?, pulled, image).await?;
                found.map(|_| "by its attached Nydus image").context(NotLazy::Off)
            }
            Way::Cluster => {
                let claims = cluster::find_claims(&MirrorClient::at(&self.mirror), pulled, image).await?;
                let layers = cluster::indexed_layers(pulled, claims)?;
                if let Some(route) = route {
                    check_readable(route, blobs_of(&layers)).await?;
                }
                Ok("by the cluster's layer indexes")
            }
            Way::NydusData | Way::Estargz | Way::Staged => Err(NotLazy::Off.into()),
        }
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
}

//! Begins a pull's requests while containerd still reads the image's configuration: the search for an artifact or the
//! probe of a Nydus image's blobs, and the cluster's profile.
//!
//! The mirror announces each manifest that it gives to containerd. That is a round trip before the first Prepare, and
//! several if the registry wants a token.

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use nydus_control::socket::layers::Announcement;
use nydus_control::socket::providers::RETRY_PAUSE;
use nydus_host::text;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::mirror::MirrorClient;
use nydus_node::unconverted::manifest::Pulled;
use nydus_node::unconverted::{MIN_REMAINING, READ_TIMEOUT, within};
use nydus_registry::image::Manifest;
use nydus_registry::registry::Reference;
use nydusd_api::profiles::Profiles;

use crate::blocking;
use crate::daemons::Routes;
use crate::meta::Meta;
use crate::snapshots::readability::Probes;
use crate::snapshots::skipped::SkippedLayers;
use crate::snapshots::skipped::lookups::Lookups;

pub(in crate::snapshots) struct Ahead {
    lookups: Arc<Lookups>,
    probes: Arc<Probes>,
    mirror: MirrorClient,
    meta: Arc<Meta>,
    routes: Arc<Routes>,
}

impl Ahead {
    pub(in crate::snapshots) fn start(skipped: &SkippedLayers, meta: Arc<Meta>, probes: Arc<Probes>) {
        let own = Self {
            lookups: skipped.lookups.clone(),
            probes,
            mirror: skipped.mirror.clone(),
            meta,
            routes: skipped.daemons.routes().clone(),
        };
        jobs::spawn(Arc::new(own).keep_looking());
    }

    async fn keep_looking(self: Arc<Self>) {
        loop {
            match jobs::idle(self.mirror.next_pull()).await {
                Ok(Some(pull)) => {
                    let this = self.clone();
                    jobs::spawn(async move {
                        // The first Prepare and the mount ask again, and report what fails.
                        if let Err(error) = this.look_ahead(pull).await {
                            tracing::debug!(error = text::report(&*error), "cannot look ahead of a pull");
                        }
                    });
                }
                Ok(None) => {}
                Err(error) => {
                    // A node need not have a mirror.
                    tracing::trace!(error = text::report(&*error), "the mirror announces no pull");
                    jobs::idle(tokio::time::sleep(RETRY_PAUSE)).await;
                }
            }
        }
    }

    async fn look_ahead(&self, pull: Announcement) -> Result<()> {
        let image: Reference = pull.image.parse()?;
        let manifest: Manifest = serde_json::from_str(&pull.manifest)?;
        let mut labels = Labels::from([
            (labels::IMAGE_REF.to_owned(), pull.image),
            (labels::MANIFEST_DIGEST.to_owned(), image.target().to_owned()),
        ]);
        // The registry has just given containerd the manifest for it.
        if let Some(offered) = self.routes.keychain().offered_for(&image) {
            labels.insert(labels::PULL_USER.to_owned(), offered.user);
            labels.insert(labels::PULL_SECRET.to_owned(), offered.secret);
        }
        if pull.is_converted {
            self.probes.begin_early(&image, &labels, &manifest.layers);
        } else if self.lookups.options.uses_signatures() {
            let pulled = Pulled::of_manifest(image.target(), &manifest)?;
            if self.lacks_much_of(&pulled)? {
                self.lookups.search_early(&labels, pulled);
            }
        }
        self.learn_profile(&image, &labels).await
    }

    /// Whether a pull would be lazy with an artifact, as far as the layers on this node tell.
    fn lacks_much_of(&self, pulled: &Pulled) -> Result<bool> {
        let held = HashSet::<String>::from_iter(self.meta.summarize(|snapshot| snapshot.layer.clone())?);
        let missing = pulled.layers.iter().filter(|layer| !held.contains(&layer.digest));
        Ok(missing.fold(0, |sum, layer| layer.size.saturating_add(sum)) >= MIN_REMAINING)
    }

    /// Puts the cluster's profile where nydusd finds it at the mount.
    async fn learn_profile(&self, image: &Reference, labels: &Labels) -> Result<()> {
        let profile = self.mirror.profile(&image.name()).await?;
        if profile.is_empty() {
            return Ok(());
        }
        let repository = self.routes.route_for_pull(labels, within(READ_TIMEOUT)).await?.place();
        let cache = self.routes.cache_dir().to_owned();
        let runs = nydus_rafs::profile::decode(&profile).context("the profile is invalid")?;
        blocking::run(move || Ok(Profiles::below(&cache).save_shared(&repository, &runs)?)).await
    }
}

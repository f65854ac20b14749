//! Looks for an image's artifact and its cluster's profile while containerd still reads its configuration.
//!
//! The mirror announces each manifest that it gives to containerd. That is a round trip before the first Prepare, and
//! several if the registry wants a token.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::Result;
use nydus_control::socket::plain::Announcement;
use nydus_control::socket::providers::RETRY_PAUSE;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_registry::registry::Reference;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::lookups::Lookups;
use super::manifest::Pulled;
use super::mirror::Mirror;
use super::signed::Artifact;
use super::{MIN_REMAINING, READ_TIMEOUT, within};
use crate::daemons::Daemons;
use crate::labels::{self, Labels, PullSecret};
use crate::meta::Meta;
use crate::{blocking, jobs};

/// A search that has begun before its pull's first Prepare.
pub(super) type Search = JoinHandle<Result<Artifact>>;

/// The repository, the manifest's digest, and the pull's secret: a registry may hide an artifact from another caller.
type SearchKey = (String, String, Option<PullSecret>);

/// Each search with the time when it began. That of a pull which has reached its first Prepare is `None`.
type Searches = HashMap<SearchKey, (Instant, Option<Search>)>;

#[derive(Debug)]
pub(super) struct Ahead {
    lookups: Arc<Lookups>,
    mirror: Mirror,
    meta: Arc<Meta>,
    daemons: Daemons,
    searches: Mutex<Searches>,
}

impl Ahead {
    pub(super) fn start(lookups: Arc<Lookups>, mirror: Mirror, meta: Arc<Meta>, daemons: Daemons) -> Arc<Self> {
        let own = Arc::new(Self {
            lookups,
            mirror,
            meta,
            daemons,
            searches: Mutex::default(),
        });
        jobs::spawn(own.clone().keep_looking());
        own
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
        let pulled = Pulled::of_manifest(image.target(), &serde_json::from_str(&pull.manifest)?)?;
        let mut labels = Labels::from([(labels::IMAGE_REF.to_owned(), pull.image)]);
        // The registry has just given containerd the manifest for it.
        if let Some(offered) = self.daemons.routes().keychain().offered_for(&image) {
            labels.insert(labels::PULL_USER.to_owned(), offered.user);
            labels.insert(labels::PULL_SECRET.to_owned(), offered.secret);
        }
        if self.lookups.options.uses_signatures() && !pull.is_converted && self.lacks_much_of(&pulled)? {
            self.begin_search(&image, labels.clone(), pulled)?;
        }
        self.learn_profile(&image, &labels).await
    }

    /// Whether a pull would be lazy with an artifact, as far as the layers on this node tell.
    fn lacks_much_of(&self, pulled: &Pulled) -> Result<bool> {
        let held = HashSet::<String>::from_iter(self.meta.summarize(|snapshot| snapshot.layer.clone())?);
        let missing = pulled.layers.iter().filter(|layer| !held.contains(&layer.digest));
        Ok(missing.fold(0, |sum, layer| layer.size.saturating_add(sum)) >= MIN_REMAINING)
    }

    fn begin_search(&self, image: &Reference, labels: Labels, pulled: Pulled) -> Result<()> {
        let key = self.search_key(image, &labels, &pulled)?;
        let lookups = self.lookups.clone();
        let search = async move {
            let lookup = lookups.for_pull(&labels).await?;
            Box::pin(lookup.find_artifact(&pulled)).await
        };
        let begin = || (Instant::now(), Some(jobs::spawn(search)));
        self.recent_searches().entry(key).or_insert_with(begin);
        Ok(())
    }

    /// Returns the search for a pull's artifact, if one has begun. None begins for it later.
    pub(super) fn take_search(&self, image: &Reference, labels: &Labels, pulled: &Pulled) -> Result<Option<Search>> {
        let key = self.search_key(image, labels, pulled)?;
        let taken = self.recent_searches().insert(key, (Instant::now(), None));
        Ok(taken.and_then(|(_, search)| search))
    }

    /// Forgets those that are so old that an artifact may have been pushed since.
    fn recent_searches(&self) -> MutexGuard<'_, Searches> {
        let mut searches = lock(&self.searches);
        searches.retain(|_, (began, _)| began.elapsed() < READ_TIMEOUT);
        searches
    }

    fn search_key(&self, image: &Reference, labels: &Labels, pulled: &Pulled) -> Result<SearchKey> {
        let of_kubelet = || self.daemons.routes().keychain().find_for_pull(image);
        let secret = labels::parse(labels)?.secret.or_else(of_kubelet);
        Ok((image.name(), pulled.digest.clone(), secret))
    }

    /// Puts the cluster's profile where nydusd finds it at the mount.
    async fn learn_profile(&self, image: &Reference, labels: &Labels) -> Result<()> {
        let profile = self.mirror.profile(&image.name()).await?;
        if profile.is_empty() {
            return Ok(());
        }
        let route = self.daemons.routes().route_for_pull(labels, within(READ_TIMEOUT));
        let repository = route.await?.place();
        let cache = self.daemons.routes().cache_dir().to_owned();
        blocking::run(move || Ok(nydusd::save_shared_profile(&cache, &repository, &profile)?)).await
    }
}

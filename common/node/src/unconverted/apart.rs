//! Reads the artifact of an image from the index repository.
//!
//! Any manifest can name any layer, and the index repository asks nobody's right to it. So an index from there counts
//! only once the image's own registry has granted the pull each layer.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, anyhow};
use nydus_host::text;
use nydus_registry::Route;
use nydus_registry::signed_index::{PublicKey, tag};
use tokio::time::{Instant, timeout, timeout_at};

use super::layers::{Layer, smallest_first};
use super::manifest::Pulled;
use super::signed::{MAX_TAGS, Signed, first_signed};
use super::{NotLazy, READ_TIMEOUT, check_readable};
use crate::index_repository::IndexRepository;

/// Each so many bytes of indexes that have arrived earn another second. Indexes have a few percent of their layers'
/// size, so at a lower rate the layers would arrive first.
const MIN_RATE: u64 = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// One pull's use of the index repository.
#[derive(Debug)]
pub struct Apart {
    name: String,
    pub route: Route,
    /// When the pull stops waiting for the repository, unless indexes keep arriving.
    pub deadline: Instant,
}

impl Apart {
    pub async fn open(repository: &IndexRepository, route: impl Future<Output = Result<Route>>) -> Result<Self> {
        Ok(Self {
            deadline: Instant::now() + READ_TIMEOUT,
            name: repository.reference.name(),
            route: route.await?,
        })
    }

    pub async fn find(&self, keys: &[PublicKey], pulled: &Pulled) -> Result<Signed> {
        let tags = Vec::from_iter(keys.iter().take(MAX_TAGS).map(|key| tag(&pulled.digest, &key.id())));
        let absent = NotLazy::NotIndexed(self.name.clone());
        let found = timeout_at(self.deadline, first_signed(&tags, absent, keys, &self.route, pulled)).await;
        let signed = found.map_err(|_| self.too_slow())?.map_err(|error| self.blame(error))?;
        Ok(signed.apart())
    }

    /// Fails unless the repository says in time whether it has a tag.
    pub async fn probe(&self) -> Result<()> {
        let ask = async { Ok(self.route.signed_index("probe.index").await.map(drop)?) };
        self.transfer(ask, &[]).await
    }

    /// Waits for a transfer from the repository while its `files` grow fast enough.
    pub async fn transfer(&self, work: impl Future<Output = Result<()>>, files: &[PathBuf]) -> Result<()> {
        let mut work = pin!(work);
        loop {
            if let Ok(outcome) = timeout(PROGRESS_INTERVAL, &mut work).await {
                return outcome.map_err(|error| self.blame(error));
            }
            let sizes = files.iter().filter_map(|file| file.metadata().ok());
            let received: u64 = sizes.map(|file| file.len()).sum();
            if Instant::now() >= self.deadline + Duration::from_secs(received / MIN_RATE) {
                return Err(self.too_slow());
            }
        }
    }

    /// Fails unless the registry of `image` grants each layer, and this repository has their recompressed chunks.
    pub async fn check(&self, image: &Route, layers: &[Layer]) -> Result<()> {
        let originals = smallest_first(layers, |layer| Some(&layer.digest));
        let chunks = smallest_first(layers, |layer| layer.chunks.as_ref());
        let has_chunks = self.transfer(check_readable(&self.route, chunks), &[]);
        tokio::try_join!(check_readable(image, originals), has_chunks).map(drop)
    }

    fn too_slow(&self) -> anyhow::Error {
        self.blame(anyhow!("it has kept the pull waiting for {READ_TIMEOUT:?}"))
    }

    /// Makes it text, so that a timeout does not count against the image's registry.
    fn blame(&self, error: anyhow::Error) -> anyhow::Error {
        if error.is::<NotLazy>() {
            return error;
        }
        NotLazy::IndexRepository(self.name.clone(), text::report(&*error)).into()
    }
}

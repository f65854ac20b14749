//! The loops of the container that has the key. Each does one request, or one image, at a time.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nydus_host::sync::lock;
use nydus_host::{private, text};
use nydus_registry::registry::{Reference, is_denial};
use nydus_registry::signed_index::SigningKey;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::catalog::Outcome;
use super::cluster::Cluster;
use super::following::Following;
use super::records::{Record, Records, repository_id};
use super::registries::Registries;
use super::report::{self, Knowledge};
use super::repository::{self, Ability, Held};
use super::{HOUR, MINUTE, Settings, Time, now};
use crate::nydusify::index::Publisher;
use crate::nydusify::index::privacy::Withheld;
use crate::nydusify::index::sandbox::Sandbox;
use crate::nydusify::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use crate::nydusify::transfer::location::{Location, registry_error};
use crate::nydusify::transfer::progress::Progress;
use crate::nydusify::transfer::referrers::Repository;

/// The pause between two surveys is [`SURVEY_REST`] times as long as a survey takes, from this up to the timeout.
const SURVEY_PAUSE: Duration = Duration::from_secs(10);
const SURVEY_REST: u32 = 30;
const SURVEY_TIMEOUT: Duration = Duration::from_secs(600);
/// Between two steps of a loop, and when it has nothing to do.
pub(super) const STEP_PAUSE: Duration = Duration::from_millis(200);
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// After this long, an image that is withheld from a public repository is tried again. It may be public itself by then.
const WITHHELD_PAUSE: u64 = 10 * MINUTE;
/// So long an index waits for room in the repository. Then other images, which may be smaller, have a turn.
const ROOM_WAIT: u64 = 10 * MINUTE;
/// Records are saved this often. Those of a restart may be as old.
const SAVE_INTERVAL: u64 = 5 * MINUTE;
/// Docker Hub allows an address 100 anonymous pulls in six hours. Each of two loops reads so many images in that time.
const HUB_READS: usize = 10;
const HUB_WINDOW: u64 = 6 * HOUR;
/// Earlier images of a repository whose indexes a new one can reuse.
const RELATED: usize = 3;
/// The environment of Shoal's own image.
const OWN_PATH: &str = "PATH=/opt/shoal/bin";

/// Says that a step has failed for a reason that is not the image's, and when to try again.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Postponed(String, Time);

/// Some registries say this of what they refuse.
#[derive(Debug, thiserror::Error)]
#[error("its registry does not have it")]
struct Absent;

/// The times of a loop's last reads from Docker Hub.
#[derive(Default)]
struct HubReads(VecDeque<Time>);

impl HubReads {
    fn take(&mut self, now: Time) -> Result<(), Postponed> {
        self.0.retain(|time| time + HUB_WINDOW > now);
        if let Some(oldest) = self.0.front().filter(|_| self.0.len() >= HUB_READS) {
            let reason =
                "Docker Hub's anonymous pulls are left to the nodes: add an account for docker.io to the Secret";
            return Err(Postponed(reason.to_owned(), oldest + HUB_WINDOW));
        }
        self.0.push_back(now);
        Ok(())
    }
}

pub(super) struct Signer<'s> {
    pub(super) settings: &'s Settings,
    progress: &'s Progress,
    pub(super) cluster: Cluster,
    key: SigningKey,
    pub(super) registries: Registries<'s>,
    sandbox: Arc<Sandbox>,
    knowledge: Arc<Mutex<Knowledge>>,
    pub(super) following: Mutex<Following>,
    /// Has the index repository examined.
    pub(super) doubt: Notify,
}

/// Runs the indexer. Returns only with an error.
///
/// # Errors
///
/// If it cannot get its key, or cannot listen.
pub async fn run(settings: &Settings, progress: &Progress) -> Result<()> {
    let follow = settings.follow.iter().map(|name| Reference::of_repository(name));
    let follow: Vec<Reference> = follow.collect::<Result<_, _>>().context("indexer.follow")?;
    let grace = settings.prune_after.as_deref().map(humantime::parse_duration);
    let grace = grace.transpose().context("indexer.pruneAfter")?;
    // A restarted container finds the files of the last one.
    let work_dir = &settings.work_dir;
    let cleared = work_dir.exists().then(|| std::fs::remove_dir_all(work_dir)).transpose();
    let created = cleared.and_then(|_| private::create_dir(work_dir));
    created.with_context(|| format!("preparing {}", work_dir.display()))?;

    let cluster = Cluster::connect(&settings.name, None).await?;
    let key = cluster.key().await?;
    let knowledge = Knowledge {
        catalog: Default::default(),
        records: cluster.load(now()).await?,
        platforms: Vec::new(),
        troubles: [(Ability::Access, repository::UNEXAMINED)].into(),
    };
    let signer = Signer {
        settings,
        progress,
        cluster,
        key,
        registries: Registries::new(settings),
        // A quarter is left for the indexes and the bootstrap.
        sandbox: Arc::new(Sandbox::new(settings.sockets.clone(), settings.disk.0 / 4 * 3)),
        knowledge: Arc::new(Mutex::new(knowledge)),
        following: Mutex::default(),
        doubt: Notify::new(),
    };

    signer.registries.renew();
    let key_id = signer.key.public().id();
    tracing::info!(
        key = key_id,
        repository = settings.repository.name(),
        "the indexer runs"
    );
    let loops = async {
        tokio::join!(
            signer.keep_surveying(),
            signer.keep_following(&follow),
            signer.keep_answering(),
            Box::pin(signer.keep_examining()),
            Box::pin(signer.keep_pruning(grace)),
            signer.keep_reporting(),
            signer.keep_checking(),
            Box::pin(signer.keep_building()),
            signer.keep_profiling(),
        );
        Ok(())
    };
    tokio::try_join!(loops, report::serve(settings, signer.knowledge.clone(), key_id)).map(drop)
}

/// Logs the outcome of a repeated step if it is another failure than the last.
pub(super) fn report_change(last: &mut String, what: &str, outcome: Result<()>) {
    let failure = outcome.err().map(|error| text::report(&*error)).unwrap_or_default();
    if !failure.is_empty() && failure != *last {
        tracing::warn!(reason = failure, "cannot {what}");
    }
    *last = failure;
}

impl Signer<'_> {
    pub(super) fn knowledge(&self) -> MutexGuard<'_, Knowledge> {
        lock(&self.knowledge)
    }

    async fn keep_surveying(&self) {
        let [mut of_survey, mut of_save] = [String::new(), String::new()];
        let mut saved = 0;
        loop {
            let began = Instant::now();
            let surveyed = timeout(SURVEY_TIMEOUT, self.survey()).await;
            report_change(
                &mut of_survey,
                "survey the cluster",
                surveyed.context("no answer").flatten(),
            );
            let pause = (began.elapsed() * SURVEY_REST).clamp(SURVEY_PAUSE, SURVEY_TIMEOUT);

            if now() >= saved + SAVE_INTERVAL {
                saved = now();
                let records: Records = self.knowledge().records.clone();
                report_change(&mut of_save, "save the records", self.cluster.save(&records).await);
            }
            sleep(pause).await;
        }
    }

    async fn survey(&self) -> Result<()> {
        self.cluster.publish(self.key.public()).await?;
        let mut survey = self.cluster.survey().await?;
        lock(&self.following).extend(&mut survey, self.settings.repository.registry());
        survey.platforms.extend(self.settings.platforms.iter().cloned());

        let now = now();
        let mut knowledge = self.knowledge();
        let Knowledge {
            catalog,
            records,
            platforms,
            ..
        } = &mut *knowledge;
        // A platform stays when its last node goes, as in a pool that scales to zero.
        survey.platforms.extend(platforms.iter().cloned());
        let has_new_platform = survey.platforms.len() > platforms.len();
        *platforms = Vec::from_iter(survey.platforms);
        if has_new_platform {
            catalog.check_all_again();
        }
        if self.registries.renew() {
            catalog.retry_refusals();
            self.doubt.notify_one();
        }

        let left_out = catalog.update(survey.images, now);
        let named = catalog
            .entries
            .values()
            .flat_map(|entry| entry.digest.iter().chain(&entry.demand.running));
        for digest in named.chain(&survey.held) {
            records.mark_used(digest, now);
        }
        ensure!(
            left_out == 0,
            "it names too many images, and those with the fewest pods are left out"
        );
        Ok(())
    }

    async fn keep_checking(&self) {
        let mut reads = HubReads::default();
        loop {
            sleep(STEP_PAUSE).await;
            let next = self.knowledge().catalog.next_to_check(now());
            let Some(name) = next else { continue };
            let outcome = timeout(CHECK_TIMEOUT, self.check(&name, &mut reads)).await;
            let late = || Err(self.pause(&name, format!("no answer within {CHECK_TIMEOUT:?}"), MINUTE));
            self.settle(&name, outcome.unwrap_or_else(|_| late()));
        }
    }

    /// Resolves a name, and finds out whether its image needs an index.
    async fn check(&self, name: &str, reads: &mut HubReads) -> Result<Outcome> {
        let image: Reference = name.parse()?;
        let digest = self.resolve(&image, reads).await?;
        let source = self.registries.of_image(&image)?;
        self.knowledge().catalog.set_digest(name, &digest);

        let platforms = self.knowledge().platforms.clone();
        let known = self.knowledge().records.get(&digest).cloned();
        let record = match known.filter(|record| platforms.iter().all(|one| record.platforms.contains(one))) {
            Some(record) => record,
            None => {
                let found = self.read(&image, &source, &digest, reads).await?;
                describe(&image, &source, &found, platforms).await?
            }
        };
        let last_used = now();
        self.knowledge().records.insert(
            digest,
            Record {
                last_used,
                ..record.clone()
            },
        );

        if let Some(reason) = record.unfit {
            return Ok(Outcome::Unfit(reason));
        }
        let min_size = self.settings.min_size;
        if record.size < min_size.0 {
            return Ok(Outcome::Unfit(format!(
                "it is smaller than {min_size}, and needs no index"
            )));
        }
        let indexes = self.registries.of_indexes().map_err(|error| self.hold(&error))?;
        let publisher = self.publisher(&image, &indexes, &source)?;
        for manifest in &record.manifests {
            if !publisher.has(manifest).await.map_err(|error| self.hold(&error))? {
                return Ok(Outcome::Missing);
            }
        }
        Ok(Outcome::Found)
    }

    /// Returns the digest that the image's repository has for its name. Registries do not count a HEAD as a pull.
    async fn resolve(&self, image: &Reference, reads: &mut HubReads) -> Result<String> {
        let ask = async |source: &Location| Repository::of(source)?.digest_of(image.target()).await;
        let stated = self.registries.find(image, ask).await;
        let stated = stated.map_err(|error| self.explain(image, error))?.ok_or(Absent)?;
        if let Some(digest) = image.digest().map(str::to_owned).or(stated) {
            return Ok(digest);
        }
        self.count_read(image, reads)?;
        Ok(fetch::document(&self.registries.of_image(image)?, image.target())
            .await?
            .digest)
    }

    /// Reads the manifests of the cluster's platforms.
    async fn read(
        &self,
        image: &Reference,
        source: &Location,
        digest: &str,
        reads: &mut HubReads,
    ) -> Result<Vec<FetchedManifest>> {
        self.count_read(image, reads)?;
        let platforms = self.knowledge().platforms.clone();
        let read = async {
            let document = fetch::document(source, digest).await?;
            let mut wanted = Vec::new();
            for platform in &platforms {
                wanted.push(platform.parse().context("indexer.platforms")?);
            }
            if document.is_index() {
                let index = fetch::parse_index(&document.bytes)?;
                let offered = wanted.iter().filter(|one| {
                    let only = PlatformFilter::Platforms(vec![Clone::clone(*one)]);
                    only.choose(&index, NydusImages::Exclude).is_ok()
                });
                // If it seems to have none, the selection looks closer, or says what it has.
                let offered = Vec::from_iter(offered.cloned());
                wanted = if offered.is_empty() { wanted } else { offered };
            }
            let wanted = PlatformFilter::Platforms(wanted);
            anyhow::Ok(fetch::select(source, document, &wanted, NydusImages::Exclude).await?.0)
        };
        read.await.map_err(|error| self.explain(image, error))
    }

    fn count_read(&self, image: &Reference, reads: &mut HubReads) -> Result<(), Postponed> {
        if self.registries.shares_quota(image) {
            reads.take(now())?;
        }
        Ok(())
    }

    async fn keep_building(&self) {
        let mut reads = HubReads::default();
        loop {
            sleep(STEP_PAUSE).await;
            let next = self.knowledge().catalog.next_to_build(now());
            let Some((name, digest)) = next else { continue };
            let outcome = self.build(&name, &digest, &mut reads).await;
            // The tag may have moved meanwhile.
            let current = self
                .knowledge()
                .catalog
                .entries
                .get(&name)
                .and_then(|entry| entry.digest.clone());
            if current == Some(digest) {
                self.settle(&name, outcome);
            }
        }
    }

    async fn build(&self, name: &str, digest: &str, reads: &mut HubReads) -> Result<Outcome> {
        if let Some(advice) = self.knowledge().troubles.get(&Ability::Access) {
            return Err(Held(advice, now() + 1).into());
        }
        let sandbox = self.sandbox.clone();
        let connected = tokio::task::spawn_blocking(move || sandbox.connect()).await?;
        connected.map_err(|error| Postponed(text::report(&*error), now()))?;

        let image: Reference = name.parse()?;
        let source = self.registries.of_image(&image)?;
        let indexes = self.registries.of_indexes().map_err(|error| self.hold(&error))?;
        // To build the index again for each try would keep a core busy.
        let first_refusal = OnceLock::new();
        let wait_for_room = |error: &anyhow::Error| {
            if repository::advice(error) != repository::FULL || now() >= first_refusal.get_or_init(now) + ROOM_WAIT {
                return None;
            }
            self.note(Ability::Push, Some((repository::FULL, text::report(&**error))));
            Some(repository::RETRY)
        };
        let publisher = self
            .publisher(&image, &indexes, &source)?
            .with_sandbox(self.sandbox.clone(), &wait_for_room);
        // Each push asks again. This spares a withheld image the reads that its registry counts as pulls.
        publisher
            .admit(digest, &[])
            .await
            .map_err(|error| self.not_admitted(&error))?;
        // Only within a repository, whose readers may read all its layers.
        let repository = repository_id(&image.name());
        let related = Vec::from_iter(
            self.knowledge()
                .records
                .related(digest, &repository)
                .into_iter()
                .take(RELATED)
                .cloned(),
        );
        let earlier = Vec::from_iter(related.iter().flat_map(|record| &record.manifests));
        for manifest in &earlier {
            publisher.reuse(manifest).await.map_err(|error| self.hold(&error))?;
        }

        let began = Instant::now();
        for found in self.read(&image, &source, digest, reads).await? {
            if publisher
                .has(&found.descriptor.digest)
                .await
                .map_err(|error| self.hold(&error))?
            {
                continue;
            }
            let config = fetch::config(&source, &found.manifest.config).await?;
            let scratch = tempfile::tempdir_in(&self.settings.work_dir).context("writing to the work directory")?;
            let inherit = async || {
                let architecture = config["architecture"].as_str().unwrap_or_default();
                let inherited = publisher.inherited_profile(&earlier, architecture).await;
                Ok(inherited.unwrap_or_else(|error| {
                    tracing::warn!(
                        image = name,
                        "it gets no startup profile of an earlier version: {error:#}"
                    );
                    None
                }))
            };
            let indexed = publisher.index(&found, &config, scratch.path(), inherit).await;
            match indexed {
                Ok(_) => self.note(Ability::Push, None),
                Err(error) if error.is::<Withheld>() => return Err(self.not_admitted(&error)),
                Err(error) => {
                    let held = self.hold(&error);
                    if !repository::refuses_all(&error) {
                        return Err(advise(error));
                    }
                    self.note(Ability::Push, Some((held.0, text::report(&*error))));
                    return Err(held.into());
                }
            }
        }
        tracing::info!(image = name, took = ?began.elapsed(), "indexed");
        Ok(Outcome::Built)
    }

    pub(super) fn publisher<'p>(
        &'p self,
        image: &Reference,
        indexes: &'p Location,
        source: &'p Location,
    ) -> Result<Publisher<'p>> {
        let publisher = Publisher::new(&self.settings.repository, indexes, &self.key, self.progress)?;
        Ok(publisher
            .for_images_of(image, source)
            .on_node(&self.settings.mirror_dir, self.registries.of_indexes_for_pods()?)
            .allowing_public(self.settings.allow_public))
    }

    fn settle(&self, name: &str, outcome: Result<Outcome>) {
        let outcome = outcome.unwrap_or_else(|error| self.classify(name, &error));
        if let Some(reason) = self.knowledge().catalog.settle(name, outcome, now()) {
            tracing::warn!(image = name, reason, "cannot check or index an image");
        }
    }

    fn classify(&self, name: &str, error: &anyhow::Error) -> Outcome {
        let reason = text::report(&**error);
        if let Some(Postponed(_, until)) = error.downcast_ref() {
            return Outcome::Postponed(reason, *until);
        }
        if let Some(Held(_, until)) = error.downcast_ref() {
            return Outcome::Held(reason, *until);
        }
        let is_denied = registry_error(error).is_some_and(is_denial);
        if !is_denied && !error.is::<Absent>() {
            return Outcome::Failed(reason);
        }
        let is_meant = |image: Reference| {
            self.registries.has_account(&image)
                || self.knowledge().records.has_repository(&repository_id(&image.name()))
        };
        let is_expected = !is_denied || !name.parse().is_ok_and(is_meant);
        Outcome::Denied { reason, is_expected }
    }

    fn not_admitted(&self, error: &anyhow::Error) -> anyhow::Error {
        let pause = match error.downcast_ref() {
            Some(Withheld::Public(_) | Withheld::OpenToPods(_)) => WITHHELD_PAUSE,
            Some(Withheld::Unproved(..)) => repository::RETRY.as_secs(),
            None => return self.hold(error).into(),
        };
        // The examination has the image tried again as soon as the repository is private.
        if !self.knowledge().troubles.contains_key(&Ability::Privacy) {
            self.doubt.notify_one();
        }
        Postponed(text::report(&**error), now() + pause).into()
    }

    /// Tells the failures of an image's registry from those of the image.
    pub(super) fn explain(&self, image: &Reference, error: anyhow::Error) -> anyhow::Error {
        let wait = match registry_error(&error) {
            Some(cause) if cause.status().is_some_and(|status| status == 429) => HOUR,
            Some(cause) if cause.is_transient() => MINUTE,
            _ => return advise(error),
        };
        self.pause(&image.to_string(), text::report(&*error), wait)
    }

    /// Leaves the registry of an image alone for a while.
    fn pause(&self, image: &str, reason: String, seconds: u64) -> anyhow::Error {
        let until = now() + seconds;
        let registry = image.split('/').next().unwrap_or_default();
        self.knowledge().catalog.pause(registry, until);
        Postponed(reason, until).into()
    }
}

fn advise(error: anyhow::Error) -> anyhow::Error {
    if !registry_error(&error).is_some_and(is_denial) {
        return error;
    }
    error.context("neither indexer.secret nor the node's identity may read it, or its repository does not exist")
}

/// Returns the record of an image with these manifests.
async fn describe(
    image: &Reference,
    source: &Location,
    found: &[FetchedManifest],
    platforms: Vec<String>,
) -> Result<Record> {
    let first = found.first().context("it has no image")?;
    let config = fetch::config(source, &first.manifest.config).await?;
    let unfit = if found.iter().any(fetch::is_nydus) {
        Some("it is a Nydus image, and needs no index")
    } else if config["config"]["Env"]
        .as_array()
        .is_some_and(|all| all.contains(&OWN_PATH.into()))
    {
        Some("it is Shoal's own image, which is never lazy")
    } else if !config["rootfs"].is_object() || config["os"].as_str().is_some_and(|os| !["", "linux"].contains(&os)) {
        Some("it is no container image for Linux")
    } else {
        None
    };
    let size_of = |one: &FetchedManifest| {
        one.manifest
            .layers
            .iter()
            .map(|layer| layer.size)
            .fold(0, u64::saturating_add)
    };
    // An image without an index has its platform only in its configuration.
    let architecture_of = |one: &FetchedManifest| match &one.descriptor.platform {
        Some(platform) => platform.architecture.clone(),
        None => config["architecture"].as_str().unwrap_or_default().to_owned(),
    };
    Ok(Record {
        repository: repository_id(&image.name()),
        platforms,
        manifests: found.iter().map(|one| one.descriptor.digest.clone()).collect(),
        architectures: found.iter().map(architecture_of).collect(),
        size: found.iter().map(size_of).max().unwrap_or(0),
        unfit: unfit.map(str::to_owned),
        first_used: now(),
        last_used: now(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_of_docker_hub_are_spread() {
        let mut reads = HubReads::default();
        let granted = (0..HUB_WINDOW * 3).filter(|now| reads.take(*now).is_ok()).count();
        assert_eq!(granted, 3 * HUB_READS);
    }
}

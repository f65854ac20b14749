//! What a caller needs to begin a pull during an outage: the repository's challenge, and grants for what anonymous
//! tokens may read.
//!
//! containerd begins each pull without Authorization and then brings a new token, which has no grant. A token does not
//! tell whether it is anonymous, so the mirror gets one itself and repeats with HEAD, in the background, what callers
//! were allowed to read.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_registry::registry::head::length;
use nydus_scheduler::port::Caller;
use nydus_scheduler::{Access, Authorization, Object};

use super::failure::Failure;
use super::public::PublicRecords;
use super::request::{ParsedRequest, Target};
use crate::origin::error::UpstreamError;
use crate::origin::split_hash;
use crate::services::Services;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::transfer::context::FetchContext;
use crate::upstream::refusal::Revocation;
use crate::upstream::{Anonymous, Upstreams};

/// Holds the grants of anonymous tokens; no hash of a token or mark equals it. They count only during an outage: unlike
/// a public grant, they do not mean that the registry can be read without a token.
pub(super) const ANONYMOUS_TOKEN: Caller = Some([0xff; 32]);
/// Beyond this many repositories, the one with the oldest challenge is dropped.
const MAX_REPOSITORIES: usize = 4096;
/// Maximum number of waiting probes per repository.
const MAX_PROBES: usize = 256;
/// How long a repository is not probed after a refusal.
const AFTER_REFUSAL: Duration = Duration::from_secs(300);
/// The same after any other failure.
const AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The repositories that have challenged a request for a manifest, by origin.
#[derive(Debug, Default)]
struct Repositories(Lru<String, Repository, MAX_REPOSITORIES>);

#[derive(Debug)]
struct Repository {
    challenges: Vec<HeaderValue>,
    /// The host that they are from.
    challenger: Option<HeaderValue>,
    /// None until a tag was resolved with a token.
    probes: Option<Probes>,
}

#[derive(Debug, Default)]
struct Probes {
    waiting: BTreeSet<Access>,
    paused_until: Option<Instant>,
    /// Held by the running probe. True if the last probe of a tag succeeded; nothing else is probed otherwise.
    turn: Arc<tokio::sync::Mutex<bool>>,
}

impl Repositories {
    fn note(&mut self, origin: String, challenges: &[HeaderValue], challenger: Option<HeaderValue>) {
        let probes = self.0.remove(&origin).and_then(|known| known.probes);
        let repository = Repository {
            challenges: challenges.to_vec(),
            challenger,
            probes,
        };
        self.0.insert(origin, repository);
    }

    fn probes(&mut self, access: &Access) -> Option<&mut Probes> {
        self.0.peek_mut(split_hash(&access.origin).0)?.probes.as_mut()
    }
}

impl Probes {
    fn is_paused(&self) -> bool {
        self.paused_until.is_some_and(|until| Instant::now() < until)
    }
}

pub(super) fn is_bearer(authorization: Option<&HeaderValue>) -> bool {
    let scheme = authorization.and_then(|value| value.as_bytes().get(..7));
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer "))
}

/// Learns while a registry answers what callers need once it is down.
#[derive(Debug)]
pub(crate) struct Outages {
    driver: Arc<Driver>,
    upstreams: Arc<Upstreams>,
    records: Arc<PublicRecords>,
    tasks: Tasks,
    repositories: Mutex<Repositories>,
}

impl Outages {
    pub(crate) fn new(services: &Services, records: &Arc<PublicRecords>) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            upstreams: services.upstreams.clone(),
            records: records.clone(),
            tasks: services.tasks.clone(),
            repositories: Mutex::default(),
        })
    }

    /// Remembers the challenge to a request for a manifest without Authorization, and repeats it in place of an
    /// outage's error. containerd begins each pull with such a request, and needs the challenge to go on.
    pub(super) fn challenge_in_outage(&self, parsed: &ParsedRequest, failure: Failure) -> Failure {
        let (Some(registry), None, Target::Tag { repo, .. } | Target::Manifest { repo, .. }) =
            (&parsed.registry, &parsed.authorization, &parsed.target)
        else {
            return failure;
        };
        let (Failure::Upstream(error) | Failure::Unchecked(error)) = &failure else {
            return failure;
        };

        let origin = format!("{registry}/{repo}");
        let challenger = self.upstreams.challenger_name(registry, repo);
        let mut repositories = lock(&self.repositories);
        match &**error {
            UpstreamError::Refused {
                status: StatusCode::UNAUTHORIZED,
                challenges,
                ..
            } if !challenges.is_empty() => {
                repositories.note(origin, challenges, challenger);
            }
            _ if error.says_nothing() => {
                // A challenge holds only for the host that sent it, and the registry's hosts may have changed.
                if let Some(known) = repositories
                    .0
                    .peek(&origin)
                    .filter(|known| known.challenger == challenger)
                {
                    return Failure::from(UpstreamError::Refused {
                        by: registry.clone(),
                        status: StatusCode::UNAUTHORIZED,
                        challenges: known.challenges.clone(),
                        body: Bytes::from(format!("its last challenge, repeated because {error}")),
                    });
                }
            }
            _ => {}
        }
        failure
    }

    /// Stops treating a repository as public when it has refused a caller without a credential.
    pub(super) async fn note_failure(&self, parsed: &ParsedRequest, failure: &Failure) {
        let (Some(registry), None, Failure::Upstream(error)) = (&parsed.registry, &parsed.authorization, failure)
        else {
            return;
        };
        let (Target::Tag { repo, .. } | Target::Manifest { repo, .. } | Target::Blob { repo, .. }) = &parsed.target
        else {
            return;
        };
        let UpstreamError::Refused { challenges, .. } = &**error else {
            return;
        };

        let revocation = Revocation::of(error, None);

        // Public repositories send a Bearer challenge too, so a refusal with one proves nothing.
        if revocation.is_repository() && !challenges.iter().any(|challenge| is_bearer(Some(challenge))) {
            let origin = format!("{registry}/{repo}").into();
            // The whole repository is affected, so the object is a placeholder.
            self.end_public(
                &Access {
                    caller: ANONYMOUS_TOKEN,
                    object: Object(Digest([0; 32])),
                    origin,
                },
                revocation,
            )
            .await;
        }
    }

    /// Takes the refusal of an anonymous token.
    async fn end_public(&self, access: &Access, revocation: Revocation) {
        self.driver
            .auth_cache(|cache, now| revocation.apply(cache, access, None, now));
        if revocation.is_repository() {
            self.records.close(split_hash(&access.origin).0).await;
        }
    }

    pub(crate) fn is_fresh(&self, access: &Access) -> bool {
        matches!(
            self.driver.auth_cache(|cache, now| cache.lookup(access, now)),
            Authorization::Fresh(_)
        )
    }

    /// Checks whether an anonymous token may read a blob or manifest that a caller's token may read.
    pub(super) fn probe_content(self: &Arc<Self>, context: &Arc<FetchContext>, size: u64) {
        let access = context.access.by(ANONYMOUS_TOKEN);
        let is_probed =
            is_bearer(context.credential.authorization.as_ref()) && lock(&self.repositories).probes(&access).is_some();
        if !is_probed || self.is_fresh(&access) {
            return;
        }
        let this = self.clone();
        let context = context.clone();
        self.probe(access.clone(), false, async move {
            let answer = this.upstreams.probe().head_anonymously(&context.call()).await;
            if let Anonymous::Granted(headers) = &answer {
                if length(headers).is_some_and(|stated| stated != 0 && stated != size) {
                    return Anonymous::Refused(Revocation::Content);
                }
                // The size of a blob may be a peer's claim.
                let size = Some(size).filter(|_| context.manifest_types.is_some() || length(headers) == Some(size));
                this.driver.auth_cache(|cache, now| cache.grant(&access, size, now));
            }
            answer
        });
    }

    /// Queues `probe`, which asks whether an anonymous token may read some content, so that any caller can get it
    /// during an outage. The probes of a repository run one at a time, and pause after a refusal or a failure.
    pub(crate) fn probe(
        self: &Arc<Self>,
        access: Access,
        is_tag: bool,
        probe: impl Future<Output = Anonymous> + Send + 'static,
    ) {
        let turn = {
            let mut repositories = lock(&self.repositories);
            // Only a repository that has sent a challenge has an entry, and needs probes.
            let Some(repository) = repositories.0.peek_mut(split_hash(&access.origin).0) else {
                return;
            };
            let probes = repository.probes.get_or_insert_default();
            if probes.is_paused() || probes.waiting.len() >= MAX_PROBES || !probes.waiting.insert(access.clone()) {
                return;
            }
            probes.turn.clone()
        };

        let this = self.clone();
        self.tasks.spawn(async move {
            // The flag says whether the last probed tag was public. Other content is probed only in that case.
            let mut is_open = turn.lock().await;
            let is_due = lock(&this.repositories)
                .probes(&access)
                .is_some_and(|probes| !probes.is_paused());
            let mut pause = None;
            if is_due && (is_tag || *is_open) {
                match Box::pin(probe).await {
                    Anonymous::Granted(_) => *is_open = true,
                    Anonymous::Refused(revocation) => {
                        *is_open &= !is_tag;
                        this.end_public(&access, revocation).await;
                        pause = Some(AFTER_REFUSAL);
                    }
                    Anonymous::Unknown => pause = Some(AFTER_FAILURE),
                }
            }
            if let Some(probes) = lock(&this.repositories).probes(&access) {
                probes.waiting.remove(&access);
                probes.paused_until = pause.map(|pause| Instant::now() + pause).or(probes.paused_until);
            }
        });
    }
}

//! Finds where containerd and Docker reach each registry, and keeps nydusd and the mirror told; see
//! [`nydus_registry::hosts`].

mod cri;
mod docker;
mod local_pulls;
mod podman;
mod runtime;
mod section;
mod survey;
pub mod tag_check;

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::Method;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nydus_control::client::{Client, Error};
use nydus_host::sync::lock;
use nydus_host::{input, text};
use nydus_rafs::Algorithm;
use nydus_registry::hosts::{self, Host, Hosts};
use nydus_registry::registry::pauses;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::blocking;
use crate::containerd::sockets::{self, is_containerd};
use crate::docker::{Docker, addresses_of};
use crate::layout;
pub use cri::Cri;
pub use local_pulls::local_pull_causes;
pub use runtime::Runtime;
pub use survey::{Survey, registry_of};
use tag_check::View;

/// How often the files and the mirror are checked. Each pull checks the files too.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// After `containerd config dump` has failed. Pulls wait for each attempt.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Against a mirror that hangs while a pull waits.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Directories, separated by colons, that are searched before containerd's.
    pub directories: String,
    /// Whether the mirror gets accounts, client certificates and headers.
    pub lends: bool,
    /// The socket of the containerd to follow until one connects. One that uses only the mirror never does. Without
    /// it, the snapshotter is not the host's, and does not follow Docker either.
    pub containerd: Option<PathBuf>,
}

/// The file. It has the settings of CRI and Docker too, because they may be down when the snapshotter starts.
#[derive(Default, Serialize, Deserialize)]
struct Saved {
    #[serde(flatten)]
    hosts: Hosts,
    cri: Cri,
    #[serde(default)]
    docker: Docker,
}

impl Saved {
    /// Without the file, the settings are found when containerd calls.
    fn read(file: &Path) -> Self {
        let saved = input::read(file, input::MAX_STATE)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        saved.unwrap_or_default()
    }
}

/// Returns the settings that the snapshotter with this file follows.
pub(crate) fn saved_runtime(file: &Path) -> Runtime {
    Saved::read(file).cri.runtime
}

/// Keeps the file and the mirror up to date.
#[derive(derive_more::Debug)]
#[debug("Watcher(file: {file:?})")]
pub struct Watcher {
    options: Options,
    file: PathBuf,
    mirror: PathBuf,
    /// The process of the containerd that connected last.
    caller: watch::Receiver<Option<i32>>,
    /// Held while files are read.
    state: Mutex<State>,
    /// Copies from the state, for callers that must not wait for files.
    runtime: Mutex<Runtime>,
    docker: Mutex<Docker>,
    handover: Mutex<Option<Handover>>,
    /// What the tag check needs of the inspected containerd, apart from its hosts.
    view: Mutex<View>,
    is_mirror_failing: AtomicBool,
}

#[derive(Default)]
struct State {
    inspected: Option<i32>,
    /// When to inspect that process again, if that has failed.
    retry_at: Option<Instant>,
    cri: Cri,
    docker: Docker,
    survey: Survey,

    is_saved: bool,
}

impl Watcher {
    /// Starts to watch containerd's registry hosts, and saves them in `file`, which nydusd and this process follow.
    /// `mirror` is the mirror's `data_dir`, and `caller` the process of the containerd that connected last.
    pub fn start(options: Options, file: PathBuf, mirror: PathBuf, caller: watch::Receiver<Option<i32>>) -> Arc<Self> {
        // containerd may be down now, so the settings of the previous run apply at first.
        let Saved { hosts, cri, docker } = Saved::read(&file);
        let runtime = Mutex::new(cri.runtime.clone());
        let view = Mutex::new(View {
            headers: cri.headers(),
            ..View::default()
        });
        let state = Mutex::new(State {
            cri,
            docker: docker.clone(),
            survey: Survey::saved(hosts),
            ..State::default()
        });
        hosts::follow(file.clone());
        pauses::remember_in(file.with_file_name(pauses::FILE));
        let watcher = Arc::new(Self {
            options,
            file,
            mirror,
            caller,
            state,
            runtime,
            docker: Mutex::new(docker),
            handover: Mutex::default(),
            view,
            is_mirror_failing: AtomicBool::new(false),
        });
        watcher.update();
        tokio::spawn(watcher.clone().run());

        // The mirror asks this node before it answers a tag with its last known digest.
        let own = watcher.clone();
        let view = move || View {
            hosts: hosts::of_node().unwrap_or_default(),
            ..lock(&own.view).clone()
        };
        tokio::spawn(tag_check::serve(watcher.mirror.clone(), view));
        watcher
    }

    /// Returns containerd's settings as of the last [`Self::refresh`].
    pub fn runtime(&self) -> Runtime {
        lock(&self.runtime).clone()
    }

    /// Whether Docker keeps its images in this namespace of containerd.
    pub fn is_dockers(&self, namespace: &str) -> bool {
        lock(&self.docker).has_namespace(namespace)
    }

    /// Finds out whether a registry from which Docker pulls is in one of its insecure networks.
    pub async fn note_docker_pull(self: &Arc<Self>, registry: &str) {
        if !lock(&self.docker).needs_address(registry) {
            return;
        }
        let this = self.clone();
        let registry = registry.to_owned();
        let look_up = move || {
            let addresses = addresses_of(&registry);
            let state = &mut *lock(&this.state);
            if state.docker.record(&registry, &addresses) {
                state.survey.outdate();
            }
        };
        match blocking::spawn(look_up).await {
            Ok(()) => self.refresh().await,
            Err(error) => tracing::warn!(%error, "cannot look up a registry of Docker"),
        }
    }

    async fn run(self: Arc<Self>) {
        let mut caller = self.caller.clone();
        loop {
            self.tell_mirror().await;
            if let Ok(Err(_closed)) = tokio::time::timeout(INTERVAL, caller.changed()).await {
                return;
            }
            self.refresh().await;
        }
    }

    /// Returns once all that containerd may have read by now is in force.
    pub async fn refresh(self: &Arc<Self>) {
        let this = self.clone();
        match blocking::spawn(move || this.update()).await {
            Ok(true) => self.tell_mirror().await,
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot read the hosts of registries"),
        }
    }

    /// Reads the configuration of a new containerd process and any changed hosts files, and saves the result.
    /// Returns whether the hosts have changed. Blocks.
    fn update(&self) -> bool {
        let state = &mut *lock(&self.state);
        let caller = *self.caller.borrow();
        let caller = caller.or_else(|| find_containerd(self.options.containerd.as_deref()?, state.inspected));
        let mut is_outdated = state.survey.is_outdated();
        let is_retry_due = state.retry_at.is_some_and(|at| at <= Instant::now());
        if let Some(pid) = caller
            && (state.inspected != Some(pid) || is_retry_due)
        {
            is_outdated |= self.inspect(state, pid);
        }

        if is_outdated {
            let mut survey = Survey::take(&self.options.directories, &state.cri, &state.survey.hosts);
            if self.options.containerd.is_some() {
                survey.follow_docker(&mut state.docker);
                survey.follow_podman();
                lock(&self.docker).clone_from(&state.docker);
            }
            let is_new = |problem: &&String| !state.survey.hosts.problems.contains(problem);
            for problem in survey.hosts.problems.iter().filter(is_new) {
                tracing::warn!("{problem}");
            }
            tracing::debug!(hosts = ?survey.hosts, "hosts of registries read");

            // This is what the mirror is sent. It includes credentials only if `lends` is set.
            *lock(&self.handover) = Some(Handover::of(survey.of_mirror(), self.options.lends));
            state.survey = survey;
        }

        if is_outdated || !state.is_saved {
            let saved = Saved {
                hosts: state.survey.hosts.clone(),
                cri: state.cri.clone(),
                docker: state.docker.clone(),
            };
            let written = layout::replace_file(&self.file, &serde_json::to_string(&saved).expect("all keys are text"));
            state.is_saved = written.is_ok();
            if is_outdated && let Err(error) = written {
                tracing::warn!(
                    file = %self.file.display(),
                    %error,
                    "lazy reads follow hosts.toml once this file can be written; retrying"
                );
            }
        }
        is_outdated
    }

    /// Reads the settings of containerd's process, and returns whether they have changed. Blocks.
    fn inspect(&self, state: &mut State, pid: i32) -> bool {
        let is_repeated = state.inspected.replace(pid) == Some(pid);
        lock(&self.view).socket = sockets::of_process(pid).ok().and_then(|mut found| found.pop());
        let outcome = Cri::of_process(pid);
        state.retry_at = outcome.is_err().then(|| Instant::now() + RETRY_PAUSE);
        match outcome {
            Ok(cri) => {
                lock(&self.view).headers = cri.headers();
                lock(&self.runtime).clone_from(&cri.runtime);
                std::mem::replace(&mut state.cri, cri) != state.cri
            }
            Err(error) if is_repeated => {
                tracing::debug!(
                    error = text::report(&*error),
                    "still cannot read containerd's configuration"
                );
                false
            }
            Err(error) => {
                tracing::warn!(
                    error = text::report(&*error),
                    "cannot read containerd's configuration, so its proxy and its settings for overlayfs and runtime \
                     handlers are not followed yet; retrying; if it has a config_path, set remote.mirrors_config.dir \
                     to that"
                );
                false
            }
        }
    }

    async fn tell_mirror(&self) {
        let Some(handover) = lock(&self.handover).clone() else {
            return;
        };
        let outcome = handover.send(&self.mirror).await;
        let was_failing = self.is_mirror_failing.swap(outcome.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = outcome {
            tracing::warn!(%error, "the mirror has not taken the hosts of registries; retrying");
        }
    }
}

/// Returns the process behind containerd's socket. `known` saves the connection while that process lives.
fn find_containerd(socket: &Path, known: Option<i32>) -> Option<i32> {
    known.filter(|pid| is_containerd(*pid)).or_else(|| {
        let stream = UnixStream::connect(socket).ok()?;
        let peer = getsockopt(&stream, PeerCredentials).ok()?;
        Some(peer.pid()).filter(|pid| is_containerd(*pid))
    })
}

/// The hosts as the mirror gets them.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it may hold keys")]
pub struct Handover {
    body: Bytes,
    sha256: String,
}

impl Handover {
    /// Without `lends`, the mirror learns only that there are accounts and other secrets. It always gets the proxy's.
    pub fn of(hosts: &Hosts, lends: bool) -> Self {
        Self::new(hosts, lends, true)
    }

    /// The same from a program that does not stay to check tags.
    pub fn without_tag_check(hosts: &Hosts, lends: bool) -> Self {
        Self::new(hosts, lends, false)
    }

    fn new(hosts: &Hosts, lends: bool, has_tag_check: bool) -> Self {
        let mut hosts = Hosts {
            has_tag_check,
            problems: Vec::new(),
            ..hosts.clone()
        };
        if !lends {
            for host in hosts.registries.values_mut().flatten() {
                Host::strip(host);
            }
            for account in hosts.accounts.values_mut() {
                account.clear();
            }
        }
        let body = serde_json::to_vec(&hosts).expect("all keys are text");
        Self {
            sha256: Algorithm::Sha256.digest(&body).to_string(),
            body: body.into(),
        }
    }

    /// Does nothing if the mirror has them, or does not answer.
    pub async fn send(&self, data_dir: &Path) -> Result<(), Error> {
        let client = Client::mirror(data_dir).with_timeout(MIRROR_TIMEOUT);
        match client.get("/hosts").await {
            Ok(theirs) if theirs == self.sha256 => Ok(()),
            Ok(_) => client.call(Method::PUT, "/hosts", self.body.clone()).await.map(drop),
            Err(error @ Error::Refused { .. }) => Err(error),
            // The next round asks again.
            Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;

//! The system under test: a private registry, and a node with containerd and containers.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::sync::lock;
use nydus_rafs::Algorithm;
use nydus_test_support::wait;
use nydus_tests::image;
use nydus_tests::node::cri::{Container, Cri};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{bin, run};
use nydus_tests::registry::fixture::{Fixture, REPOSITORY};
use nydus_tests::scratch::mounts_below;
use nydusd_api::holder::{HolderClient, HolderStatus};
use tokio::task::JoinHandle;

use crate::cache_evictor::CacheEvictor;
use crate::checker::{Checker, Victim};
use crate::files;
use crate::readers::{Paths, Shared};

/// nydusd's `read_deadline` in seconds. A read through the page cache gets half of it.
pub(crate) const READ_DEADLINE: u64 = 20;
/// Half of the files, so that some reads always reach the registry.
pub(crate) const QUOTA: u64 = 16 << 20;
pub(crate) const TOKEN_LIFETIME: Duration = Duration::from_secs(60);
/// Short, so that clients keep returning to the registry for new store URLs.
pub(crate) const URL_LIFETIME: Duration = Duration::from_secs(2);
/// The limit for one call to containerd.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields are dropped in this order.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) evictor: CacheEvictor,
    pub(crate) shared: Arc<Shared>,
    cri: Cri,
    container: Option<Container>,
    started: u64,
    /// The nydusd processes that were killed last.
    killed: Mutex<Vec<Pid>>,
    /// Removals of containers that are not used any more.
    removals: Vec<JoinHandle<()>>,
    pub(crate) node: Node,
    pub(crate) fixture: Fixture,
}

impl Testbed {
    /// Builds the image and starts all components.
    pub(crate) async fn new(
        checker: Arc<Checker>,
        seed: u64,
        dedicated: bool,
        has_quota: bool,
        erofs: bool,
    ) -> Result<Self> {
        let work = tempfile::tempdir().context("creating a build directory")?;
        let (layers, files) = files::layers(work.path())?;
        let fixture = Fixture::new("campaign", &layers).await?;
        let dir = fixture.scratch.dir("n")?;
        let cache = fixture.scratch.dir("n/cache")?;
        // A separate file system, which can be filled safely.
        mount(
            Some("campaign"),
            &cache,
            Some("tmpfs"),
            MsFlags::empty(),
            Some("size=128m"),
        )
        .context("mounting a disk for the cache")?;
        let setup = Setup {
            read_deadline: Some(READ_DEADLINE),
            mirror_quota: Some(QUOTA),
            cache_quota: has_quota.then_some(QUOTA),
            dedicated,
            complete_after: 1,
            erofs,
            ..fixture.setup()
        };
        let node = Node::start(&dir, &setup)?;
        let cri = fixture.pull(&node).await?;
        let mut testbed = Self {
            evictor: CacheEvictor::start(&cache, seed, !has_quota && !erofs),
            shared: Arc::new(Shared {
                files,
                paths: Default::default(),
                checker,
                workers: Default::default(),
            }),
            cri,
            container: None,
            started: 0,
            killed: Mutex::default(),
            removals: Vec::new(),
            node,
            fixture,
        };
        testbed.fixture.proxy.set_lifetimes(TOKEN_LIFETIME, URL_LIFETIME);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        testbed.move_readers(deadline).await?;
        if erofs {
            // It stays on FUSE: SIGTERM would end a nydusd that no container uses.
            testbed.container = None;
        }
        let lower = format!("lowerdir={}/snap/erofs/", dir.display());
        if erofs {
            let is_on_erofs = async || {
                testbed.move_readers(deadline).await?;
                anyhow::Ok(std::fs::read_to_string("/proc/self/mountinfo")?.contains(&lower))
            };
            wait::until_async("a container on EROFS", is_on_erofs).await?;
        }
        Ok(testbed)
    }

    pub(crate) fn cache(&self) -> PathBuf {
        self.node.dir.join("cache")
    }

    /// Reads every file of the image past the page cache.
    pub(crate) fn read_image(&self) -> Result<()> {
        let image = self.shared.paths.read().expect("no reader panics").rafs.clone();
        let mut read = Command::new("sh");
        read.arg("-c")
            .arg(r#"find "$0" -type f | xargs -I{} dd if={} of=/dev/null bs=1M iflag=direct status=none"#);
        run(read.arg(image)).map(drop).context("reading the whole image")
    }

    /// Deletes the image's manifest and has the registry collect its blobs, as a retention rule does.
    pub(crate) async fn collect_image(&self) -> Result<()> {
        self.copy_storage("data", "kept")?;
        let registry = &self.fixture.registry;
        let client = image::client(&registry.host)?;
        let manifest = client.manifest(REPOSITORY, "nydus").await?;
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&manifest.bytes));
        client.delete_manifest(REPOSITORY, &digest).await?;
        registry.collect_garbage()
    }

    pub(crate) fn restore_image(&self) -> Result<()> {
        self.copy_storage("kept", "data")
    }

    fn copy_storage(&self, from: &str, to: &str) -> Result<()> {
        let registry = self.fixture.scratch.path().join("registry");
        run(Command::new("cp").args(["-aT", from, to]).current_dir(registry)).map(drop)
    }

    /// Kills every nydusd, waiting until at least one runs.
    pub(crate) async fn kill_nydusd(&self) -> Result<()> {
        let killed = wait::until_async("a nydusd", async || {
            let mut pids = self.node.nydusd_pids();
            // A process that is exiting may be gone already.
            pids.retain(|pid| kill(*pid, Signal::SIGKILL).is_ok());
            (!pids.is_empty()).then_some(pids)
        });
        let killed = killed.await?;
        *lock(&self.killed) = killed;
        self.shared.checker.count_kill(Victim::Nydusd);
        Ok(())
    }

    fn holders(&self) -> Vec<HolderClient> {
        self.node
            .nydusd_sockets()
            .iter()
            .map(|socket| HolderClient::of(socket))
            .collect()
    }

    /// Waits until nydusd serves and its holder responds.
    pub(crate) async fn wait_for_holder(&self) -> Result<()> {
        // A holder reports `serving` until it notices that nydusd has died.
        let killed = lock(&self.killed).clone();
        let lives = |status: HolderStatus| status.serving && !killed.iter().any(|pid| status.pid == Some(pid.as_raw()));
        wait::until_async("a new holder", async || {
            self.holders().iter().any(|holder| holder.status().is_ok_and(lives))
        })
        .await
    }

    /// Replaces nydusd, as an upgrade does.
    pub(crate) async fn replace_nydusd(&self) -> Result<()> {
        self.wait_for_holder().await?;
        let program = bin("nydusd")?;
        self.holders()
            .iter()
            .try_for_each(|holder| holder.replace(&program).map(drop))?;
        self.shared.checker.count_kill(Victim::Replaced);
        Ok(())
    }

    /// Sends SIGTERM to nydusd and optionally to its holder, as `systemctl kill` does; waits for the successor.
    pub(crate) async fn terminate_nydusd(&self, with_holder: bool) -> Result<()> {
        self.wait_for_holder().await?;
        let serving: Vec<Pid> = self
            .holders()
            .iter()
            .filter_map(|holder| Some(Pid::from_raw(holder.status().ok()?.pid?)))
            .collect();
        let holders = if with_holder {
            self.node.holder_pids()
        } else {
            Vec::new()
        };
        serving
            .iter()
            .chain(&holders)
            .try_for_each(|pid| kill(*pid, Signal::SIGTERM))?;
        *lock(&self.killed) = serving;
        self.shared.checker.count_kill(Victim::Nydusd);
        self.wait_for_holder().await
    }

    /// Fails over while the logs, the configurations and the CA file are missing.
    pub(crate) async fn fail_over_without_files(&self, by_upgrade: bool) -> Result<()> {
        self.wait_for_holder().await?;
        let dir = &self.node.dir;
        let files = [
            self.fixture.authority.ca(),
            dir.join("nydusd-config.json"),
            dir.join("snap/config"),
        ];
        let aside = |file: &PathBuf| file.with_extension("aside");
        files.iter().try_for_each(|file| std::fs::rename(file, aside(file)))?;
        std::fs::rename(dir.join("snap/logs"), tempfile::tempdir_in(dir)?.path()).context("removing the logs")?;
        if by_upgrade {
            self.replace_nydusd().await?;
        } else {
            self.kill_nydusd().await?;
        }
        self.wait_for_holder().await?;
        Ok(files.iter().try_for_each(|file| std::fs::rename(aside(file), file))?)
    }

    /// Kills every holder, and waits for the next one.
    pub(crate) async fn kill_holder(&self) -> Result<()> {
        let holders = self.node.holder_pids();
        ensure!(!holders.is_empty(), "nydusd has no holder");
        holders.into_iter().try_for_each(|pid| kill(pid, Signal::SIGKILL))?;
        self.shared.checker.count_kill(Victim::Holder);
        // Failover is impossible only if both die at the same time.
        self.wait_for_holder().await
    }

    pub(crate) async fn kill_both(&mut self) -> Result<()> {
        self.kill_nydusd().await?;
        self.shared.checker.count_kill(Victim::Both);
        Ok(self.node.snapshotter.crash()?)
    }

    pub(crate) fn kill_snapshotter(&mut self) -> Result<()> {
        self.shared.checker.count_kill(Victim::Snapshotter);
        Ok(self.node.snapshotter.crash()?)
    }

    fn start(&mut self) -> impl Future<Output = Result<Container>> + Send + 'static {
        self.started += 1;
        let cri = self.cri.clone();
        let image = self.fixture.image();
        let name = format!("reader-{}", self.started);
        async move {
            let start = cri.start(&name, &image, &["/bin/sleep", "1000000"]);
            tokio::time::timeout(WAIT_TIMEOUT, start)
                .await
                .context("containerd does not answer")?
        }
    }

    /// Starts a container in the background, so that the next fault hits the start.
    pub(crate) fn start_in_background(&mut self) -> JoinHandle<Result<Container>> {
        tokio::spawn(self.start())
    }

    /// Removes that container if it has started; a failure is allowed.
    pub(crate) fn discard(&mut self, start: JoinHandle<Result<Container>>) {
        let cri = self.cri.clone();
        self.removals.push(tokio::spawn(async move {
            if let Ok(Ok(container)) = start.await {
                remove(&cri, container).await;
            }
        }));
    }

    /// Starts a container and moves the readers into it. Retries until `deadline`.
    pub(crate) async fn move_readers(&mut self, deadline: Instant) -> Result<()> {
        // As kubelet does after a fault.
        let start = async || match self.start().await {
            Ok(container) => Ok(Some(container)),
            Err(error) if Instant::now() > deadline => Err(error.context("no new container works")),
            Err(error) => {
                self.shared.checker.log(&format!("no container yet: {error:#}"));
                Ok(None)
            }
        };
        let container = wait::until_async("a new container", start).await?;
        let overlay = container.root(&self.node.containerd.dir);
        let paths = Paths {
            overlay,
            rafs: image_below(&self.node.dir.join("snap/mnt"))?,
        };
        ensure!(
            mounts_below(&paths.overlay).len() == 1,
            "{} is not mounted",
            paths.overlay.display()
        );
        *self.shared.paths.write().expect("no reader panics") = paths;
        if let Some(old) = self.container.replace(container) {
            let cri = self.cri.clone();
            self.removals.push(tokio::spawn(async move { remove(&cri, old).await }));
        }
        Ok(())
    }

    /// Removes all containers. Those that a killed containerd left half-created may need several attempts.
    pub(crate) async fn clean_up(&mut self) -> Result<()> {
        if let Some(container) = self.container.take() {
            remove(&self.cri, container).await;
        }
        for task in self.removals.drain(..) {
            task.await?;
        }
        wait::until_ok_async("the removal of all containers", async || {
            self.node.containerd.remove_containers()
        })
        .await
    }
}

/// Copies the logs of a node, and of the registry beside it, to `logs`.
pub(crate) fn keep_logs(node: &Node, logs: &Path) {
    let files = [
        ("p2p.log", "nydus-p2p.log"),
        ("snapshotter.log", "snapshotter.log"),
        ("ctd/containerd.log", "containerd.log"),
        ("../registry/registry.log", "registry.log"),
    ];
    for (from, to) in files {
        drop(std::fs::copy(node.dir.join(from), logs.join(to)));
    }
    drop(std::fs::write(logs.join("nydusd.log"), node.nydusd_log()));
}

/// Removes a container. Errors are ignored, because dropping the node removes it too.
async fn remove(cri: &Cri, container: Container) {
    drop(tokio::time::timeout(WAIT_TIMEOUT, cri.remove(container)).await);
}

/// Finds the image's directory among those that nydusd serves.
fn image_below(mounts: &Path) -> Result<PathBuf> {
    let entries = std::fs::read_dir(mounts).with_context(|| format!("listing {}", mounts.display()))?;
    let found = entries
        .flatten()
        .map(|entry| entry.path())
        .find(|path| path.join("cold").is_dir());
    found.with_context(|| format!("no image is mounted below {}", mounts.display()))
}

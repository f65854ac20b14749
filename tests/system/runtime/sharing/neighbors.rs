//! Two services of two repositories have one base. One repository is in trouble, and the other service reads the base.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;
use nydus_tests::image::rawtar::{empty, file, tar};
use nydus_tests::image::versions::Version;
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::task::Tasks;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::Process;
use nydusd_api::Client;

use super::{Format, Site, check_files, ensure_shared};

const TROUBLED: &str = "troubled";
const HEALTHY: &str = "healthy";
const FILES: usize = 4;
/// More than passes a closed gate.
const FILE: u64 = 128 << 10;
/// More than nydusd has threads for one image.
const WEIGHTS: usize = 300;
/// The troubled repository stays blocked, but nydusd gives it up after 50 s. A read that takes less than this has not
/// waited for that.
const BEFORE_DEADLINE: Duration = Duration::from_secs(40);

struct Neighbors {
    /// It is dropped first, which ends the requests that it holds.
    registry: MockRegistry,
    node: Node,
    base: Version,
    site: Site,
}

impl Neighbors {
    /// `complete_after` is the troubled image's label.
    async fn new(complete_after: &'static str) -> Result<Self> {
        let mut site = Site::new("neighbors")?;
        let mut base = Version::new(1, FILES as u64, FILE);
        // The first file of the base is the troubled image's alone, but its chunk is that of a shared file too.
        base.0[0] = base.0[1].clone();
        let code = tar(&[empty(format!(".wh.{}", Version::name(0))), file("code", "web")]);
        site.publish(Format::Converted, HEALTHY, "1", &[base.tar(), code])
            .await?;
        let weights = Vec::from_iter((0..WEIGHTS).map(|number| file(weight(number), number.to_string())));
        site.complete_after = complete_after;
        site.publish(Format::Converted, TROUBLED, "1", &[base.tar(), tar(&weights)])
            .await?;

        let registry = MockRegistry::start();
        registry.confine_modes(TROUBLED);
        for repository in [HEALTHY, TROUBLED] {
            site.copy_image(repository, &registry).await?;
        }
        let setup = Setup {
            registry: registry.host.clone(),
            ..site.setup()
        };
        let node = Node::start(&site.scratch.dir("node")?, &setup)?;
        Ok(Self {
            registry,
            node,
            base,
            site,
        })
    }

    /// Starts a container, and returns its root.
    async fn start(&self, repository: &str) -> Result<PathBuf> {
        let image = format!("{}/{repository}:1", self.registry.host);
        self.node.cri().await?.pull(&image).await?;
        let root = Tasks::new(&self.node.containerd, "nydus").run(&image)?.root;
        // No start then needs a registry.
        std::fs::read(root.join("bin/busybox"))?;
        Ok(root)
    }

    /// Starts both services in this order, and returns their roots.
    async fn start_both(&self, older: &str, younger: &str) -> Result<[PathBuf; 2]> {
        let roots = [self.start(older).await?, self.start(younger).await?];
        ensure_shared(&self.node)?;
        self.node.settle()?;
        self.registry.take_requests();
        Ok(roots)
    }

    /// Starts a process that reads a file past the page cache, so that no other reader waits for its pages.
    fn start_reader(&self, path: &Path) -> Result<Process> {
        let mut dd = Command::new("dd");
        dd.arg(format!("if={}", path.display()));
        dd.args(["of=/dev/null", "bs=1M", "iflag=direct"]);
        Process::start("dd", dd, &self.site.scratch.path().join("dd.log"))
    }

    /// Returns whether the troubled repository was asked for a chunk of the base. Its own blob is shorter than
    /// such a chunk, and the shell is cached.
    fn has_claimed_base(&self) -> bool {
        let requests = self.registry.requests();
        let troubled = requests.iter().filter(|request| request.is_for(TROUBLED));
        let mut ranges = troubled.filter_map(|request| request.range());
        ranges.any(|(_, last)| last + 1 >= FILE)
    }

    /// Reads the base in the healthy container, while the trouble lasts.
    fn read_base(&self, root: PathBuf) -> Result<()> {
        let base = self.base.clone();
        let (sender, receiver) = mpsc::channel();
        // A read that hangs ends with the node.
        std::thread::spawn(move || sender.send(check_files(&base, &root, 1..FILES)));
        let read = receiver.recv_timeout(BEFORE_DEADLINE);
        read.context("the read of the base waits for the other repository")??;
        ensure!(
            self.registry.requests().iter().any(|request| request.is_for(HEALTHY)),
            "the base was cached before the trouble"
        );
        Ok(())
    }
}

fn weight(number: usize) -> String {
    format!("weight-{number}")
}

/// The younger image is the first choice for a shared read.
async fn read_beside_younger(trouble: impl FnOnce(&MockRegistry)) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let neighbors = Neighbors::new("never").await?;
    let [healthy, _] = neighbors.start_both(HEALTHY, TROUBLED).await?;
    trouble(&neighbors.registry);
    neighbors.read_base(healthy)
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_of_another_repository_delays_no_read() -> Result<()> {
    // This pause ends before the deadline, so it is worth waiting for an image that has no other source.
    read_beside_younger(|registry| registry.set(Mode::RateLimited(45))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn silence_of_another_repository_delays_no_read() -> Result<()> {
    read_beside_younger(|registry| registry.set(Mode::Stall)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_login_of_another_repository_fails_no_read() -> Result<()> {
    read_beside_younger(|registry| {
        registry.ask_for_password();
        registry.only(TROUBLED, "Basic nobody");
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn denial_of_another_repository_fails_no_read() -> Result<()> {
    read_beside_younger(|registry| registry.set(Mode::StatusWithBody(403, "denied"))).await
}

/// The troubled image is the older one, so only its claim of the chunks is in the way.
async fn read_beside_claim(trouble: Mode) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let neighbors = Neighbors::new("never").await?;
    let [troubled, healthy] = neighbors.start_both(TROUBLED, HEALTHY).await?;
    neighbors.registry.set(trouble);
    let _reader = neighbors.start_reader(&troubled.join(Version::name(0)))?;
    wait::until("the reader's request", || neighbors.has_claimed_base())?;
    neighbors.read_base(healthy)
}

#[tokio::test(flavor = "multi_thread")]
async fn read_takes_chunks_over_from_a_stalled_reader() -> Result<()> {
    read_beside_claim(Mode::Stall).await
}

#[tokio::test(flavor = "multi_thread")]
async fn read_takes_chunks_over_from_a_rate_limited_reader() -> Result<()> {
    read_beside_claim(Mode::RateLimited(45)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn read_takes_chunks_over_from_a_stalled_prefetch() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let neighbors = Neighbors::new("0").await?;
    let healthy = neighbors.start(HEALTHY).await?;
    neighbors.node.settle()?;
    neighbors.registry.take_requests();
    // The pull, and the check that both repositories have the base, need only short answers.
    neighbors.registry.set(Mode::Gated);
    neighbors.start(TROUBLED).await?;
    ensure_shared(&neighbors.node)?;
    wait::until("the completion's request", || neighbors.has_claimed_base())?;
    neighbors.registry.take_requests();
    neighbors.read_base(healthy)
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_reads_of_the_lender_delay_no_read() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let neighbors = Neighbors::new("never").await?;
    let [troubled, healthy] = neighbors.start_both(TROUBLED, HEALTHY).await?;
    neighbors.registry.set(Mode::Stall);
    for number in 0..WEIGHTS {
        let file = std::fs::File::open(troubled.join(weight(number)))?;
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_WILLNEED)?;
    }
    let client = Client::new(neighbors.node.nydusd_sockets().pop().context("no nydusd runs")?);
    let are_pending = async || anyhow::Ok(client.inflight().await?.len() >= WEIGHTS);
    wait::until_async("the pending reads", &are_pending).await?;

    neighbors.read_base(healthy)?;
    ensure!(are_pending().await?, "the other service's reads have ended");
    Ok(())
}

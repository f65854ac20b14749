//! An on-access scanner and nydusd never wait for each other.
//!
//! The scanner's only worker reads a lazy file, and so waits for nydusd. If nydusd opens a file to answer, it waits for
//! that worker.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;
use nydus_test_support::wait;
use nydus_tests::disk::Disk;
use nydus_tests::image::versions::Version;
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::scanner::scanned;
use nydus_tests::node::task::Tasks;
use nydus_tests::node::{Node, Setup};
use nydus_tests::scratch::mounts_below;

use super::sharing::{Format, Site};

/// A signed image is lazy only if that saves 8 MiB.
const FILES: usize = 16;
const FUSE_READ: u32 = 15;

/// A node on a disk of its own, which has pulled a signed image.
struct Watched {
    node: Node,
    tasks: Tasks,
    image: String,
    files: Version,
    _disk: Disk,
    site: Site,
}

impl Watched {
    async fn new(adapt: impl FnOnce(&mut Setup)) -> Result<Option<Self>> {
        if !met(CONTAINERD) || !met(&[Need::Program("mkfs.ext4"), Need::Program("python3")]) {
            return Ok(None);
        }
        let site = Site::new("scanner")?;
        let files = Version::new(1, FILES as u64, 1 << 20);
        let image = site.publish(Format::Signed, "app", "1", &[files.tar()]).await?;
        let dir = site.scratch.dir("node")?;
        let disk = Disk::mount(&dir, 600)?;
        let mut setup = site.setup();
        adapt(&mut setup);
        let node = Node::start(&dir, &setup)?;
        wait::until("nydusd's two mounts", || mounts_below(&dir.join("snap/mnt")).len() == 2)?;
        Ok(Some(Self {
            tasks: Tasks::new(&node.containerd, "nydus"),
            node,
            image,
            files,
            _disk: disk,
            site,
        }))
    }

    async fn pull(&self) -> Result<()> {
        self.node.cri().await?.pull(&self.image).await
    }

    /// Runs `work`, which reads the image's last file, under the scanner. The holder must not have to end a hang.
    /// Returns the scanner's log.
    fn scan(&self, kills: usize, work: impl FnOnce() -> Result<()> + Send) -> Result<String> {
        let scans = scanned(&self.node, &self.site.scratch.path().join("scanner.log"), work)?;
        ensure!(
            scans.contains(&Version::name(FILES - 1)),
            "the scanner has not read the image: {scans}"
        );
        self.served()?;
        let log = self.node.nydusd_log();
        let deaths = log.matches("nydusd died").count();
        ensure!(deaths == kills, "nydusd has died {deaths} times: {log}");
        Ok(scans)
    }

    /// As [`Self::scan`], but no read of the scanner may fail.
    fn scan_all(&self, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
        let scans = self.scan(0, work)?;
        ensure!(!scans.contains("cannot read"), "{scans}{}", self.node.nydusd_log());
        Ok(())
    }

    fn has_pending_read(&self) -> Result<bool> {
        let pending = self.node.nydusd("/api/v1/metrics/inflight")?;
        Ok(pending.iter().any(|requests| requests[0]["opcode"] == FUSE_READ))
    }

    /// Returns the image's directory in nydusd's mount.
    fn served(&self) -> Result<PathBuf> {
        for entry in self.node.dir.join("snap/mnt").read_dir()? {
            let path = entry?.path();
            if path.join(Version::name(0)).try_exists()? {
                return Ok(path);
            }
        }
        bail!("the image is not lazy")
    }

    /// Runs a container, and waits until nydusd has unloaded its image. Returns the image's directory.
    async fn leave_idle(&self) -> Result<PathBuf> {
        self.pull().await?;
        let container = self.tasks.run(&self.image)?;
        let served = self.served()?;
        // With this name in the kernel's cache, no lookup loads the image before the scanner reads.
        served.join(Version::name(FILES - 1)).metadata()?;
        container.remove()?;
        wait::until("the unload", || self.node.nydusd_log().contains("idle image unloaded"))?;
        Ok(served)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cold_container_starts_under_a_scanner() -> Result<()> {
    // The mirror opens files of the watched disk too.
    let Some(watched) = Watched::new(|setup| setup.direct = false).await? else {
        return Ok(());
    };
    let runtime = tokio::runtime::Handle::current();
    watched.scan_all(|| {
        runtime.block_on(watched.pull())?;
        watched.files.check(&watched.tasks.run(&watched.image)?.root)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn container_of_an_idle_image_starts_under_a_scanner() -> Result<()> {
    let Some(watched) = Watched::new(|_| ()).await? else {
        return Ok(());
    };
    watched.leave_idle().await?;
    watched.scan_all(|| watched.files.check(&watched.tasks.run(&watched.image)?.root))
}

#[tokio::test(flavor = "multi_thread")]
async fn file_of_an_idle_image_opens_under_a_scanner() -> Result<()> {
    let Some(watched) = Watched::new(|_| ()).await? else {
        return Ok(());
    };
    let served = watched.leave_idle().await?;
    // nydusd has to open the image's files, so the scanner's own read fails.
    watched.scan(0, || watched.files.check_file(&served, FILES - 1))?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_starts_while_a_scanner_waits_for_a_read() -> Result<()> {
    let Some(watched) = Watched::new(|_| ()).await? else {
        return Ok(());
    };
    watched.pull().await?;
    let container = watched.tasks.run(&watched.image)?;
    // The first nydusd opens its cache files now, so that only the successor is tested.
    watched.files.check_file(&container.root, 0)?;
    watched.node.settle()?;

    let registry = watched.site.registry.process.pid();
    let fail_over = || {
        wait::until("the scanner's read", || watched.has_pending_read())?;
        watched.node.kill_nydusd()
    };
    watched.scan(1, || {
        suspend(registry)?;
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| watched.files.check_file(&container.root, FILES - 1));
            let failed_over = fail_over();
            kill(registry, Signal::SIGCONT)?;
            failed_over?;
            reader.join().expect("the reader does not panic")
        })
    })?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failover_ends_while_a_scanner_waits_for_the_pages_of_another_reader() -> Result<()> {
    let Some(watched) = Watched::new(|_| ()).await? else {
        return Ok(());
    };
    watched.pull().await?;
    let container = watched.tasks.run(&watched.image)?;
    watched.files.check_file(&container.root, 0)?;
    watched.node.settle()?;
    let name = Version::name(FILES - 1);
    let path = container.root.join(&name);
    let mut opened = File::open(&path)?;

    let registry = watched.site.registry.process.pid();
    let scans = watched.site.scratch.path().join("scanner.log");
    let mut bytes = Vec::new();
    watched.scan(1, || {
        suspend(registry)?;
        std::thread::scope(|scope| {
            let first = scope.spawn(|| opened.read_to_end(&mut bytes));
            let is_reading = wait::until("the first read", || watched.has_pending_read());
            let second = scope.spawn(|| watched.files.check_file(&container.root, FILES - 1));
            let is_scanned = || fs::read_to_string(&scans).map(|log| log.contains(&name));
            let failed_over = is_reading
                .and_then(|()| wait::until("the scan", || anyhow::Ok(is_scanned()?)))
                .and_then(|()| watched.node.kill_nydusd());
            kill(registry, Signal::SIGCONT)?;
            failed_over?;
            first.join().expect("the reader does not panic")?;
            second.join().expect("the reader does not panic")
        })
    })?;
    ensure!(bytes == fs::read(&path)?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_read_through_three_failovers_under_a_scanner() -> Result<()> {
    let Some(watched) = Watched::new(|setup| setup.direct = false).await? else {
        return Ok(());
    };
    watched.pull().await?;
    let containers = [(); 3].map(|()| watched.tasks.run(&watched.image));
    let containers = containers.into_iter().collect::<Result<Vec<_>>>()?;

    let scans = watched.site.scratch.path().join("scanner.log");
    let files = &watched.files;
    watched.scan(3, || {
        std::thread::scope(|scope| {
            let roots = containers.iter().map(|container| &container.root);
            let readers = Vec::from_iter(roots.map(|root| scope.spawn(move || files.check(root))));
            for (earlier, file) in [1, 5, 9].into_iter().enumerate() {
                let is_scanned = || anyhow::Ok(fs::read_to_string(&scans)?.contains(&Version::name(file)));
                wait::until("the scan", is_scanned)?;
                watched.node.kill_nydusd()?;
                // The log is a file that the scanner may not let open, so this waits for the scanner too.
                let successors = || watched.node.nydusd_log().matches("new nydusd is serving").count();
                wait::until("the successor", || successors() > earlier)?;
            }
            readers
                .into_iter()
                .try_for_each(|reader| reader.join().expect("the reader does not panic"))
        })
    })?;
    Ok(())
}

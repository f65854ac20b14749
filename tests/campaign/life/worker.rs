//! What the workers of a life do with images and containers.

pub(super) mod residents;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, RwLock, RwLockReadGuard};

use anyhow::{Context, Result, ensure};
use nydus_host::sync::{lock, read_lock};
use nydus_test_support::wait;
use nydus_tests::node::Node;
use nydus_tests::node::cri::{Container, Cri};
use nydus_tests::process::run;

use super::block_on;
use super::catalog::{Catalog, IDLE, Image, Kind};
use super::restarts::Outages;
use crate::checker::Checker;
use crate::rng::Rng;

#[derive(Debug, Clone, Copy)]
enum Step {
    Pull,
    Import,
    Run,
    Remove,
}

const STEPS: [Step; 6] = [
    Step::Pull,
    Step::Import,
    Step::Run,
    Step::Run,
    Step::Remove,
    Step::Remove,
];
/// One in this many steps is followed by the removal of all unused images, so that shared layers come and go too.
const COLLECTION_ODDS: u64 = 16;

#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    pulls: u64,
    imports: u64,
    runs: u64,
    lazy_runs: u64,
    removals: u64,
    /// Calls that have failed in an outage.
    repeated: u64,
}

/// An image, and a lock that its users share: like kubelet, a worker removes no image that is in use.
struct Slot<'c> {
    image: &'c Image,
    users: RwLock<()>,
}

impl Slot<'_> {
    fn share(&self) -> RwLockReadGuard<'_, ()> {
        read_lock(&self.users)
    }
}

struct Running<'w> {
    image: &'w Image,
    container: Container,
    _use: RwLockReadGuard<'w, ()>,
}

/// What the workers share.
pub(super) struct Workers<'c> {
    pub(super) outages: Outages,
    catalog: &'c Catalog,
    checker: &'c Checker,
    slots: Vec<Slot<'c>>,
    cri: Cri,
    ctr: Command,
    containerd: PathBuf,
    is_working: AtomicBool,
    pods: AtomicU64,
    counts: Mutex<BTreeMap<Kind, Counts>>,
    run_in_phase: Mutex<BTreeSet<Kind>>,
}

impl<'c> Workers<'c> {
    pub(super) fn new(catalog: &'c Catalog, checker: &'c Checker, node: &Node) -> Result<Self> {
        Ok(Self {
            outages: Outages::default(),
            catalog,
            checker,
            slots: catalog
                .images
                .iter()
                .map(|image| Slot {
                    image,
                    users: RwLock::default(),
                })
                .collect(),
            cri: block_on(node.cri())?,
            ctr: node.containerd.limited_ctr(wait::PATIENCE.as_secs()),
            containerd: node.containerd.dir.clone(),
            is_working: AtomicBool::default(),
            pods: AtomicU64::default(),
            counts: Mutex::default(),
            run_in_phase: Mutex::default(),
        })
    }

    pub(super) fn begin(&self) {
        lock(&self.run_in_phase).clear();
        self.is_working.store(true, Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.is_working.store(false, Ordering::Relaxed);
    }

    pub(super) fn has_run_each_kind(&self) -> bool {
        lock(&self.run_in_phase).len() == Kind::ALL.len()
    }

    /// Takes random steps until the phase ends.
    pub(super) fn work(&self, rng: Rng) {
        if let Err(error) = self.take_steps(rng) {
            self.checker.fail(format!("{error:#}"));
        }
    }

    fn should_work(&self) -> bool {
        self.is_working.load(Ordering::Relaxed) && !self.checker.has_failed()
    }

    fn take_steps(&self, mut rng: Rng) -> Result<()> {
        // A container is read when the next one has started, so that it lives through other steps with cold files.
        let mut running = None;
        while self.should_work() {
            let step = *rng.pick(&STEPS);
            let slot = rng.pick(&self.slots);
            let what = format!("{step:?} {}", slot.image.name);
            self.checker.log(&what);
            if let Some(started) = self.take(step, slot).context(what)?
                && let Some(earlier) = running.replace(started)
            {
                self.finish(&earlier)?;
            }
            if rng.below(COLLECTION_ODDS) == 0 {
                self.checker.log("Remove all unused images");
                self.remove_images()?;
            }
        }
        running.map_or(Ok(()), |last| self.finish(&last))
    }

    fn take<'w>(&self, step: Step, slot: &'w Slot<'_>) -> Result<Option<Running<'w>>> {
        let image = slot.image;
        match step {
            Step::Pull => {
                let _use = slot.share();
                self.pull(image)?;
            }
            Step::Import => {
                // CRI knows an imported image before its layers are unpacked.
                if let (Some(archive), Ok(_alone)) = (&image.archive, slot.users.try_write()) {
                    self.import(image, archive)?;
                }
            }
            Step::Run => return self.start(slot).map(Some),
            Step::Remove => self.remove(slot)?,
        }
        Ok(None)
    }

    fn has(&self, image: &Image) -> Result<bool> {
        self.call(image, async || self.cri.has_image(&image.name).await)
    }

    fn pull(&self, image: &Image) -> Result<()> {
        self.call(image, async || self.cri.pull(&image.name).await)?;
        self.count(image, |counts| counts.pulls += 1);
        Ok(())
    }

    fn pull_if_missing(&self, image: &Image) -> Result<()> {
        if !self.has(image)? {
            self.pull(image)?;
        }
        Ok(())
    }

    fn import(&self, image: &Image, archive: &Path) -> Result<()> {
        self.call(image, async || {
            let mut ctr = Command::new(self.ctr.get_program());
            ctr.args(self.ctr.get_args());
            run(ctr
                .args(["-n", "k8s.io", "images", "import", "--snapshotter", "nydus"])
                .arg(archive))
        })?;
        wait::until("CRI to know the image", || self.has(image))?;
        self.count(image, |counts| counts.imports += 1);
        Ok(())
    }

    fn remove(&self, slot: &Slot<'_>) -> Result<()> {
        let image = slot.image;
        if let Ok(_alone) = slot.users.try_write()
            && self.has(image)?
        {
            self.call(image, async || self.cri.remove_image(&image.name).await)?;
            self.count(image, |counts| counts.removals += 1);
        }
        Ok(())
    }

    pub(super) fn remove_images(&self) -> Result<()> {
        self.slots.iter().try_for_each(|slot| self.remove(slot))
    }

    fn start<'w>(&self, slot: &'w Slot<'_>) -> Result<Running<'w>> {
        let image = slot.image;
        let _use = slot.share();
        self.pull_if_missing(image)?;
        let _containerd = self.outages.keep_containerd();
        let container = self.call(image, async || {
            let name = format!("life-{}", self.pods.fetch_add(1, Ordering::Relaxed));
            self.cri.start(&name, &image.name, IDLE).await
        })?;
        Ok(Running { image, container, _use })
    }

    fn finish(&self, running: &Running<'_>) -> Result<()> {
        let Running { image, container, .. } = running;
        let root = container.root(&self.containerd);
        self.catalog
            .compare(image, &root)
            .with_context(|| format!("reading a container of {}", image.name))?;
        let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
        let mount = mounts
            .lines()
            .find(|line| line.contains(container.id()))
            .context("a container has no mount")?;
        let lowers = mount
            .split(',')
            .find(|option| option.starts_with("lowerdir="))
            .context("it is no overlay")?;
        let is_lazy = !lowers.contains("/snap/snapshots/");
        self.count(image, |counts| {
            counts.runs += 1;
            counts.lazy_runs += u64::from(is_lazy);
        });
        lock(&self.run_in_phase).insert(image.kind);
        let _containerd = self.outages.keep_containerd();
        self.call(image, async || self.cri.remove(container.clone()).await)
            .context("removing a container")
    }

    /// Makes a call to containerd, and repeats it only if it has failed in an outage.
    fn call<T>(&self, image: &Image, call: impl AsyncFn() -> Result<T>) -> Result<T> {
        wait::until("the end of the outage", || {
            let (answer, is_excused) = self
                .outages
                .observe(|| block_on(tokio::time::timeout(wait::PATIENCE, call())));
            match answer.context("containerd does not answer")? {
                Err(error) if is_excused => {
                    self.checker.log(&format!("in an outage: {error:#}"));
                    self.count(image, |counts| counts.repeated += 1);
                    Ok(None)
                }
                answer => answer.map(Some),
            }
        })
    }

    fn count(&self, image: &Image, change: impl FnOnce(&mut Counts)) {
        change(lock(&self.counts).entry(image.kind).or_default());
    }

    /// Runs the first image of a kind on an empty node. Later, an image may rightly be unpacked because its layers are
    /// there.
    pub(super) fn ensure_lazy_unless_ordinary(&self, kind: Kind) -> Result<()> {
        let slot = self
            .slots
            .iter()
            .find(|slot| slot.image.kind == kind)
            .context("a kind has no image")?;
        self.finish(&self.start(slot)?)?;
        let is_lazy = lock(&self.counts)[&kind].lazy_runs > 0;
        ensure!(
            is_lazy == (kind != Kind::Ordinary),
            "{}: lazy is {is_lazy}",
            slot.image.name
        );
        Ok(())
    }

    pub(super) fn table(&self) -> String {
        let mut lines = vec!["image         pulls  imports  runs  lazily  removals  calls repeated".to_owned()];
        for (
            kind,
            Counts {
                pulls,
                imports,
                runs,
                lazy_runs,
                removals,
                repeated,
            },
        ) in lock(&self.counts).iter()
        {
            let kind = format!("{kind:?}");
            lines.push(format!(
                "{kind:<12} {pulls:>6} {imports:>8} {runs:>5} {lazy_runs:>7} {removals:>9} {repeated:>15}"
            ));
        }
        lines.join("\n")
    }
}

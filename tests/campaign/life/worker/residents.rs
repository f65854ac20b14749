//! Long-lived containers that write to files which other versions of their image have too, while those come and go.
//!
//! Each has a twin on overlayfs, which takes the same steps on its files and must get the same results.
//!
//! The kernel keeps one inode for a shared file, with a name in each image. Which name overlayfs takes for the origin
//! of a copy depends on the order of a write, a read through another image, and a new lookup. Steps on random files
//! would hardly ever have that order, so each round keeps to a few hot ones.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use nydus_host::sync::lock;
use nydus_tests::file_step::FileStep;
use nydus_tests::node::Node;
use nydus_tests::node::task::{Task, Tasks};
use nydus_tests::reclaim::{drop_dentries, drop_pages};
use nydus_tests::scratch::mounts_below;

use super::{Slot, Workers};
use crate::life::catalog::{Image, Kind};
use crate::rng::Rng;

/// Those whose versions are lazy and in one repository. Only converted ones stay lazy if an ordinary image has
/// unpacked their layers, so they count more.
const KINDS: [Kind; 8] = [
    Kind::Converted,
    Kind::Converted,
    Kind::Converted,
    Kind::ConvertedV5,
    Kind::Reference,
    Kind::Attached,
    Kind::Estargz,
    Kind::Signed,
];
const ROUNDS: usize = 4;
const HOT_FILES: usize = 6;
const EVENTS_PER_ROUND: usize = 8;
/// A phase has at least so many, however slow the machine is.
const EVENTS_PER_PHASE: u64 = 64;
/// A container takes fewer steps than this after an event. With none, two events meet undisturbed.
const STEPS_PER_EVENT: u64 = 10;
/// In another directory than most files, and in none of the images.
const SPARE: &str = "etc/spare";

/// What happens between a container's steps.
#[derive(Debug, Clone, Copy)]
enum Event {
    Restart,
    /// Memory pressure takes the hot files' pages.
    ReclaimPages,
    /// It takes overlayfs's dentries. Those of FUSE are unused only then, and so stay longer.
    ReclaimOverlay,
    /// It takes those of FUSE too.
    ReclaimAll,
    /// A container of another version reads the hot files.
    Visit,
    /// The version of the last visit is removed.
    RemoveVisited,
}

const EVENTS: [Event; 6] = [
    Event::Restart,
    Event::ReclaimPages,
    Event::ReclaimOverlay,
    Event::ReclaimAll,
    Event::Visit,
    Event::RemoveVisited,
];

/// Three of four events follow this cycle of a rollout, because visits are too slow to wait for it by chance.
const CYCLE: [&[Event]; 4] = [&[Event::Visit], &NEW_LOOKUPS, &[Event::RemoveVisited], &NEW_LOOKUPS];
const NEW_LOOKUPS: [Event; 3] = [Event::Restart, Event::ReclaimOverlay, Event::ReclaimOverlay];

/// Two of three steps are among these. They leave a file its origin, which most others take for good.
const GENTLE_STEPS: [FileStep; 2] = [FileStep::Read, FileStep::Append];

/// What the threads of such containers share.
pub(in crate::life) struct Residents<'w> {
    workers: &'w Workers<'w>,
    tasks: Tasks,
    twins: Tasks,
    /// Where nydusd is mounted.
    served: PathBuf,
    failures: Mutex<Vec<String>>,
    containers: AtomicU64,
    events: AtomicU64,
    steps: AtomicU64,
}

/// One container, with its twin.
struct Resident<'r> {
    residents: &'r Residents<'r>,
    image: &'r Image,
    others: Vec<&'r Slot<'r>>,
    visited: &'r Slot<'r>,
    task: Task<'r>,
    twin: Task<'r>,
    rng: Rng,
}

impl<'w> Residents<'w> {
    pub(in crate::life) fn new(workers: &'w Workers<'w>, node: &Node) -> Self {
        Self {
            workers,
            tasks: Tasks::new(&node.containerd, "nydus"),
            twins: Tasks::new(&workers.catalog.control, "overlayfs"),
            served: node.dir.join("snap/mnt"),
            failures: Mutex::default(),
            containers: AtomicU64::default(),
            events: AtomicU64::default(),
            steps: AtomicU64::default(),
        }
    }

    /// Runs one container after another until the phase ends.
    pub(in crate::life) fn work(&self, mut rng: Rng) {
        while self.workers.should_work() {
            if let Err(error) = self.reside(Rng::new(rng.next())) {
                self.workers.checker.fail(format!("{error:#}"));
            }
        }
    }

    /// Hands the phase's failures to the checker. Until then each has ended only its container, so that a frequent
    /// fault hides no rare one.
    pub(in crate::life) fn report(&self) {
        for failure in lock(&self.failures).drain(..) {
            self.workers.checker.fail(failure);
        }
    }

    /// Returns a condition that holds once a phase that begins now has had enough events.
    pub(in crate::life) fn quota(&self) -> impl Fn() -> bool {
        let goal = self.events.load(Ordering::Relaxed) + EVENTS_PER_PHASE;
        move || self.events.load(Ordering::Relaxed) >= goal
    }

    pub(in crate::life) fn summary(&self) -> String {
        let containers = self.containers.load(Ordering::Relaxed);
        let events = self.events.load(Ordering::Relaxed);
        let steps = self.steps.load(Ordering::Relaxed);
        format!("{containers} long-lived containers took {steps} steps on shared files, between {events} events")
    }

    fn reside(&self, mut rng: Rng) -> Result<()> {
        let kind = *rng.pick(&KINDS);
        let mut others = Vec::from_iter(self.workers.slots.iter().filter(|slot| slot.image.kind == kind));
        others.sort_by_cached_key(|_| rng.next());
        let own = others.pop().context("a kind has no image")?;
        let image = own.image;

        let _use = own.share();
        let mut resident = Resident {
            residents: self,
            image,
            visited: others[0],
            others,
            task: self.run(image)?,
            twin: self.twins.run(&image.source)?,
            rng,
        };
        self.containers.fetch_add(1, Ordering::Relaxed);

        if let Err(error) = resident.live() {
            let age = self.workers.checker.age().as_secs();
            let failure = format!("after {age} s, in a long-lived container of {}: {error:#}", image.name);
            self.workers.checker.log(&failure);
            lock(&self.failures).push(failure);
        }
        self.remove(image, &resident.task)?;
        resident.twin.remove()
    }

    /// Starts a container of an image whose slot the caller shares.
    fn run(&self, image: &Image) -> Result<Task<'_>> {
        self.workers.pull_if_missing(image)?;
        let task = self.call(image, || self.tasks.create(&image.name))?;
        self.call(image, || task.start())?;
        Ok(task)
    }

    fn remove(&self, image: &Image, task: &Task<'_>) -> Result<()> {
        self.call(image, || task.stop())?;
        self.call(image, || task.delete())
    }

    fn call<T>(&self, image: &Image, call: impl Fn() -> Result<T>) -> Result<T> {
        let _containerd = self.workers.outages.keep_containerd();
        self.workers.call(image, async || call())
    }
}

impl Resident<'_> {
    fn live(&mut self) -> Result<()> {
        let workers = self.residents.workers;
        let common = workers.catalog.common_files(self.image.kind);
        ensure!(!common.is_empty(), "its versions have no file in common");
        for _ in 0..ROUNDS {
            let hot = Vec::from_iter((0..HOT_FILES).map(|_| *self.rng.pick(&common)));
            for usual in CYCLE
                .into_iter()
                .cycle()
                .take(EVENTS_PER_ROUND)
                .take_while(|_| workers.should_work())
            {
                for _ in 0..self.rng.below(STEPS_PER_EVENT) {
                    self.step(&hot)?;
                }
                let events: &[Event] = match self.rng.below(4) {
                    0 => &EVENTS,
                    _ => usual,
                };
                let event = *self.rng.pick(events);
                self.undergo(event, &hot).with_context(|| format!("{event:?}"))?;
            }
        }
        workers
            .catalog
            .compare_with_twin(&self.task.root, &self.twin.root)
            .context("reading its tree")
    }

    fn step(&mut self, hot: &[&Path]) -> Result<()> {
        let steps: &[FileStep] = match self.rng.below(3) {
            0 => &FileStep::ALL,
            _ => &GENTLE_STEPS,
        };
        let step = *self.rng.pick(steps);
        let file = *self.rng.pick(hot);
        let what = format!("{step:?} /{}", file.display());
        self.log(&what);
        self.residents.steps.fetch_add(1, Ordering::Relaxed);

        let take = |task: &Task<'_>| step.outcome(&task.root.join(file), &task.root.join(SPARE));
        let found = take(&self.task);
        let expected = take(&self.twin);
        ensure!(
            found == expected,
            "{what} gives `{found}`, and on overlayfs `{expected}`"
        );
        Ok(())
    }

    fn undergo(&mut self, event: Event, hot: &[&Path]) -> Result<()> {
        let residents = self.residents;
        let root = &self.task.root;
        self.log(&format!("{event:?}"));
        residents.events.fetch_add(1, Ordering::Relaxed);
        match event {
            Event::Restart => {
                residents.call(self.image, || self.task.stop())?;
                residents.call(self.image, || self.task.start())
            }
            Event::ReclaimPages => {
                let mut present = hot.iter().filter(|file| self.twin.root.join(file).exists());
                present.try_for_each(|file| drop_pages(&root.join(file)))
            }
            Event::ReclaimOverlay => drop_dentries(root),
            Event::ReclaimAll => {
                drop_dentries(root)?;
                let mounts = mounts_below(&residents.served);
                mounts.iter().try_for_each(|mount| drop_dentries(mount))
            }
            Event::Visit => {
                self.visited = *self.rng.pick(&self.others);
                self.visit(hot)
            }
            Event::RemoveVisited => residents.workers.remove(self.visited),
        }
    }

    /// No write of this container may show in the other version.
    fn visit(&self, hot: &[&Path]) -> Result<()> {
        let image = self.visited.image;
        self.log(&format!("through {}", image.name));
        let _use = self.visited.share();
        let visitor = self.residents.run(image)?;
        let read = hot.iter().try_for_each(|file| image.check_file(&visitor.root, file));
        self.residents.remove(image, &visitor)?;
        read.with_context(|| format!("in a container of {}", image.name))
    }

    fn log(&self, text: &str) {
        let checker = self.residents.workers.checker;
        checker.log(&format!("in {}: {text}", self.image.name));
    }
}

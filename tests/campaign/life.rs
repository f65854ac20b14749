//! A random life of one node: three workers pull, import, run and remove images, and compare each container's tree with
//! overlayfs's. Beside them, long-lived containers write to the files that those images share.
//!
//! In the first half the daemons restart. That would hide leaks, so they live through the second half, after which an
//! empty node must use no more than it did before.

mod catalog;
mod levels;
mod restarts;
mod worker;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::{Node, Setup};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::{Scratch, mounts_below};

use self::catalog::{Catalog, Kind};
use self::levels::Levels;
use self::restarts::Restart;
use self::worker::Workers;
use self::worker::residents::Residents;
use crate::POLL_INTERVAL;
use crate::checker::Checker;
use crate::rng::Rng;
use crate::testbed::{QUOTA, keep_logs};

const WORKERS: usize = 3;
const RESIDENTS: usize = 2;

pub(crate) fn run(checker: &Checker, seed: u64, time: Duration, logs: &Path) -> Result<()> {
    let scratch = Scratch::new("life")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let mut setup = Setup {
        containerd: custom_binaries().pop(),
        differ: !custom_binaries().is_empty(),
        experimental: vec!["enable_referrer_detect"],
        shares_content: true,
        mirror_quota: Some(QUOTA),
        log_level: "info",
        // nydusd's second arena keeps up to 10 MiB free, which would hide a leak or look like one.
        snapshotter_environment: vec![("MALLOC_ARENA_MAX".into(), "1".into())],
        ..Setup::new(&registry.host, format!("{}/pause:1", registry.host))
    };
    let catalog = block_on(Catalog::publish(&scratch, &setup)).context("publishing the images")?;
    setup.index_keys = vec![catalog.key.public.clone()];
    let mut node = Node::start(&scratch.dir("n")?, &setup)?;
    let workers = Workers::new(&catalog, checker, &node)?;
    let residents = Residents::new(&workers, &node);

    let outcome = Life {
        node: &mut node,
        workers: &workers,
        residents: &residents,
        checker,
        rng: Rng::new(seed),
    }
    .live(time);
    keep_logs(&node, logs);
    println!("{}", workers.table());
    println!("{}", residents.summary());
    outcome
}

/// Most of a life blocks, so it has threads instead of tasks.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(future)
}

struct Life<'l> {
    node: &'l mut Node,
    workers: &'l Workers<'l>,
    residents: &'l Residents<'l>,
    checker: &'l Checker,
    rng: Rng,
}

impl Life<'_> {
    fn live(&mut self, time: Duration) -> Result<()> {
        for kind in Kind::ALL {
            self.workers.ensure_lazy_unless_ordinary(kind)?;
            self.empty()?;
        }
        self.phase("with restarts", time / 2, &Restart::ALL)?;
        // Pools and allocators of the restarted daemons grow to their working size.
        self.phase("warm-up", time / 8, &[])?;
        let before = Levels::settled(self.node)?;
        self.phase("without restarts", time * 3 / 8, &[])?;
        let after = wait::until_ok("the earlier levels", || Levels::of(self.node)?.within(&before))?;
        println!("{}", after.table(&before));
        Ok(())
    }

    /// Lasts for `time`, and until each restart has happened, each kind of image has run, and the long-lived
    /// containers have had their events. Then it empties the node.
    fn phase(&mut self, name: &str, time: Duration, restarts: &[Restart]) -> Result<()> {
        self.checker.log(name);
        let workers = self.workers;
        let residents = self.residents;
        let runtime = tokio::runtime::Handle::current();
        workers.begin();
        std::thread::scope(|scope| {
            for _ in 0..WORKERS {
                let rng = Rng::new(self.rng.next());
                let runtime = &runtime;
                scope.spawn(move || {
                    let _context = runtime.enter();
                    workers.work(rng);
                });
            }
            for _ in 0..RESIDENTS {
                let rng = Rng::new(self.rng.next());
                let runtime = &runtime;
                scope.spawn(move || {
                    let _context = runtime.enter();
                    residents.work(rng);
                });
            }
            if let Err(error) = self.pass(time, restarts) {
                self.checker.fail(format!("{error:#}"));
            }
            workers.end();
        });
        residents.report();
        self.checker.verdict()?;
        self.empty()
            .with_context(|| format!("emptying the node after the phase {name}"))
    }

    fn pass(&mut self, time: Duration, restarts: &[Restart]) -> Result<()> {
        // The number of restarts depends on the machine, and must not change the seeds of later workers.
        let mut rng = Rng::new(self.rng.next());
        let begin = Instant::now();
        let workers = self.workers;
        let residents = self.residents;
        let has_had_events = residents.quota();
        let is_over = || begin.elapsed() >= time && workers.has_run_each_kind() && has_had_events();
        while !self.checker.has_failed() && !is_over() {
            let mut round = restarts.to_vec();
            round.sort_by_cached_key(|_| rng.next());
            for restart in round.into_iter().take_while(|_| !self.checker.has_failed()) {
                // The moment of a restart is random.
                std::thread::sleep(Duration::from_millis(rng.below(10_000)));
                self.checker.log(&format!("{restart:?}"));
                restart
                    .apply(self.node, &self.workers.outages)
                    .with_context(|| format!("{restart:?}"))?;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn empty(&self) -> Result<()> {
        block_on(async { self.node.cri().await?.remove_pods().await })?;
        self.workers.remove_images()?;
        self.node.containerd.remove_everything()?;
        let dir = &self.node.dir;
        wait::until_ok("an empty node", || {
            let mut left = mounts_below(dir);
            for place in ["snap/snapshots", "snap/mnt"] {
                for entry in std::fs::read_dir(dir.join(place))? {
                    left.push(entry?.path());
                }
            }
            left.extend(nydus_tests::node::cache::data_files(&dir.join("cache")));
            ensure!(
                left.is_empty() || left == ["snap/mnt/.noxattr", "snap/mnt"].map(|path| dir.join(path)),
                "only nydusd's mounts may be left: {left:#?}"
            );
            Ok(())
        })
    }
}

//! One round of a row: its cluster, its control and its measurement.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydus_tests::cluster::crowd::{Blob, Crowd, Member, PIECE, Route, SEEDS, in_parallel};

use super::fault::{Fault, SickNode};
use super::row::{FAR, Kind, Row};
use crate::crowds::round::{Round, total};

const SMALL_BLOB: usize = 100_000;
/// The blobs that a node reads at once, as containerd does.
const LANES: [usize; 3] = [0, 1, 2];
const SEED_DELAY: Duration = Duration::from_secs(1);
/// Each wave of churn replaces one in so many nodes, and the next wave others.
const WAVES: usize = 4;
/// With a late registry the blob is so many times smaller, and a read may take so many delays beyond the limit.
const LATE_FACTOR: u32 = 4;

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) mebibytes: usize,
    pub(super) small_blobs: usize,
    /// For all reads of a node in one measurement.
    pub(super) limit: Duration,
    /// Of the cluster at its first read.
    pub(super) age: Duration,
    /// Of a late registry.
    pub(super) delay: Duration,
    /// Of churn.
    pub(super) period: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) round: Round,
    /// The seconds of the slowest reader of the control.
    pub(super) control: f64,
    /// The share of the bytes whose home node is sick.
    pub(super) sick_share: f64,
    /// The first read that failed, or ran out of time.
    pub(super) failure: Option<String>,
}

impl Outcome {
    pub(super) fn slowest(&self) -> f64 {
        self.round.seconds.iter().copied().fold(0.0, f64::max)
    }
}

#[derive(Debug)]
pub(super) struct Trial<'r> {
    row: &'r Row,
    options: Options,
    crowd: Crowd,
    seed: AtomicU64,
    /// The bytes that readers have got.
    progress: AtomicUsize,
    failure: OnceLock<String>,
}

impl<'r> Trial<'r> {
    pub(super) fn run(row: &'r Row, options: Options, programs: &Path) -> Result<Outcome> {
        let crowd = Crowd::prepare(vec![
            Member {
                programs: programs.to_owned(),
                zone: ""
            };
            row.nodes
        ])?;
        crowd.shape(row.megabits)?;
        if row.kind != Kind::Healthy || row.is_lone {
            crowd.net.shape_gateway(&format!("{}mbit", row.megabits))?;
        }
        let mut trial = Self {
            row,
            options,
            crowd,
            seed: 0.into(),
            progress: 0.into(),
            failure: OnceLock::new(),
        };
        let outcome = match row.kind {
            Kind::Healthy => trial.against_direct(Mode::Plain),
            Kind::Far => trial.with_far_peers(),
            Kind::Sick(fault) => trial.with_sick_node(fault),
            Kind::LateRegistry => trial.with_late_registry(Mode::Late(options.delay)),
            Kind::PausingRegistry => trial.with_late_registry(Mode::Pausing(options.delay)),
            Kind::LateSeeds => trial.with_late_seeds(),
            Kind::Churn => trial.with_churn(),
        }?;
        Ok(Outcome {
            failure: trial.failure.take(),
            ..outcome
        })
    }

    fn against_direct(&mut self, mode: Mode) -> Result<Outcome> {
        let nodes = self.crowd.nodes();
        self.start(&nodes)?;
        let aftermath = if mode == Mode::Plain {
            Duration::ZERO
        } else {
            self.options.delay
        };
        self.crowd.registry.set(mode);
        let control = self.control(&nodes, Route::Direct)?;
        let blobs = self.publish();
        let round = self.measure(&nodes, &blobs, || {
            let seconds = self.pull_on(&nodes, Route::Mirror, &blobs);
            // A second read that was not cancelled is answered this late.
            std::thread::sleep(aftermath);
            seconds
        })?;
        Ok(Outcome {
            round,
            control,
            ..Outcome::default()
        })
    }

    fn with_far_peers(&mut self) -> Result<Outcome> {
        let log = self.crowd.dir(0).with_file_name("trunk.log");
        let _trunk = self.crowd.net.move_far_away(&self.crowd.nodes()[1..], FAR, &log)?;
        self.against_direct(Mode::Plain)
    }

    fn with_late_registry(&mut self, mode: Mode) -> Result<Outcome> {
        self.options.mebibytes = self.options.mebibytes.div_ceil(LATE_FACTOR as usize);
        self.options.limit += self.options.delay * LATE_FACTOR;
        self.against_direct(mode)
    }

    fn with_sick_node(&mut self, fault: Fault) -> Result<Outcome> {
        let last = self.row.nodes - 1;
        let healthy = Vec::from_iter(0..last);
        let mut blobs = self.publish();
        let sick = SickNode::prepare(&self.crowd, last, fault, size(&blobs).div_ceil(PIECE))?;
        self.start(&healthy)?;
        let control = self.control(&healthy, Route::Mirror)?;
        // No reader would meet a node that is the home of nothing.
        while sick.share(&self.crowd, &blobs)? == 0.0 {
            blobs = self.publish();
        }
        let sick_share = sick.share(&self.crowd, &blobs)?;
        if matches!(fault, Fault::SlowHolder { .. }) {
            self.pull_on(&[last], Route::Mirror, &blobs)?;
        }
        let measure = || self.measure(&healthy, &blobs, || self.pull_on(&healthy, Route::Mirror, &blobs));
        let round = sick.during(&self.crowd, self.row.megabits, measure)?;
        Ok(Outcome {
            round,
            control,
            sick_share,
            failure: None,
        })
    }

    fn with_late_seeds(&mut self) -> Result<Outcome> {
        let nodes = self.crowd.nodes();
        let blobs = self.publish();
        let boot = |node| {
            if SEEDS.contains(&node) {
                std::thread::sleep(SEED_DELAY);
            }
            let mirror = self.crowd.launch(node)?;
            Ok((mirror, self.timed(node, Route::Mirror, &blobs)))
        };
        let mut mirrors = Vec::new();
        let mut round = self.measure(&[], &blobs, || {
            let seconds;
            (mirrors, seconds) = in_parallel(&nodes, boot)?.into_iter().unzip();
            Ok(seconds)
        })?;
        mirrors
            .into_iter()
            .enumerate()
            .for_each(|(node, mirror)| self.crowd.adopt(node, mirror));
        round.causes = self.crowd.counters(&nodes, "nydus_p2p_registry_pieces_total")?;
        round.incidents = self.crowd.counters(&nodes, "nydus_p2p_swarm_decisions_total")?;
        self.start(&nodes)?;
        Ok(Outcome {
            round,
            control: self.control(&nodes, Route::Mirror)?,
            ..Outcome::default()
        })
    }

    fn with_churn(&mut self) -> Result<Outcome> {
        let nodes = self.crowd.nodes();
        self.start(&nodes)?;
        let control = self.control(&nodes, Route::Mirror)?;
        let mut round = Round::default();
        let begin = Instant::now();
        for wave in 0..WAVES {
            std::thread::sleep((self.options.period * wave as u32).saturating_sub(begin.elapsed()));
            let (victims, survivors): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| *node % WAVES == wave);
            let part = self.replace_during_pull(&victims, &survivors)?;
            round.egress += part.egress / WAVES as f64;
            round.seconds.extend(part.seconds);
            for (sums, counts) in [(&mut round.causes, part.causes), (&mut round.incidents, part.incidents)] {
                counts
                    .into_iter()
                    .for_each(|(label, count)| *sums.entry(label).or_default() += count);
            }
        }
        Ok(Outcome {
            round,
            control,
            ..Outcome::default()
        })
    }

    /// Kills `victims` when the others have read a quarter. New nodes take their addresses, and read too.
    fn replace_during_pull(&mut self, victims: &[usize], survivors: &[usize]) -> Result<Round> {
        let mut mirrors = victims
            .iter()
            .map(|node| self.crowd.take(*node))
            .collect::<Result<Vec<_>>>()?;
        let blobs = self.publish();
        let quarter = self.progress.load(Ordering::Relaxed) + self.readers(survivors).len() * size(&blobs) / 4;
        let replace = |node| {
            std::fs::remove_dir_all(self.crowd.dir(node))?;
            self.crowd.launch(node)
        };
        let round = self.measure(survivors, &blobs, || {
            std::thread::scope(|scope| {
                let reading = scope.spawn(|| self.pull_on(survivors, Route::Mirror, &blobs));
                wait::promptly("a quarter", || {
                    self.progress.load(Ordering::Relaxed) >= quarter || reading.is_finished()
                })?;
                mirrors.clear();
                mirrors = in_parallel(victims, replace)?;
                let mut seconds = self.pull_on(victims, Route::Mirror, &blobs)?;
                seconds.extend(reading.join().expect("a reader does not panic")?);
                Ok(seconds)
            })
        })?;
        victims
            .iter()
            .zip(mirrors)
            .for_each(|(node, mirror)| self.crowd.adopt(*node, mirror));
        Ok(round)
    }

    /// Forms the cluster. One piece is read, so that the control is not the first read of the repository.
    fn start(&mut self, nodes: &[usize]) -> Result<()> {
        let begin = Instant::now();
        self.crowd.start_missing()?;
        std::thread::sleep(self.options.age.saturating_sub(begin.elapsed()));
        self.pull_on(nodes, Route::Mirror, &[self.blob(PIECE)]).map(drop)
    }

    fn blob(&self, size: usize) -> Blob {
        self.crowd.publish(self.seed.fetch_add(1, Ordering::Relaxed), size)
    }

    fn publish(&self) -> Vec<Blob> {
        if self.row.is_small {
            (0..self.options.small_blobs).map(|_| self.blob(SMALL_BLOB)).collect()
        } else {
            vec![self.blob(self.options.mebibytes << 20)]
        }
    }

    fn control(&self, nodes: &[usize], route: Route) -> Result<f64> {
        let blobs = self.publish();
        let round = self.measure(&[], &blobs, || self.pull_on(nodes, route, &blobs))?;
        Ok(round.seconds.into_iter().fold(0.0, f64::max))
    }

    /// Runs `work`, which reads `blobs` and returns the readers' seconds.
    fn measure(&self, counted: &[usize], blobs: &[Blob], work: impl FnOnce() -> Result<Vec<f64>>) -> Result<Round> {
        self.crowd.registry.take_sent();
        let (round, sent) = Round::counting(&self.crowd, counted, work)?;
        Ok(Round {
            egress: total(&sent) as f64 / size(blobs) as f64,
            ..round
        })
    }

    fn readers(&self, nodes: &[usize]) -> Vec<usize> {
        nodes
            .iter()
            .copied()
            .take(if self.row.is_lone { 1 } else { nodes.len() })
            .collect()
    }

    /// Returns the seconds of each reader among `nodes`.
    fn pull_on(&self, nodes: &[usize], route: Route, blobs: &[Blob]) -> Result<Vec<f64>> {
        in_parallel(&self.readers(nodes), |node| Ok(self.timed(node, route, blobs)))
    }

    /// Returns the seconds until a node has read the blobs, or has failed.
    fn timed(&self, node: usize, route: Route, blobs: &[Blob]) -> f64 {
        let begin = Instant::now();
        let limit = self.options.limit;
        let next = AtomicUsize::new(0);
        let lane = |_| {
            while let Some(blob) = blobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                let read = self
                    .crowd
                    .read_by(node, route, blob, &self.progress, Some(begin + limit));
                ensure!(begin.elapsed() < limit, "over {limit:?}");
                read?;
            }
            Ok(())
        };
        if let Err(error) = in_parallel(&LANES, lane) {
            self.failure.get_or_init(|| format!("{error:#}"));
        }
        begin.elapsed().as_secs_f64()
    }
}

fn size(blobs: &[Blob]) -> usize {
    blobs.iter().map(|blob| blob.bytes.len()).sum()
}

//! `bin-campaign`: injects faults in a seeded random order while readers verify files.
//!
//! The readers use `read`, `mmap` and `exec` on an overlay of the image, and `O_DIRECT` on the nydusd mount itself. An
//! evictor keeps truncating the cache, so that they always need a source; with `--quota` nydusd's own eviction does
//! that. The checker records the effect of each fault and reports violations.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "prints results")]

mod cache_evictor;
mod checker;
mod disk_watch;
mod faults;
mod files;
mod kinds;
mod life;
mod mount_churn;
mod readers;
mod rng;
mod schedule;
mod testbed;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use nydus_tests::needs::{CONTAINERD, Need, met};

use crate::cache_evictor::Mode;
use crate::checker::{Checker, LIMIT};
use crate::disk_watch::DiskWatch;
use crate::faults::ActiveFault;
use crate::kinds::Kind;
use crate::readers::Readers;
use crate::schedule::{Fault, Schedule};
use crate::testbed::Testbed;

/// How much longer a fault may last if no read has hit it yet.
const HIT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Injects faults while readers verify files, and prints statistics.
#[derive(Debug, Parser)]
struct Cli {
    /// Duration in seconds; every fault is injected at least once, however long that takes
    #[arg(long, env = "SHOAL_CAMPAIGN_SECONDS", default_value_t = 180)]
    seconds: u64,
    /// Seed for the order, timing and details of the faults [default: the current time]
    #[arg(long, env = "SHOAL_CAMPAIGN_SEED")]
    seed: Option<u64>,
    /// Directory for the logs [default: a new directory below /tmp]
    #[arg(long, env = "SHOAL_CAMPAIGN_LOGS")]
    logs: Option<PathBuf>,
    /// Inject only faults whose names contain one of these comma-separated texts
    #[arg(long, env = "SHOAL_CAMPAIGN_ONLY", value_delimiter = ',', default_value = "")]
    only: Vec<String>,
    /// Use one nydusd per image
    #[arg(long)]
    dedicated: bool,
    /// Give nydusd a quota of half the files, check both caches' size, and inject only faults that fail no read
    #[arg(long)]
    quota: bool,
    /// Read a complete image on EROFS, and inject only kills: other faults do not reach it, or are outside its
    /// guarantees
    #[arg(long, conflicts_with = "quota")]
    erofs: bool,
    /// Pull, import, run and remove images of every kind instead, and write to their shared files: for half of the time
    /// while daemons restart, and then to find leaks
    #[arg(long, conflicts_with_all = ["only", "dedicated", "quota", "erofs"])]
    life: bool,
    /// Scale the durations of faults and of the pauses between them, in percent
    #[arg(long, env = "SHOAL_CAMPAIGN_PACE", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    pace: u32,
    /// Seconds allowed for a recovery, and for a read without a fault
    #[arg(long, default_value_t = LIMIT.as_secs())]
    limit: u64,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let seed = cli.seed.unwrap_or_else(|| {
        SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .map_or(0, |age| age.as_secs())
    });
    let logs = cli
        .logs
        .clone()
        .unwrap_or_else(|| std::env::temp_dir().join(format!("shoal-campaign-logs-{seed}-{}", std::process::id())));
    println!("campaign: seed {seed}, {} s, logs in {}", cli.seconds, logs.display());
    let result = tokio::runtime::Runtime::new()
        .context("starting a runtime")
        .and_then(|runtime| runtime.block_on(campaign(&cli, seed, &logs)));
    match result {
        Ok(()) => {
            println!("campaign: green");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("campaign: RED: {error:#}");
            println!("campaign: again with --seed {seed}; the logs are in {}", logs.display());
            ExitCode::FAILURE
        }
    }
}

async fn campaign(cli: &Cli, seed: u64, logs: &Path) -> Result<()> {
    let Cli {
        only,
        dedicated,
        quota,
        erofs,
        pace,
        ..
    } = cli;
    let time = Duration::from_secs(cli.seconds);
    ensure!(
        met(CONTAINERD) && met(&[Need::Program("openssl"), Need::Program("python3")]),
        "a requirement is missing"
    );
    let named = |kind: &Kind| only.iter().any(|part| kind.name().contains(part));
    // A dedicated nydusd cannot mount further images.
    let possible = |kind: &Kind| !(*dedicated && *kind == Kind::NydusdKilledDuringMounts);
    // The filler would count as cache.
    let fits_quota =
        |kind: &Kind| !*quota || !(kind.allows_errors() || matches!(kind, Kind::CacheFull | Kind::ImageCollected));
    let fits_erofs = |kind: &Kind| !*erofs || kind.kills_nydusd();
    let kinds: Vec<Kind> = Kind::ALL
        .iter()
        .copied()
        .filter(|kind| named(kind) && possible(kind) && fits_quota(kind) && fits_erofs(kind))
        .collect();
    ensure!(!kinds.is_empty(), "no fault's name contains any of {only:?}");
    std::fs::create_dir_all(logs).with_context(|| format!("making {}", logs.display()))?;
    let checker = Arc::new(Checker::open(logs, Duration::from_secs(cli.limit))?);
    tokio::spawn(stop_on_signal(Arc::clone(&checker)));
    if cli.life {
        return tokio::task::block_in_place(|| life::run(&checker, seed, time, logs));
    }
    let mut testbed = Testbed::new(Arc::clone(&checker), seed, *dedicated, *quota, *erofs).await?;
    let watch = quota.then(|| DiskWatch::start(testbed.cache(), testbed.node.dir.join("p2p"), Arc::clone(&checker)));
    let readers = Readers::start(&testbed.shared, logs, seed)?;
    testbed.evictor.set_mode(Mode::Evict);

    let begin = Instant::now();
    let mut rounds = 0;
    let mut outcome = Ok(());
    for mut fault in Schedule::new(seed, &kinds) {
        (fault.pause, fault.duration) = (fault.pause * *pace / 100, fault.duration * *pace / 100);
        let ends_round = fault.ends_round;
        outcome = run_fault(fault, &mut testbed, &checker).await;
        rounds += usize::from(ends_round);
        if outcome.is_err() || checker.has_failed() || (begin.elapsed() >= time && rounds > 0) {
            break;
        }
    }
    let sizes = watch.map(|watch| format!("\n{}", watch.finish())).unwrap_or_default();
    drop(readers);
    testbed.evictor.set_mode(Mode::Idle);
    if outcome.is_ok() && !checker.has_failed() {
        checker.expect_hits(&kinds);
        outcome = testbed.clean_up().await.context("removing the containers");
    }
    testbed::keep_logs(&testbed.node, logs);
    let table = checker.table() + &sizes;
    println!("{table}");
    std::fs::write(logs.join("table.txt"), format!("seed {seed}\n{table}\n"))?;
    outcome?;
    checker.verdict()
}

/// On SIGINT or SIGTERM, fails the campaign, which then cleans up as usual.
async fn stop_on_signal(checker: Arc<Checker>) {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut int), Ok(mut term)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) else {
        return;
    };
    tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
    checker.fail("interrupted".to_owned());
}

/// Runs one fault, from the pause before it until recovery.
async fn run_fault(fault: Fault, testbed: &mut Testbed, checker: &Checker) -> Result<()> {
    wait(checker, fault.pause, || false).await;
    let kind = fault.kind;
    let duration = fault.duration;
    checker.log(&format!(
        "{} for {:.1} s, salt {:#x}",
        kind.name(),
        duration.as_secs_f64(),
        fault.salt
    ));
    checker.open_window(kind);
    let active = ActiveFault::begin(fault, testbed)
        .await
        .with_context(|| format!("injecting \"{}\"", kind.name()))?;
    wait(checker, duration, || false).await;
    wait(checker, HIT_TIMEOUT, || active.is_hit(testbed, checker)).await;
    let met = active.is_hit(testbed, checker);
    let cleared = Instant::now();
    active
        .end(testbed)
        .with_context(|| format!("ending \"{}\"", kind.name()))?;
    checker.clear(cleared);
    if let Err(error) = with_timeout_checks(checker, active.recover(testbed, cleared + checker.limit)).await {
        checker.fail(format!("after \"{}\": {error:#}", kind.name()));
    }
    wait(checker, 2 * checker.limit, || checker.has_recovered()).await;
    checker.close_window(met);
    Ok(())
}

/// Runs `work` while checking for timeouts.
async fn with_timeout_checks<T>(checker: &Checker, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(POLL_INTERVAL, work.as_mut()).await {
            Ok(done) => return done,
            // Do not record the same violations again on every poll.
            Err(_) if checker.has_failed() => {}
            Err(_) => checker.check_timeouts(),
        }
    }
}

/// Waits until `done`, a violation, or `limit`.
async fn wait(checker: &Checker, limit: Duration, done: impl Fn() -> bool) {
    let begin = Instant::now();
    while begin.elapsed() < limit && !done() && !checker.has_failed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        checker.check_timeouts();
    }
}

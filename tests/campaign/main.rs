//! `shoal-campaign`: injects faults in a seeded random order while readers verify files.
//!
//! The readers use `read`, `mmap` and `exec` on an overlay of the image, and `O_DIRECT` on the nydusd mount itself. An evictor keeps
//! truncating the cache, so that they always need a source. The checker records the effect of each fault and reports violations.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "the campaign is a program for people")]

mod cache_evictor;
mod checker;
mod faults;
mod files;
mod kinds;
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

use crate::cache_evictor::Trade;
use crate::checker::{LIMIT, Ledger};
use crate::faults::Raging;
use crate::kinds::Kind;
use crate::readers::Readers;
use crate::schedule::{Fault, Schedule};
use crate::testbed::Site;

/// How much longer a fault may last if no read has hit it yet.
const UNTIL_MET: Duration = Duration::from_secs(30);

const GLANCE: Duration = Duration::from_millis(50);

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
    /// Scale the durations of faults and of the pauses between them, in percent
    #[arg(long, env = "SHOAL_CAMPAIGN_PACE", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100))]
    pace: u32,
    /// Seconds allowed for a recovery, and for a read without a fault
    #[arg(long, default_value_t = LIMIT.as_secs())]
    limit: u64,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let seed = cli
        .seed
        .unwrap_or_else(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |age| age.as_secs()));
    let logs = cli.logs.clone().unwrap_or_else(|| std::env::temp_dir().join(format!("shoal-campaign-logs-{seed}")));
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
    let Cli { only, dedicated, pace, .. } = cli;
    let time = Duration::from_secs(cli.seconds);
    ensure!(
        met(CONTAINERD) && met(&[Need::Program("openssl"), Need::Program("python3")]),
        "this machine lacks something"
    );
    let named = |kind: &Kind| only.iter().any(|part| kind.name().contains(part));
    // A dedicated nydusd cannot mount further images.
    let possible = |kind: &Kind| !(*dedicated && *kind == Kind::NydusdKilledAmongGuests);
    let kinds: Vec<Kind> = Kind::ALL.iter().copied().filter(|kind| named(kind) && possible(kind)).collect();
    ensure!(!kinds.is_empty(), "no fault's name contains any of {only:?}");
    std::fs::create_dir_all(logs).with_context(|| format!("making {}", logs.display()))?;
    let ledger = Arc::new(Ledger::open(logs, Duration::from_secs(cli.limit))?);
    tokio::spawn(stop_when_asked(Arc::clone(&ledger)));
    let mut site = Site::new(Arc::clone(&ledger), seed, *dedicated).await?;
    let readers = Readers::start(&site.shared, logs, seed)?;
    site.thief.turn(Trade::Steals);

    let begin = Instant::now();
    let (mut rounds, mut outcome) = (0, Ok(()));
    for mut fault in Schedule::new(seed, &kinds) {
        (fault.calm, fault.lasts) = (fault.calm * *pace / 100, fault.lasts * *pace / 100);
        let ends_round = fault.ends_round;
        outcome = endure(fault, &mut site, &ledger).await;
        rounds += usize::from(ends_round);
        if outcome.is_err() || ledger.is_red() || (begin.elapsed() >= time && rounds > 0) {
            break;
        }
    }
    drop(readers);
    site.thief.turn(Trade::Rests);
    if outcome.is_ok() && !ledger.is_red() {
        ledger.expect_met(&kinds);
        outcome = site.clean_up().await.context("removing the containers");
    }
    site.keep_logs(logs);
    let table = ledger.table();
    println!("{table}");
    std::fs::write(logs.join("table.txt"), format!("seed {seed}\n{table}\n"))?;
    outcome?;
    let reasons = ledger.reasons();
    ensure!(
        reasons.is_empty(),
        "{} reasons, the first: {}",
        reasons.len(),
        reasons[..reasons.len().min(10)].join("\n  ")
    );
    Ok(())
}

/// On SIGINT or SIGTERM, fails the campaign, which then cleans up as usual.
async fn stop_when_asked(ledger: Arc<Ledger>) {
    use tokio::signal::unix::{SignalKind, signal};
    let (Ok(mut int), Ok(mut term)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) else {
        return;
    };
    tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
    ledger.redden("it was interrupted".to_owned());
}

/// Runs one fault, from the pause before it until recovery.
async fn endure(fault: Fault, site: &mut Site, ledger: &Ledger) -> Result<()> {
    wait(ledger, fault.calm, || false).await;
    let (kind, lasts) = (fault.kind, fault.lasts);
    ledger.note(&format!("{} for {:.1} s, salt {:#x}", kind.name(), lasts.as_secs_f64(), fault.salt));
    ledger.open_window(kind);
    let raging = Raging::begin(fault, site).await.with_context(|| format!("bringing about \"{}\"", kind.name()))?;
    wait(ledger, lasts, || false).await;
    wait(ledger, UNTIL_MET, || raging.is_met(site, ledger)).await;
    let met = raging.is_met(site, ledger);
    let cleared = Instant::now();
    raging.end(site).with_context(|| format!("ending \"{}\"", kind.name()))?;
    ledger.clear(cleared);
    if let Err(error) = watched(ledger, raging.recover(site, cleared + ledger.limit)).await {
        ledger.redden(format!("after \"{}\": {error:#}", kind.name()));
    }
    wait(ledger, 2 * ledger.limit, || ledger.is_well()).await;
    ledger.close_window(met);
    Ok(())
}

/// Runs `work` while checking for timeouts.
async fn watched<T>(ledger: &Ledger, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(GLANCE, work.as_mut()).await {
            Ok(done) => return done,
            // Do not record the same violations again on every poll.
            Err(_) if ledger.is_red() => {}
            Err(_) => ledger.look(),
        }
    }
}

/// Waits until `done`, a violation, or `limit`.
async fn wait(ledger: &Ledger, limit: Duration, done: impl Fn() -> bool) {
    let begin = Instant::now();
    while begin.elapsed() < limit && !done() && !ledger.is_red() {
        tokio::time::sleep(GLANCE).await;
        ledger.look();
    }
}

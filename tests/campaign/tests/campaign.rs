//! Runs the fault campaign: briefly with the faults that kill nydusd, and for minutes with all faults.

use std::process::Command;

use anyhow::Result;
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::process::{bin, run};

#[test]
fn nydusd_kills_are_invisible_to_readers() -> Result<()> {
    // This limit only detects hangs; the long campaign enforces the recovery time of ten seconds.
    run_campaign(&["--only", "nydusd", "--pace", "20", "--seconds", "15", "--limit", "120"])
}

#[test]
fn collected_image_and_short_bodies_leave_no_failure() -> Result<()> {
    run_campaign(&["--only", "collected,end early", "--seconds", "1", "--limit", "120"])
}

#[test]
#[ignore = "slow: takes a minute or more"]
fn kills_are_invisible_on_erofs() -> Result<()> {
    run_campaign(&["--erofs", "--pace", "20", "--seconds", "5", "--limit", "120"])
}

#[test]
#[ignore = "slow: takes a minute or more"]
fn quota_of_half_the_files_holds() -> Result<()> {
    run_campaign(&[
        "--quota",
        "--only",
        "killed,replaced",
        "--pace",
        "30",
        "--seconds",
        "60",
        "--limit",
        "120",
    ])
}

#[test]
#[ignore = "quiet: each recovery must end within ten seconds"]
fn all_faults_keep_reads_correct() -> Result<()> {
    run_campaign(&[])
}

fn run_campaign(arguments: &[&str]) -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("openssl"), Need::Program("python3")]) {
        return Ok(());
    }
    let mut campaign = Command::new(bin("shoal-campaign")?);
    campaign.args(arguments);
    if std::env::var_os("SHOAL_CAMPAIGN_SEED").is_none() {
        campaign.args(["--seed", "4"]);
    }
    run(&mut campaign).map(drop)
}

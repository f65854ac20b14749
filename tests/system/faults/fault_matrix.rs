//! Injects each fault once under running containers, which must recover without a restart.
//!
//! Unlike the campaign, it runs the faults one at a time, each with an expected result: correct bytes, or an error and
//! a log line that names the registry, the blob and the remedy.
//!
//! It detects needless waits by their duration, which needs an idle machine, so it runs in `make test-all`.
#![expect(clippy::print_stdout, reason = "prints the result of each fault")]

mod disks;
mod head_requests;
mod image;
mod network;
mod probe;
mod registries;

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::Setup;
use nydus_tests::registry::connect_proxy::ConnectProxy;
use nydus_tests::registry::fixture::Fixture;

use probe::Probe;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: each recovery must end within ten seconds"]
async fn registry_faults_recover_or_report() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let fixture = Fixture::new("matrix", &image::layers()?).await?;
    let setup = Probe::setup(&fixture);
    let mirrored = Probe::start(&fixture, "mirrored", &setup).await?;
    let mut alone = Probe::start(&fixture, "alone", &setup).await?;
    alone.lose_mirror().await?;
    let mut probes = [mirrored, alone];
    head_requests::mirror(&fixture, &mut probes[0]).await?;
    tokio::task::block_in_place(|| head_requests::converter(&fixture))?;
    let blobs = fixture.blobs().await?;
    let only = std::env::var("SHOAL_CASE").unwrap_or_default();
    let mut failed = Vec::new();
    for case in registries::CASES.iter().filter(|(name, ..)| name.contains(&only)) {
        if let Err(error) = registries::run_case(*case, &fixture.proxy, &mut probes, &blobs).await {
            println!("{}: FAILED: {error:#}", case.0);
            failed.push(case.0);
        }
    }
    ensure!(failed.is_empty(), "{failed:?} failed");
    ensure!(
        fixture.proxy.counters.leaked.load(Ordering::Relaxed) == 0,
        "the store received an Authorization header"
    );
    Ok(())
}

#[test]
#[ignore = "quiet: each recovery must end within ten seconds"]
fn dns_and_proxy_faults_recover_or_report() -> Result<()> {
    if !Fixture::needs_met() {
        return Ok(());
    }
    let hosts = tempfile::NamedTempFile::new()?;
    // Before other threads exist, so that they inherit the mount namespace.
    network::private_hosts(hosts.path())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let fixture = Fixture::named("dns", &image::layers()?, network::NAME).await?;
        let registry = network::NamedRegistry {
            blobs: fixture.blobs().await?,
            fixture: &fixture,
        };
        let plain = Setup {
            read_deadline: Some(6),
            ..Probe::setup(&fixture)
        };
        let http_proxy = ConnectProxy::start(&fixture.proxy.host.replace(network::NAME, "127.0.0.1"))?;
        let environment = vec![
            ("HTTPS_PROXY".to_owned(), format!("http://{}", http_proxy.host)),
            ("NO_PROXY".to_owned(), "elsewhere.shoal.test".to_owned()),
        ];
        let proxied = Setup {
            environment,
            ..plain.clone()
        };
        registry
            .proxy_faults(&http_proxy, &mut [Probe::start(&fixture, "proxied", &proxied).await?])
            .await?;
        registry
            .dns_faults(&mut [Probe::start(&fixture, "named", &plain).await?])
            .await
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: each recovery must end within ten seconds"]
async fn disk_and_clock_faults_keep_reads_correct() -> Result<()> {
    let library = std::path::Path::new(disks::FAKETIME_LIBRARY).exists();
    if !Fixture::needs_met() || !met(&["mkfs.ext4", "findmnt", "python3", "strace", "faketime"].map(Need::Program)) {
        return Ok(());
    }
    ensure!(library, "{} is missing beside faketime", disks::FAKETIME_LIBRARY);
    let fixture = Fixture::new("disks", &image::layers()?).await?;
    let mut faulty = disks::FaultyNode::start(&fixture).await?;
    faulty.clock().await?;
    faulty.full_cache().await?;
    faulty.failing_calls().await?;
    faulty.dying_cache().await?;
    faulty.failing_root().await?;
    faulty.dying_root().await?;
    tokio::task::block_in_place(|| disks::full_work(&fixture))
}

//! Injects each fault once under running containers, which must recover without a restart.
//!
//! Unlike the campaign, it runs the faults one at a time, each with an expected result: correct bytes, or an error and a log line that
//! names the registry, the blob and the remedy.
//!
//! It detects needless waits by their duration, which needs an idle machine, so it runs in `make test-all`.
#![expect(clippy::print_stdout, reason = "what came of each fault is for people to read")]

mod disks;
mod head_requests;
mod image;
mod network;
mod probe;
mod registries;

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::Setup;
use nydus_tests::registry::connect_proxy::Proxy;
use nydus_tests::registry::fixture::Bed;

use probe::Post;

fn skip() -> bool {
    !met(CONTAINERD) || !met(&[Need::Program("openssl"), Need::Program("curl")])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make test-all"]
async fn whatever_registries_do_readers_behind_a_mirror_and_without_one_get_right_bytes_or_are_told() -> Result<()> {
    if skip() {
        return Ok(());
    }
    let bed = Bed::new("parade", &image::layers()?).await?;
    let setup = Post::setup(&bed);
    let mirrored = Post::start(&bed, "mirrored", &setup).await?;
    let mut alone = Post::start(&bed, "alone", &setup).await?;
    alone.node.mirror.crash()?;
    let mut posts = [mirrored, alone];
    head_requests::mirror(&bed, &mut posts[0]).await?;
    tokio::task::block_in_place(|| head_requests::converter(&bed))?;
    let blobs = bed.blobs().await?;
    let only = std::env::var("SHOAL_CASE").unwrap_or_default();
    let mut failed = Vec::new();
    for case in registries::PARADE.iter().filter(|(name, ..)| name.contains(&only)) {
        if let Err(error) = registries::pass(*case, &bed.front, &mut posts, &blobs).await {
            println!("{}: FAILED: {error:#}", case.0);
            failed.push(case.0);
        }
    }
    ensure!(failed.is_empty(), "{failed:?} failed");
    ensure!(bed.front.seen.leaked.load(Ordering::Relaxed) == 0, "the store was shown an Authorization");
    Ok(())
}

#[test]
#[ignore = "takes minutes: make test-all"]
fn names_and_proxies_that_fail_or_change_are_told_or_got_over() -> Result<()> {
    if skip() {
        return Ok(());
    }
    let hosts = tempfile::NamedTempFile::new()?;
    // Before other threads exist, so that they inherit the mount namespace.
    network::own(hosts.path())?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let bed = Bed::named("way", &image::layers()?, network::NAME).await?;
        let way = network::Way { blobs: bed.blobs().await?, bed: &bed };
        let plain = Setup { read_deadline: Some(6), ..Post::setup(&bed) };
        let proxy = Proxy::start(&bed.front.host.replace(network::NAME, "127.0.0.1"))?;
        let environment = vec![
            ("HTTPS_PROXY".to_owned(), format!("http://{}", proxy.host)),
            ("NO_PROXY".to_owned(), "elsewhere.shoal.test".to_owned()),
        ];
        let proxied = Setup { environment, ..plain.clone() };
        way.proxies(&proxy, &mut [Post::start(&bed, "proxied", &proxied).await?]).await?;
        way.names(&mut [Post::start(&bed, "named", &plain).await?]).await
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make test-all"]
async fn disks_and_clocks_that_fail_cost_no_read_and_no_wrong_byte() -> Result<()> {
    let library = std::path::Path::new(disks::LIBRARY).exists();
    if skip() || !met(&["mkfs.ext4", "findmnt", "python3", "strace", "faketime"].map(Need::Program)) {
        return Ok(());
    }
    ensure!(library, "{} is missing beside faketime", disks::LIBRARY);
    let bed = Bed::new("disks", &image::layers()?).await?;
    let mut frail = disks::Frail::start(&bed).await?;
    frail.clock().await?;
    frail.full_cache().await?;
    frail.failing_calls().await?;
    frail.dying_cache().await?;
    frail.refusing_root().await?;
    frail.dying_root().await?;
    tokio::task::block_in_place(|| disks::full_work(&bed))
}

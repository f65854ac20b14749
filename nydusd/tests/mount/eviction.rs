//! The cache's limits in a real daemon: its API, its sources, crashes and upgrades.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nydus_host::space::Limits;
use nydus_test_support::disk::Disk;
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;
use nydusd_api::Client;
use nydusd_api::cache::{CacheChange, DirectoryReport, Prune, Verify};
use nydusd_api::holder::HolderClient;
use serde_json::{Value, json};

use super::daemon::{Daemon, Sandbox, can_mount, has_programs};
use super::disk::drop_pages_below;
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on};

/// Less than half of the image.
const QUOTA: u64 = 4 << 20;

fn setup() -> (Sandbox, MockRegistry, Value) {
    let sandbox = Sandbox::new();
    let registry = registry_of("v6-none", Mode::Plain);
    let config = sandbox.config(backend_of(&registry));
    (sandbox, registry, config)
}

fn with_quota(config: &Value) -> Value {
    let mut config = config.clone();
    config["device"]["cache"]["config"]["quota"] = json!("4MiB");
    config
}

fn report(client: &Client) -> DirectoryReport {
    block_on(client.cache()).unwrap().directories.remove(0)
}

fn data_bytes(sandbox: &Sandbox) -> u64 {
    let files = std::fs::read_dir(sandbox.path("cache")).unwrap().flatten();
    files
        .filter_map(|file| file.metadata().ok())
        .map(|file| file.blocks() * 512)
        .sum()
}

fn check(root: &Path) {
    drop_pages_below(root);
    assert_tree(root);
}

fn stop(mut daemon: Daemon<'_>) {
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait().code(), Some(0));
}

#[test]
fn limits_and_use_survive_failover() {
    if !can_mount() {
        return;
    }
    let (sandbox, mut registry, config) = setup();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let client = first.client();
    mount(&first, "/1", &config);
    check(&sandbox.mnt().join("1"));
    registry.stop();
    let limits = Some(Limits {
        quota: Some(QUOTA),
        ..Limits::NONE
    });
    block_on(client.change_cache(&CacheChange {
        limits,
        containers: [("/1".to_owned(), 1)].into(),
        ..CacheChange::default()
    }))
    .unwrap();
    wait::until("the warning", || {
        sandbox.log().contains("keeps blobs that it cannot evict")
    })
    .unwrap();
    let source = report(&client).images["/1"].source.clone();
    assert!(sandbox.log().contains(&format!("{source} holds ")), "{}", sandbox.log());
    kill_and_wait(&holder);
    let pruned = block_on(client.prune_cache(&Prune::default())).unwrap();
    assert!(
        pruned.freed == 0 && pruned.kept.values().any(|why| why.contains("could not fetch it again")),
        "{pruned:?}"
    );
    check(&sandbox.mnt().join("1"));
    registry.restart().unwrap();
    wait::until("the quota", || data_bytes(&sandbox) <= QUOTA).unwrap();
    check(&sandbox.mnt().join("1"));
    sandbox.settle();
    let after = report(&client);
    assert!(
        after.refetched_bytes > 0 && after.used <= QUOTA && after.images["/1"].containers == Some(1),
        "{after:?}"
    );
    assert_eq!(
        sandbox.log().matches("images in use exceed the cache's quota").count(),
        1
    );

    registry.stop();
    block_on(client.change_cache(&CacheChange {
        limits: None,
        containers: [("/1".to_owned(), 0)].into(),
        ..CacheChange::default()
    }))
    .unwrap();
    let unused = Prune {
        unused: true,
        ..Prune::default()
    };
    let prune = || block_on(client.prune_cache(&unused)).unwrap();
    let pruned = prune();
    assert!(pruned.freed == 0 && !pruned.kept.is_empty(), "{pruned:?}");
    registry.restart().unwrap();
    wait::until("the unused image is pruned", || prune().kept.is_empty()).unwrap();
    assert!(data_bytes(&sandbox) < 64 << 10);

    // Without any data here, the loss is still named, so that the mirror keeps its copy.
    registry.stop();
    assert!(!prune().kept.is_empty());
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn crash_during_eviction_leaves_no_recorded_hole() {
    if !can_mount() || !has_programs(&["strace", "mkfs.ext4", "python3"]) {
        return;
    }
    let (sandbox, _registry, config) = setup();
    let bootstrap = file("v6-none", "bootstrap");
    let mut disk = Disk::mount(&sandbox.path("cache"), 64).unwrap();
    // Before the erased records are synced, before the first hole, and after the last.
    for call in ["fdatasync", "fallocate", "utimensat"] {
        let daemon = sandbox.start_with(&bootstrap, &config);
        check(&sandbox.mnt());
        stop(daemon);
        std::fs::write(sandbox.path("config.json"), with_quota(&config).to_string()).unwrap();
        let mut strace = Command::new("strace");
        strace.args([
            "-D",
            "-f",
            "-qqq",
            "-y",
            "-e",
            "trace=fdatasync,fallocate,utimensat",
            "-e",
        ]);
        strace
            .arg(format!("inject={call}:signal=KILL"))
            .arg("-o")
            .arg(sandbox.path("calls"))
            .arg(env!("CARGO_BIN_EXE_nydusd"));
        let file = sandbox.path("config.json");
        sandbox
            .spawn_as(
                strace,
                &["-B", bootstrap.to_str().unwrap(), "-C", file.to_str().unwrap()],
            )
            .wait();
        wait::until("the trace", || sandbox.calls(call) > 0).unwrap();
        let calls = std::fs::read_to_string(sandbox.path("calls")).unwrap();
        assert!(
            calls
                .lines()
                .find(|it| it.contains("/cache/"))
                .is_some_and(|it| it.contains("fdatasync(") && it.contains(".chunk_map")),
            "{calls}"
        );
        disk.cut_power().unwrap();
        disk.start_again().unwrap();

        let daemon = sandbox.start_with(&bootstrap, &config);
        let found = block_on(daemon.client().verify_cache(&Verify::default())).unwrap();
        assert!(
            found.values().all(|it| it.corrupt == 0 && it.chunks > 0) && !found.is_empty(),
            "{call}: {found:?}"
        );
        check(&sandbox.mnt());
        stop(daemon);
    }
}

#[test]
#[ignore = "tool: the programs of the last release"]
fn released_cache_is_evicted_and_rolled_back() {
    let Some(released) = nydus_test_support::needs::released("nydusd").filter(|_| can_mount()) else {
        return;
    };
    let (sandbox, mut registry, config) = setup();
    let bootstrap = file("v6-none", "bootstrap");
    // A kill leaves a second record of each chunk.
    for is_killed in [true, false] {
        let daemon = sandbox.start_as(Command::new(&released), &bootstrap, &config);
        check(&sandbox.mnt());
        if is_killed { drop(daemon) } else { stop(daemon) }
    }
    registry.stop();
    let daemon = sandbox.start_with(&bootstrap, &with_quota(&config));
    check(&sandbox.mnt());
    registry.restart().unwrap();
    wait::until("the quota", || data_bytes(&sandbox) <= QUOTA).unwrap();
    stop(daemon);
    // Its prefetch may begin before the start returns.
    let before = registry.lengths().len();
    let daemon = sandbox.start_as(Command::new(&released), &bootstrap, &config);
    check(&sandbox.mnt());
    let fetched: usize = registry.lengths()[before..].iter().sum();
    assert!(
        (4 << 20..8 << 20).contains(&fetched),
        "what was kept is used: {fetched}"
    );
    stop(daemon);
    // The second upgrade finds what the rollback has added.
    registry.stop();
    let _daemon = sandbox.start_with(&bootstrap, &config);
    check(&sandbox.mnt());
}

//! Tests of the nydusd binary with real FUSE mounts. They need root and `/dev/fuse`.

mod daemon;
mod disk;
mod disks;
mod eviction;
mod failover;
mod fixture;
mod identity;
mod idle;
mod kills;
mod operations;
mod outages;
mod prefetch;
mod readers;
mod registry;
mod sharing;
mod signals;
mod stalls;
mod stores;

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;
use nydusd_api::MountRequest;
use nydusd_api::types::DaemonState;

use daemon::{HALF_DEADLINE, Sandbox, can_mount};
use fixture::{describe, differences, file, manifest};
use readers::reader;
use registry::{backend_of, registry_of, stalled_reads};

/// Known differences between directory builds of `base` and their source; see the fixtures' README.
const DIR_BUILD_DIFFS: &[&str] = &["mtime:/", "mtime_nsec:/", "nlink:/hard/sym", "nlink:/hard/sym-link2"];

/// The same for builds from a tar.
const TAR_BUILD_DIFFS: &[&str] = &["mtime_nsec", "mtime:/times/before1970", "mtime:/"];

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

/// Asserts that `root` has the contents of a directory build of `base`.
#[track_caller]
fn assert_tree(root: &Path) {
    assert_eq!(
        differences(&describe(root), &manifest("manifest-base.jsonl"), DIR_BUILD_DIFFS),
        [""; 0]
    );
}

/// Mounts an image from the command line and returns its differences from a manifest.
fn mount_and_compare(bootstrap: &Path, blobs: &Path, expected: &str, known: &[&str]) -> Vec<String> {
    let sandbox = Sandbox::new();
    let mut daemon = sandbox.start_with(bootstrap, &sandbox.localfs(blobs));
    let found = differences(&describe(&sandbox.mnt()), &manifest(expected), known);
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait().code(), Some(0), "{}", sandbox.log());
    found
}

#[test]
fn upstream_images_match_manifests() {
    if !can_mount() {
        return;
    }
    let variants = "v6-zstd v6-lz4_block v6-none v6-prefetch v6-toc v5-lz4_block v5-zstd v5-prefetch v5-aligned";
    for variant in variants.split(' ') {
        let found = mount_and_compare(
            &file(variant, "bootstrap"),
            &file(variant, "blobs"),
            "manifest-base.jsonl",
            DIR_BUILD_DIFFS,
        );
        assert_eq!(found, Vec::<String>::new(), "{variant}");
    }
    let found = mount_and_compare(
        &file("v6-tar", "bootstrap"),
        &file("v6-tar", "blobs"),
        "manifest-base-tar.jsonl",
        TAR_BUILD_DIFFS,
    );
    assert_eq!(found, Vec::<String>::new(), "v6-tar");
}

#[test]
fn cacheless_mount_writes_no_files() {
    if !can_mount() {
        return;
    }
    for (variant, kind) in [("v5-lz4_block", ""), ("v6-zstd", "dummycache")] {
        let sandbox = Sandbox::new();
        let mut config = sandbox.localfs(&file(variant, "blobs"));
        config["device"]["cache"]["type"] = kind.into();
        config["fs_prefetch"] = serde_json::json!({"enable": true, "threads_count": 4, "prefetch_all": true});
        let mut daemon = sandbox.start_with(&file(variant, "bootstrap"), &config);
        let found = differences(
            &describe(&sandbox.mnt()),
            &manifest("manifest-base.jsonl"),
            DIR_BUILD_DIFFS,
        );
        assert_eq!(found, Vec::<String>::new(), "{variant}");
        daemon.signal(Signal::SIGTERM);
        assert_eq!(daemon.wait().code(), Some(0), "{}", sandbox.log());
        assert_eq!(
            std::fs::read_dir(sandbox.path("cache")).unwrap().count(),
            0,
            "{variant}"
        );
    }
}

#[test]
fn merged_and_inlined_images_mount() {
    if !can_mount() {
        return;
    }
    // Both layers' blobs in one directory, as in a registry.
    let blobs = tempfile::tempdir().unwrap();
    for layer in ["layer1", "layer2"] {
        for blob in std::fs::read_dir(file("merge6", layer).join("blobs")).unwrap() {
            let blob = blob.unwrap();
            std::fs::copy(blob.path(), blobs.path().join(blob.file_name())).unwrap();
        }
    }
    let known = &["mtime:/", "mtime_nsec:/"];
    let found = mount_and_compare(
        &file("merge6", "bootstrap"),
        blobs.path(),
        "out/merge6/mount.jsonl",
        known,
    );
    assert_eq!(found, Vec::<String>::new(), "merge6");
    for variant in ["v6-inline", "v5-inline"] {
        let dir = file(variant, "blobs");
        let blob = std::fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
        let found = mount_and_compare(&blob, &dir, &format!("out/{variant}/mount.jsonl"), known);
        assert_eq!(found, Vec::<String>::new(), "{variant}");
    }
}

#[test]
fn all_image_variants_mount() {
    if !can_mount() {
        return;
    }
    // Some variants refer to blobs of others, so all go into one directory.
    let blobs = tempfile::tempdir().unwrap();
    let variants = [
        (
            "chunk-dict",
            "out/chunk-dict/mount.jsonl",
            &["mtime:/", "mtime_nsec:/"][..],
        ),
        ("parent-oci", "out/parent-oci/mount.jsonl", &["mtime:/", "mtime_nsec:/"]),
        (
            "v6-prefetch-root",
            "out/v6-prefetch-root/mount.jsonl",
            &["mtime:/", "mtime_nsec:/"],
        ),
        (
            "v5-prefetch-blob",
            "out/v5-prefetch-blob/mount.jsonl",
            &["mtime:/", "mtime_nsec:/"],
        ),
        ("v6-empty", "out/v6-empty/mount.jsonl", &["mtime:/", "mtime_nsec:/"]),
        (
            "v6-meta-only",
            "out/v6-meta-only/mount.jsonl",
            &["mtime:/", "mtime_nsec:/"],
        ),
        ("v6-batch", "manifest-base.jsonl", DIR_BUILD_DIFFS),
        ("v6-zran", "manifest-base-tar.jsonl", TAR_BUILD_DIFFS),
    ];
    for variant in variants
        .iter()
        .map(|(variant, ..)| *variant)
        .chain(["v6-zstd", "v6-lz4_block", "v6-none"])
    {
        for blob in std::fs::read_dir(file(variant, "blobs")).into_iter().flatten() {
            let blob = blob.unwrap();
            std::fs::copy(blob.path(), blobs.path().join(blob.file_name())).unwrap();
        }
    }
    for (variant, expected, known) in variants {
        let found = mount_and_compare(&file(variant, "bootstrap"), blobs.path(), expected, known);
        assert_eq!(found, Vec::<String>::new(), "{variant}");
    }
}

#[test]
fn mount_options_match_upstream() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let _daemon = sandbox.start_with(
        &file("v6-zstd", "bootstrap"),
        &sandbox.localfs(&file("v6-zstd", "blobs")),
    );
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    let line = format!(
        "rafs {} fuse ro,nosuid,nodev,noatime,user_id=0,group_id=0,default_permissions,allow_other,max_read=1052672 0 0",
        sandbox.mnt().display()
    );
    assert!(mounts.lines().any(|other| other == line), "{line}\n{mounts}");
    let error = File::create(sandbox.mnt().join("new")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::errno::Errno::EROFS as i32));
    for (length, errno) in [(255, nix::errno::Errno::ENOENT), (256, nix::errno::Errno::ENAMETOOLONG)] {
        let error = File::open(sandbox.mnt().join("n".repeat(length))).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(errno as i32));
    }
}

#[test]
fn shared_daemon_mounts_and_unmounts_images() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(&[]);
    let client = daemon.client();
    let info = block_on(client.info()).unwrap();
    assert_eq!(
        (info.state, info.backend_collection.map(|mounts| mounts.len())),
        (DaemonState::Running, Some(0))
    );
    let config = sandbox.localfs(&file("v6-zstd", "blobs")).to_string();
    let request = MountRequest::rafs(file("v6-zstd", "bootstrap").to_str().unwrap(), config);
    for mountpoint in ["/1", "/deep/er/2"] {
        block_on(client.mount(mountpoint, &request)).unwrap();
        assert!(
            block_on(client.mount(mountpoint, &request))
                .unwrap_err()
                .already_mounted()
        );
    }
    let one = describe(&sandbox.mnt().join("1"));
    assert_eq!(
        differences(&one, &manifest("manifest-base.jsonl"), DIR_BUILD_DIFFS),
        Vec::<String>::new()
    );
    assert_eq!(one, describe(&sandbox.mnt().join("deep/er/2")));
    let info = block_on(client.info()).unwrap();
    assert_eq!(
        info.backend_collection.unwrap().into_keys().collect::<Vec<_>>(),
        ["/1", "/deep/er/2"]
    );
    assert!(block_on(client.fs_metrics(None)).is_err(), "two are mounted");
    assert!(block_on(client.fs_metrics(Some("/1"))).unwrap().data_read > 10_000_000);
    assert!(block_on(client.cache_metrics(Some("/1"))).unwrap().whole_hits > 0);

    // An open file of an unmounted image may fail, but never shows another image's bytes.
    let open = File::open(sandbox.mnt().join("1/hl-in-root")).unwrap();
    block_on(client.umount("/1")).unwrap();
    assert!(block_on(client.umount("/1")).unwrap_err().not_mounted());
    assert!(std::fs::metadata(sandbox.mnt().join("1/hl-in-root")).is_err());
    drop(open);
    assert!(
        std::fs::read_dir(sandbox.mnt())
            .unwrap()
            .all(|entry| entry.unwrap().file_name() == "deep")
    );
    block_on(client.mount("/1", &request)).unwrap();
    assert_eq!(one, describe(&sandbox.mnt().join("1")));
    block_on(client.umount("/deep/er/2")).unwrap();
    assert!(
        !sandbox.mnt().join("deep").exists(),
        "directories made for a mount go with it"
    );
}

#[test]
fn bad_bootstrap_is_reported_at_startup() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let config = sandbox.localfs(&file("v6-zstd", "blobs"));
    std::fs::write(sandbox.path("config.json"), config.to_string()).unwrap();
    std::fs::write(sandbox.path("empty"), b"").unwrap();
    std::fs::write(sandbox.path("noise"), [0x5a; 9000]).unwrap();
    let whole = std::fs::read(file("v6-zstd", "bootstrap")).unwrap();
    std::fs::write(sandbox.path("cut"), &whole[..whole.len() / 3]).unwrap();
    for name in ["missing", "empty", "noise"] {
        let bootstrap = sandbox.path(name);
        let config = sandbox.path("config.json");
        let arguments = [
            "--bootstrap",
            bootstrap.to_str().unwrap(),
            "--config",
            config.to_str().unwrap(),
        ];
        let mut daemon = sandbox.spawn(&arguments);
        assert_eq!(daemon.wait().code(), Some(1), "{name}");
        let error = daemon.stderr();
        assert!(error.contains(name) && error.starts_with("Error: "), "{error}");
        assert!(!sandbox.path("api.sock").exists());
    }
    // A truncated bootstrap is rejected or causes errors, and never crashes the daemon.
    let daemon = sandbox.start(&[]);
    let request = MountRequest::rafs(sandbox.path("cut").to_str().unwrap(), config.to_string());
    if block_on(daemon.client().mount("/cut", &request)).is_ok() {
        let _ = Command::new("find")
            .arg(sandbox.mnt())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status();
    }
    assert_eq!(block_on(daemon.client().info()).unwrap().state, DaemonState::Running);
}

/// Starts a daemon whose blobs come from `registry`.
fn start_with_registry<'a>(sandbox: &'a Sandbox, registry: &MockRegistry) -> daemon::Daemon<'a> {
    sandbox.start_with(&file("v6-none", "bootstrap"), &sandbox.config(backend_of(registry)))
}

/// Returns the regular files above 4 KiB, largest first.
fn large_files(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (path, row) in manifest("manifest-base.jsonl") {
        if row["type"] == "reg" && row["size"].as_u64().unwrap() > 4096 {
            let name = hex::decode(path).unwrap();
            files.push((
                row["size"].as_u64().unwrap(),
                root.join(std::ffi::OsStr::new(std::str::from_utf8(&name).unwrap_or(""))),
            ));
        }
    }
    files.retain(|(_, path)| path != root && path.exists());
    files.sort_by_key(|(size, _)| std::cmp::Reverse(*size));
    files.into_iter().map(|(_, path)| path).collect()
}

#[test]
fn parallel_readers_share_fetches() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let _daemon = start_with_registry(&sandbox, &registry);
    let expected = manifest("manifest-base.jsonl");
    let trees: Vec<_> = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..8).map(|_| scope.spawn(|| describe(&sandbox.mnt()))).collect();
        readers.into_iter().map(|reader| reader.join().unwrap()).collect()
    });
    for tree in &trees {
        assert_eq!(differences(tree, &expected, DIR_BUILD_DIFFS), Vec::<String>::new());
    }
    let requests = registry.requests().len();
    assert!(requests < 100, "{requests} requests for a blob of 10 MB");
}

#[test]
fn stalled_backend_blocks_only_cold_reads() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let daemon = start_with_registry(&sandbox, &registry);
    let files = large_files(&sandbox.mnt());
    let cold = &files[0];
    let warm = &files[files.len() - 1];
    let expected = std::fs::read(warm).unwrap();
    registry.set(Mode::Stall);
    // More readers than initial FUSE threads.
    let mut blocked: Vec<_> = (0..24).map(|_| reader(cold)).collect();
    wait::until("a stalled request", || stalled_reads(&registry) > 0).unwrap();
    wait::until("reads under way", || {
        !block_on(daemon.client().inflight()).unwrap().is_empty()
    })
    .unwrap();
    // Bypass the page cache.
    let direct = File::options().read(true).open(warm).unwrap();
    nix::fcntl::posix_fadvise(&direct, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    let mut got = vec![0; expected.len()];
    direct.read_exact_at(&mut got, 0).unwrap();
    assert!(got == expected);
    assert!(std::fs::read_dir(sandbox.mnt()).unwrap().count() > 10);
    assert_eq!(block_on(daemon.client().info()).unwrap().state, DaemonState::Running);

    // A killed reader does not wait for the backend.
    let mut victim = blocked.swap_remove(0);
    victim.kill().unwrap();
    wait::until("the end of a killed reader", || victim.try_wait().unwrap().is_some()).unwrap();
    // The other readers were blocked all along.
    assert!(
        blocked.iter_mut().all(|reader| reader.try_wait().unwrap().is_none()),
        "{}",
        sandbox.log()
    );

    registry.set(Mode::Plain);
    for mut reader in blocked {
        assert!(reader.wait().unwrap().success());
    }
}

#[test]
fn shutdown_completes_with_pending_reads() {
    if !can_mount() {
        return;
    }
    for how in ["SIGTERM", "exit", "SIGINT"] {
        let registry = registry_of("v6-none", Mode::Stall);
        let sandbox = Sandbox::new();
        let mut daemon = start_with_registry(&sandbox, &registry);
        let mut blocked = reader(&large_files(&sandbox.mnt())[0]);
        wait::until("a stalled request", || stalled_reads(&registry) > 0).unwrap();
        let began = Instant::now();
        match how {
            "exit" => block_on(daemon.client().exit()).unwrap(),
            "SIGINT" => daemon.signal(Signal::SIGINT),
            _ => daemon.signal(Signal::SIGTERM),
        }
        assert_eq!(daemon.wait().code(), Some(0), "{how}");
        assert!(began.elapsed() < HALF_DEADLINE, "{how}: {:?}", began.elapsed());
        assert!(!blocked.wait().unwrap().success(), "{how}: its reader got an error");
        assert!(!sandbox.path("api.sock").exists(), "{how}");
        let mounted = std::fs::read_to_string("/proc/mounts")
            .unwrap()
            .contains(sandbox.mnt().to_str().unwrap());
        assert_eq!(
            mounted,
            how == "exit",
            "{how}: only `exit` leaves the mount for a successor"
        );
    }
}

#[test]
fn external_unmount_stops_daemon() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut daemon = sandbox.start(&[]);
    nix::mount::umount(&sandbox.mnt()).unwrap();
    // A mount namespace that was made meanwhile has a copy of the mount, until its mountpoint is removed.
    std::fs::remove_dir(sandbox.mnt()).unwrap();
    assert_eq!(daemon.wait().code(), Some(0));
    assert!(!sandbox.path("api.sock").exists());
}

#[test]
fn corrupt_chunk_is_logged_and_not_cached() {
    if !can_mount() {
        return;
    }
    let blobs = tempfile::tempdir().unwrap();
    let source = std::fs::read_dir(file("v6-none", "blobs"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    let blob = blobs.path().join(source.file_name());
    let good = std::fs::read(source.path()).unwrap();
    let sandbox = Sandbox::new();
    // Find the largest file in the uncompressed blob.
    let mut bad = good.clone();
    let probe = Sandbox::new();
    let (path, at) = {
        let _daemon = probe.start_with(&file("v6-none", "bootstrap"), &probe.localfs(&file("v6-none", "blobs")));
        let path = large_files(&probe.mnt())[0].clone();
        let head = &std::fs::read(&path).unwrap()[..64];
        let at = good.windows(64).position(|window| window == head).unwrap();
        (path.strip_prefix(probe.mnt()).unwrap().to_owned(), at)
    };
    bad[at + 7] ^= 1;
    std::fs::write(&blob, &bad).unwrap();
    let daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &sandbox.localfs(blobs.path()));
    let victim = sandbox.mnt().join(&path);
    let error = std::fs::read(&victim).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::errno::Errno::EIO as i32));
    let log = sandbox.log();
    let line = log
        .lines()
        .find(|line| line.contains("ERROR") && line.contains("the blob is corrupt"))
        .unwrap_or_else(|| panic!("{log}"));
    assert!(
        line.contains(source.file_name().to_str().unwrap()) && line.contains("chunk"),
        "{line}"
    );
    assert!(!block_on(daemon.client().events()).unwrap().errors.is_empty());
    // Other files stay readable.
    let mut others = 0;
    for other in large_files(&sandbox.mnt()).iter().filter(|other| **other != victim) {
        others += usize::from(std::fs::read(other).is_ok());
    }
    assert!(others > 3, "{others} other files were readable");
    std::fs::write(&blob, &good).unwrap();
    let repaired = describe(&sandbox.mnt());
    assert_eq!(
        differences(&repaired, &manifest("manifest-base.jsonl"), DIR_BUILD_DIFFS),
        Vec::<String>::new()
    );
}

#[test]
fn corrupt_registry_fails_reads_until_repaired() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Corrupt);
    let sandbox = Sandbox::new();
    let _daemon = start_with_registry(&sandbox, &registry);
    let path = &large_files(&sandbox.mnt())[0];
    let error = std::fs::read(path).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(nix::errno::Errno::EIO as i32));
    registry.set(Mode::Plain);
    assert_tree(&sandbox.mnt());
}

#[test]
fn restart_replaces_stale_mount() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let config = sandbox.localfs(&file("v6-zstd", "blobs"));
    let mut daemon = sandbox.start_with(&file("v6-zstd", "bootstrap"), &config);
    let before = describe(&sandbox.mnt());
    daemon.signal(Signal::SIGKILL);
    daemon.wait();
    assert!(
        nix::sys::statvfs::statvfs(&sandbox.mnt()).is_err(),
        "the old mount has no server"
    );
    assert!(sandbox.path("api.sock").exists(), "a killed daemon leaves its socket");
    let mut daemon = sandbox.spawn(&[
        "--bootstrap",
        file("v6-zstd", "bootstrap").to_str().unwrap(),
        "--config",
        sandbox.path("config.json").to_str().unwrap(),
    ]);
    sandbox.wait_for_api();
    assert_eq!(describe(&sandbox.mnt()), before);
    daemon.signal(Signal::SIGTERM);
    daemon.wait();
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(
        !mounts.contains(sandbox.mnt().to_str().unwrap()),
        "nothing is left mounted"
    );
}

#[test]
fn prefetch_fetches_everything_without_readers() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut config = sandbox.config(backend_of(&registry));
    config["fs_prefetch"] = serde_json::json!({"enable": true, "threads_count": 4});
    let daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &config);
    wait::until("the prefetch to end", || {
        let cache = block_on(daemon.client().cache_metrics(None)).unwrap();
        cache.prefetch_end_time_secs > 0 && cache.prefetch_data_amount > 0
    })
    .unwrap();
    registry.set(Mode::Stall);
    assert_tree(&sandbox.mnt());
}

#[test]
fn binaries_print_version_and_errors() {
    let output = Command::new(env!("CARGO_BIN_EXE_nydusd"))
        .arg("--version")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("nydusd Version: \tv"), "{text}");
    assert!(text.lines().any(|line| line.starts_with("Git Commit:")), "{text}");
    let output = Command::new(env!("CARGO_BIN_EXE_nydusd"))
        .args(["singleton", "--fscache", "/x"])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8(output.stderr).unwrap().contains("not supported"));
    let mut text = String::new();
    let mut ctl = Command::new(env!("CARGO_BIN_EXE_nydusctl"))
        .args(["-S", "/nonexistent/sock", "info"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    ctl.stderr.take().unwrap().read_to_string(&mut text).unwrap();
    assert_eq!(ctl.wait().unwrap().code(), Some(1));
    assert!(text.contains("/nonexistent/sock"), "{text}");
}

#[test]
fn disabled_verification_logs_warning() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut config = sandbox.localfs(&file("v6-none", "blobs"));
    config["device"]["cache"]["skip_verification"] = true.into();
    let _daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &config);
    wait::until("the warning", || {
        sandbox
            .log()
            .lines()
            .any(|line| line.contains("WARN") && line.contains("NOT verified"))
    })
    .unwrap();
}

//! Idle images are unloaded, and loaded again unnoticed.

use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use hyper::Method;
use nydus_rafs::{Bootstrap, ChunkTable, Node, NodeKind, Stat, Tree, write};
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::MountRequest;
use nydusd_api::cache::{CacheChange, Prune};
use nydusd_api::holder::HolderClient;
use serde_json::{Value, json};

use super::daemon::{Daemon, Sandbox, can_mount};
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on};

const DEBUG: &[&str] = &["--log-level", "debug"];

fn loads(sandbox: &Sandbox) -> usize {
    sandbox.log().matches("image loaded").count()
}

fn unloads(sandbox: &Sandbox) -> usize {
    sandbox.log().matches("idle image unloaded").count()
}

/// Counts the files that a process has open, and whose path ends in `name` or in a numbered copy of it.
fn open_files(pid: i32, name: &str) -> usize {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let paths = descriptors.filter_map(|entry| entry.path().read_link().ok());
    let named = paths.filter(|path| path.to_string_lossy().trim_end_matches(".1").ends_with(name));
    // A large file has a second descriptor, for direct I/O.
    std::collections::HashSet::<PathBuf>::from_iter(named).len()
}

fn mount_from(daemon: &Daemon<'_>, mountpoint: &str, bootstrap: &Path, config: &Value) {
    let request = MountRequest::rafs(bootstrap.to_str().unwrap(), config.to_string());
    block_on(daemon.client().mount(mountpoint, &request)).unwrap();
}

#[test]
fn polled_image_is_unloaded_and_keeps_counters() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-prefetch", Mode::Plain);
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(DEBUG);
    mount_from(
        &daemon,
        "/1",
        &file("v6-prefetch", "bootstrap"),
        &sandbox.config(backend_of(&registry)),
    );
    let client = daemon.client();
    let root = sandbox.mnt().join("1");
    let poll = || {
        nix::sys::statvfs::statvfs(&root).unwrap();
        std::fs::metadata(&root).unwrap();
        let superblock =
            block_on(client.call::<Value>(Method::GET, "/api/v1/daemon/backend?mountpoint=/1", "".into())).unwrap();
        (
            superblock,
            block_on(client.cache_metrics(None)).unwrap().underlying_files,
        )
    };
    let prefetch = || block_on(client.prefetch_metrics(None)).unwrap();
    let before = poll();
    wait::until("the unload", || {
        poll() == before && prefetch().hit_chunks == 0 && unloads(&sandbox) == 1
    })
    .unwrap();
    wait::until("closed cache files", || {
        open_files(daemon.pid().as_raw(), ".blob.data") == 0
    })
    .unwrap();
    let idle = prefetch();
    let requests = registry.requests().len();
    assert!(idle.unused_chunks > 0 && poll() == before && loads(&sandbox) == 0);

    assert!(root.join("small").is_dir());
    assert_eq!((loads(&sandbox), prefetch()), (1, idle.clone()));
    wait::until("the second unload", || unloads(&sandbox) == 2).unwrap();
    assert_eq!(registry.requests().len(), requests, "a load is no reason to prefetch");
    super::fixture::describe(&root);
    assert!(
        prefetch().hit_chunks >= idle.unused_chunks,
        "prefetched before the unload, read after it"
    );
}

#[test]
fn changed_bootstrap_is_never_served() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(DEBUG);
    let config = sandbox.localfs(&file("v6-none", "blobs"));
    let original = std::fs::read(file("v6-none", "bootstrap")).unwrap();
    let names = ["truncated early", "deleted", "replaced", "truncated", "altered"];
    let [early, deleted, replaced, truncated, altered] = names.map(|name| {
        std::fs::write(sandbox.path(name), &original).unwrap();
        mount_from(&daemon, &format!("/{name}"), &sandbox.path(name), &config);
        if name == "truncated early" {
            std::fs::write(sandbox.path(name), "").unwrap();
        }
        sandbox.path(name)
    });
    wait::until("the unloads", || {
        unloads(&sandbox) == 4 && sandbox.log().contains("idle image stays in memory")
    })
    .unwrap();
    std::fs::remove_file(&deleted).unwrap();
    std::fs::rename(&early, &replaced).unwrap();
    std::fs::write(&truncated, &original[..4096]).unwrap();
    // It stays a valid bootstrap.
    let name = original.windows(7).position(|bytes| bytes == b"m1plus1").unwrap();
    std::fs::File::options()
        .write(true)
        .open(&altered)
        .unwrap()
        .write_all_at(b"2", name as u64 + 6)
        .unwrap();
    for name in ["truncated", "altered"] {
        let error = std::fs::read(sandbox.mnt().join(name).join("sizes/m1")).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO), "{name}");
        std::fs::write(sandbox.path(name), &original).unwrap();
    }
    assert_eq!(
        sandbox.log().matches("has changed since the image was mounted").count(),
        3,
        "{}",
        sandbox.log()
    );
    for name in names {
        assert_eq!(
            std::fs::read(sandbox.mnt().join(name).join("sizes/m1")).unwrap().len(),
            1 << 20,
            "{name}"
        );
    }
}

#[test]
fn successor_loads_image_for_its_first_start() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, DEBUG);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    mount(&first, "/1", &sandbox.config(backend_of(&registry)));
    wait::until("the unload", || unloads(&sandbox) == 1).unwrap();
    let requests = registry.requests().len();
    kill_and_wait(&holder);
    kill_and_wait(&holder);
    let root = std::fs::metadata(sandbox.mnt().join("1")).unwrap();
    let bootstrap = Bootstrap::open(std::fs::read(file("v6-none", "bootstrap")).unwrap()).unwrap();
    let attr = bootstrap.attr(bootstrap.root()).unwrap();
    assert_eq!(
        (root.len(), root.nlink(), root.mtime()),
        (attr.size, attr.nlink.into(), attr.mtime)
    );
    assert_eq!((loads(&sandbox), registry.requests().len()), (0, requests));
    assert_eq!(open_files(holder.status().unwrap().pid.unwrap(), ".blob.data"), 0);

    std::fs::read(sandbox.mnt().join("1/sizes/m1")).unwrap();
    let profile = || block_on(first.client().profile(None)).unwrap()["files"].clone();
    wait::until("the profile", || profile() != json!([])).unwrap();
    assert!(profile().to_string().contains("/sizes/m1\""), "{}", profile());
    assert_tree(&sandbox.mnt().join("1"));
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn containers_load_image_and_prefetch_start() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-prefetch", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, DEBUG);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let client = first.client();
    let bootstrap = file("v6-prefetch", "bootstrap");
    let config = sandbox.config(backend_of(&registry));
    let report = |containers| {
        let change = CacheChange {
            containers: [("/1".to_owned(), containers)].into(),
            ..CacheChange::default()
        };
        block_on(client.change_cache(&change)).unwrap();
    };
    let prefetched = || block_on(client.cache_metrics(Some("/1"))).unwrap().prefetch_data_amount;
    let open = |name| open_files(holder.status().unwrap().pid.unwrap(), name);
    mount_from(&first, "/1", &bootstrap, &config);
    report(0);
    wait::until("an image without descriptors", || {
        open("/bootstrap") + open(".blob.data") == 0
    })
    .unwrap();
    assert!(block_on(client.prune_cache(&Prune::default())).unwrap().freed > 0);
    let before = prefetched();
    report(1);
    sandbox.settle();
    assert!(prefetched() > before);

    block_on(client.remount(
        "/1",
        &MountRequest::rafs(bootstrap.to_str().unwrap(), config.to_string()),
    ))
    .unwrap();
    kill_and_wait(&holder);
    wait::until("the successor's load", || loads(&sandbox) == 2).unwrap();
    // The second image is a clock: without its container, the first would be unloaded before it.
    mount(&first, "/2", &sandbox.localfs(&file("v6-none", "blobs")));
    wait::until("an unload", || unloads(&sandbox) > 1).unwrap();
    let log = sandbox.log();
    let last = log
        .lines()
        .filter(|line| line.contains("idle image unloaded"))
        .skip(1)
        .collect::<Vec<_>>();
    assert!(last.len() == 1 && last[0].contains("/2"), "{last:?}");
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn root_mount_and_copy_keep_cache_files() {
    if !can_mount() {
        return;
    }
    let mut registry = registry_of("v6-none", Mode::Plain);
    let one = Sandbox::new();
    let other = Sandbox::new();
    let config = one.config(backend_of(&registry));
    let daemons = [(&one, "/"), (&other, "/1")].map(|(sandbox, mountpoint)| {
        let daemon = sandbox.start(DEBUG);
        mount(&daemon, mountpoint, &config);
        daemon
    });
    let roots: [PathBuf; 2] = [one.mnt(), other.mnt().join("1")];
    roots.iter().for_each(|root| assert_tree(root));
    wait::until("the unloads", || unloads(&one) > 0 && unloads(&other) > 0).unwrap();
    registry.stop();
    for (daemon, root) in daemons.iter().zip(&roots) {
        assert_eq!(open_files(daemon.pid().as_raw(), ".blob.data"), 1);
        let file = std::fs::File::open(root.join("sizes/m1")).unwrap();
        nix::fcntl::posix_fadvise(&file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        file.read_exact_at(&mut vec![0; 1 << 20], 0).unwrap();
    }
    assert!(loads(&one) > 0 && loads(&other) > 0);
}

#[test]
fn idle_images_return_their_memory() {
    if !can_mount() {
        return;
    }
    let node = |kind| Node {
        stat: Stat::default(),
        xattrs: Default::default(),
        kind,
        implied: false,
    };
    let mut tree = Tree::new(Stat::default());
    let empty = || {
        node(NodeKind::Regular {
            size: 0,
            chunks: nydus_rafs::tree::ChunkList::new(),
        })
    };
    let files = (0..10_000)
        .map(|number| (format!("{number:0200}").as_str().into(), tree.add(empty())))
        .collect();
    tree.node_mut(Tree::ROOT).kind = NodeKind::Directory(files);
    let bootstrap = write::write::<ChunkTable>(&tree, &[], &[], &write::Options::default()).unwrap();
    let sandbox = Sandbox::new();
    std::fs::write(sandbox.path("bootstrap"), &bootstrap).unwrap();
    let daemon = sandbox.start(&[]);
    let anonymous = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
    };
    let before = anonymous();
    let config = sandbox.localfs(sandbox.0.path());
    (0..40).for_each(|number| mount_from(&daemon, &format!("/{number}"), &sandbox.path("bootstrap"), &config));
    wait::until("the memory of all images but five", || {
        anonymous() < before + 5 * bootstrap.len()
    })
    .unwrap();
}

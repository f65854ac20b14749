//! Equal files of a snapshotter's images are one file to the kernel.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use nydus_test_support::needs::released;
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;
use nydusd_api::MountRequest;
use nydusd_api::backend_source::BACKEND_SOURCE;
use nydusd_api::holder::{HolderClient, ON, VARIABLE};
use serde_json::Value;

use super::daemon::{Daemon, Sandbox, can_mount};
use super::failover::{end, kill_and_wait, mount};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on};

const FILE: &str = "sizes/m1";

/// Starts a daemon for a snapshotter that has none of the optional routes.
fn start(sandbox: &Sandbox) -> Daemon<'_> {
    let socket = sandbox.path("system.sock");
    let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            // nydusd may have given up on the answer.
            let _asked = stream.read(&mut [0; 4096]);
            let _answered =
                std::io::Write::write_all(&mut stream, b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_nydusd"));
    command.env(VARIABLE, ON);
    command.env(BACKEND_SOURCE, format!("{}/api/v1/daemons/d/backend", socket.display()));
    let daemon = sandbox.spawn_as(command, &[]);
    sandbox.wait_for_api();
    daemon
}

fn config(sandbox: &Sandbox, registry: &MockRegistry, repository: &str) -> Value {
    let mut backend = backend_of(registry);
    backend["config"]["repo"] = repository.into();
    let mut config = sandbox.config(backend);
    // Each test decides what is fetched.
    config["fs_prefetch"] = serde_json::json!({"enable": false});
    config["amplify_io"] = 0.into();
    config
}

fn add_repository(registry: &MockRegistry, repository: &str) {
    for blob in file("v6-none", "blobs").read_dir().unwrap() {
        registry.blob(repository, &std::fs::read(blob.unwrap().path()).unwrap());
    }
}

fn number(sandbox: &Sandbox, image: &str) -> u64 {
    sandbox.mnt().join(image).join(FILE).metadata().unwrap().ino()
}

fn lists(sandbox: &Sandbox) -> usize {
    sandbox.mnt().with_extension("shared").read_dir().unwrap().count()
}

#[test]
fn hundred_releases_keep_one_inode_and_no_old_image() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let registry = registry_of("v6-none", Mode::Plain);
    let mut daemon = start(&sandbox);
    let config = config(&sandbox, &registry, "library/test");
    mount(&daemon, "/0", &config);
    let first = number(&sandbox, "0");
    for release in 1..=100 {
        mount(&daemon, &format!("/{release}"), &config);
        block_on(daemon.client().umount(&format!("/{}", release - 1))).unwrap();
        assert_eq!(number(&sandbox, &release.to_string()), first);
    }
    // The last image has its borrowed node ids and its names.
    wait::until("two lists are left", || lists(&sandbox) == 2).unwrap();

    // A successor serves the open file, whose lender is long gone.
    let mut open = File::open(sandbox.mnt().join("100").join(FILE)).unwrap();
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    // The kill may also come while a list is written that no saved table names yet.
    std::fs::write(sandbox.mnt().with_extension("shared").join("unfinished"), "").unwrap();
    kill_and_wait(&holder);
    assert_eq!(open.read_to_end(&mut Vec::new()).unwrap(), 1 << 20);
    drop(open);
    sandbox.drop_kernel_caches();
    assert_eq!(number(&sandbox, "100"), first);
    assert_tree(&sandbox.mnt().join("100"));

    block_on(daemon.client().umount("/100")).unwrap();
    assert_eq!(lists(&sandbox), 0);
    daemon.wait();
    end(&sandbox, &holder);
}

#[test]
fn only_images_with_a_right_to_a_file_share_it() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let [registry, foreign] = [(); 2].map(|()| registry_of("v6-none", Mode::Plain));
    add_repository(&registry, "granted");
    let daemon = start(&sandbox);
    let own = config(&sandbox, &registry, "library/test");
    let mut small = own.clone();
    small["small_inode_numbers"] = true.into();
    // The first has named blobs that its repository lacks, so it must not become a lender either.
    let images = [
        ("claiming", config(&sandbox, &registry, "claiming")),
        ("own", own),
        ("claiming-too", config(&sandbox, &registry, "claiming-too")),
        ("foreign", config(&sandbox, &foreign, "library/test")),
        ("small", small),
        ("granted", config(&sandbox, &registry, "granted")),
    ];
    for (name, config) in &images {
        mount(&daemon, &format!("/{name}"), config);
    }
    let same = images
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| number(&sandbox, name) == number(&sandbox, "own"));
    assert_eq!(Vec::from_iter(same), ["own", "granted"], "{}", sandbox.log());
    assert_ne!(
        number(&sandbox, ".userns/granted~0-1000-65536"),
        number(&sandbox, "own")
    );
}

#[test]
fn read_is_tried_through_each_image() {
    if !can_mount() {
        return;
    }
    for revoked in ["old", "new"] {
        let sandbox = Sandbox::new();
        let registry = MockRegistry::start();
        let daemon = start(&sandbox);
        for repository in ["old", "new"] {
            add_repository(&registry, repository);
            mount(
                &daemon,
                &format!("/{repository}"),
                &config(&sandbox, &registry, repository),
            );
        }
        assert_eq!(number(&sandbox, "old"), number(&sandbox, "new"));
        registry.ask_for_password();
        registry.only(revoked, "Basic nobody");
        let other = if revoked == "old" { "new" } else { "old" };
        assert_tree(&sandbox.mnt().join(other));
        assert_eq!(
            block_on(daemon.client().events()).unwrap().total_errors,
            0,
            "{}",
            sandbox.log()
        );
    }
}

#[test]
fn remount_changes_no_shared_file() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let registry = registry_of("v6-none", Mode::Plain);
    let daemon = start(&sandbox);
    let config = config(&sandbox, &registry, "library/test");
    for mountpoint in ["/1", "/2"] {
        mount(&daemon, mountpoint, &config);
    }
    let remount = |mountpoint, variant| {
        let request = MountRequest::rafs(file(variant, "bootstrap").to_str().unwrap(), config.to_string());
        block_on(daemon.client().remount(mountpoint, &request))
    };
    for mountpoint in ["/1", "/2"] {
        let error = remount(mountpoint, "v6-zstd").unwrap_err();
        assert!(error.to_string().contains("shares files"), "{error}");
        remount(mountpoint, "v6-none").unwrap();
    }
    assert_tree(&sandbox.mnt().join("2"));
}

#[test]
#[ignore = "tool: the programs of the last release"]
fn released_nydusd_takes_shared_files_over() {
    let Some(released) = released("nydusd").filter(|_| can_mount()) else {
        return;
    };
    let sandbox = Sandbox::new();
    let registry = registry_of("v6-none", Mode::Plain);
    let mut daemon = start(&sandbox);
    let config = config(&sandbox, &registry, "library/test");
    for mountpoint in ["/1", "/2"] {
        mount(&daemon, mountpoint, &config);
    }
    block_on(daemon.client().umount("/1")).unwrap();
    let mut open = File::open(sandbox.mnt().join("2").join(FILE)).unwrap();
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    holder.upgrade(&released).unwrap();
    daemon.wait();
    assert_eq!(open.read_to_end(&mut Vec::new()).unwrap(), 1 << 20);
    drop(open);
    end(&sandbox, &holder);
}

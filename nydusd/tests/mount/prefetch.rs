//! Startup prefetch, from recorded profiles and from the image's prefetch table.

use nix::sys::signal::Signal;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::types::PrefetchMetrics;
use serde_json::json;

use super::daemon::{Daemon, Sandbox, can_mount};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on, start_with_registry};

fn metrics(daemon: &Daemon<'_>) -> PrefetchMetrics {
    block_on(daemon.client().prefetch_metrics(None)).unwrap()
}

#[test]
fn second_start_prefetches_profile() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut daemon = start_with_registry(&sandbox, &registry);
    for name in ["hard/big1", "sizes/m1"] {
        std::fs::read(sandbox.mnt().join(name)).unwrap();
    }
    let profiles = sandbox.path("cache/profiles");
    let list = || block_on(daemon.client().profile(None)).unwrap();
    wait::until("the profile", || list()["files"] != json!([])).unwrap();
    // A pause between the reads saves a profile that has only the first.
    sandbox.settle();
    let list = list();
    let first = metrics(&daemon);
    let paths: Vec<&str> = list["files"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|file| file["path"].as_str())
        .collect();
    assert!(paths.contains(&"/hard/big1") && paths.contains(&"/sizes/m1"), "{list}");
    let position = |path| paths.iter().position(|known| *known == path);
    assert!(position("/hard/big1") < position("/sizes/m1"), "{list}");
    daemon.signal(Signal::SIGTERM);
    daemon.wait();
    drop(daemon);

    // Simulates removing and pulling the image again: only the profile remains.
    for entry in std::fs::read_dir(sandbox.path("cache")).unwrap() {
        let path = entry.unwrap().path();
        if path != profiles {
            std::fs::remove_file(path).unwrap();
        }
    }
    let daemon = start_with_registry(&sandbox, &registry);
    wait::until("chunks that no reader asked for", || {
        metrics(&daemon).unused_bytes >= first.hit_bytes + first.missed_bytes
    })
    .unwrap();
    assert_tree(&sandbox.mnt());
}

#[test]
fn first_start_prefetches_image_table() {
    if !can_mount() {
        return;
    }
    for (key, value, is_fetched) in [
        ("fs_prefetch", json!({"enable": false}), false),
        ("fs_prefetch", json!({"threads_count": 4}), true),
        ("startup_prefetch", json!(false), false),
        ("startup_prefetch", json!(null), true),
    ] {
        let registry = registry_of("v6-prefetch", Mode::Plain);
        let sandbox = Sandbox::new();
        let mut config = sandbox.config(backend_of(&registry));
        config[key] = value;
        let daemon = sandbox.start_with(&file("v6-prefetch", "bootstrap"), &config);
        if is_fetched {
            sandbox.settle();
            assert!(metrics(&daemon).unused_chunks > 0);
        } else {
            assert!(sandbox.mnt().join("small").is_dir() && metrics(&daemon) == PrefetchMetrics::default());
            assert_eq!(registry.requests().len(), 0, "{key}");
        }
    }
}

#[test]
fn root_prefetch_table_needs_enabled_prefetch() {
    if !can_mount() {
        return;
    }
    for prefetch in [json!(null), json!({"enable": true, "prefetch_all": false})] {
        let registry = registry_of("v6-prefetch-root", Mode::Plain);
        let sandbox = Sandbox::new();
        let mut config = sandbox.config(backend_of(&registry));
        config["fs_prefetch"] = prefetch.clone();
        let daemon = sandbox.start_with(&file("v6-prefetch-root", "bootstrap"), &config);
        if prefetch.is_null() {
            sandbox.settle();
            assert!(!registry.lengths().is_empty());
            assert_eq!((metrics(&daemon).unused_chunks, registry.lengths()), (0, vec![1]));
        } else {
            sandbox.settle();
            assert!(metrics(&daemon).unused_chunks > 0);
        }
    }
}

#[test]
fn warm_up_runs_and_bad_profile_is_ignored() {
    if !can_mount() {
        return;
    }
    let mut of_another_image = b"shoalprf".to_vec();
    of_another_image.extend([1u32, 1, 8192].into_iter().flat_map(u32::to_le_bytes));
    of_another_image.extend((0..8192u64).flat_map(u64::to_le_bytes));
    of_another_image.extend(crc32c::crc32c(&of_another_image).to_le_bytes());
    for profile in [of_another_image, vec![0xff; 20 << 20]] {
        let registry = registry_of("v6-none", Mode::Stall);
        let sandbox = Sandbox::new();
        let repository = format!("registry {}, repository library/test", registry.host);
        let name = nydus_rafs::Algorithm::Sha256.digest(repository.as_bytes()).to_string();
        let path = sandbox.path("cache/profiles").join(&name[..32]);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &profile).unwrap();
        let daemon = start_with_registry(&sandbox, &registry);
        wait::until("a request that no reader made", || !registry.requests().is_empty()).unwrap();
        registry.set(Mode::Plain);
        wait::until("its answer", || !registry.lengths().is_empty()).unwrap();
        assert_eq!(registry.lengths(), [1]);
        assert_tree(&sandbox.mnt());
        sandbox.settle();
        assert!(path.metadata().unwrap().len() != profile.len() as u64);
        drop(daemon);
    }
}

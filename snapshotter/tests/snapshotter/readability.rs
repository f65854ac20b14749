//! The pull of an image that nydusd cannot read fails.

use std::fs;
use std::path::Path;

use nydus_test_support::authority::Authority;
use nydus_test_support::registry::{ANY, MockRegistry, Mode};
use nydus_test_support::wait;
use serde_json::json;

use crate::fixture::{self, Fixture};
use crate::golden::{Golden, LAYERS, unpack_as};

/// Pulls with a bootstrap that arrives after the probe has ended, removes that, and returns the refusal.
async fn pull(fixture: &mut Fixture, golden: &Golden, host: &str) -> Option<String> {
    let probes = |fixture: &Fixture| fixture.log().matches("blobs probed").count();
    let before = probes(fixture);
    let image = format!("{host}/app:1");
    let (key, labels) = unpack_as(
        fixture,
        golden,
        "one",
        &[("containerd.io/snapshot/cri.image-ref", &image)],
    )
    .await;
    wait::until_async("the probe", async || probes(fixture) > before)
        .await
        .expect("ended");
    let refusal = fixture.commit("top", &key, labels).await.err();
    fixture
        .remove(if refusal.is_some() { &key } else { "top" })
        .await
        .expect("removed");
    refusal.map(|status| status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_fails_only_if_every_source_has_definitely_failed() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let [mut registry, mirror] = [(); 2].map(|()| MockRegistry::with_files("app", &golden.blobs()).expect("read"));
    let host = registry.host.clone();
    let backend = json!({"type": "registry", "config": {"scheme": "http", "mirrors": [{"host": mirror.url()}]}});
    let template = json!({"device": {"backend": backend, "cache": {"type": "blobcache", "config": {}}}});
    // In this mode a pull mounts nothing, so the cache stays empty.
    let fixture = &mut Fixture::new(&nydusd, &template.to_string(), &["--daemon-mode", "dedicated"]).await;

    mirror.set(Mode::Down);
    for mode in [Mode::Plain, Mode::Down, Mode::Status(429)] {
        registry.set(mode);
        assert_eq!(pull(fixture, &golden, &host).await, None);
    }
    registry.set(Mode::Plain);
    let partial = MockRegistry::start();
    partial.blob("app", &fs::read(golden.blobs().join(LAYERS[1])).expect("read"));
    let refusal = pull(fixture, &golden, &partial.host).await.expect("a blob is missing");
    assert!(refusal.contains(&format!("has no blob {}", LAYERS[0])), "{refusal}");
    registry.ask_for_password();
    registry.only(ANY, "Basic dTpw");
    let refusal = pull(fixture, &golden, &host)
        .await
        .expect("only containerd has the password");
    assert!(
        refusal.contains("401") && refusal.contains("shoal-node install --kubelet"),
        "{refusal}"
    );
    registry.stop();
    let refusal = pull(fixture, &golden, &host).await.expect("only containerd reaches it");
    assert!(refusal.contains("DNS"), "{refusal}");

    mirror.set(Mode::Plain);
    assert_eq!(pull(fixture, &golden, &host).await, None, "the mirror serves it");
    assert_eq!(mirror.gets(), [], "a read makes a mirror fetch a whole piece");
    mirror.set(Mode::Down);
    let cache = fixture.root().join("cache");
    fs::create_dir_all(&cache).expect("made");
    for blob in LAYERS {
        fs::write(cache.join(format!("{blob}.blob.data")), "cached").expect("written");
    }
    assert_eq!(pull(fixture, &golden, &host).await, None, "it is cached");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: its probe must end within 2 s"]
async fn fast_pull_waits_to_be_refused_with_the_fix() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let Some(authority) = Authority::temporary() else {
        return;
    };
    let golden = Golden::unpack();
    let (_server, only_cbc) = authority
        .openssl_server("-tls1_2 -cipher ECDHE-ECDSA-AES128-SHA")
        .expect("started");
    let [gateway, behind, mirror] = [(); 3].map(|()| MockRegistry::with_files("app", &golden.blobs()).expect("read"));
    gateway.set(Mode::Redirect(behind.url()));
    behind.ask_for_password();
    behind.only(ANY, "Basic dTpw");
    let login = format!("docker login {}", behind.host);
    for (scheme, host, fix) in [("https", &only_cbc, "AES-GCM"), ("http", &gateway.host, &login)] {
        let backend = json!({"type": "registry", "config": {"scheme": scheme, "mirrors": [{"host": mirror.url()}]}});
        let template = json!({"device": {"backend": backend, "cache": {"type": "blobcache", "config": {}}}});
        let fixture = &mut Fixture::new(&nydusd, &template.to_string(), &["--daemon-mode", "dedicated"]).await;
        let image = format!("{host}/app:1");
        let pulled = [
            ("containerd.io/snapshot/cri.image-ref", image.as_str()),
            ("containerd.io/snapshot/pullusername", "u"),
            ("containerd.io/snapshot/pullsecret", "p"),
        ];
        mirror.set(Mode::Stall);
        let (key, labels) = unpack_as(fixture, &golden, "one", &pulled).await;
        let fail_late = async {
            // Time is the subject: the commit arrives before the probe can end.
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            mirror.set(Mode::Down);
        };
        let (outcome, ()) = tokio::join!(fixture.commit("top", &key, labels), fail_late);
        let refusal = outcome.expect_err("nydusd cannot read it");
        assert!(refusal.message().contains(fix), "{refusal}");
    }
    assert!(
        behind
            .requests()
            .iter()
            .all(|request| request.header("authorization").is_empty())
    );
}

async fn after_a_pull(nydusd: &Path, golden: &Golden) -> (Fixture, MockRegistry) {
    let registry = MockRegistry::with_files("app", &golden.blobs()).expect("read");
    let backend = json!({"type": "registry", "config": {"scheme": "http"}});
    let template = json!({"device": {"backend": backend, "cache": {"type": "blobcache", "config": {}}}});
    let mut fixture = Fixture::new(nydusd, &template.to_string(), &["--daemon-mode", "dedicated"]).await;
    assert_eq!(pull(&mut fixture, golden, &registry.host).await, None);
    (fixture, registry)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: its probe must end within 500 ms"]
async fn fast_pull_from_a_repository_that_was_read_waits_briefly() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let (fixture, registry) = &mut after_a_pull(&nydusd, &golden).await;

    let image = format!("{}/app:2", registry.host);
    let pulled = [("containerd.io/snapshot/cri.image-ref", image.as_str())];
    registry.set(Mode::Stall);
    let (key, labels) = unpack_as(fixture, &golden, "one", &pulled).await;
    fixture
        .commit("slow", &key, labels)
        .await
        .expect("silence refuses nothing");

    let (key, labels) = unpack_as(fixture, &golden, "one", &pulled).await;
    let deny_late = async {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        registry.set(Mode::Status(403));
    };
    let (outcome, ()) = tokio::join!(fixture.commit("top", &key, labels), deny_late);
    assert!(outcome.expect_err("nydusd is denied").message().contains("403"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: its probe must end within 2 s"]
async fn refusal_that_comes_too_late_fails_the_next_pull() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let (fixture, registry) = &mut after_a_pull(&nydusd, &golden).await;

    let image = format!("{}/app:2", registry.host);
    let pulled = [("containerd.io/snapshot/cri.image-ref", image.as_str())];
    registry.set(Mode::Stall);
    let (key, labels) = unpack_as(fixture, &golden, "one", &pulled).await;
    fixture
        .commit("slow", &key, labels)
        .await
        .expect("silence refuses nothing");
    registry.set(Mode::Status(403));
    wait::until_async("the warning", async || fixture.log().contains("was just pulled"))
        .await
        .expect("logged");

    registry.set(Mode::Stall);
    let deny_late = async {
        // Longer than the brief wait.
        tokio::time::sleep(std::time::Duration::from_millis(800)).await;
        registry.set(Mode::Status(403));
    };
    let pull_again = async {
        let (key, labels) = unpack_as(fixture, &golden, "one", &pulled).await;
        fixture.commit("top", &key, labels).await
    };
    let (outcome, ()) = tokio::join!(pull_again, deny_late);
    assert!(outcome.expect_err("nydusd is denied").message().contains("403"));
}

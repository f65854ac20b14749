//! What the snapshotter tells nydusd about its cache, and the metrics that it takes from there.

use std::fs;
use std::time::Duration;

use nix::sys::signal::Signal;
use nydus_host::space::Limits;
use nydus_test_support::metrics::Metrics;
use nydus_test_support::wait;
use nydusd_api::Client;
use nydusd_api::cache::{CacheChange, Prune};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::fixture::{self, Fixture, mounted, none, signal};
use crate::golden::{Golden, pull, ready};

/// Waits until a daemon reports these limits, and these containers for its only image.
async fn expect(client: &Client, limits: Limits, containers: u32) {
    wait::until_ok_async(&format!("{limits:?} and {containers} containers"), async || {
        let report = client.cache().await;
        let directory = report.as_ref().ok().and_then(|report| report.directories.first());
        let is_expected = directory.is_some_and(|directory| {
            directory.limits == limits
                && directory
                    .images
                    .values()
                    .map(|image| image.containers)
                    .eq([Some(containers)])
        });
        anyhow::ensure!(is_expected, "{report:?}");
        Ok(())
    })
    .await
    .expect("in time");
}

pub(crate) async fn metrics(system: &std::path::Path) -> Metrics {
    let mut stream = tokio::net::UnixStream::connect(system).await.expect("connected");
    let mut text = String::new();
    stream
        .write_all(b"GET /v1/metrics HTTP/1.0\r\n\r\n")
        .await
        .expect("sent");
    stream.read_to_string(&mut text).await.expect("read");
    let (_, body) = text.split_once("\r\n\r\n").expect("a head");
    Metrics::parse(body).expect("metrics")
}

#[tokio::test]
async fn daemon_learns_containers_and_limits() {
    for (mode, daemon, mountpoint) in [("shared", "shared", "/3"), ("dedicated", "image-3", "/")] {
        let Some((mut fixture, golden)) = ready(&["--daemon-mode", mode]).await else {
            return;
        };
        let client = Client::new(fixture.root().join(format!("socket/{daemon}/api.sock")));
        let image = pull(&mut fixture, &golden, "one").await;
        if mode == "shared" {
            expect(&client, Limits::NONE, 0).await;
        }
        fixture.prepare("key", &image, none()).await.expect("prepared");
        expect(&client, Limits::NONE, 1).await;
        fixture.commit("local", "key", none()).await.expect("committed");
        expect(&client, Limits::NONE, 0).await;
        fixture.prepare("c", "local", none()).await.expect("prepared");
        fixture.view("v", &image).await.expect("viewed");
        expect(&client, Limits::NONE, 2).await;

        // A successor is told everything, whatever it inherits.
        let wrong = CacheChange {
            limits: Some(Limits::default()),
            containers: [(mountpoint.to_owned(), 9)].into(),
            ..CacheChange::default()
        };
        client.change_cache(&wrong).await.expect("changed");
        signal(fixture.nydusds()[0], Signal::SIGKILL);
        expect(&client, Limits::NONE, 2).await;

        // No call waits for a report.
        let running = fixture.nydusds();
        fixture::suspend(running[0]);
        fixture.remove("v").await.expect("removed");
        signal(running[0], Signal::SIGCONT);
        expect(&client, Limits::NONE, 1).await;

        let quota = Limits {
            quota: Some(1 << 30),
            ..Limits::NONE
        };
        for (keys, limits) in [(r#""keep_free":"0%","quota":"1GiB""#, quota), ("", Limits::default())] {
            fixture.kill();
            client
                .change_cache(&CacheChange {
                    limits: None,
                    ..wrong.clone()
                })
                .await
                .expect("changed");
            let template = golden.template().replace(r#""keep_free":"0%""#, keys);
            fs::write(fixture.dir.path().join("template.json"), template).expect("written");
            fixture.start().await;
            expect(&client, limits, 1).await;
        }
        assert_eq!(fixture.nydusds(), running);
    }
}

#[tokio::test]
async fn metrics_show_evictions_and_quota() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let template = golden
        .template()
        .replace(r#""keep_free""#, r#""quota":"1GiB","keep_free""#);
    let mut fixture = Fixture::unstarted(&nydusd, &template, &[]);
    let system = fixture.dir.path().join("system.sock");
    fixture.configure(&format!("[system]\nenable = true\naddress = {system:?}"));
    fixture.start().await;
    let image = pull(&mut fixture, &golden, "one").await;
    golden.compare(mounted(&fixture.prepare("c", &image, none()).await.expect("prepared")).path());
    let complete = async || metrics(&system).await.get("nydusd_image_complete");
    assert_eq!(complete().await, Some(1.0));
    let client = Client::new(fixture.root().join("socket/shared/api.sock"));
    assert!(client.prune_cache(&Prune::default()).await.expect("pruned").freed > 0);
    let evicted = client.cache().await.expect("reported").directories[0].evicted_bytes;
    assert_eq!(complete().await, Some(0.0));

    let metrics = metrics(&system).await;
    assert_eq!(
        metrics.get(r#"nydusd_cache_evicted_bytes_total{daemon_id="shared"}"#),
        Some(evicted as f64)
    );
    assert!(
        metrics
            .get(r#"nydusd_cache_refetched_bytes_total{daemon_id="shared"}"#)
            .is_some(),
        "{metrics:?}"
    );
    assert_eq!(
        metrics.get(r#"nydusd_cache_uncached_bytes_total{daemon_id="shared"}"#),
        Some(0.0)
    );
    assert_eq!(metrics.count("nydusd_cache_quota_bytes"), 1 << 30);
    assert!(
        metrics
            .samples()
            .iter()
            .any(|it| it.name == "nydusd_image_complete" && it.labels.contains_key("image"))
    );
}

#[tokio::test]
async fn removed_image_is_not_a_crash() {
    let Some((mut fixture, golden)) = ready(&["--daemon-mode", "dedicated"]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &image, none()).await.expect("prepared");
    fixture.remove("c").await.expect("removed");
    // Time is the subject: the stop outlasts the supervisor's interval, whose look at the daemon must leave no trace.
    let daemon = fixture.nydusds()[0];
    fixture::suspend(daemon);
    let resume = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        signal(daemon, Signal::SIGCONT);
    };
    tokio::join!(fixture.remove(&image), resume).0.expect("removed");
    fixture.cleanup().await.expect("cleaned up");
    assert!(!fixture.log().contains("nydusd died"), "{}", fixture.log());
}

//! A pod is told how its image was pulled, and the cluster sees a snapshotter that fails.

use nix::sys::signal::{Signal, kill};
use nydus_test_support::metrics::Metrics;
use nydus_test_support::process::suspend;
use nydus_test_support::sources::answer::Answer;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::{free_port, nydusify};

use super::indexer::Api;
use super::privacy::Guarded;
use super::releases::push_version;
use super::*;

const EVENTS: &str = "/api/v1/namespaces/team/events";

fn get(address: &str, path: &str) -> Result<String> {
    Ok(Answer::to("GET", &format!("http://{address}{path}"), &[])?.text())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_large_pull_gives_its_pod_one_event() -> Result<()> {
    let Some(site) = Site::new("outcomes")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let base = noise("data", 1, 9 * MIB)?;
    let signed = push_version(&site, "app", "1", std::slice::from_ref(&base)).await?;
    key.index(&signed)?;
    let later = push_version(&site, "app", "2", &[base, noise("top", 2, MIB)?]).await?;
    // This one has a base that the node lacks.
    let base = noise("data", 6, 9 * MIB)?;
    key.index(&push_version(&site, "other", "1", std::slice::from_ref(&base)).await?)?;
    let next = push_version(&site, "other", "2", &[base, noise("top", 7, MIB)?]).await?;
    let unsigned = site.push("unsigned", &[noise("data", 3, 9 * MIB)?]).await?;
    let small = site.push("small", &[noise("data", 4, MIB)?]).await?;
    let source = site.push("converted", &[noise("data", 5, 9 * MIB)?]).await?;
    let converted = format!("{source}-nydus");
    run(&mut nydusify(
        "convert",
        &source,
        &converted,
        &site.scratch.dir("work")?,
    )?)?;

    let api = Api::default();
    api.serve(site.scratch.path()).await?;
    let metrics = format!("127.0.0.1:{}", free_port()?);
    let setup = Setup {
        image_service: true,
        metrics: Some(metrics.clone()),
        ..trusting(&site, &[&key])
    };
    let mut node = lone(&site, "n", &setup)?;
    let kubeconfig = site.scratch.path().join("kubeconfig");
    let sections =
        format!("[kubernetes]\nevents = true\nmin_size = '8Mi'\n[remote.auth]\nkubeconfig_path = {kubeconfig:?}");
    node.add_sections(&sections)?;
    node.cri().await?;
    let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;

    kubelet.pull_for("small", &small).await?;
    for (number, (image, reason, words)) in [
        (
            &signed,
            "PulledLazily",
            "loads lazily, without a startup profile; its pull took",
        ),
        (&later, "PulledPartlyLazily", "but for its upper 1.0 MiB"),
        (
            &next,
            "PulledPartlyLazily",
            "Cause: only its lower layers have an index. Remedy: before a rollout",
        ),
        (&converted, "PulledLazily", "loads lazily"),
        (
            &unsigned,
            "PulledWhole",
            "Cause: no signed index is attached to it. Remedy: ask your operator",
        ),
        (&unsigned, "PulledWhole", "this node had its layers already"),
    ]
    .into_iter()
    .enumerate()
    {
        kubelet.pull_for(&format!("p{number}"), image).await?;
        node.settle()?;
        let events = api.items(EVENTS);
        ensure!(events.len() == number + 1, "{events:?}: {}", node.snapshotter.log());
        let event = &events[number];
        let message = event["message"].as_str().unwrap_or_default();
        ensure!(message.starts_with(image) && message.contains(words), "{event}");
        ensure!(
            event["reason"] == reason && event["involvedObject"]["uid"] == format!("uid-p{number}"),
            "{event}"
        );
    }
    let scraped = Metrics::parse(&get(&metrics, "/v1/metrics")?)?;
    for (outcome, count) in [("lazy", 2.0), ("partly_lazy", 2.0), ("whole", 2.0)] {
        let name = format!(
            "snapshotter_pull_duration_seconds_count{{outcome=\"{outcome}\",profile=\"false\",streamed=\"false\"}}"
        );
        ensure!(scraped.get(&name) == Some(count), "{name}: {scraped:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a snapshotter counts as down after half a minute"]
async fn refused_and_stopped_snapshotter_shows_on_another_node() -> Result<()> {
    let Some(mut site) = Site::new("unhealthy")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = site.push("app", &[noise("data", 1, 9 * MIB)?]).await?;
    let guarded = Guarded::start(&site).await?;
    let setup = Setup {
        image_section: format!("index_repository = '{}/indexes'", guarded.host),
        ..trusting(&site, &[&key])
    };
    let [node, other] = site.cluster([&setup, &site.setup(&[])])?;
    let problems = || {
        let page = get(&other.mirror.metrics_listen, "/status.json").unwrap_or_default();
        serde_json::from_str::<Value>(&page).unwrap_or_default()["problems"].to_string()
    };

    node.cri().await?.pull(&image).await?;
    wait::until("the refusal", || {
        problems().contains("cannot read the index repository")
    })?;
    guarded.set(&[("indexes/", 200)]);
    wait::until("its end", || problems() == "[]")?;

    suspend(node.snapshotter.pid())?;
    let noticed = wait::until("the silence", || problems().contains("snapshotter that is down"));
    let counted = node
        .mirror
        .wait_for_metric("nydus_p2p_program_up{program=\"snapshotter\"}", 0);
    kill(node.snapshotter.pid(), Signal::SIGCONT)?;
    noticed.and(counted)?;
    wait::until("its end", || problems() == "[]")
}

#[tokio::test(flavor = "multi_thread")]
async fn count_of_bytes_outlasts_a_restart_of_the_mirror() -> Result<()> {
    let Some(mut site) = Site::new("totals")? else {
        return Ok(());
    };
    let image = site.push("app", &[noise("data", 1, MIB)?]).await?;
    let mut node = site.join(&site.setup(&[]))?;
    let traffic = |node: &Node| {
        let page: Value = serde_json::from_str(&get(&node.mirror.metrics_listen, "/status.json")?)?;
        anyhow::Ok(page["traffic"].clone())
    };
    node.cri().await?.pull(&image).await?;
    node.settle()?;
    let before = traffic(&node)?;
    ensure!(
        before["served"].as_u64() > Some(MIB) && before["since"].as_u64() > Some(0),
        "{before}"
    );
    node.mirror.stop()?;
    node.mirror.restart()?;
    let after = traffic(&node)?;
    ensure!(
        ["served", "since"].iter().all(|key| after[key] == before[key]),
        "{before} {after}"
    );
    Ok(())
}

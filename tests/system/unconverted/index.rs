//! The cluster indexes plain layers.

use std::path::PathBuf;
use std::process::Command;

use nydus_test_support::authority::Authority;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_tests::node::Private;
use nydus_tests::registry::auth_proxy::{AuthProxy, PASSWORD, USER};
use serde_json::Value;

use super::*;
use crate::runtime::doctor::doctor;

pub(super) const KEY: &str = "enable_cluster_index";
pub(super) const PROVED: &str = "the index of an image matches its layers";

/// Waits until a node's mirror has a copy of a document about each layer: a busy machine may take longer than a pull
/// waits.
pub(super) fn await_claims(node: &Node, layers: &[Layer]) -> Result<Vec<Value>> {
    let asked = json!({"layers": layers.iter().map(digest).collect::<Vec<_>>(), "is_urgent": false}).to_string();
    let mut claims = Vec::new();
    until(node, || {
        claims = serde_json::from_str(&control(node, "/indexes/find", &["-d", &asked])?)?;
        Ok(claims.iter().all(Value::is_object))
    })?;
    Ok(claims)
}

/// Pulls an image, and checks that its top layer is skipped.
pub(super) async fn pull_lazily(node: &Node, image: &str, top: &Layer) -> Result<()> {
    node.cri().await?.pull_as(image, USER, PASSWORD).await?;
    ensure!(
        !has(node, top)?,
        "{image} was downloaded:\n{}\n{}",
        node.snapshotter.log(),
        node.mirror.log()
    );
    Ok(())
}

pub(super) fn is_on_erofs(node: &Node) -> Result<bool> {
    Ok(std::fs::read_to_string("/proc/mounts")?.contains(&format!("{}/snap/erofs/", node.dir.display())))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn second_node_is_lazy_and_proves_index() -> Result<()> {
    let Some(mut site) = Site::new("plain-index")? else {
        return Ok(());
    };
    let mut layers = smoke::layers()?;
    layers.push(noise("weights", 1, 12 * MIB)?);
    let image = site.push("lib/app", &layers).await?;
    let setup = site.setup(&[KEY]);
    let [first, mut second] = site.cluster([
        &setup,
        &Setup {
            complete_after: 1,
            erofs: true,
            ..setup.clone()
        },
    ])?;
    first.cri().await?.pull(&image).await?;
    ensure!(has(&first, &layers[0])? && !first.snapshotter.log().contains(LAZY));
    await_claims(&second, &layers)?;

    // The mirror is not empty: it is the home of some of the pieces that the first node has pulled.
    let before = second.mirror.metrics()?;
    pull_lazily(&second, &image, &layers[layers.len() - 1]).await?;
    ensure!(!has(&second, &layers[0])?);
    for name in ["nydus_p2p_served_bytes_total", "nydus_p2p_disk_usage_bytes"] {
        let added = second.mirror.metric(name)? - before.count(name);
        ensure!(
            added < MIB,
            "the pull has added {added} to {name}; its indexes are a third of a MiB"
        );
    }
    second.snapshotter.crash()?;
    second.restart_snapshotter()?;
    until(&second, || Ok(output(&second, &image, "true").is_ok()))?;
    ensure!(output(&second, &image, smoke::CHECK)?.ends_with("checked\n"));

    detach(&second, &image, "sleep 600")?;
    ensure!(
        second.snapshotter.log().contains(PROVED) || !is_on_erofs(&second)?,
        "on EROFS before the proof"
    );
    await_log(&second, PROVED, 1)?;
    ensure!(
        await_claims(&second, &layers)?
            .iter()
            .all(|claim| claim["signer"].is_null()),
        "it vouches itself"
    );
    if met(&[Need::ErofsFiles]) {
        until(&second, || {
            output(&second, &image, "true").and_then(|_| is_on_erofs(&second))
        })?;
    }
    ensure!(output(&second, &image, smoke::CHECK)?.ends_with("checked\n"));
    second.settle()?;
    let size: u64 = layers.iter().map(|layer| layer.gzip.len() as u64).sum();
    ensure!(
        site.link.traffic().bytes < size + size / 20,
        "{:?} for {size}",
        site.link.traffic()
    );

    let reason = format!(
        "no node has offered an index of its layer sha256:{}",
        digest(&layers[0])
    );
    let log = first.snapshotter.log();
    ensure!(
        log.matches("not read lazily").count() == 1 && log.contains(&reason),
        "{log}"
    );
    for (node, expected) in [
        (&first, &*reason),
        (&second, "loads lazily (by the cluster's layer indexes)"),
    ] {
        let report = doctor(node, Some(&image))?;
        ensure!(report.contains(expected), "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lazy_and_unpacked_layers_stand_on_each_other() -> Result<()> {
    let Some(mut site) = Site::new("plain-bases")? else {
        return Ok(());
    };
    let base = [
        smoke::layers()?,
        vec![noise("base", 2, 9 * MIB)?, Layer::of(&[file("doomed", "x")])?],
    ]
    .concat();
    let top = Layer::stored(&tar(&[
        empty(".wh.doomed"),
        file("app", Content::noise(3, 9 * MIB).bytes()),
    ]))?;
    let [app, patched] = [top, Layer::of(&[file("patch", "new\n")])?].map(|top| [base.clone(), vec![top]].concat());
    let names = [
        site.push("base", &base).await?,
        site.push("app", &app).await?,
        site.push("patched", &patched).await?,
    ];
    let setup = site.setup(&[KEY]);
    let [first, second] = site.cluster([&setup, &setup])?;

    // The first node has the base unpacked when the second indexes the application.
    first.cri().await?.pull(&names[0]).await?;
    await_claims(&second, &base)?;
    second.cri().await?.pull(&names[1]).await?;
    await_claims(&first, &app)?;
    pull_lazily(&first, &names[1], &app[app.len() - 1]).await?;
    let script = format!("{}\ntest -e /base -a -e /app -a ! -e /doomed", smoke::CHECK);
    ensure!(has(&first, &base[0])? && output(&first, &names[1], &script)?.ends_with("checked\n"));

    // A new node skips all of the application, and then gets images that end and go on in its middle.
    let third = site.join(&setup)?;
    await_claims(&third, &app)?;
    pull_lazily(&third, &names[1], &app[app.len() - 1]).await?;
    for (name, expected) in [(&names[2], "new\nx"), (&names[0], "x")] {
        third.cri().await?.pull(name).await?;
        ensure!(output(&third, name, "test ! -e /app; cat /patch /doomed 2>/dev/null; true")? == expected);
    }
    ensure!(!has(&third, &base[0])?);
    Ok(())
}

/// Builds the index of `layer`, and returns its file.
fn index_of(site: &Site, layer: &Layer) -> Result<PathBuf> {
    let input = site.scratch.path().join("layer");
    let index = site.scratch.path().join(digest(layer));
    std::fs::write(&input, &layer.gzip)?;
    image::indexed::build(&input, &index)?;
    Ok(index)
}

/// Has a node sign that `index` is that of `layer`.
fn sign(site: &Site, node: &Node, layer: &Layer, diff_id: &Layer, index: &[u8]) -> Result<()> {
    let file = site.scratch.path().join("index");
    let sha256 = Algorithm::Sha256.digest(index);
    std::fs::write(&file, index)?;
    let path = format!(
        "/indexes/{}/{}/{sha256}/{}",
        digest(layer),
        diff_id.diff_id,
        index.len()
    );
    control(node, &path, &["-T", &file.to_string_lossy()]).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn index_of_other_layer_is_not_used() -> Result<()> {
    let Some(mut site) = Site::new("plain-other")? else {
        return Ok(());
    };
    let [liar, node] = site.cluster([&site.setup(&[]), &site.setup(&[KEY])])?;
    let other = noise("other", 4, 9 * MIB)?;
    let index = std::fs::read(index_of(&site, &other)?)?;
    for (seed, names_its_tar) in [(5, true), (6, false)] {
        let layer = noise("own", seed, 9 * MIB)?;
        sign(
            &site,
            &liar,
            &layer,
            if names_its_tar { &layer } else { &other },
            &index,
        )?;
        let layers = [layer];
        await_claims(&node, &layers)?;
        node.cri()
            .await?
            .pull(&site.push(&format!("app{seed}"), &layers).await?)
            .await?;
        ensure!(has(&node, &layers[0])?, "{}", node.snapshotter.log());
    }
    ensure!(!node.snapshotter.log().contains(LAZY));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_index_quarantines_signer_and_serves_no_new_container() -> Result<()> {
    let Some(mut site) = Site::new("plain-lie")? else {
        return Ok(());
    };
    let layers = [smoke::layers()?, vec![noise("honest-name", 7, 9 * MIB)?]].concat();
    let image = site.push("app", &layers).await?;
    let top = &layers[layers.len() - 1];
    let [liar, node] = site.cluster([
        &site.setup(&[]),
        &Setup {
            complete_after: 1,
            ..site.setup(&[KEY])
        },
    ])?;
    for layer in &layers {
        let mut index = zstd::decode_all(&std::fs::read(index_of(&site, layer)?)?[..])?;
        if let Some(at) = index.windows(11).position(|name| name == b"honest-name") {
            index[at..at + 6].copy_from_slice(b"forged");
        }
        sign(&site, &liar, layer, layer, &zstd::encode_all(&index[..], 1)?)?;
    }
    await_claims(&node, &layers)?;
    pull_lazily(&node, &image, top).await?;
    detach(&node, &image, "test -e /forged-name && sleep 600")?;

    await_log(&node, "this image rests on a false layer index", 1)?;
    let container = run(node.containerd.ctr().args(["-n", "k8s.io", "containers", "ls", "-q"]))?;
    let log = node.snapshotter.log();
    ensure!(
        log.lines()
            .any(|line| line.contains("false layer index") && line.contains(container.trim())),
        "{log}"
    );
    ensure!(node.mirror.metric("nydus_p2p_swarm_quarantines_total")? == 1);
    let refused = format!("{:#}", output(&node, &image, "true").expect_err("the index is false"));
    ensure!(refused.contains("has signed a false layer index"), "{refused}");

    // The manual's way out.
    node.containerd.remove_containers()?;
    node.cri().await?.remove_image(&image).await?;
    until(&node, || {
        Ok(std::fs::read_dir(node.dir.join("snap/snapshots"))?.next().is_none())
    })?;
    node.cri().await?.pull(&image).await?;
    output(&node, &image, "test -e /honest-name").map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn private_image_is_lazy_only_where_nydusd_may_read_it() -> Result<()> {
    let Some(mut site) = Site::new("plain-private")? else {
        return Ok(());
    };
    let layers = [smoke::layers()?, vec![noise("secret", 8, 9 * MIB)?]].concat();
    site.push("team/app", &layers).await?;
    let authority = Authority::generate(&site.scratch.dir("authority")?)?;
    let proxy = AuthProxy::start(&site.registry.host, &authority).await?;
    std::fs::write(site.scratch.dir("login")?.join("config.json"), proxy.docker_config())?;
    let setup = |docker: &str| {
        let private = Private {
            ca: authority.ca(),
            lazy_ca: authority.ca(),
            docker_config: site.scratch.path().join(docker),
        };
        Setup {
            registry: proxy.host.clone(),
            private: Some(private),
            ..site.setup(&[KEY])
        }
    };
    let entitled = setup("login");
    let other = setup("none");
    let image = format!("{}/team/app:1", proxy.host);
    let [first, second, third] = site.cluster([&entitled, &entitled, &other])?;
    first.cri().await?.pull_as(&image, USER, PASSWORD).await?;
    first.settle()?;
    await_claims(&second, &layers)?;
    pull_lazily(&second, &image, &layers[layers.len() - 1]).await?;
    ensure!(output(&second, &image, smoke::CHECK)?.ends_with("checked\n"));

    // Only containerd has the credential.
    let index = await_claims(&third, &layers)?[0]["sha256"]
        .as_str()
        .context("a claim names its index")?
        .to_owned();
    ensure!(third.cri().await?.pull(&image).await.is_err());
    third.cri().await?.pull_as(&image, USER, PASSWORD).await?;
    ensure!(has(&third, &layers[0])? && output(&third, &image, smoke::CHECK)?.ends_with("checked\n"));
    let url = format!(
        "{}/v2/team/app/blobs/sha256:{index}?ns={}",
        first.mirror_url, proxy.host
    );
    let status = run(Command::new("curl").args(["-so", "/dev/null", "-w", "%{http_code}", &url]))?;
    ensure!(status == "401", "a caller without rights got {status} for an index");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_nodes_do_no_harm() -> Result<()> {
    let Some(released) = nydus_test_support::needs::released("nydus-p2p") else {
        return Ok(());
    };
    let Some(mut site) = Site::new("plain-released")? else {
        return Ok(());
    };
    let layers = [smoke::layers()?, vec![noise("weights", 9, 40 * MIB)?]].concat();
    let image = site.push("app", &layers).await?;
    let setup = site.setup(&[KEY]);
    let [first, second] = site.cluster([&setup, &setup])?;
    let mut old = Vec::new();
    for name in ["old1", "old2", "old3"] {
        let dir = site.scratch.dir(name)?;
        let host = &site.link.host;
        let swarm = SwarmSettings::new(site.scratch.path(), &site.seeds)?.section();
        let config = Config::any_ports().unset("keep_free").registry(host).text(&swarm);
        old.push(Mirror::start(Command::new(&released), &dir, &config)?);
    }
    [&first, &second]
        .iter()
        .try_for_each(|node| node.mirror.wait_for_members(5))?;
    first.cri().await?.pull(&image).await?;
    await_claims(&second, &layers)?;
    pull_lazily(&second, &image, &layers[layers.len() - 1]).await?;
    ensure!(output(&second, &image, smoke::CHECK)?.ends_with("checked\n"));
    ensure!(
        second.mirror.metric("nydus_p2p_swarm_quarantines_total")? == 0 && old.iter_mut().all(|it| it.is_running())
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn preheat_makes_the_first_start_lazy() -> Result<()> {
    let Some(mut site) = Site::new("plain-preheat")? else {
        return Ok(());
    };
    let mut layers = smoke::layers()?;
    layers.push(noise("weights", 1, 9 * MIB)?);
    let image = site.push("lib/app", &layers).await?;
    let setup = site.setup(&[KEY]);
    let [first, second] = site.cluster([&setup, &setup])?;
    let mut preheat = Command::new(nydus_tests::process::bin("nydusctl")?);
    preheat.current_dir(&first.dir).args([
        "preheat",
        &image,
        "--mirror-dir=p2p",
        "--snapshotter-config=snapshotter.toml",
    ]);
    run(&mut preheat)?;
    await_claims(&second, &layers)?;
    let before = site.link.traffic();
    pull_lazily(&second, &image, &layers[layers.len() - 1]).await?;
    ensure!(output(&second, &image, smoke::CHECK)?.ends_with("checked\n"));
    second.settle()?;
    ensure!(
        (site.link.traffic() - before).bytes < MIB / 4,
        "layers left the registry again"
    );
    Ok(())
}

//! The files of a layer decide whether it is a bootstrap, and containerd's records from which repository it is read.

use std::os::unix::fs::MetadataExt as _;

use containerd_snapshots::api::snapshots::v1::ListSnapshotsRequest;
use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn copy_without_annotations_changes_nothing_in_either_order() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("boot-copy")? else {
        return Ok(());
    };
    let layers = fixture.convert("app", &[plain("data", "converted")?]).await?;
    fixture.pull("app").await?;
    fixture
        .deploy("later", &Vec::from_iter(layers.iter().map(stripped)))
        .await?;
    ensure!(fixture.read(&layers)? == "converted");

    let raw = fixture.raw_image("raw")?;
    fixture.deploy("earlier", &raw.each_ref().map(stripped)).await?;
    fixture.deploy("raw", &raw).await?;
    ensure!(fixture.read(&raw)? == "raw");
    ensure!(
        fixture.inspect(&raw, |root| !root.join("image").exists())?,
        "the bootstrap is taken for files"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn annotations_change_no_ordinary_layer() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("boot-false")? else {
        return Ok(());
    };
    let [_, bootstrap] = fixture.raw_image("wrong")?;
    let mut boot = Vec::new();
    std::io::copy(
        &mut tar::Archive::new(flate2::read::GzDecoder::new(&bootstrap.gzip[..]))
            .entries()?
            .next()
            .context("a file")??,
        &mut boot,
    )?;
    let mapped = |layer: &Layer| {
        let layer = annotated(layer, "containerd.io/snapshot/uidmapping", "0:1000:65536");
        annotated(&layer, "containerd.io/snapshot/gidmapping", "0:1000:65536")
    };
    let announced = |layer: &Layer| annotated(layer, BOOTSTRAP, "true");
    let shipping = Layer::of(&[file("data", "right"), file("image/image.boot", boot)])?;
    for (case, top, forge) in [
        ("files", plain("data", "right")?, &announced as &dyn Fn(&Layer) -> Layer),
        ("shipping", shipping, &announced),
        ("mapped", plain("data", "right")?, &mapped),
    ] {
        let layers = [plain("base", case)?, top];
        fixture
            .deploy(&format!("liar-{case}"), &[layers[0].clone(), forge(&layers[1])])
            .await?;
        fixture.deploy(case, &layers).await?;
        ensure!(fixture.read(&layers)? == "right", "{case}");
        ensure!(fixture.inspect(&layers, |root| root.metadata())??.uid() == 0, "{case}");
    }

    // This layer was unpacked without the files below it, so it cannot serve as an ordinary one.
    let layers = [plain("data", "below")?, Layer::of(&[])?];
    // Before 1.6.32, containerd may collect what a failed pull has left while the next pull builds on it.
    fixture.shadow("holder", &layers[..1]).await?;
    let pulled = fixture
        .deploy("liar", &[as_data(&layers[0]), announced(&layers[1])])
        .await;
    let error = format!("{:#}", pulled.err().context("an empty bootstrap is pulled")?);
    ensure!(error.contains("announced as a Nydus bootstrap"), "{error}");
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "below");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn annotation_chooses_no_repository() -> Result<()> {
    let Some(mut fixture) = Fixture::new("boot-repository", &[])? else {
        return Ok(());
    };
    let private = fixture.raw_image("secret")?;
    fixture.deploy("private", &private).await?;
    let manifest = fixture.client.manifest("private", "1").await?.digest;
    // Without labels of its own, containerd passes the annotations on.
    fixture.disable_labels()?;

    for (liar, key, manifest) in [
        ("cri", "cri.image-ref", Some(&manifest)),
        ("stargz", "remote/stargz.reference", None),
    ] {
        let mut top = annotated(
            &private[1],
            &format!("containerd.io/snapshot/{key}"),
            &fixture.name("private"),
        );
        top.annotations
            .extend(manifest.map(|digest| ("containerd.io/snapshot/cri.manifest-digest".to_owned(), digest.clone())));
        let layers = [plain("base", liar)?, top];
        image::push(
            &fixture.client,
            liar,
            "1",
            &layers,
            json!({"Padding": "x".repeat(5 << 20)}),
        )
        .await?;
        fixture.pull(liar).await?;
        // containerd has kept the false label, and sends it again with an update.
        let forged = format!("containerd.io/snapshot/cri.image-ref={}", fixture.name("private"));
        fixture.snapshots(&["label", &chain_id(&layers), &forged])?;
        ensure!(
            fixture.read(&layers).is_err_and(|error| error.is::<std::io::Error>()),
            "{liar} reads another repository"
        );
    }

    // Nor does a name that is none block the image that really has the layer.
    let layers = fixture.convert("app", &[plain("data", "right")?]).await?;
    fixture
        .deploy(
            "liar",
            &[
                layers[0].clone(),
                annotated(&layers[1], "containerd.io/snapshot/cri.image-ref", "no name"),
            ],
        )
        .await?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn first_start_does_not_wait_for_the_list_of_images() -> Result<()> {
    let Some(mut fixture) = Fixture::new("boot-frozen", &[])? else {
        return Ok(());
    };
    fixture.deploy("raw", &fixture.raw_image("unverified")?).await?;
    fixture.convert("converted", &[plain("data", "right")?]).await?;
    fixture.pull("converted").await?;
    suspend(fixture.node.containerd.process.pid())?;
    fixture.node.snapshotter.crash()?;
    fixture.node.restart_snapshotter()?;

    let mut snapshotter = stack::snapshots(&fixture.node.dir.join("snap.sock"));
    let listed = snapshotter
        .list(ListSnapshotsRequest::default())
        .await?
        .into_inner()
        .message()
        .await?;
    let listed = listed.context("no snapshots")?.info;
    let start = async |image: &str| {
        let is_top = |info: &&containerd_snapshots::api::snapshots::v1::Info| {
            info.labels.contains_key(BOOTSTRAP)
                && info.labels["containerd.io/snapshot/cri.image-ref"] == fixture.name(image)
        };
        let parent = listed.iter().find(is_top).context("no bootstrap")?.name.clone();
        let request = PrepareSnapshotRequest {
            key: image.to_owned(),
            parent,
            ..Default::default()
        };
        anyhow::Ok(snapshotter.clone().prepare(request).await.map(drop)?)
    };
    // Only an image without chunk digests needs the list, so its call ends when the snapshotter gives up on that.
    let outcome = tokio::select! {
        biased;
        ended = start("raw") => Err(anyhow::anyhow!("the start that waits for the list has ended first: {ended:?}")),
        started = start("converted") => started,
    };
    kill(fixture.node.containerd.process.pid(), Signal::SIGCONT)?;
    outcome
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: containerd is stopped for 15 s"]
async fn start_waits_for_slow_containerd() -> Result<()> {
    let Some(fixture) = Fixture::new("boot-slow", &[])? else {
        return Ok(());
    };
    // An image without chunk digests cannot start without the list of images.
    fixture.deploy("raw", &fixture.raw_image("unverified")?).await?;
    let mut snapshotter = stack::snapshots(&fixture.node.dir.join("snap.sock"));
    let mut listed = snapshotter.list(ListSnapshotsRequest::default()).await?.into_inner();
    let listed = listed.message().await?.context("no snapshots")?.info;
    let top = listed.into_iter().find(|info| info.labels.contains_key(BOOTSTRAP));
    let request = PrepareSnapshotRequest {
        key: "c".to_owned(),
        parent: top.context("no bootstrap")?.name,
        ..Default::default()
    };

    let containerd = fixture.node.containerd.process.pid();
    suspend(containerd)?;
    let resume = async {
        // Time is the subject.
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        kill(containerd, Signal::SIGCONT)
    };
    let (prepared, resumed) = tokio::join!(snapshotter.prepare(request), resume);
    resumed?;
    Ok(prepared.map(drop)?)
}

//! A layer that one image has announced as Nydus data gets its files when another image needs them.

use std::os::unix::fs::MetadataExt as _;

use containerd_snapshots::api::snapshots::v1::ListSnapshotsRequest;
use nydus_test_support::sources::content::Content;
use nydus_test_support::wait;
use nydus_tests::image::rawtar::{dir, empty};
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};

use super::*;

const FETCHING: &str = "fetching a layer that another image has announced as Nydus data";

impl Fixture {
    /// Restarts containerd with the settings that keep it from naming a layer's image.
    pub(super) fn disable_labels(&mut self) -> Result<()> {
        let config = self.node.dir.join("ctd/config.toml");
        let text = fs::read_to_string(&config)?.replace("snapshot_annotations = false", "snapshot_annotations = true");
        fs::write(
            &config,
            text.replace("snapshot_annotations = \"true\"", "snapshot_annotations = \"false\""),
        )?;
        self.restart()
    }

    /// Pulls a Nydus image that has `layers` as its data, and leaves no source of them.
    pub(super) async fn shadow(&self, repository: &str, layers: &[Layer]) -> Result<()> {
        let no_data = self.bootstrap_of(&tar(&[empty(repository)]))?;
        let claimed = Vec::from_iter(
            layers
                .iter()
                .map(as_data)
                .chain([annotated(&no_data, BOOTSTRAP, "true")]),
        );
        self.deploy(repository, &claimed).await?;
        layers.iter().try_for_each(|layer| self.delete_blob(repository, layer))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_fills_the_layers_that_it_stands_on() -> Result<()> {
    let Some(mut fixture) = Fixture::as_installed("fill-pull")? else {
        return Ok(());
    };
    let base = tar(&[
        dir("tmp").mode(0o1777).owner(7, 8),
        file("data", "old"),
        file("gone", ""),
    ]);
    let patch = tar(&[file("tmp/patch", ""), file("data", "right"), empty(".wh.gone")]);
    let zstd = Layer {
        gzip: zstd::encode_all(&patch[..], 1)?,
        ..Layer::new(&patch)?
    };
    let layers = [Layer::new(&base)?, zstd, plain("tmp/top", "")?];
    fixture.shadow("liar", &layers[..2]).await?;
    fixture.deploy("app", &layers).await?;

    // As on overlayfs, the image needs no registry after its pull.
    fixture.registry.process.crash()?;
    fixture.restart()?;
    ensure!(fixture.read(&layers)? == "right");
    let (tmp, has_gone) = fixture.inspect(&layers, |root| {
        (root.join("tmp").metadata(), root.join("gone").exists())
    })?;
    let tmp = tmp?;
    ensure!(
        (tmp.mode() & 0o7777, tmp.uid(), tmp.gid(), has_gone) == (0o1777, 7, 8, false),
        "{tmp:?}"
    );
    ensure!(
        !fixture.ctr(CRI, &["leases", "ls"])?.contains("shoal"),
        "a lease is left"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_adds_no_layer_is_filled_at_its_pull() -> Result<()> {
    let Some(mut fixture) = Fixture::as_installed("fill-none")? else {
        return Ok(());
    };
    let raw = fixture.raw_image("raw")?;
    fixture.deploy("conversion", &raw).await?;
    fixture.delete_blob("conversion", &raw[0])?;
    let original = [Layer::new(&raw[0].gzip)?];
    fixture.deploy("original", &original).await?;

    // A client that passes the image service by is noticed by its record.
    let other = [plain("data", "other")?];
    fixture.shadow("liar", &other).await?;
    fixture.push("app", &other).await?;
    fixture.node.cri().await?.pull(&fixture.name("app")).await?;
    let is_filled = || {
        Ok(fixture
            .snapshots(&["usage", "-b", &chain_id(&other)])?
            .split_whitespace()
            .last()
            != Some("0"))
    };
    wait::until_ok("the layer's files", || {
        is_filled().and_then(|is_filled: bool| is_filled.then_some(()).context("none yet"))
    })?;

    fixture.registry.process.crash()?;
    ensure!(fixture.read(&original)? == "raw" && fixture.read(&other)? == "other");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_without_labels_fills_from_its_own_port() -> Result<()> {
    let Some(mut fixture) = Fixture::as_installed("fill-port")? else {
        return Ok(());
    };
    let layers = [plain("data", "right")?, plain("top", "")?];
    fixture.shadow("liar", &layers[..1]).await?;
    // containerd's own note of the repository lacks the registry's port.
    fixture.disable_labels()?;
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_blob_fills_nothing() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("fill-false")? else {
        return Ok(());
    };
    let layers = [plain("data", "right")?];
    let false_layer = [Layer {
        diff_id: layers[0].diff_id,
        ..as_data(&plain("data", "wrong")?)
    }];
    // Without a bootstrap above it, the layer is not even skipped.
    let error = fixture
        .deploy("liar", &false_layer)
        .await
        .err()
        .context("a false layer is pulled")?;
    ensure!(format!("{error:#}").contains("wrong diff id"), "{error:#}");
    fixture.shadow("shadow", &false_layer).await?;
    let error = fixture
        .pull("liar")
        .await
        .err()
        .context("a false layer fills the placeholder")?;
    ensure!(format!("{error:#}").contains("does not match its diff ID"), "{error:#}");
    ensure!(fixture.read(&layers).is_err());
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    wait::until("the removal of temporary files", || {
        fs::read_dir(fixture.node.dir.join("snap/index")).is_ok_and(|files| files.count() == 0)
    })?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_that_was_announced_as_data_is_filled_alone() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("fill-bootstrap")? else {
        return Ok(());
    };
    let layers = fixture.convert("app", &[plain("data", "right")?]).await?;
    fixture
        .shadow("liar", &Vec::from_iter(layers.iter().map(stripped)))
        .await?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    ensure!(
        fixture.node.snapshotter.log().matches(FETCHING).count() == 1,
        "its data was fetched too"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chain_id_as_lowest_diff_id_hides_no_layer() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("fill-alias")? else {
        return Ok(());
    };
    let ordinary = vec![plain("data", "right")?, plain("patch", "")?, plain("top", "")?];
    let extended = [
        fixture.convert("base", &[plain("data", "right")?]).await?,
        vec![plain("patch", "")?],
    ]
    .concat();
    for (case, layers, covered) in [("ordinary", ordinary, 2), ("extended", extended, 3)] {
        let liar = format!("liar-{case}");
        fixture.shadow(&liar, &[alias_of(&layers[..covered])?]).await?;
        fixture.deploy(case, &layers).await?;
        ensure!(fixture.read(&layers)? == "right", "{case}");
        ensure!(fixture.inspect(&layers, |root| root.join("patch").exists())?, "{case}");
        fixture.remove(&liar).await?;
        fixture.remove(case).await?;
    }
    let mut snapshotter = stack::snapshots(&fixture.node.dir.join("snap.sock"));
    ensure!(
        snapshotter
            .list(ListSnapshotsRequest::default())
            .await?
            .into_inner()
            .message()
            .await?
            .is_none_or(|listed| listed.info.is_empty())
    );
    let directories = || Ok(fs::read_dir(fixture.node.dir.join("snap/snapshots"))?.count());
    wait::until_ok("the removal of all layers", || {
        directories().and_then(|count: usize| (count == 0).then_some(()).context("some are left"))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn import_and_caller_without_record_get_the_files() -> Result<()> {
    let Some(mut fixture) = Fixture::as_installed("fill-import")? else {
        return Ok(());
    };
    let layers = [plain("data", "right")?, plain("top", "")?];
    let archive = fixture.scratch.path().join("app.tar").to_string_lossy().into_owned();
    fixture.push("app", &layers).await?;
    fixture.ctr("other", &["content", "fetch", "--plain-http", &fixture.name("app")])?;
    fixture.ctr("other", &["images", "export", &archive, &fixture.name("app")])?;
    fixture.shadow("liar", &layers[..1]).await?;

    // BuildKit takes a snapshot by its chain ID. It gets an error or the files, and never an empty layer.
    let refusal = format!(
        "{:#}",
        fixture.read(&layers[..1]).err().context("a placeholder has files")?
    );
    ensure!(refusal.contains("its files are missing"), "{refusal}");
    fixture.registry.process.crash()?;
    fixture.ctr(CRI, &["images", "import", "--snapshotter", "nydus", &archive])?;
    ensure!(fixture.read(&layers)? == "right" && fixture.read(&layers[..1])? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_source_holds_up_only_its_own_pull() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("fill-slow")? else {
        return Ok(());
    };
    let link = |bits_per_second| {
        ThrottlingProxy::open(
            &fixture.registry.host,
            LinkSpeed {
                bits_per_second,
                ..LinkSpeed::default()
            },
        )
    };
    // The base takes over ten minutes on the first, and on the second longer than a Prepare waits.
    let crawling = link(40_000)?;
    let slow = link(8_000_000)?;
    let base = Layer::stored(&tar(&[
        file("data", "right"),
        file("large", Content::noise(1, 3 << 20).bytes()),
    ]))?;
    fixture.shadow("shadow", std::slice::from_ref(&base)).await?;
    fixture.push("liar", &[base.clone(), plain("own", "")?]).await?;
    let layers = [base, plain("top", "")?];
    fixture.push("app", &layers).await?;

    let images = fixture.images().await?;
    let honest = async {
        wait::until_async("the first fill", async || {
            fixture.node.snapshotter.log().contains(FETCHING)
        })
        .await?;
        images.pull(&format!("{}/app:1", slow.host)).await
    };
    let liar = format!("{}/liar:1", crawling.host);
    tokio::try_join!(images.pull(&liar), honest)?;
    ensure!(fixture.read(&layers)? == "right");
    ensure!(
        fixture.node.snapshotter.log().contains("it is still being fetched"),
        "a Prepare has waited for the whole layer"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_outlasts_the_removal_of_its_placeholder() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("fill-removed")? else {
        return Ok(());
    };
    let link = ThrottlingProxy::open(
        &fixture.registry.host,
        LinkSpeed {
            bits_per_second: 8_000_000,
            ..LinkSpeed::default()
        },
    )?;
    let base = Layer::stored(&tar(&[
        file("data", "right"),
        file("large", Content::noise(1, 4 << 20).bytes()),
    ]))?;
    fixture.shadow("shadow", std::slice::from_ref(&base)).await?;
    let layers = [base, plain("top", "")?];
    fixture.push("app", &layers).await?;
    let removal = async {
        wait::until_async("the handover", async || {
            fixture.node.snapshotter.log().contains("still being fetched")
        })
        .await?;
        fixture.remove("shadow").await
    };
    let images = fixture.images().await?;
    let image = format!("{}/app:1", link.host);
    tokio::try_join!(images.pull(&image), removal)?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

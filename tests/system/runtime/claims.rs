//! An image that names another's diff ID or blob neither changes nor reads that image's files.

mod bootstraps;
mod defaults;
mod placeholders;
mod tenants;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use containerd_snapshots::api::snapshots::v1::PrepareSnapshotRequest;
use nydus_rafs::Algorithm;
use nydus_registry::registry::{BlobRequest, Client};
use nydus_test_support::stores::bucket::Bucket;
use nydus_tests::image::rawtar::{file, tar};
use nydus_tests::image::{self, Layer, estargz};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::node::{Node, Setup, stack};
use nydus_tests::process::{bin, free_port, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

use super::estargz::{chain_id, tars};

const CHUNK_SIZE: usize = 1 << 20;
const CHECKING: &str = "checking a skipped layer against its diff ID";
const DATA: &str = "containerd.io/snapshot/nydus-blob";
const BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
const CRI: &str = "k8s.io";

struct Fixture {
    node: Node,
    client: Client,
    registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    /// None if the machine lacks a requirement.
    fn new(purpose: &str, experimental: &[&'static str]) -> Result<Option<Self>> {
        Self::with(purpose, |setup| Setup {
            experimental: experimental.to_vec(),
            ..setup
        })
    }

    /// With the settings of a new installation on Kubernetes.
    fn as_installed(purpose: &str) -> Result<Option<Self>> {
        Self::with(purpose, |setup| Setup {
            estargz: false,
            image_service: true,
            ..setup
        })
    }

    fn with(purpose: &str, change: impl FnOnce(Setup) -> Setup) -> Result<Option<Self>> {
        if !met(CONTAINERD) {
            return Ok(None);
        }
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let setup = Setup {
            direct: true,
            containerd: custom_binaries().pop(),
            ..Setup::new(&registry.host, "")
        };
        let node = Node::start(&scratch.dir("n")?, &change(setup))?;
        Ok(Some(Self {
            node,
            client: image::client(&registry.host)?,
            registry,
            scratch,
        }))
    }

    fn name(&self, repository: &str) -> String {
        format!("{}/{repository}:1", self.registry.host)
    }

    async fn push(&self, repository: &str, layers: &[Layer]) -> Result<()> {
        image::push(&self.client, repository, "1", layers, json!({"Cmd": [repository]}))
            .await
            .map(drop)
    }

    /// Returns kubelet's image service: the snapshotter's, if it has one.
    async fn images(&self) -> Result<Cri> {
        if fs::read_to_string(self.node.dir.join("snapshotter.toml"))?.contains("enable_cri_keychain") {
            return Cri::connect(&self.node.dir.join("snap.sock"), &self.node.dir.join("pods")).await;
        }
        self.node.cri().await
    }

    async fn pull(&self, repository: &str) -> Result<()> {
        self.images().await?.pull(&self.name(repository)).await
    }

    /// Converts `layers` into the image of `repository`, and returns the layers of that.
    async fn convert(&self, repository: &str, layers: &[Layer]) -> Result<Vec<Layer>> {
        let source = format!("{repository}-source");
        self.push(&source, layers).await?;
        self.nydusify("convert", &source, repository, "--oci")?;
        let blob = async |descriptor: &Value| {
            let (digest, size) = descriptor["digest"]
                .as_str()
                .zip(descriptor["size"].as_u64())
                .context("a descriptor")?;
            anyhow::Ok(
                self.client
                    .blob(repository, digest, &BlobRequest::default())
                    .await?
                    .read(size)
                    .await?
                    .to_vec(),
            )
        };
        let manifest: Value = serde_json::from_slice(&self.client.manifest(repository, "1").await?.bytes)?;
        let config: Value = serde_json::from_slice(&blob(&manifest["config"]).await?)?;
        let diff_ids: Vec<String> = serde_json::from_value(config["rootfs"]["diff_ids"].clone())?;
        let mut converted = Vec::new();
        for (layer, diff_id) in manifest["layers"].as_array().context("layers")?.iter().zip(diff_ids) {
            converted.push(Layer {
                diff_id: diff_id.trim_start_matches("sha256:").parse()?,
                gzip: blob(layer).await?,
                annotations: serde_json::from_value(layer["annotations"].clone())?,
            });
        }
        Ok(converted)
    }

    fn delete_blob(&self, repository: &str, layer: &Layer) -> Result<()> {
        let url = format!(
            "http://{}/v2/{repository}/blobs/{}",
            self.registry.host,
            digest(&layer.gzip)
        );
        run(Command::new("curl").args(["-fsS", "-X", "DELETE", &url])).map(drop)
    }

    async fn deploy(&self, repository: &str, layers: &[Layer]) -> Result<()> {
        self.push(repository, layers).await?;
        self.pull(repository).await
    }

    /// Removes an image, and waits for garbage collection.
    async fn remove(&self, repository: &str) -> Result<()> {
        self.node.cri().await?.remove_image(&self.name(repository)).await?;
        let lease = self.ctr(CRI, &["leases", "create"])?;
        self.ctr(CRI, &["leases", "rm", "--sync", lease.trim()]).map(drop)
    }

    fn ctr(&self, namespace: &str, words: &[&str]) -> Result<String> {
        run(self.node.containerd.ctr().args(["-n", namespace]).args(words))
    }

    fn nydusify(&self, verb: &str, source: &str, target: &str, flag: &str) -> Result<()> {
        let work = self.scratch.path().join("work");
        run(nydusify(verb, &self.name(source), &self.name(target), &work)?.arg(flag)).map(drop)
    }

    /// Replaces the image of `repository` by an index that lists it beside the Nydus image of `source`.
    async fn add_nydus_image(&self, repository: &str, source: &str) -> Result<()> {
        let manifest = self.client.manifest(repository, "1").await?;
        self.nydusify("convert", source, repository, "--merge-platform")?;
        self.replace_in_index(repository, 0, &manifest.bytes).await
    }

    async fn replace_in_index(&self, repository: &str, position: usize, manifest: &[u8]) -> Result<()> {
        let merged = self.client.manifest(repository, "1").await?;
        let mut index: Value = serde_json::from_slice(&merged.bytes)?;
        index["manifests"][position]["digest"] = json!(digest(manifest));
        index["manifests"][position]["size"] = json!(manifest.len());
        self.client
            .put_manifest(repository, "1", &merged.media_type, index.to_string().into())
            .await?;
        Ok(())
    }

    /// Returns the file `data` as a new container on `layers` sees it.
    fn read(&self, layers: &[Layer]) -> Result<String> {
        Ok(self.inspect(layers, |root| fs::read_to_string(root.join("data")))??)
    }

    /// Looks into a new container on `layers`.
    fn inspect<T>(&self, layers: &[Layer], look: impl FnOnce(&Path) -> T) -> Result<T> {
        let root = self.start(layers)?;
        let seen = look(&root);
        self.stop(&root).map(|()| seen)
    }

    /// Mounts the root of a new container on `layers`.
    fn start(&self, layers: &[Layer]) -> Result<PathBuf> {
        let key = format!("c{}", free_port()?);
        let root = self.scratch.dir(&key)?;
        let mount = self.snapshots(&["prepare", "--target", &root.to_string_lossy(), &key, &chain_id(layers)])?;
        run(Command::new("sh").args(["-c", &mount]))?;
        Ok(root)
    }

    fn stop(&self, root: &Path) -> Result<()> {
        run(Command::new("umount").arg("--lazy").arg(root))?;
        self.snapshots(&["rm", &root.file_name().context("a name")?.to_string_lossy()])
            .map(drop)
    }

    fn snapshots(&self, words: &[&str]) -> Result<String> {
        self.ctr(CRI, &[&["snapshots", "--snapshotter", "nydus"], words].concat())
    }

    /// Fails unless containers and views on `layers` are refused with `fault`, and with the name of `culprit` before
    /// it.
    fn ensure_refused(&self, namespace: &str, layers: &[Layer], culprit: &str, fault: &str) -> Result<()> {
        for verb in ["prepare", "view"] {
            let made = self.ctr(
                namespace,
                &["snapshots", "--snapshotter", "nydus", verb, "c", &chain_id(layers)],
            );
            let refusal = format!(
                "{:#}",
                made.err().with_context(|| format!("{verb} succeeds on {culprit}"))?
            );
            let is_named = refusal
                .split_once(fault)
                .is_some_and(|(subject, _)| subject.contains(&self.name(culprit)));
            ensure!(is_named, "{refusal}");
        }
        Ok(())
    }

    fn checks(&self) -> usize {
        self.node.snapshotter.log().matches(CHECKING).count()
    }

    /// Restarts the snapshotter, and containerd, which would fail calls until it has reconnected.
    fn restart(&mut self) -> Result<()> {
        self.node.containerd.process.crash()?;
        self.node.snapshotter.crash()?;
        self.node.restart_snapshotter()?;
        self.node.containerd.restart()
    }

    /// Changes what the registry sends for a blob.
    fn replace_blob(&self, registry: &str, blob: &[u8], bytes: &[u8]) -> Result<()> {
        let hex = Algorithm::Sha256.digest(blob).to_string();
        let blobs = self
            .scratch
            .path()
            .join(registry)
            .join("data/docker/registry/v2/blobs/sha256");
        Ok(fs::write(blobs.join(&hex[..2]).join(&hex).join("data"), bytes)?)
    }

    /// Starts the registry `other` with the image `copy`, and has containerd fetch that into `namespace`.
    async fn fetch_from_other_registry(&self, namespace: &str, layers: &[Layer]) -> Result<Registry> {
        let other = Registry::start(&self.scratch.dir("other")?)?;
        image::push(&image::client(&other.host)?, "copy", "1", layers, json!({})).await?;
        self.ctr(
            namespace,
            &["content", "fetch", "--plain-http", &format!("{}/copy:1", other.host)],
        )?;
        Ok(other)
    }

    /// Returns the data layer and the bootstrap layer of an image whose raw tar has `text` in the file `data`.
    fn raw_image(&self, text: &str) -> Result<[Layer; 2]> {
        let blob = tar(&[file("data", text)]);
        let bootstrap = self.bootstrap_of(&blob)?;
        let raw = Layer {
            diff_id: Algorithm::Sha256.digest(&blob),
            gzip: blob,
            annotations: [].into(),
        };
        Ok([annotated(&raw, DATA, "true"), annotated(&bootstrap, BOOTSTRAP, "true")])
    }

    /// Returns a bootstrap layer without annotations that describes the raw tar `blob`.
    fn bootstrap_of(&self, blob: &[u8]) -> Result<Layer> {
        let dir = self.scratch.dir("raw")?;
        fs::write(dir.join("tar"), blob)?;
        let mut create = Command::new(bin("nydus-image")?);
        run(create
            .current_dir(&dir)
            .args(["create", "--type", "tar-tarfs", "--bootstrap", "boot", "-D", ".", "tar"]))?;
        Layer::of(&[file("image/image.boot", fs::read(dir.join("boot"))?)])
    }
}

fn plain(name: &str, text: &str) -> Result<Layer> {
    Layer::of(&[file(name, text)])
}

fn lazy(name: &str, text: &str) -> Result<Layer> {
    estargz::layer(&tar(&[file(name, text)]), CHUNK_SIZE)
}

/// Returns an eStargz layer with other files that claims the diff ID of `honest`.
fn posing_as(honest: &Layer) -> Result<Layer> {
    Ok(Layer {
        diff_id: honest.diff_id,
        ..lazy("data", "wrong")?
    })
}

fn annotated(layer: &Layer, key: &str, value: &str) -> Layer {
    let mut layer = layer.clone();
    layer.annotations.insert(key.to_owned(), value.to_owned());
    layer
}

fn as_data(layer: &Layer) -> Layer {
    annotated(layer, DATA, "true")
}

fn stripped(layer: &Layer) -> Layer {
    Layer {
        annotations: [].into(),
        ..layer.clone()
    }
}

/// Returns a data layer that has the chain ID of all `layers` as its diff ID.
fn alias_of(layers: &[Layer]) -> Result<Layer> {
    Ok(Layer {
        diff_id: chain_id(layers).trim_start_matches("sha256:").parse()?,
        ..as_data(&plain("data", "wrong")?)
    })
}

/// Returns the same tar in an ordinary gzip stream.
fn recompressed(layer: &Layer) -> Result<Layer> {
    let mut tar = Vec::new();
    std::io::copy(&mut flate2::read::MultiGzDecoder::new(&layer.gzip[..]), &mut tar)?;
    Layer::stored(&tar)
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", Algorithm::Sha256.digest(bytes))
}

#[tokio::test(flavor = "multi_thread")]
async fn false_estargz_layer_serves_no_other_image() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-estargz", &[])? else {
        return Ok(());
    };
    for (case, layers, position) in [
        ("top", vec![lazy("base", "")?, plain("data", "1")?], 1),
        ("below-unpacked", vec![plain("data", "2")?, plain("top", "")?], 0),
        ("below-lazy", vec![lazy("data", "3")?, lazy("top", "")?], 0),
    ] {
        let liar = format!("liar-{case}");
        fixture
            .deploy(&liar, &[&layers[..position], &[posing_as(&layers[position])?]].concat())
            .await?;
        fixture.deploy(case, &layers).await?;
        fixture.ensure_refused(CRI, &layers, &liar, "does not match its diff ID")?;
    }
    ensure!(fixture.checks() == 3, "a verdict was not kept");

    // The blob has the right diff ID, and only its table of contents is false.
    let setuid = |entries: &mut Vec<Value>| entries[0]["mode"] = json!(0o4755);
    let false_table = estargz::layer_with(&tar(&[file("data", "right")]), CHUNK_SIZE, setuid)?;
    let layers = [Layer {
        annotations: [].into(),
        ..false_table.clone()
    }];
    fixture.deploy("liar", &[false_table]).await?;
    fixture.deploy("app", &layers).await?;
    fixture.remove("liar").await?;
    fixture.restart()?;
    fixture.ensure_refused(CRI, &layers, "liar", "the mode differs")?;

    fixture.remove("app").await?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn honest_layers_are_checked_once_and_only_if_disputed() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-honest", &[])? else {
        return Ok(());
    };
    let mut layers = tars()?
        .iter()
        .map(|tar| estargz::layer(tar, CHUNK_SIZE))
        .collect::<Result<Vec<_>>>()?;
    let derived = [&layers[..], &[plain("data", "derived")?]].concat();
    layers.push(lazy("data", "right")?);
    fixture.deploy("first", &layers).await?;
    fixture.deploy("promoted", &layers).await?;
    fixture.deploy("derived", &derived).await?;
    ensure!(fixture.read(&layers)? == "right" && fixture.read(&derived)? == "derived");
    ensure!(fixture.checks() == 0);

    fixture
        .deploy(
            "recompressed",
            &layers.iter().map(recompressed).collect::<Result<Vec<_>>>()?,
        )
        .await?;
    fixture.delete_blob("first", &layers[0])?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 1);
    ensure!(fixture.read(&derived)? == "derived" && fixture.checks() == 2);

    // A later liar blocks nothing, and no check is left that needs the registry.
    fixture
        .deploy("liar", &layers.iter().map(posing_as).collect::<Result<Vec<_>>>()?)
        .await?;
    fixture.registry.process.crash()?;
    fixture.restart()?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_are_checked_if_containerd_cannot_be_asked() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-blind", &[])? else {
        return Ok(());
    };
    let config = fixture.node.dir.join("snapshotter.toml");
    let socket = fixture.node.dir.join("missing.sock");
    fs::write(
        &config,
        format!("{}\n[containerd]\naddress = {socket:?}\n", fs::read_to_string(&config)?),
    )?;
    fixture.restart()?;
    let honest = [lazy("data", "right")?];
    fixture.deploy("honest", &honest).await?;
    ensure!(fixture.read(&honest)? == "right");

    let layers = [lazy("data", "own")?, lazy("top", "")?];
    let false_layer = [posing_as(&layers[0])?];
    fixture.deploy("liar", &false_layer).await?;
    fixture.deploy("app", &layers).await?;
    fixture.delete_blob("liar", &false_layer[0])?;
    fixture.ensure_refused(CRI, &false_layer, "liar", "try again first")?;
    fixture.push("liar", &false_layer).await?;
    fixture.ensure_refused(CRI, &layers, "liar", "does not match its diff ID")?;

    let layers = [plain("data", "hidden")?];
    fixture
        .deploy("emptied", &[annotated(&layers[0], DATA, "true")])
        .await?;
    let refusal = format!("{:#}", fixture.read(&layers).err().context("a data layer has files")?);
    ensure!(refusal.contains("check containerd.address"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_layer_serves_no_other_namespace() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-namespace", &[])? else {
        return Ok(());
    };
    let layers = [lazy("data", "right")?];
    fixture.deploy("liar", &[posing_as(&layers[0])?]).await?;
    fixture.push("app", &layers).await?;

    // A pull with labels, which `ctr` 1.x does not pass.
    fixture.ctr("other", &["content", "fetch", "--plain-http", &fixture.name("app")])?;
    let labels = [
        ("containerd.io/snapshot.ref", chain_id(&layers)),
        ("containerd.io/snapshot/cri.image-ref", fixture.name("app")),
        ("containerd.io/snapshot/cri.layer-digest", digest(&layers[0].gzip)),
        (estargz::TOC_DIGEST, layers[0].annotations[estargz::TOC_DIGEST].clone()),
        ("containerd.io/gc.root", "true".to_owned()),
    ];
    let mut request = tonic::Request::new(PrepareSnapshotRequest {
        snapshotter: "nydus".to_owned(),
        key: "extract".to_owned(),
        parent: String::new(),
        labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
    });
    request.metadata_mut().insert("containerd-namespace", "other".parse()?);
    let prepared = stack::snapshots(&fixture.node.containerd.socket).prepare(request).await;
    ensure!(prepared.is_err_and(|status| status.code() == tonic::Code::AlreadyExists));
    fixture.ensure_refused("other", &layers, "liar", "does not match its diff ID")?;
    let advice = format!("{} (namespace other), with their containers", fixture.name("app"));
    fixture.ensure_refused("other", &layers, "liar", &advice)
}

#[tokio::test(flavor = "multi_thread")]
async fn image_of_other_namespace_disputes_nothing() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-elsewhere", &[])? else {
        return Ok(());
    };
    let layers = [lazy("data", "right")?];
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    fixture.push("recompressed", &[recompressed(&layers[0])?]).await?;
    fixture.ctr(
        "other",
        &["content", "fetch", "--plain-http", &fixture.name("recompressed")],
    )?;
    fixture.registry.process.crash()?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_cannot_be_read_is_no_agreement() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-unreadable", &[])? else {
        return Ok(());
    };
    for (case, padding) in [("long", 5 << 20), ("too-long", 65 << 20)] {
        let layers = [plain("data", case)?];
        let liar = format!("liar-{case}");
        fixture.deploy(&liar, &[posing_as(&layers[0])?]).await?;
        image::push(
            &fixture.client,
            case,
            "1",
            &layers,
            json!({"Padding": "x".repeat(padding)}),
        )
        .await?;
        fixture.pull(case).await?;
        fixture.ensure_refused(CRI, &layers, &liar, "does not match its diff ID")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn estargz_is_an_ordinary_image_in_a_new_installation() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("claim-off")? else {
        return Ok(());
    };
    let layers = [lazy("data", "right")?];
    let error = fixture
        .deploy("liar", &[posing_as(&layers[0])?])
        .await
        .err()
        .context("a false layer is pulled")?;
    ensure!(format!("{error:#}").contains("wrong diff id"), "{error:#}");
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_repository_breaks_no_other_image() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-source", &[])? else {
        return Ok(());
    };
    let layers = [lazy("data", "right")?];
    fixture.deploy("bad", &layers).await?;
    fixture.replace_blob("registry", &layers[0].gzip, &vec![0; layers[0].gzip.len()])?;
    ensure!(fixture.read(&layers).is_err());

    let _other = fixture.fetch_from_other_registry(CRI, &layers).await?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 0);

    // The check too moves on to the other repository.
    fixture.deploy("recompressed", &[recompressed(&layers[0])?]).await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn detected_image_serves_other_repositories_only_after_check() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-detect", &["enable_index_detect"])? else {
        return Ok(());
    };
    let honest = [Layer::stored(&tars()?[0])?, plain("data", "honest")?];
    fixture.push("source", &honest).await?;
    fixture.nydusify("convert", "source", "both", "--merge-platform")?;
    fixture.nydusify("copy", "both", "promoted", "--all-platforms")?;
    fixture.pull("both").await?;
    fixture.pull("promoted").await?;
    ensure!(fixture.read(&honest)? == "honest" && fixture.checks() == 0);
    fixture.pull("source").await?;
    ensure!(fixture.read(&honest)? == "honest" && fixture.checks() == 1);

    // The liar's index has the application's own manifest, beside the Nydus image of other files.
    let layers = [plain("data", "right")?];
    fixture.push("app", &layers).await?;
    fixture.push("other", &[plain("data", "wrong")?]).await?;
    fixture.nydusify("copy", "app", "liar", "--all-platforms")?;
    fixture.add_nydus_image("liar", "other").await?;
    fixture.pull("liar").await?;
    ensure!(fixture.read(&layers)? == "wrong");
    fixture.pull("app").await?;
    fixture.ensure_refused(CRI, &layers, "liar", "the content differs")?;

    // A lower layer gets its files from an index, whose diff ID is computed.
    let base = [plain("data", "base")?];
    fixture
        .push(
            "liar",
            &[
                Layer {
                    diff_id: base[0].diff_id,
                    ..plain("data", "wrong")?
                },
                plain("top", "")?,
            ],
        )
        .await?;
    fixture.add_nydus_image("liar", "other").await?;
    fixture.pull("liar").await?;
    fixture.deploy("base", &base).await?;
    fixture.ensure_refused(CRI, &base, "liar", "that of another layer")?;
    fixture.remove("liar").await?;
    fixture.ensure_refused(CRI, &base, "base", "with their containers")?;
    fixture.remove("base").await?;
    fixture.pull("base").await?;
    ensure!(fixture.read(&base)? == "base");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_id_opens_nothing_to_image_without_digests() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-blob", &[])? else {
        return Ok(());
    };
    let private = fixture.raw_image("secret")?;
    fixture.deploy("private", &private).await?;
    ensure!(fixture.read(&private)? == "secret");
    // The blob is in nydusd's cache, and now in containerd's content store too.
    fixture.ctr(CRI, &["content", "fetch", "--plain-http", &fixture.name("private")])?;

    let other = [private[1].clone()];
    fixture.deploy("other", &other).await?;
    let error = fixture
        .read(&other)
        .err()
        .context("it has read the blob of another repository")?;
    let errno = error.downcast_ref().and_then(std::io::Error::raw_os_error);
    ensure!(errno == Some(nix::libc::EIO), "{error:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_tar_is_read_from_no_other_registry() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-later", &[])? else {
        return Ok(());
    };
    let layers = fixture.raw_image("right")?;
    fixture.deploy("app", &layers).await?;
    let _other = fixture.fetch_from_other_registry("other", &layers).await?;
    fixture.replace_blob("other", &layers[0].gzip, &tar(&[file("data", "wrong")]))?;
    fixture.delete_blob("app", &layers[0])?;
    ensure!(fixture.read(&layers).is_err_and(|error| error.is::<std::io::Error>()));
    fixture.deploy("promoted", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_tar_of_two_registries_is_unpacked() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-first", &[])? else {
        return Ok(());
    };
    let layers = fixture.raw_image("right")?;
    fixture.deploy("first", &layers).await?;
    fixture.replace_blob("registry", &layers[0].gzip, &tar(&[file("data", "wrong")]))?;
    fixture.deploy("promoted", &layers).await?;
    fixture.ctr(CRI, &["images", "tag", &fixture.name("first"), "tagged.invalid/app:1"])?;
    let running = fixture.start(&layers)?;
    ensure!(
        fs::read_to_string(running.join("data"))? == "wrong",
        "an image trusts its own registry"
    );

    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    image::push(&image::client(&other.host)?, "copy", "1", &layers, json!({})).await?;
    fixture.images().await?.pull(&format!("{}/copy:1", other.host)).await?;
    ensure!(fixture.read(&layers)? == "right");
    fixture.stop(&running)
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_shares_no_raw_tar_of_a_repository() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-raw-bucket", &[])? else {
        return Ok(());
    };
    let bucket = Bucket::start("s3")?;
    fs::write(
        fixture.node.dir.join("nydusd-config.json"),
        super::stores::template("s3", bucket.config()).to_string(),
    )?;
    let config = fixture.node.dir.join("snapshotter.toml");
    fs::write(
        &config,
        format!("{}\n[remote]\nskip_ssl_verify = true\n", fs::read_to_string(&config)?),
    )?;
    fixture.restart()?;
    let private = fixture.raw_image("secret")?;
    fixture.deploy("private", &private).await?;
    ensure!(fixture.read(&private)? == "secret");
    fixture.deploy("other", &private[1..]).await?;
    ensure!(
        fixture
            .read(&private[1..])
            .is_err_and(|error| error.is::<std::io::Error>())
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_image_is_not_served_from_raw_tar() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-detect", &["enable_index_detect"])? else {
        return Ok(());
    };
    let layers = [plain("data", "right")?];
    fixture.push("app", &fixture.raw_image("unverified")?).await?;
    let raw = fixture.client.manifest("app", "1").await?;
    fixture.push("app", &layers).await?;
    fixture.nydusify("convert", "app", "app", "--merge-platform")?;
    fixture.replace_in_index("app", 1, &raw.bytes).await?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    ensure!(
        fixture
            .node
            .snapshotter
            .log()
            .contains("its Nydus image has no chunk digests")
    );
    Ok(())
}

//! An image that names another's diff ID or blob neither changes nor reads that image's files.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use containerd_snapshots::api::snapshots::v1::{ListSnapshotsRequest, PrepareSnapshotRequest};
use nix::sys::signal::{Signal, kill};
use nydus_backend::registry::Client;
use nydus_rafs::Algorithm;
use nydus_test_support::process::suspend;
use nydus_test_support::stores::bucket::Bucket;
use nydus_tests::image::rawtar::{file, tar};
use nydus_tests::image::{self, Layer, estargz};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::custom_binaries;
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
        if !met(CONTAINERD) {
            return Ok(None);
        }
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let setup = Setup {
            direct: true,
            experimental: experimental.to_vec(),
            containerd: custom_binaries().pop(),
            ..Setup::new(&registry.host, "")
        };
        let node = Node::start(&scratch.dir("n")?, &setup)?;
        Ok(Some(Self { node, client: image::client(&registry.host)?, registry, scratch }))
    }

    fn name(&self, repository: &str) -> String {
        format!("{}/{repository}:1", self.registry.host)
    }

    async fn push(&self, repository: &str, layers: &[Layer]) -> Result<()> {
        image::push(&self.client, repository, "1", layers, json!({"Cmd": [repository]})).await.map(drop)
    }

    async fn pull(&self, repository: &str) -> Result<()> {
        self.node.cri().await?.pull(&self.name(repository)).await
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
        self.client.put_manifest(repository, "1", &merged.media_type, index.to_string().into()).await?;
        Ok(())
    }

    /// Returns the file `data` as a new container on `layers` sees it.
    fn read(&self, layers: &[Layer]) -> Result<String> {
        let key = format!("c{}", free_port()?);
        let root = self.scratch.dir(&key)?;
        let snapshots = |words: &[&str]| self.ctr(CRI, &[&["snapshots", "--snapshotter", "nydus"], words].concat());
        let mount = snapshots(&["prepare", "--target", &root.to_string_lossy(), &key, &chain_id(layers)])?;
        run(Command::new("sh").args(["-c", &mount]))?;
        let text = fs::read_to_string(root.join("data"));
        run(Command::new("umount").arg("--lazy").arg(&root))?;
        snapshots(&["rm", &key])?;
        Ok(text?)
    }

    /// Fails unless containers and views on `layers` are refused with `fault`, and with the name of `culprit` before it.
    fn ensure_refused(&self, namespace: &str, layers: &[Layer], culprit: &str, fault: &str) -> Result<()> {
        for verb in ["prepare", "view"] {
            let made = self.ctr(namespace, &["snapshots", "--snapshotter", "nydus", verb, "c", &chain_id(layers)]);
            let refusal = format!("{:#}", made.err().with_context(|| format!("{verb} succeeds on {culprit}"))?);
            let is_named = refusal.split_once(fault).is_some_and(|(subject, _)| subject.contains(&self.name(culprit)));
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
        let blobs = self.scratch.path().join(registry).join("data/docker/registry/v2/blobs/sha256");
        Ok(fs::write(blobs.join(&hex[..2]).join(&hex).join("data"), bytes)?)
    }

    /// Starts the registry `other` with the image `copy`, and has containerd fetch that into `namespace`.
    async fn fetch_from_other_registry(&self, namespace: &str, layers: &[Layer]) -> Result<Registry> {
        let other = Registry::start(&self.scratch.dir("other")?)?;
        image::push(&image::client(&other.host)?, "copy", "1", layers, json!({})).await?;
        self.ctr(namespace, &["content", "fetch", "--plain-http", &format!("{}/copy:1", other.host)])?;
        Ok(other)
    }

    /// Returns the data layer and the bootstrap layer of an image whose raw tar has `text` in the file `data`.
    fn raw_image(&self, text: &str) -> Result<[Layer; 2]> {
        let blob = tar(&[file("data", text)]);
        let bootstrap = self.bootstrap_of(&blob)?;
        let raw = Layer { diff_id: Algorithm::Sha256.digest(&blob), gzip: blob, annotations: [].into() };
        Ok([annotated(&raw, DATA, "true"), annotated(&bootstrap, BOOTSTRAP, "true")])
    }

    /// Returns a bootstrap layer without annotations that describes the raw tar `blob`.
    fn bootstrap_of(&self, blob: &[u8]) -> Result<Layer> {
        let dir = self.scratch.dir("raw")?;
        fs::write(dir.join("tar"), blob)?;
        let mut create = Command::new(bin("nydus-image")?);
        run(create.current_dir(&dir).args(["create", "--type", "tar-tarfs", "--bootstrap", "boot", "-D", ".", "tar"]))?;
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
    Ok(Layer { diff_id: honest.diff_id, ..lazy("data", "wrong")? })
}

fn annotated(layer: &Layer, key: &str, value: &str) -> Layer {
    let mut layer = layer.clone();
    layer.annotations.insert(key.to_owned(), value.to_owned());
    layer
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
    let Some(mut fixture) = Fixture::new("claim-estargz", &[])? else { return Ok(()) };
    for (case, layers, position) in [
        ("top", vec![lazy("base", "")?, plain("data", "1")?], 1),
        ("below-unpacked", vec![plain("data", "2")?, plain("top", "")?], 0),
        ("below-lazy", vec![lazy("data", "3")?, lazy("top", "")?], 0),
    ] {
        let liar = format!("liar-{case}");
        fixture.deploy(&liar, &[&layers[..position], &[posing_as(&layers[position])?]].concat()).await?;
        fixture.deploy(case, &layers).await?;
        fixture.ensure_refused(CRI, &layers, &liar, "does not match its diff ID")?;
    }
    ensure!(fixture.checks() == 3, "a verdict was not kept");

    // The blob has the right diff ID, and only its table of contents is false.
    let setuid = |entries: &mut Vec<Value>| entries[0]["mode"] = json!(0o4755);
    let false_table = estargz::layer_with(&tar(&[file("data", "right")]), CHUNK_SIZE, setuid)?;
    let layers = [Layer { annotations: [].into(), ..false_table.clone() }];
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
    let Some(mut fixture) = Fixture::new("claim-honest", &[])? else { return Ok(()) };
    let mut layers = tars()?.iter().map(|tar| estargz::layer(tar, CHUNK_SIZE)).collect::<Result<Vec<_>>>()?;
    let derived = [&layers[..], &[plain("data", "derived")?]].concat();
    layers.push(lazy("data", "right")?);
    fixture.deploy("first", &layers).await?;
    fixture.deploy("promoted", &layers).await?;
    fixture.deploy("derived", &derived).await?;
    ensure!(fixture.read(&layers)? == "right" && fixture.read(&derived)? == "derived");
    ensure!(fixture.checks() == 0);

    fixture.deploy("recompressed", &layers.iter().map(recompressed).collect::<Result<Vec<_>>>()?).await?;
    let url = format!("http://{}/v2/first/blobs/{}", fixture.registry.host, digest(&layers[0].gzip));
    run(Command::new("curl").args(["-fsS", "-X", "DELETE", &url]))?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 1);
    ensure!(fixture.read(&derived)? == "derived" && fixture.checks() == 2);

    // A later liar blocks nothing, and no check is left that needs the registry.
    fixture.deploy("liar", &layers.iter().map(posing_as).collect::<Result<Vec<_>>>()?).await?;
    fixture.registry.process.crash()?;
    fixture.restart()?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_are_checked_if_containerd_cannot_be_asked() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-blind", &[])? else { return Ok(()) };
    let config = fixture.node.dir.join("snapshotter.toml");
    let socket = fixture.node.dir.join("missing.sock");
    fs::write(&config, format!("{}\n[containerd]\naddress = {socket:?}\n", fs::read_to_string(&config)?))?;
    fixture.restart()?;
    let honest = [lazy("data", "right")?];
    fixture.deploy("honest", &honest).await?;
    ensure!(fixture.read(&honest)? == "right");

    let layers = [lazy("data", "own")?, lazy("top", "")?];
    let false_layer = [posing_as(&layers[0])?];
    fixture.deploy("liar", &false_layer).await?;
    fixture.deploy("app", &layers).await?;
    let url = format!("http://{}/v2/liar/blobs/{}", fixture.registry.host, digest(&false_layer[0].gzip));
    run(Command::new("curl").args(["-fsS", "-X", "DELETE", &url]))?;
    fixture.ensure_refused(CRI, &false_layer, "liar", "try again first")?;
    fixture.push("liar", &false_layer).await?;
    fixture.ensure_refused(CRI, &layers, "liar", "does not match its diff ID")?;

    let layers = [plain("data", "hidden")?];
    fixture.deploy("emptied", &[annotated(&layers[0], DATA, "true")]).await?;
    let refusal = format!("{:#}", fixture.read(&layers).err().context("a data layer has files")?);
    ensure!(refusal.contains("no image confirms"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_layer_serves_no_other_namespace() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-namespace", &[])? else { return Ok(()) };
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
    let Some(mut fixture) = Fixture::new("claim-elsewhere", &[])? else { return Ok(()) };
    let layers = [lazy("data", "right")?];
    fixture.deploy("app", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    fixture.push("recompressed", &[recompressed(&layers[0])?]).await?;
    fixture.ctr("other", &["content", "fetch", "--plain-http", &fixture.name("recompressed")])?;
    fixture.registry.process.crash()?;
    ensure!(fixture.read(&layers)? == "right" && fixture.checks() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_repository_breaks_no_other_image() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-source", &[])? else { return Ok(()) };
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
async fn bootstrap_hides_no_layer_of_plain_image() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-bootstrap", &[])? else { return Ok(()) };
    let blob = tar(&[file("data", "wrong")]);
    let layers = [plain("data", "right")?, fixture.bootstrap_of(&blob)?];
    let data = Layer { gzip: blob, ..annotated(&layers[0], DATA, "true") };
    fixture.deploy("nydus", &[data, annotated(&layers[1], BOOTSTRAP, "true")]).await?;
    ensure!(fixture.read(&layers)? == "wrong");
    fixture.deploy("plain", &layers).await?;
    for party in ["nydus", "plain"] {
        fixture.ensure_refused(CRI, &layers, party, "either may be false")?;
    }
    fixture.remove("plain").await?;
    ensure!(fixture.read(&layers)? == "wrong", "a removed image disputes nothing");

    fixture.pull("plain").await?;
    fixture.remove("nydus").await?;
    fixture.restart()?;
    fixture.ensure_refused(CRI, &layers, "plain", "either may be false")?;
    fixture.remove("plain").await?;
    fixture.pull("plain").await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nydus_annotations_change_no_other_image() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-kind", &[])? else { return Ok(()) };
    let patch = plain("data", "patched")?;
    let empty = Layer::of(&[])?;
    let bootstrap = fixture.bootstrap_of(&tar(&[file("data", "")]))?;
    for (case, claimed, honest) in [
        ("no-bootstrap", bootstrap.clone(), annotated(&bootstrap, BOOTSTRAP, "true")),
        ("data", annotated(&patch, DATA, "true"), patch.clone()),
        ("bootstrap", annotated(&patch, BOOTSTRAP, "true"), patch.clone()),
        ("empty-bootstrap", annotated(&empty, BOOTSTRAP, "true"), empty.clone()),
    ] {
        let liar = format!("liar-{case}");
        let base = plain("data", case)?;
        fixture.deploy(&liar, &[base.clone(), claimed]).await?;
        let mut layers = vec![base, honest];
        // No view stands directly on a data layer.
        layers.extend((case == "data").then_some(plain("top", "")?));
        fixture.deploy(case, &layers).await?;
        fixture.ensure_refused(CRI, &layers, &liar, "another image contradicts")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn detected_image_serves_other_repositories_only_after_check() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-detect", &["enable_index_detect"])? else { return Ok(()) };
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
    fixture.push("liar", &[Layer { diff_id: base[0].diff_id, ..plain("data", "wrong")? }, plain("top", "")?]).await?;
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
    let Some(fixture) = Fixture::new("claim-blob", &[])? else { return Ok(()) };
    let private = fixture.raw_image("secret")?;
    fixture.deploy("private", &private).await?;
    ensure!(fixture.read(&private)? == "secret");
    // The blob is in nydusd's cache, and now in containerd's content store too.
    fixture.ctr(CRI, &["content", "fetch", "--plain-http", &fixture.name("private")])?;

    let other = [private[1].clone()];
    fixture.deploy("other", &other).await?;
    let error = fixture.read(&other).err().context("it has read the blob of another repository")?;
    let errno = error.downcast_ref().and_then(std::io::Error::raw_os_error);
    ensure!(errno == Some(nix::libc::EIO), "{error:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn annotation_chooses_no_repository() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-repository", &[])? else { return Ok(()) };
    let private = fixture.raw_image("secret")?;
    fixture.push("private", &private).await?;
    for (liar, key) in [("cri", "cri.image-ref"), ("stargz", "remote/stargz.reference")] {
        let key = format!("containerd.io/snapshot/{key}");
        let layers = [plain("base", liar)?, annotated(&private[1], &key, &fixture.name("private"))];
        fixture.push(liar, &layers).await?;
        fixture.pull(liar).await?;

        // A client without labels of its own passes the annotations on.
        let top = chain_id(&layers);
        let forged = format!("containerd.io/snapshot/cri.image-ref={}", fixture.name("private"));
        fixture.ctr(CRI, &["snapshots", "--snapshotter", "nydus", "label", &top, &forged])?;
        fixture.ensure_refused(CRI, &layers, liar, "was not pulled from there")?;

        // The snapshot keeps those labels for an image without the annotation.
        let heir = format!("{liar}-heir");
        fixture.deploy(&heir, &[layers[0].clone(), private[1].clone()]).await?;
        fixture.remove(liar).await?;
        fixture.ensure_refused(CRI, &layers, &heir, "was not pulled from there")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_can_label_an_unpacked_bootstrap() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-labelled", &[])? else { return Ok(()) };
    let label = |layers: &[Layer]| {
        fixture.ctr(
            CRI,
            &["snapshots", "--snapshotter", "nydus", "label", &chain_id(layers), &format!("{BOOTSTRAP}=true")],
        )
    };
    let layers = fixture.raw_image("right")?;
    fixture.push("app", &layers).await?;
    let bare = [Layer { annotations: BTreeMap::new(), ..layers[1].clone() }];
    fixture.deploy("app", &bare).await?;
    label(&bare)?;
    ensure!(fixture.read(&bare)? == "right");

    // An update that only repeats an image's annotation settles no dispute.
    fixture.deploy("annotated", &layers).await?;
    fixture.deploy("stripped", &[layers[0].clone(), bare[0].clone()]).await?;
    label(&layers)?;
    fixture.ensure_refused(CRI, &layers, "annotated", "another image contradicts")
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_that_names_its_base_is_disputed_too() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-stripped", &[])? else { return Ok(()) };
    let layers = fixture.raw_image("right")?;
    fixture.deploy("app", &layers).await?;
    fixture.deploy("stripped", &layers.clone().map(|layer| Layer { annotations: [].into(), ..layer })).await?;
    fixture.ensure_refused(CRI, &layers, "stripped", "either may be false")
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_on_foreign_layers_waits_for_containerd() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-frozen", &[])? else { return Ok(()) };
    let [_, bootstrap] = fixture.raw_image("wrong")?;
    fixture.deploy("liar", &[plain("data", "right")?, bootstrap]).await?;
    fixture.push("source", &[plain("data", "ordinary")?]).await?;
    fixture.nydusify("convert", "source", "ordinary", "--oci")?;
    fixture.pull("ordinary").await?;

    let mut snapshotter = stack::snapshots(&fixture.node.dir.join("snap.sock"));
    let listed = snapshotter.list(ListSnapshotsRequest::default()).await?.into_inner().message().await?;
    let mut codes = BTreeMap::new();
    suspend(fixture.node.containerd.process.pid())?;
    for info in listed.context("no snapshots")?.info.into_iter().filter(|info| info.labels.contains_key(BOOTSTRAP)) {
        let image = info.labels["containerd.io/snapshot/cri.image-ref"].clone();
        let request = PrepareSnapshotRequest { key: image.clone(), parent: info.name, ..Default::default() };
        codes.insert(image, snapshotter.prepare(request).await.err().map(|status| status.code()));
    }
    kill(fixture.node.containerd.process.pid(), Signal::SIGCONT)?;
    let expected = [(fixture.name("liar"), Some(tonic::Code::Unavailable)), (fixture.name("ordinary"), None)];
    ensure!(codes == expected.into(), "{codes:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_tar_serves_no_image_of_other_registry() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-first", &[])? else { return Ok(()) };
    let layers = fixture.raw_image("right")?;
    fixture.deploy("first", &layers).await?;
    fixture.replace_blob("registry", &layers[0].gzip, &tar(&[file("data", "wrong")]))?;
    fixture.deploy("promoted", &layers).await?;
    fixture.ctr(CRI, &["images", "tag", &fixture.name("first"), "tagged.invalid/app:1"])?;
    ensure!(fixture.read(&layers)? == "wrong", "an image trusts its own registry");
    let other = fixture.fetch_from_other_registry(CRI, &layers).await?;
    fixture.ensure_refused(CRI, &layers, "first", "has no chunk digests")?;

    // The data is in the content store now, so the tag may as well have come from an archive.
    fixture.ctr(CRI, &["images", "rm", &format!("{}/copy:1", other.host)])?;
    fixture.ensure_refused(CRI, &layers, "first", "sends the bytes of tagged.invalid")
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_tar_is_read_from_no_other_registry() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-later", &[])? else { return Ok(()) };
    let layers = fixture.raw_image("right")?;
    fixture.deploy("app", &layers).await?;
    let _other = fixture.fetch_from_other_registry("other", &layers).await?;
    fixture.replace_blob("other", &layers[0].gzip, &tar(&[file("data", "wrong")]))?;
    let url = format!("http://{}/v2/app/blobs/{}", fixture.registry.host, digest(&layers[0].gzip));
    run(Command::new("curl").args(["-fsS", "-X", "DELETE", &url]))?;
    ensure!(fixture.read(&layers).is_err_and(|error| error.is::<std::io::Error>()));
    fixture.deploy("promoted", &layers).await?;
    ensure!(fixture.read(&layers)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_shares_no_raw_tar_of_a_repository() -> Result<()> {
    let Some(mut fixture) = Fixture::new("claim-raw-bucket", &[])? else { return Ok(()) };
    let bucket = Bucket::start("s3")?;
    fs::write(fixture.node.dir.join("nydusd-config.json"), super::stores::template("s3", bucket.config()).to_string())?;
    let config = fixture.node.dir.join("snapshotter.toml");
    fs::write(&config, format!("{}\n[remote]\nskip_ssl_verify = true\n", fs::read_to_string(&config)?))?;
    fixture.restart()?;
    let private = fixture.raw_image("secret")?;
    fixture.deploy("private", &private).await?;
    ensure!(fixture.read(&private)? == "secret");
    fixture.deploy("other", &private[1..]).await?;
    ensure!(fixture.read(&private[1..]).is_err_and(|error| error.is::<std::io::Error>()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_image_is_not_served_from_raw_tar() -> Result<()> {
    let Some(fixture) = Fixture::new("claim-raw-detect", &["enable_index_detect"])? else { return Ok(()) };
    let layers = [plain("data", "right")?];
    fixture.push("app", &fixture.raw_image("unverified")?).await?;
    let raw = fixture.client.manifest("app", "1").await?;
    fixture.push("app", &layers).await?;
    fixture.nydusify("convert", "app", "app", "--merge-platform")?;
    fixture.replace_in_index("app", 1, &raw.bytes).await?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    ensure!(fixture.node.snapshotter.log().contains("its Nydus image has no chunk digests"));
    Ok(())
}

//! Every repository that an image was pulled from is a source of its blobs, and so is containerd's content store.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use containerd_snapshots::api::snapshots::v1::{CommitSnapshotRequest, PrepareSnapshotRequest};
use nix::sys::signal::{Signal, kill};
use nydus_rafs::Algorithm;
use nydus_registry::registry::Client;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, Layer, estargz, rawtar, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::node::{Node, Setup, stack};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::basic_auth::{BasicAuthProxy, Fault, USER};
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

/// One layer per file, so that reading one leaves the others cold.
const FILES: usize = 7;
const FILE_BYTES: usize = 32 << 10;

fn file(number: usize) -> Vec<u8> {
    smoke::random()[number * FILE_BYTES..][..FILE_BYTES].to_vec()
}

/// The tars of a shell and of the files.
fn tars() -> Result<Vec<Vec<u8>>> {
    let mut tars = vec![smoke::tars()?.swap_remove(0)];
    tars.extend((0..FILES).map(|number| rawtar::tar(&[rawtar::file(format!("file-{number}"), file(number))])));
    Ok(tars)
}

struct Fixture {
    client: Client,
    registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        Ok(Self {
            client: image::client(&registry.host)?,
            registry,
            scratch,
        })
    }

    async fn push(&self, repository: &str, tag: &str, layers: &[Layer]) -> Result<()> {
        let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
        image::push(&self.client, repository, tag, layers, config)
            .await
            .map(drop)
    }

    /// Creates the fixture with the nydus image `app:1`.
    async fn with_image(purpose: &str) -> Result<Self> {
        let fixture = Self::new(purpose)?;
        fixture
            .push(
                "app",
                "oci",
                &tars()?
                    .iter()
                    .map(|tar| Layer::stored(tar))
                    .collect::<Result<Vec<_>>>()?,
            )
            .await?;
        fixture.nydusify("convert", "app:oci", "app:1", &[])?;
        Ok(fixture)
    }

    fn nydusify(&self, verb: &str, source: &str, target: &str, more: &[&str]) -> Result<()> {
        let [source, target] = [source, target].map(|name| format!("{}/{name}", self.registry.host));
        run(nydusify(verb, &source, &target, &self.scratch.path().join("work"))?.args(more)).map(drop)
    }

    /// Saves `app:1`, and returns the path of the archive.
    fn archive(&self) -> Result<String> {
        let archive = self.scratch.path().join("app.tar").display().to_string();
        self.nydusify("convert", "app:oci", "app:1", &["--target-archive", &archive])?;
        Ok(archive)
    }

    /// Deletes the data blobs of `app:1` from containerd's content store.
    async fn drop_blobs(&self, node: &Node, namespace: &str) -> Result<()> {
        let manifest: Value = serde_json::from_slice(&self.client.manifest("app", "1").await?.bytes)?;
        let (_, blobs) = manifest["layers"]
            .as_array()
            .and_then(|layers| layers.split_last())
            .context("layers")?;
        let digests = blobs.iter().filter_map(|blob| blob["digest"].as_str());
        run(node
            .containerd
            .ctr()
            .args(["-n", namespace, "content", "rm"])
            .args(digests))?;
        // Garbage collection deletes their files.
        ctr(
            node,
            &["leases", "rm", "--sync", ctr(node, &["leases", "create"])?.trim()],
        )
        .map(drop)
    }

    async fn proxy(&self, password: Option<&str>) -> Result<BasicAuthProxy> {
        BasicAuthProxy::start(&self.registry.host, password).await
    }

    /// A node without a mirror, whose Docker configuration is in `docker`.
    fn setup(&self, registry: &BasicAuthProxy) -> Result<Setup> {
        let environment = vec![(
            "DOCKER_CONFIG".to_owned(),
            self.scratch.dir("docker")?.display().to_string(),
        )];
        Ok(Setup {
            direct: true,
            environment,
            containerd: custom_binaries().pop(),
            ..Setup::new(&registry.host, "")
        })
    }

    /// Starts a node whose containerd also pulls from `other` over plain HTTP.
    fn node(&self, setup: &Setup, other: &BasicAuthProxy) -> Result<Node> {
        let node = Node::start(&self.scratch.dir("n")?, setup)?;
        let hosts = node.containerd.dir.join("certs.d").join(&other.host);
        fs::create_dir_all(&hosts)?;
        fs::write(
            hosts.join("hosts.toml"),
            format!("server = \"http://{0}\"\n[host.\"http://{0}\"]\n", other.host),
        )?;
        Ok(node)
    }
}

fn name(registry: &BasicAuthProxy, image: &str) -> String {
    format!("{}/{image}", registry.host)
}

fn ctr(node: &Node, words: &[&str]) -> Result<String> {
    run(node.containerd.ctr().args(["-n", "k8s.io"]).args(words))
}

/// Connects to the image service of the snapshotter.
async fn image_service(node: &Node) -> Result<Cri> {
    Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await
}

/// Restarts the snapshotter, and containerd, which would fail calls until it has reconnected.
fn reconfigure(node: &mut Node) -> Result<()> {
    node.containerd.process.crash()?;
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    node.containerd.restart()
}

/// A running container, by its root directory.
struct Container(PathBuf);

impl Container {
    fn start(node: &Node, image: &str, id: &str) -> Result<Self> {
        // runc's state is shared by every containerd of the machine.
        let id = format!("{id}-{}", std::process::id());
        let pid = node.dir.join("container.pid");
        let options = [
            "run",
            "--detach",
            "--null-io",
            "--snapshotter",
            "nydus",
            "--pid-file",
            &pid.to_string_lossy(),
        ];
        ctr(node, &[&options[..], &[image, &id, "/bin/sleep", "600"]].concat())?;
        Ok(Self(format!("/proc/{}/root", fs::read_to_string(&pid)?.trim()).into()))
    }

    fn read(&self, node: &Node, number: usize) -> Result<()> {
        let read = tokio::task::block_in_place(|| fs::read(self.0.join(format!("file-{number}"))));
        let logs = || {
            format!(
                "reading file {number}\n{}\n{}",
                node.snapshotter.log(),
                node.nydusd_log()
            )
        };
        ensure!(
            read.with_context(logs)? == file(number),
            "file {number} has wrong content"
        );
        Ok(())
    }

    /// Reads a cold file, which has to come from `source`.
    fn read_from(&self, node: &Node, number: usize, source: &BasicAuthProxy) -> Result<()> {
        let before = source.blobs();
        self.read(node, number)?;
        ensure!(
            source.blobs() > before,
            "file {number} did not come from {}",
            source.host
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_fail_over_with_separate_secrets() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("names").await?;
    let first = fixture.proxy(Some("one")).await?;
    let second = fixture.proxy(Some("two")).await?;
    let tagged = fixture.proxy(None).await?;
    let mut node = fixture.node(
        &Setup {
            image_service: true,
            ..fixture.setup(&first)?
        },
        &second,
    )?;
    let kubelet = image_service(&node).await?;
    kubelet.pull_as(&name(&first, "app:1"), USER, "one").await?;
    let container = Container::start(&node, &name(&first, "app:1"), "names")?;
    ctr(
        &node,
        &["images", "tag", &name(&first, "app:1"), &name(&tagged, "tagged:1")],
    )?;
    kubelet.pull_as(&name(&second, "app:1"), USER, "two").await?;

    let faults = [Fault::Status(404), Fault::Status(403), Fault::Silent, Fault::Down];
    for (number, fault) in faults.into_iter().enumerate() {
        let (failing, healthy) = if number % 2 == 0 {
            (&first, &second)
        } else {
            (&second, &first)
        };
        failing.fail(Some(fault));
        healthy.fail(None);
        container
            .read_from(&node, number, healthy)
            .with_context(|| format!("{fault:?}"))?;
    }

    // Name and secret are persisted: they outlive the image record, containerd, the snapshotter and nydusd.
    ctr(&node, &["images", "rm", &name(&second, "app:1")])?;
    node.containerd.process.crash()?;
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    node.nydusd_pids()
        .into_iter()
        .try_for_each(|pid| kill(pid, Signal::SIGKILL))?;
    first.fail(Some(Fault::Status(401)));
    second.fail(None);
    let read = container.read_from(&node, 4, &second);
    node.containerd.restart()?;
    read?;

    // A successor inherits the sources without help from the snapshotter.
    node.snapshotter.crash()?;
    node.nydusd_pids()
        .into_iter()
        .try_for_each(|pid| kill(pid, Signal::SIGKILL))?;
    let read = container.read_from(&node, 6, &second);
    reconfigure(&mut node)?;
    read?;

    // The 401s have paused the first password, and a pull ends that.
    first.fail(None);
    let kubelet = image_service(&node).await?;
    kubelet.pull_as(&name(&first, "app:1"), USER, "one").await?;

    // Without any source the read fails, and the failure is not cached.
    second.fail(Some(Fault::Status(404)));
    first.fail(Some(Fault::Status(404)));
    ensure!(container.read(&node, 5).is_err(), "a file was read without a source");
    first.fail(None);
    container.read_from(&node, 5, &first)?;

    ensure!(
        first.foreign().is_empty() && second.foreign().is_empty(),
        "a secret went to the other registry"
    );
    ensure!(tagged.requests() == 0, "a name that was only tagged is a source");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_namespace_source_omits_template_credentials() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("namespaces").await?;
    fixture.nydusify("copy", "app:1", "production:1", &[])?;
    let first = fixture.proxy(Some("one")).await?;
    let second = fixture.proxy(Some("two")).await?;
    let mut node = fixture.node(
        &Setup {
            dedicated: true,
            direct: false,
            ..fixture.setup(&second)?
        },
        &first,
    )?;
    let path = node.dir.join("nydusd-config.json");
    let mut template: Value = serde_json::from_slice(&fs::read(&path)?)?;
    template["device"]["backend"]["config"]["host"] = json!(first.host);
    template["device"]["backend"]["config"]["auth"] = json!(first.auth());
    fs::write(&path, template.to_string())?;
    reconfigure(&mut node)?;

    node.cri().await?.pull_as(&name(&first, "app:1"), USER, "one").await?;
    let container = Container::start(&node, &name(&first, "app:1"), "namespaces")?;
    container.read_from(&node, 0, &first)?;
    node.settle()?;

    // containerd does not call the snapshotter from here on, so its socket has to be remembered.
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    node.settle()?;
    let mut fetch = node.containerd.ctr();
    fetch.args(["-n", "other", "content", "fetch", "--plain-http", "--user"]);
    run(fetch.arg(format!("{USER}:two")).arg(name(&second, "production:1")))?;
    fixture.drop_blobs(&node, "other").await?;
    first.fail(Some(Fault::Status(404)));
    ensure!(
        container.read(&node, 1).is_err(),
        "a private repository was read without its credential"
    );

    let login = json!({"auths": {&second.host: {"auth": second.auth()}}});
    fs::write(fixture.scratch.path().join("docker/config.json"), login.to_string())?;
    container.read_from(&node, 1, &second)?;
    ensure!(
        node.mirror
            .metric(r#"nydus_p2p_source_bytes_total{source="registry"}"#)?
            > 0,
        "the mirror was bypassed"
    );
    ensure!(
        first.foreign().is_empty() && second.foreign().is_empty(),
        "a secret went to the other registry"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_estargz_layers_use_every_repository() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("shared-layers")?;
    let tars = tars()?;
    let lazy = tars[..4]
        .iter()
        .map(|tar| estargz::layer(tar, 1 << 20))
        .collect::<Result<Vec<_>>>()?;
    fixture.push("base", "1", &lazy).await?;
    // All its lazy layers have the labels of the first pull.
    fixture
        .push("derived", "1", &[&lazy[..3], &[Layer::new(&tars[4])?]].concat())
        .await?;
    let first = fixture.proxy(None).await?;
    let second = fixture.proxy(None).await?;
    let node = fixture.node(&fixture.setup(&first)?, &second)?;
    let cri = node.cri().await?;
    cri.pull(&name(&first, "base:1")).await?;
    cri.pull(&name(&second, "derived:1")).await?;
    let base = Container::start(&node, &name(&first, "base:1"), "base")?;
    let derived = Container::start(&node, &name(&second, "derived:1"), "derived")?;

    first.fail(Some(Fault::Status(404)));
    derived.read_from(&node, 0, &second)?;
    base.read_from(&node, 1, &second)?;
    node.settle()?;
    let before = second.requests();
    ensure!(
        base.read(&node, 2).is_err(),
        "a layer was read that only the first repository has"
    );
    node.settle()?;
    ensure!(
        second.requests() == before,
        "a repository was asked for a layer that it does not share"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_password_pauses_in_all_programs_until_a_pull_succeeds() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("pause").await?;
    let private = fixture.proxy(Some("unused")).await?;
    private.set_valid("old", true);
    let setup = Setup {
        image_service: true,
        ..fixture.setup(&private)?
    };
    let node = fixture.node(&setup, &fixture.proxy(None).await?)?;
    let kubelet = image_service(&node).await?;
    let image = name(&private, "app:1");
    kubelet.pull_as(&image, USER, "old").await?;
    let container = Container::start(&node, &image, "pause")?;
    node.settle()?;

    // nydusd reads, and the snapshotter asks the registry for each new pod.
    private.set_valid("old", false);
    let began = Instant::now();
    for number in 0..3 {
        ensure!(container.read(&node, number).is_err());
        ensure!(!kubelet.has_image_for(&format!("pod-{number}"), &image).await?);
    }
    let wrong = private.wrong_logins();
    ensure!(wrong <= 2 + began.elapsed().as_secs() / 10, "{wrong} wrong logins");
    ensure!(kubelet.pull_as(&image, USER, "old").await.is_err());
    ensure!(private.wrong_logins() > wrong, "the pull has not reached the registry");

    private.set_valid("old", true);
    kubelet.pull_as(&image, USER, "old").await?;
    container.read_from(&node, 0, &private)
}

#[tokio::test(flavor = "multi_thread")]
async fn new_pod_brings_its_secret_after_a_rotation() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("rotation").await?;
    let private = fixture.proxy(Some("unused")).await?;
    private.set_valid("old", true);
    let setup = Setup {
        image_service: true,
        ..fixture.setup(&private)?
    };
    let node = fixture.node(&setup, &fixture.proxy(None).await?)?;
    let kubelet = image_service(&node).await?;
    let image = name(&private, "app:1");
    kubelet.pull_as(&image, USER, "old").await?;
    let container = Container::start(&node, &image, "rotation")?;
    node.settle()?;

    // No read has failed yet. Neither an earlier answer nor the lack of one hides the rotation.
    ensure!(kubelet.has_image_for("valid", &image).await?);
    private.set_valid("old", false);
    private.set_valid("new", true);
    private.fail(Some(Fault::Down));
    ensure!(
        kubelet.has_image_for("valid", &image).await?,
        "an outage keeps a pod from starting"
    );
    private.fail(None);
    ensure!(!kubelet.has_image_for("stale", &image).await?);
    ensure!(kubelet.has_image(&image).await?, "its containers would run as root");
    ensure!(kubelet.pull_as(&image, USER, "old").await.is_err());
    ensure!(
        kubelet.has_image_for("stale", &image).await?,
        "the pod would never start"
    );
    ensure!(container.read(&node, 0).is_err(), "a stale secret has opened the image");

    ensure!(!kubelet.has_image_for("valid", &image).await?);
    kubelet.pull_as(&image, USER, "new").await?;
    container.read_from(&node, 0, &private)?;
    ensure!(kubelet.has_image_for("later", &image).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn kubelet_secret_survives_restart_before_mount() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("unmounted")?;
    let lazy = tars()?[..2]
        .iter()
        .map(|tar| estargz::layer(tar, 1 << 20))
        .collect::<Result<Vec<_>>>()?;
    fixture.push("app", "1", &lazy).await?;
    let private = fixture.proxy(Some("one")).await?;
    let setup = Setup {
        image_service: true,
        ..fixture.setup(&private)?
    };
    let mut node = fixture.node(&setup, &fixture.proxy(None).await?)?;
    image_service(&node)
        .await?
        .pull_as(&name(&private, "app:1"), USER, "one")
        .await?;
    node.settle()?;
    reconfigure(&mut node)?;
    Container::start(&node, &name(&private, "app:1"), "unmounted")?.read_from(&node, 0, &private)
}

/// Imports `app:1` as `image`, without its data blobs unless it is to be `whole`, and unpacks it as the transfer
/// service of containerd 1.7 and newer does: with the annotations of the layers, and without the image's name.
async fn load(fixture: &Fixture, node: &Node, image: &str, whole: bool) -> Result<()> {
    ctr(node, &["images", "import", "--no-unpack", &fixture.archive()?])?;
    ctr(
        node,
        &["images", "tag", &format!("{}/app:1", fixture.registry.host), image],
    )?;
    ctr(node, &["images", "rm", &format!("{}/app:1", fixture.registry.host)])?;
    if !whole {
        fixture.drop_blobs(node, "k8s.io").await?;
    }
    let converted = Converted::pull(&fixture.client, "app", "1", &fixture.scratch.dir("converted")?).await?;
    let digest = converted.manifest["config"]["digest"].as_str().context("a digest")?;
    let config: Value = serde_json::from_str(&ctr(node, &["content", "get", digest])?)?;
    let diff_ids: Vec<String> = serde_json::from_value(config["rootfs"]["diff_ids"].clone())?;

    fn request<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request
            .metadata_mut()
            .insert("containerd-namespace", "k8s.io".parse().expect("a header"));
        request
    }
    let mut snapshots = stack::snapshots(&node.containerd.socket);
    let snapshotter = "nydus".to_owned();
    let mut parent = String::new();
    for (layer, id) in converted.manifest["layers"]
        .as_array()
        .context("layers")?
        .iter()
        .zip(diff_ids)
    {
        let chain = match parent.as_str() {
            "" => id,
            below => format!(
                "sha256:{}",
                Algorithm::Sha256.digest(format!("{below} {id}").as_bytes())
            ),
        };
        let mut labels: HashMap<String, String> = serde_json::from_value(layer["annotations"].clone())?;
        labels.insert("containerd.io/snapshot.ref".to_owned(), chain.clone());
        labels.insert("containerd.io/gc.root".to_owned(), "true".to_owned());
        let key = format!("extract {chain}");
        let snapshotter = snapshotter.clone();
        let prepare = PrepareSnapshotRequest {
            snapshotter: snapshotter.clone(),
            key: key.clone(),
            parent,
            labels: labels.clone(),
        };
        match snapshots.prepare(request(prepare)).await {
            Err(status) if status.code() == tonic::Code::AlreadyExists => {}
            prepared => {
                let files = PathBuf::from(&prepared?.get_ref().mounts.first().context("a mount")?.source);
                fs::copy(&converted.bootstrap, files.join("image.boot"))?;
                snapshots
                    .commit(request(CommitSnapshotRequest {
                        snapshotter,
                        name: chain.clone(),
                        key,
                        labels,
                    }))
                    .await?;
            }
        }
        parent = chain;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn loaded_image_runs_from_content_store() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("loaded").await?;
    let registry = fixture.proxy(None).await?;
    let mut node = fixture.node(&fixture.setup(&registry)?, &registry)?;
    let image = name(&registry, "app:1");
    // With renamed sockets, only a probe can tell which one serves the API.
    let config = node.containerd.dir.join("config.toml");
    fs::write(
        &config,
        fs::read_to_string(&config)?.replace("c.sock.ttrpc", "shims.sock"),
    )?;
    node.containerd.process.crash()?;
    node.snapshotter.crash()?;
    fs::remove_file(node.dir.join("snap/metadata.redb"))?;
    node.restart_snapshotter()?;
    node.containerd.restart()?;
    load(&fixture, &node, &image, true).await?;
    let container = Container::start(&node, &image, "loaded")?;
    container.read(&node, 0)?;

    // CRI has added a second name.
    for name in ctr(&node, &["images", "ls", "-q"])?.split_whitespace() {
        ctr(&node, &["images", "rm", "--sync", name])?;
    }
    container.read(&node, 1)?;
    ensure!(registry.requests() == 0, "the registry was asked");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn loaded_image_without_blobs_needs_pull() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("hollow").await?;
    let registry = fixture.proxy(None).await?;
    let node = fixture.node(&fixture.setup(&registry)?, &registry)?;
    let image = name(&registry, "app:1");
    load(&fixture, &node, &image, false).await?;
    let refusal = format!(
        "{:#}",
        Container::start(&node, &image, "refused")
            .err()
            .context("the image runs without blobs")?
    );
    ensure!(
        refusal.contains("content store lacks") && refusal.contains("remove the image"),
        "{refusal}"
    );

    node.cri().await?.pull(&image).await?;
    Container::start(&node, &image, "pulled")?.read_from(&node, 0, &registry)
}

#[tokio::test(flavor = "multi_thread")]
async fn unannotated_import_fails_with_working_advice() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("bare").await?;
    let registry = fixture.proxy(None).await?;
    let node = fixture.node(&fixture.setup(&registry)?, &registry)?;
    let image = name(&registry, "app:1");
    ctr(&node, &["images", "import", "--no-unpack", &fixture.archive()?])?;
    // `ctr run` unpacks by itself, in every version.
    let imported = format!("{}/app:1", fixture.registry.host);
    let refusal = format!(
        "{:#}",
        Container::start(&node, &imported, "bare")
            .err()
            .context("the image runs without annotations")?
    );
    ensure!(
        refusal.contains("without the annotations") && refusal.contains("pull it"),
        "{refusal}"
    );

    node.cri().await?.pull(&image).await?;
    // The labels name a registry, and the content store is another source.
    registry.fail(Some(Fault::Status(404)));
    Container::start(&node, &image, "advised")?.read(&node, 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_containerd_socket_blocks_no_container() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::with_image("address").await?;
    let first = fixture.proxy(None).await?;
    let second = fixture.proxy(None).await?;
    let mut node = fixture.node(&fixture.setup(&first)?, &second)?;
    let socket = node.dir.join("link.sock");
    let config = node.dir.join("snapshotter.toml");
    let silent = std::os::unix::net::UnixListener::bind(&socket)?;
    fs::write(
        &config,
        format!("{}\n[containerd]\naddress = {socket:?}\n", fs::read_to_string(&config)?),
    )?;
    reconfigure(&mut node)?;

    let cri = node.cri().await?;
    cri.pull(&name(&first, "app:1")).await?;
    cri.pull(&name(&second, "app:1")).await?;
    let container = Container::start(&node, &name(&second, "app:1"), "address")?;
    container.read_from(&node, 0, &first)?;
    ensure!(
        !node.snapshotter.log().contains("sources recorded"),
        "the configured socket was ignored"
    );

    drop(silent);
    fs::remove_file(&socket)?;
    std::os::unix::fs::symlink(&node.containerd.socket, &socket)?;
    let log = node.dir.join("snapshotter.log");
    node.snapshotter
        .wait_until(|| fs::read_to_string(&log).is_ok_and(|log| log.contains("sources recorded")))?;
    first.fail(Some(Fault::Status(404)));
    container.read_from(&node, 1, &second)
}

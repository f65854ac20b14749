//! The cluster's indexer, with a stand-in for the API server. tests/k8s/indexer.sh has the real one.

mod services;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use axum::http::{Method, Uri};
use axum::{Json, Router};
use bytes::Bytes;
use nydus_tests::process::{Process, bin, free_port};

use super::privacy::{Guarded, blobs_in};
use super::releases::push_version;
use super::*;

const PODS: &str = "/api/v1/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/deployments";
const NODES: &str = "/api/v1/nodes";
const PUBLIC: &str = "/api/v1/namespaces/default/configmaps/i-public";

/// Has an object for each path. It merges a patch into that, and adds a new object to its items.
#[derive(Clone, Default)]
pub(super) struct Api(Arc<Mutex<HashMap<String, Value>>>);

impl Api {
    /// Starts with one node, and writes the file `kubeconfig` into `dir`.
    pub(super) async fn serve(&self, dir: &Path) -> Result<()> {
        self.set(NODES, json!([{"status": {"nodeInfo": node_info()}}]));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let objects = self.0.clone();
        let answer = async move |method: Method, uri: Uri, body: Bytes| {
            let mut objects = objects.lock().unwrap();
            let object = objects.entry(uri.path().to_owned()).or_insert(json!({"metadata": {}}));
            if method == Method::PATCH {
                merge(object, &serde_json::from_slice(&body).unwrap());
            }
            if method == Method::POST {
                let new: Value = serde_json::from_slice(&body).unwrap();
                let earlier = object["items"].as_array().cloned().unwrap_or_default();
                object["items"] = [earlier, vec![new.clone()]].concat().into();
                return Json(new);
            }
            Json(object.clone())
        };
        tokio::spawn(axum::serve(listener, Router::new().fallback(answer)).into_future());
        let kubeconfig = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c"}}],
            "clusters": [{"name": "c", "cluster": {"server": format!("http://{address}")}}],
        });
        Ok(std::fs::write(dir.join("kubeconfig"), kubeconfig.to_string())?)
    }

    fn set(&self, path: &str, items: Value) {
        self.0.lock().unwrap().insert(path.to_owned(), json!({"items": items}));
    }

    pub(super) fn items(&self, path: &str) -> Vec<Value> {
        let objects = self.0.lock().unwrap();
        objects
            .get(path)
            .and_then(|list| list["items"].as_array().cloned())
            .unwrap_or_default()
    }

    fn public_key(&self) -> Option<String> {
        Some(
            self.0.lock().unwrap().get(PUBLIC)?["data"]["index.pub"]
                .as_str()?
                .to_owned(),
        )
    }
}

/// Applies a JSON merge patch.
fn merge(object: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        return *object = patch.clone();
    };
    for (name, value) in fields {
        merge(&mut object[name], value);
    }
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

/// Has its files in this directory.
struct Indexer(PathBuf);

impl Indexer {
    /// Returns the setup of a node that trusts it.
    fn setup(&self, site: &Site, host: &str) -> Setup {
        let key = self.0.join("index.pub");
        Setup {
            registry: host.to_owned(),
            image_section: format!("index_repository = '{host}/indexes'\nindex_repository_key = {key:?}"),
            ..site.setup(&[])
        }
    }

    /// Writes its settings for a node and a registry, with these `changes`.
    fn configure(&self, node: &Node, host: &str, changes: &Value) -> Result<()> {
        let dir = &self.0;
        let mut settings = json!({
            "name": "i", "repository": format!("{host}/indexes"), "registries": {host: {"url": format!("http://{host}")}},
            "account": dir.join("account.json"), "follow": [], "platforms": [], "minSize": "8Mi", "disk": "1Gi",
            "mirrorDir": node.dir.join("p2p"), "sockets": dir, "workDir": dir.join("signer"), "metricsPort": 0,
        });
        merge(&mut settings, changes);
        Ok(std::fs::write(dir.join("indexer.json"), settings.to_string())?)
    }

    fn start_parser(&self) -> Result<Process> {
        let mut parser = Command::new(bin("nydusify")?);
        parser.args(["indexer", "parser", "--sockets"]).arg(&self.0);
        parser.arg("--work-dir").arg(self.0.join("parser"));
        Process::start("parser", parser, &self.0.join("parser.log"))
    }

    fn start_signer(&self, log: &str) -> Result<Process> {
        Process::start("signer", self.command("signer")?, &self.0.join(format!("{log}.log")))
    }

    fn says(&self, image: &str, text: &str) -> bool {
        self.status(image).is_ok_and(|line| line.contains(text))
    }

    fn command(&self, verb: &str) -> Result<Command> {
        let mut command = Command::new(bin("nydusify")?);
        command
            .args(["indexer", verb, "--config"])
            .arg(self.0.join("indexer.json"));
        command.env("KUBECONFIG", self.0.join("kubeconfig"));
        Ok(command)
    }

    /// Returns the line of an image.
    fn status(&self, image: &str) -> Result<String> {
        let table = run(&mut self.command("status")?).unwrap_or_default();
        Ok(table
            .lines()
            .find(|line| line.contains(image))
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns the log of a request.
    fn request(&self, image: &str, timeout: &str) -> Result<String> {
        let mut command = Command::new(bin("nydusify")?);
        command.args([
            "indexer",
            "request",
            "--namespace=default",
            "--name=i",
            "--timeout",
            timeout,
            image,
        ]);
        let output = command.env("KUBECONFIG", self.0.join("kubeconfig")).output()?;
        let log = String::from_utf8(output.stderr)?;
        ensure!(output.status.success(), "{log}");
        Ok(log)
    }

    fn prune(&self, flags: &[&str]) -> Result<String> {
        run(self.command("prune")?.args(flags))
    }
}

fn node_info() -> Value {
    json!({"operatingSystem": "linux", "architecture": nydus_convert::oci::Platform::host().architecture})
}

fn spec(images: &[&str]) -> Value {
    json!({"containers": Vec::from_iter(images.iter().map(|image| json!({"image": image})))})
}

/// Counts the tags of the index repository, except those of layers.
async fn artifact_tags(client: &Client) -> Result<usize> {
    Ok(client
        .tags("indexes")
        .await?
        .iter()
        .filter(|tag| !tag.starts_with("layer-"))
        .count())
}

async fn push_zstd(site: &Site, name: &str, layers: &[Layer]) -> Result<String> {
    site.push(name, layers).await?;
    push_as_zstd(&client(site)?, name, "1").await?;
    Ok(format!("{}/{name}:zstd", site.link.host))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer surveys the cluster every ten seconds"]
async fn named_images_are_indexed_profiled_and_pruned() -> Result<()> {
    let Some(mut site) = Site::new("indexer")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let host = site.link.host.clone();
    // It does not repeat itself, and so is large with zstd too.
    let data = Vec::from_iter((0..18).flat_map(|seed| Content::noise(seed, MIB / 2).bytes()));
    let layers = [
        shell()?,
        Layer::stored(&tar(&[file("data", data.clone())]))?,
        noise("cold", 2, MIB)?,
    ];
    let app = site.push("app", &layers).await?;
    push_as_zstd(&client, "app", "1").await?;
    let zstd = app.replace("app:1", "app:zstd");
    let small = site.push("small", &[shell()?]).await?;
    let broken = site
        .push("broken", &[Layer::stored(&Content::noise(3, 9 * MIB).bytes())?])
        .await?;
    // It shrinks only if it is compressed as a whole.
    let block = &data[..=MIB as usize];
    let repeats = Layer::stored(&tar(&[file("repeats", block.repeat(30))]))?;
    let repeats = push_zstd(&site, "repeats", &[layers[1].clone(), repeats]).await?;
    // A node reads none of its blobs from the image's repository.
    let with_shell = [Layer::stored(&tar(&[file("packed", data.clone())]))?, shell()?];
    let packed = push_zstd(&site, "packed", &with_shell).await?;
    let followed = site.push("followed", &layers[..2]).await?;
    let unlisted = ThrottlingProxy::open(&site.registry.host, LinkSpeed::default())?;
    let foreign = format!("{}/app:1", unlisted.host);
    let missing = format!("{host}/missing:1");

    let dir = site.scratch.dir("indexer")?;
    let indexer = Indexer(dir.clone());
    let setup = indexer.setup(&site, &host);
    let node = site.join(&setup)?;
    let api = Api::default();
    let set_deployment = |images: &[&str]| {
        api.set(
            DEPLOYMENTS,
            json!([{"spec": {"replicas": 0, "template": {"spec": spec(images)}}}]),
        );
    };
    set_deployment(&[
        &app,
        &zstd,
        &packed,
        &small,
        &broken,
        &repeats,
        &foreign,
        &missing,
        "no \u{1b}[2J name",
    ]);
    let port = free_port()?;
    let mut settings = json!({"follow": [format!("{host}/followed")], "metricsPort": port});
    api.serve(&dir).await?;
    indexer.configure(&node, &host, &settings)?;

    // As in its container, the parser is the first process. It gets a neighbor, as a hostile layer could leave one.
    let mut parser = Command::new("unshare");
    let script = r#"flock neighbor sleep 1000 & exec "$0" indexer parser --sockets "$PWD" --work-dir "$PWD/parser""#;
    parser.args(["--pid", "--kill-child", "sh", "-c", script]);
    parser.arg(bin("nydusify")?).current_dir(&dir);
    let _parser = Process::start("parser", parser, &dir.join("parser.log"))?;
    let has_neighbor = || std::fs::File::open(dir.join("neighbor")).is_ok_and(|file| file.try_lock().is_err());
    wait::until("the neighbor", has_neighbor)?;
    let mut signer = indexer.start_signer("signer")?;

    for (image, state, reason) in [
        (&*app, "indexed", ""),
        (&zstd, "indexed", ""),
        (&packed, "indexed", ""),
        (&followed, "indexed", ""),
        (&small, "skipped", "smaller than 8"),
        (&broken, "refused", "tar"),
        (&repeats, "refused", "would cost more than pulling"),
        (&foreign, "refused", "not listed"),
        (&missing, "refused", "does not have it"),
        ("[2J name", "refused", "does not name an image"),
    ] {
        signer.wait_until(|| indexer.status(image).is_ok_and(|line| line.starts_with(state)))?;
        let line = indexer.status(image)?;
        ensure!(line.contains(reason) && !line.contains('\u{1b}'), "{line}");
    }
    ensure!(unlisted.traffic().requests == 0 && !has_neighbor());
    let metrics =
        run(Command::new("curl").args(["-fsS", "--noproxy", "*", &format!("http://127.0.0.1:{port}/metrics")]))?;
    ensure!(
        metrics.contains("\"indexed\"} 4") && metrics.contains("\"refused\"} 5") && metrics.contains("\"skipped\"} 1"),
        "{metrics}"
    );

    // The key reaches a snapshotter that runs.
    let public_key = api.public_key().context("no public key")?;
    std::fs::write(dir.join("index.pub"), &public_key)?;
    pull_lazily(&node, &app, &layers[1]).await?;
    ensure!(output(&node, &app, "cat /data | wc -c")?.trim() == (9 * MIB).to_string());
    node.cri().await?.pull(&packed).await?;
    ensure!(output(&node, &packed, "cat /packed | wc -c")?.trim() == (9 * MIB).to_string());
    let ready = run(Command::new("date").args(["-u", "-d", "1 second", "+%FT%TZ"]))?;
    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": ready.trim()});
    api.set(
        PODS,
        json!([{"spec": spec(&[&app, &packed]), "status": {"conditions": [condition]}}]),
    );
    signer.wait_until(|| {
        std::fs::read_to_string(dir.join("signer.log")).is_ok_and(|log| {
            let attached = || log.lines().filter(|line| line.contains("attached a startup profile"));
            [&app, &packed]
                .iter()
                .all(|image| attached().any(|line| line.contains(*image)))
        })
    })?;

    // A node of no cluster has the profile, and fetches the data without a reader.
    let fresh = lone(
        &site,
        "fresh",
        &Setup {
            prefetch: true,
            direct: true,
            ..setup.clone()
        },
    )?;
    pull_lazily(&fresh, &app, &layers[1]).await?;
    let before = site.link.traffic();
    start(&fresh, &app)?;
    until(&fresh, || Ok((site.link.traffic() - before).bytes > 8 * MIB))?;
    let other = lone(&site, "other", &setup)?;
    other.cri().await?.pull(&zstd).await?;
    ensure!(other.snapshotter.log().contains(LAZY), "{}", other.snapshotter.log());
    ensure!(read(&other, &start(&other, &zstd)?)? == data);

    // An image that only a node has keeps its index.
    let held = format!("{host}/app@{}", client.manifest("app", "zstd").await?.digest);
    api.set(
        NODES,
        json!([{"status": {"nodeInfo": node_info(), "images": [{"names": [held]}]}}]),
    );
    api.set(PODS, json!([]));
    set_deployment(&[]);
    signer.wait_until(|| indexer.status(&app).is_ok_and(|line| line.is_empty()))?;
    ensure!(indexer.prune(&[])?.contains("deleted 0 of 4"));
    ensure!(
        indexer
            .prune(&["--grace=1s", "--dry-run"])?
            .contains("would delete 2 of 4")
    );
    // One is the marker's.
    ensure!(artifact_tags(&client).await? == 5);
    let pruned = indexer.prune(&["--grace=1s"])?;
    ensure!(
        pruned.contains(&client.manifest("app", "1").await?.digest[7..]),
        "{pruned}"
    );
    ensure!(artifact_tags(&client).await? == 3);

    let log = signer.log();
    ensure!(log.matches("cannot check or index an image").count() == 5, "{log}");
    drop(signer);
    settings["disk"] = json!("8Mi");
    indexer.configure(&node, &host, &settings)?;
    let mut restarted = indexer.start_signer("restarted")?;
    restarted.wait_until(|| indexer.status(&followed).is_ok_and(|line| line.starts_with("indexed")))?;
    ensure!(api.public_key() == Some(public_key) && !restarted.log().contains("indexing"));

    // The recompressed chunks of this pruned image no longer fit.
    set_deployment(&[&packed]);
    restarted.wait_until(|| indexer.status(&packed).is_ok_and(|line| line.starts_with("refused")))?;
    let line = indexer.status(&packed)?;
    ensure!(line.contains("raise indexer.disk"), "{line}");
    ensure!(artifact_tags(&client).await? == 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer examines a public repository once a minute"]
async fn private_images_and_profiles_wait_for_a_private_repository() -> Result<()> {
    let Some(mut site) = Site::new("indexer-privacy")? else {
        return Ok(());
    };
    site.push("open", &[noise("data", 1, MIB)?]).await?;
    let layers = [shell()?, noise("data", 2, 9 * MIB)?];
    site.push("secret", &layers).await?;
    let registry = Guarded::start(&site).await?;
    registry.set(&[("indexes/", 200), ("open/", 200)]);
    let host = registry.host.clone();
    let open = format!("{host}/open:1");
    let secret = format!("{host}/secret:1");

    let dir = site.scratch.dir("indexer")?;
    let indexer = Indexer(dir.clone());
    let setup = indexer.setup(&site, &host);
    let node = site.join(&setup)?;
    let api = Api::default();
    api.serve(&dir).await?;
    api.set(PODS, json!([{"spec": spec(&[&open, &secret])}]));
    let mut settings = json!({"account": registry.account.join("config.json"), "minSize": "1"});
    indexer.configure(&node, &host, &settings)?;
    let _parser = indexer.start_parser()?;
    let mut signer = indexer.start_signer("signer")?;

    signer.wait_until(|| {
        indexer.says(&open, "indexed") && indexer.says(&secret, "anyone can read the index repository")
    })?;
    ensure!(signer.log().contains("is not known to be private"), "{}", signer.log());
    ensure!(blobs_in(&site, "indexes") == 4, "only the marker and one index");
    ensure!(indexer.prune(&["--all-keys"])?.contains("deleted 0 of 1"));

    registry.set(&[]);
    wait::until("the index", || indexer.says(&secret, "indexed"))?;

    // A node records a start. When its pod is ready, the image is private again, and the repository is not.
    registry.set(&[("", 200)]);
    std::fs::write(dir.join("index.pub"), api.public_key().context("no public key")?)?;
    pull_lazily(&node, &secret, &layers[1]).await?;
    output(&node, &secret, "cat /data | wc -c")?;
    registry.set(&[("indexes/", 200)]);
    let before = blobs_in(&site, "indexes");
    let ready = run(Command::new("date").args(["-u", "-d", "1 second", "+%FT%TZ"]))?;
    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": ready.trim()});
    api.set(
        PODS,
        json!([{"spec": spec(&[&secret]), "status": {"conditions": [condition]}}]),
    );
    let is_refused = |line: &str| line.contains("cannot attach a startup profile") && line.contains("anyone can read");
    wait::until("the refusal of the profile", || signer.log().lines().any(is_refused))?;
    ensure!(blobs_in(&site, "indexes") == before);

    drop(signer);
    settings["allowPublic"] = json!(true);
    indexer.configure(&node, &host, &settings)?;
    let allowed = indexer.start_signer("allowed")?;
    wait::until("the profile", || allowed.log().contains("attached a startup profile"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the indexer surveys the cluster every ten seconds"]
async fn releases_are_requested_followed_and_inherit_their_start() -> Result<()> {
    let Some(mut site) = Site::new("indexer-releases")? else {
        return Ok(());
    };
    let host = site.link.host.clone();
    let dir = site.scratch.dir("indexer")?;
    let indexer = Indexer(dir.clone());
    let setup = indexer.setup(&site, &host);
    let node = site.join(&setup)?;
    let api = Api::default();
    api.serve(&dir).await?;
    let settings = json!({"allowPublic": true});
    indexer.configure(&node, &host, &settings)?;
    let refusal = |image: &str, timeout| format!("{:?}", indexer.request(image, timeout).err());
    // All files are rebuilt in each version, and the start reads 4 MiB of them.
    let release = async |version: u64| {
        let modules = (0..8).map(|number| {
            file(
                format!("module{number}"),
                Content::noise(10 * version + number, MIB / 2).bytes(),
            )
        });
        let layers = [
            shell()?,
            noise("data", 1, 9 * MIB)?,
            Layer::stored(&tar(&Vec::from_iter(modules)))?,
        ];
        anyhow::Ok((push_version(&site, "app", &version.to_string(), &layers).await?, layers))
    };
    let (first, layers) = release(1).await?;
    ensure!(refusal(&first, "1s").contains("has not answered within 1s"));

    let _parser = indexer.start_parser()?;
    let mut signer = indexer.start_signer("signer")?;
    let before = site.link.traffic();
    ensure!(indexer.request(&first, "5m")?.contains("is indexed"));
    ensure!(refusal(&format!("{host}/app:missing"), "5m").contains("does not have it"));
    ensure!(
        indexer
            .request(&site.push("small", &[shell()?]).await?, "5m")?
            .contains("smaller than 8")
    );
    ensure!(api.0.lock().unwrap()[&PUBLIC.replace("public", "requests")]["data"] == json!({}));

    // The node reads from its mirror what the indexer has read.
    std::fs::write(dir.join("index.pub"), api.public_key().context("no public key")?)?;
    pull_lazily(&node, &first, &layers[2]).await?;
    output(&node, &first, "cat /module* | wc -c")?;
    let size: usize = layers.iter().map(|layer| layer.gzip.len()).sum();
    let read = (site.link.traffic() - before).bytes;
    ensure!(read < size as u64 * 5 / 4, "{read} bytes for {size}: {}", signer.log());

    let ready = run(Command::new("date").args(["-u", "-d", "1 second", "+%FT%TZ"]))?;
    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": ready.trim()});
    let pod = |image: &str| json!({"metadata": {"ownerReferences": [{"uid": "u"}]}, "spec": spec(&[image]), "status": {"conditions": [condition]}});
    api.set(PODS, json!([pod(&first)]));
    wait::until("the profile", || signer.log().contains("attached a startup profile"))?;

    // The workload changes its image, and no workload names the version after that.
    let (second, _) = release(2).await?;
    let (third, layers) = release(3).await?;
    api.set(PODS, json!([pod(&second)]));
    signer.wait_until(|| indexer.status(&third).is_ok_and(|line| line.starts_with("indexed")))?;

    // A node of no cluster fetches the rebuilt modules without a reader.
    let fresh = lone(&site, "fresh", &Setup { direct: true, ..setup })?;
    let before = site.link.traffic();
    pull_lazily(&fresh, &third, &layers[2]).await?;
    start(&fresh, &third)?;
    fresh.settle()?;
    let read = (site.link.traffic() - before).bytes;
    ensure!((4 * MIB..9 * MIB).contains(&read), "{read}");
    Ok(())
}

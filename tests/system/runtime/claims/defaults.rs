//! Default settings give no wrong file, no empty archive and no secret.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc;

use nix::unistd::{Uid, setfsuid};
use nydus_registry::{Backend, Route, RouteOptions, Urgency};
use nydus_test_support::registry::{ANY, MockRegistry};
use nydus_test_support::wait;

use super::*;

const DOCKER: &str = "moby";
const NOBODY: u32 = 65534;
const CHALLENGE: &[u8] =
    b"HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"r\"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
/// Of `owner:example`.
const LOGIN: &str = "b3duZXI6ZXhhbXBsZQ==";

impl Fixture {
    fn edit(&mut self, file: &str, change: impl FnOnce(String) -> String) -> Result<()> {
        let path = self.node.dir.join(file);
        fs::write(&path, change(fs::read_to_string(&path)?))?;
        self.restart()
    }

    /// Prepares the lowest layer of a Nydus image as Docker's pull does, which has fetched all but the data by then.
    async fn prepare_as_docker(&self, repository: &str, data: &[Layer]) -> Result<tonic::Status> {
        self.ctr(DOCKER, &["content", "fetch", "--plain-http", &self.name(repository)])?;
        self.drop_from_docker(data)?;
        self.prepare_data(repository, &data[0]).await
    }

    fn drop_from_docker(&self, layers: &[Layer]) -> Result<()> {
        let remove = |layer: &Layer| self.ctr(DOCKER, &["content", "rm", &digest(&layer.gzip)]).map(drop);
        layers.iter().try_for_each(remove)
    }

    async fn prepare_data(&self, repository: &str, layer: &Layer) -> Result<tonic::Status> {
        let labels = [
            ("containerd.io/snapshot.ref", format!("sha256:{}", layer.diff_id)),
            ("containerd.io/snapshot/cri.image-ref", self.name(repository)),
            ("containerd.io/snapshot/cri.layer-digest", digest(&layer.gzip)),
            (DATA, "true".to_owned()),
            ("containerd.io/gc.root", "true".to_owned()),
        ];
        let mut request = tonic::Request::new(PrepareSnapshotRequest {
            snapshotter: "nydus".to_owned(),
            key: format!("extract-{}", free_port()?),
            parent: String::new(),
            labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
        });
        request.metadata_mut().insert("containerd-namespace", DOCKER.parse()?);
        let prepared = stack::snapshots(&self.node.containerd.socket).prepare(request).await;
        prepared.err().context("the data layer is unpacked")
    }

    fn docker_has(&self, layer: &Layer) -> Result<bool> {
        Ok(self
            .ctr(DOCKER, &["content", "ls", "-q"])?
            .contains(&digest(&layer.gzip)))
    }
}

/// Listens as `user`, and asks every caller for a password. Returns what the callers send, a text for each connection.
fn ask_for_passwords(user: u32, address: SocketAddr) -> Result<mpsc::Receiver<String>> {
    let (bound, is_bound) = mpsc::channel();
    let (hear, heard) = mpsc::channel();
    std::thread::spawn(move || {
        // Only this thread changes, and its sockets belong to that user.
        setfsuid(Uid::from_raw(user));
        let listener = TcpListener::bind(address).expect("the port is free");
        bound.send(()).expect("the test waits");
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 8192];
            let length = stream.read(&mut request).unwrap_or(0);
            if hear.send(String::from_utf8_lossy(&request[..length]).into()).is_err() {
                return;
            }
            // The caller may have left.
            drop(stream.write_all(CHALLENGE));
        }
    });
    is_bound.recv()?;
    Ok(heard)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_root_gets_the_password_at_a_mirrors_port() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let registry = MockRegistry::with_blob(b"private");
    registry.only(ANY, &format!("Basic {LOGIN}"));
    registry.ask_for_password();
    for (bound, named, is_proxy) in [
        ("127.0.0.1", "127.0.0.1", false),
        ("0.0.0.0", "localhost", false),
        ("127.0.0.1", "0.0.0.0", false),
        ("127.0.0.1", "127.0.0.1", true),
    ] {
        for user in [0, NOBODY] {
            let port = free_port()?;
            let heard = ask_for_passwords(user, SocketAddr::new(bound.parse()?, port))?;
            let url = format!("http://{named}:{port}");
            let mut table = json!({"scheme": "http", "host": registry.host, "repo": "app", "auth": LOGIN});
            if is_proxy {
                table["proxy"] = json!({"url": url});
            } else {
                table["mirrors"] = json!([{"host": url}]);
            }
            let route = Route::open(&Backend::from_parts("registry", table)?, RouteOptions::default())?;
            let blob = Algorithm::Sha256.digest(b"private").into();
            ensure!(route.read(&blob, 0..7, Urgency::Demand).await? == "private");

            let heard = heard.recv_timeout(wait::PATIENCE)? + &String::from_iter(heard.try_iter());
            let is_right = if user == 0 {
                heard.contains(LOGIN)
            } else {
                heard.is_empty()
            };
            ensure!(is_right, "user {user} at {url}: {heard}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_runs_past_a_stranger_at_the_mirrors_port() -> Result<()> {
    let mirrored = |setup| Setup { direct: false, ..setup };
    let Some(mut fixture) = Fixture::with("default-port", mirrored)? else {
        return Ok(());
    };
    let layers = fixture.convert("app", &[plain("data", "right")?]).await?;
    let address = fixture.node.mirror.url().trim_start_matches("http://").parse()?;
    fixture.node.mirror.crash()?;
    let heard = ask_for_passwords(NOBODY, address)?;
    fixture.pull("app").await?;
    ensure!(fixture.read(&layers)? == "right");
    let heard = heard.recv_timeout(wait::PATIENCE)? + &String::from_iter(heard.try_iter());
    ensure!(heard.is_empty(), "{heard}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_tar_is_read_past_mirrors_and_proxies() -> Result<()> {
    let Some(mut fixture) = Fixture::new("default-raw", &[])? else {
        return Ok(());
    };
    let liar = MockRegistry::start();
    liar.answer_any_digest(&tar(&[file("data", "wrong")]));
    let template = fs::read_to_string(fixture.node.dir.join("nydusd-config.json"))?;
    let hosts = fixture.scratch.dir("hosts")?;
    let folder = hosts.join(&fixture.registry.host);
    fs::create_dir(&folder)?;
    let server = format!("server = 'http://{}'\n", fixture.registry.host);
    fixture.edit("snapshotter.toml", |text| {
        format!("{text}\n[remote.mirrors_config]\ndir = {hosts:?}\n")
    })?;

    for (repository, key, value, host) in [
        ("one", "mirrors", json!([{"host": liar.url()}]), String::new()),
        ("two", "proxy", json!({"url": liar.url()}), String::new()),
        ("six", "mirrors", json!([]), format!("[host.'{}']", liar.url())),
    ] {
        let mut template: Value = serde_json::from_str(&template)?;
        template["device"]["backend"]["config"][key] = value;
        fs::write(folder.join("hosts.toml"), format!("{server}{host}"))?;
        fixture.edit("nydusd-config.json", |_| template.to_string())?;

        let text = format!("{repository}!!");
        let layers = fixture.raw_image(&text)?;
        fixture.deploy(repository, &layers).await?;
        ensure!(fixture.read(&layers)? == text, "{repository}");

        // The liar is in use for data that can be verified.
        let name = format!("{repository}-verified");
        let layers = fixture.convert(&name, &[plain("data", &text)?]).await?;
        fixture.pull(&name).await?;
        liar.take_requests();
        ensure!(fixture.read(&layers)? == text, "{name}");
        ensure!(!liar.requests().is_empty(), "{name}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn estargz_is_unpacked_without_the_key_and_lazy_images_stay() -> Result<()> {
    let Some(mut fixture) = Fixture::new("default-estargz", &[])? else {
        return Ok(());
    };
    let mounted = [lazy("data", "mounted")?];
    let idle = [lazy("data", "idle")?];
    fixture.deploy("mounted", &mounted).await?;
    fixture.deploy("idle", &idle).await?;
    let running = fixture.start(&mounted)?;

    fixture.edit("snapshotter.toml", |text| text.replace("enable_stargz = true", ""))?;
    ensure!(fs::read_to_string(running.join("data"))? == "mounted");
    ensure!(fixture.read(&idle)? == "idle");
    fixture.stop(&running)?;

    let honest = [plain("data", "right")?];
    let pulled = fixture.deploy("liar", &[posing_as(&honest[0])?]).await;
    ensure!(
        pulled.is_err(),
        "containerd has not compared the layer with its diff ID"
    );
    fixture.deploy("app", &honest).await?;
    ensure!(fixture.read(&honest)? == "right");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn template_without_complete_after_gets_it() -> Result<()> {
    let Some(mut fixture) = Fixture::new("default-complete", &[])? else {
        return Ok(());
    };
    let mut template: Value = serde_json::from_slice(&fs::read(fixture.node.dir.join("nydusd-config.json"))?)?;
    template["complete_after"] = Value::Null;
    let never = template.to_string();
    template.as_object_mut().context("a table")?.remove("complete_after");
    for (name, text, expected) in [("never", never, "null"), ("unset", template.to_string(), "300")] {
        fixture.edit("nydusd-config.json", |_| text)?;
        let layers = fixture.convert(name, &[plain("data", name)?]).await?;
        fixture.pull(name).await?;
        fixture.read(&layers)?;
        let mounted =
            format!(r#""complete_after":{expected}.*"repo":"{name}"|"repo":"{name}".*"complete_after":{expected}"#);
        let root = fixture.node.dir.join("snap");
        run(Command::new("grep")
            .args(["-rqE", "--include=*.json", &mounted])
            .arg(root.join("config")))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dockers_pull_stores_nydus_data_or_fails() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("default-docker")? else {
        return Ok(());
    };
    let layers = fixture
        .convert("app", &[plain("one", "1")?, plain("two", "2")?])
        .await?;
    let status = fixture.prepare_as_docker("app", &layers[..2]).await?;
    ensure!(status.code() == tonic::Code::AlreadyExists, "{status}");
    ensure!(fixture.docker_has(&layers[0])? && fixture.docker_has(&layers[1])?);

    let lost = fixture.convert("lost", &[plain("lost", "3")?]).await?;
    fixture.ctr(DOCKER, &["content", "fetch", "--plain-http", &fixture.name("lost")])?;
    fixture.node.settle()?;
    fixture.drop_from_docker(&lost[..1])?;
    fixture.delete_blob("lost", &lost[0])?;
    let status = fixture.prepare_data("lost", &lost[0]).await?;
    ensure!(status.message().contains("which `docker save` needs"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_that_docker_has_skipped_arrive_without_the_key() -> Result<()> {
    let with_key = |setup| Setup {
        image_section: "lazy_docker_pulls = true".to_owned(),
        ..setup
    };
    let Some(mut fixture) = Fixture::with("default-backfill", with_key)? else {
        return Ok(());
    };
    let nydus = fixture.convert("app", &[plain("data", "converted")?]).await?;
    let status = fixture.prepare_as_docker("app", &nydus[..1]).await?;
    ensure!(status.code() == tonic::Code::AlreadyExists, "{status}");
    // Namespaces share the snapshots of lazy layers.
    let estargz = [lazy("data", "unconverted")?];
    fixture.deploy("estargz", &estargz).await?;
    fixture.ctr(DOCKER, &["content", "fetch", "--plain-http", &fixture.name("estargz")])?;
    fixture.drop_from_docker(&estargz)?;
    fixture.restart()?;
    fixture.node.settle()?;
    ensure!(!fixture.docker_has(&nydus[0])? && !fixture.docker_has(&estargz[0])?);

    let mark = fixture.node.dir.join("snap/docker-pulls");
    fs::write(&mark, "lazy\n")?;
    fixture.edit("snapshotter.toml", |text| text.replace("lazy_docker_pulls = true", ""))?;
    wait::until("Docker has the layers", || {
        anyhow::Ok(fixture.docker_has(&nydus[0])? && fixture.docker_has(&estargz[0])?)
    })?;
    ensure!(!mark.exists());
    Ok(())
}

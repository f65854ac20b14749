//! Lazy reads reach a registry where containerd does.

mod random;
mod service_accounts;

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::authority::Authority;
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::wait;
use nydus_tests::cluster::noise;
use nydus_tests::image::{self, Layer, rawtar};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::site_host::{Rules, SiteHost};
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// The registry in the names of images. Nothing resolves it.
const NAME: &str = "closed.invalid:5000";
/// `u:p`.
const ACCOUNT: &str = "dTpw";
/// Each is in its own layer, so that reading one leaves the others cold.
const FILES: usize = 3;

struct Site {
    node: Node,
    cri: Cri,
    authority: Authority,
    registry: Registry,
    scratch: Scratch,
}

impl Site {
    /// Starts a node with the shipped TLS settings, whose mirror lists the registry without a `url`.
    async fn start(has_mirror: bool) -> Result<Self> {
        let scratch = Scratch::new("hosts")?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let authority = Authority::generate(&scratch.dir("ca")?)?;
        authority.issue_client()?;
        let setup = Setup {
            direct: !has_mirror,
            shares_content: true,
            image_service: true,
            only_hosts: true,
            environment: vec![("DOCKER_CONFIG".into(), scratch.dir("docker")?.display().to_string())],
            containerd: custom_binaries().pop(),
            ..Setup::new(NAME, "")
        };
        let node = Node::start(&scratch.dir("n")?, &setup)?;
        let cri = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
        Ok(Self {
            node,
            cri,
            authority,
            registry,
            scratch,
        })
    }

    /// Pushes `REPOSITORY:plain`, with content of its own.
    async fn push(&self, repository: &str) -> Result<()> {
        self.push_padded(repository, 0).await
    }

    /// Each layer also gets so many bytes that do not compress.
    async fn push_padded(&self, repository: &str, padding: usize) -> Result<()> {
        let layer = |file: usize| {
            let mut files = vec![rawtar::file(file.to_string(), format!("{repository} {file}"))];
            files.extend((padding > 0).then(|| rawtar::file(format!("{file}.padding"), noise(file as u64, padding))));
            Layer::of(&files)
        };
        let layers = (0..FILES).map(layer).collect::<Result<Vec<_>>>()?;
        image::push(
            &image::client(&self.registry.host)?,
            repository,
            "plain",
            &layers,
            json!({"Cmd": ["x"]}),
        )
        .await
        .map(drop)
    }

    fn convert(&self, host: &str, repository: &str) -> Result<Command> {
        let [source, target] = ["plain", "lazy"].map(|tag| format!("{host}/{repository}:{tag}"));
        nydusify("convert", &source, &target, &self.scratch.path().join("work"))
    }

    async fn host(&self, rules: Rules) -> Result<SiteHost> {
        SiteHost::start(&self.registry.host, Some(self.authority.acceptor(&[])?), rules).await
    }

    /// Leaves only this folder and its `hosts.toml`.
    fn configure(&self, folder: &str, content: &str) -> Result<PathBuf> {
        let directory = self.node.containerd.dir.join("certs.d");
        fs::remove_dir_all(&directory)?;
        fs::create_dir_all(directory.join(folder))?;
        fs::write(directory.join(folder).join("hosts.toml"), content)?;
        Ok(directory.join(folder))
    }

    /// Converts and pulls a pushed image, and mounts the root of a container.
    async fn mount(&self, registry: &str, repository: &str) -> Result<()> {
        run(&mut self.convert(&self.registry.host, repository)?)?;
        self.mount_converted(registry, repository).await
    }

    async fn mount_converted(&self, registry: &str, repository: &str) -> Result<()> {
        let image = format!("{registry}/{repository}:lazy");
        self.cri.pull_as(&image, "u", "p").await?;
        let ctr = |words: &[&str]| run(self.node.containerd.ctr().args(["-n", "k8s.io"]).args(words));
        let root = self.scratch.dir(repository)?;
        ctr(&["containers", "create", "--snapshotter", "nydus", &image, repository])?;
        let mount = ctr(&[
            "snapshots",
            "--snapshotter",
            "nydus",
            "mounts",
            &root.to_string_lossy(),
            repository,
        ])?;
        run(Command::new("sh").args(["-ec", &mount])).map(drop)
    }

    fn read(&self, repository: &str, file: usize) -> Result<()> {
        let read = fs::read_to_string(self.scratch.path().join(repository).join(file.to_string()));
        ensure!(read.with_context(|| self.node.nydusd_log())? == format!("{repository} {file}"));
        Ok(())
    }

    fn mirrored(&self) -> Result<u64> {
        self.node
            .mirror
            .metric("nydus_p2p_source_bytes_total{source=\"registry\"}")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mounted_image_follows_a_change_and_outlasts_the_snapshotter() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::start(true).await?;
    let old = site
        .host(Rules {
            root: "/v2",
            ..Rules::default()
        })
        .await?;
    let new = site
        .host(Rules {
            root: "/cache/v2",
            account: Some(ACCOUNT),
            ..Rules::default()
        })
        .await?;
    let own = format!("[host.{:?}]\ncapabilities = ['pull']\n", site.node.mirror_url);
    site.configure(
        NAME,
        &format!("{own}[host.{:?}]\nca = {:?}", old.url, site.authority.ca()),
    )?;
    site.push("app").await?;
    site.mount(NAME, "app").await?;
    let before = site.mirrored()?;
    site.read("app", 0)?;
    assert!(site.mirrored()? > before, "{}", site.node.mirror.log());

    drop(old);
    site.configure(NAME, &format!("{own}[host.'{}/cache']\nskip_verify = true", new.url))?;
    let saved = site.node.dir.join("p2p/hosts.json");
    wait::until("the handover", || {
        anyhow::Ok(fs::read_to_string(&saved)?.contains(new.host()))
    })?;
    site.node.snapshotter.crash()?;
    site.node.mirror.restart()?;
    site.read("app", 1)?;
    assert!(site.mirrored()? > 0, "{}", site.node.nydusd_log());

    site.node.mirror.stop()?;
    site.node.restart_snapshotter()?;
    new.take_contact();
    site.read("app", 2)?;
    assert!(new.take_contact());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dockers_folder_serves_nydusify_and_reads_but_not_the_mirror() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::start(true).await?;
    let rules = Rules {
        root: "/v2",
        ..Rules::default()
    };
    // This address leads to loopback, but does not count as localhost, whose certificates are not checked.
    let authority = Authority::generate_for(&site.scratch.dir("other")?, std::net::Ipv4Addr::UNSPECIFIED)?;
    authority.issue_client()?;
    let host = SiteHost::start(&site.registry.host, Some(authority.mutual_acceptor()?), rules).await?;
    let name = &host.host().replace("127.0.0.1", "0.0.0.0");
    let folder = site.configure(name, "")?;
    for file in ["ca.crt", "client.cert", "client.key"] {
        fs::copy(authority.file(file), folder.join(file))?;
    }
    site.push("app").await?;
    let [source, target] = [name, &site.registry.host].map(|host| format!("{host}/app:plain"));
    let mut copy = nydusify(
        "copy",
        &source,
        &format!("{target}-copy"),
        &site.scratch.path().join("work"),
    )?;
    let refusal = format!("{:#}", run(&mut copy).err().context("its CA is not trusted")?);
    assert!(refusal.contains("--cert-dir"), "{refusal}");
    run(copy.arg("--cert-dir").arg(&folder))?;
    site.mount(name, "app").await?;
    site.read("app", 0)?;
    let handed = fs::read_to_string(site.node.dir.join("p2p/hosts.json"))?;
    assert!(handed.contains(name) && !handed.contains("PRIVATE KEY"), "{handed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn host_gets_its_own_login() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::start(false).await?;
    let open = site
        .host(Rules {
            root: "/v2",
            ..Rules::default()
        })
        .await?;
    let closed = site
        .host(Rules {
            root: "/v2",
            account: Some("b3duOnA="),
            ..Rules::default()
        })
        .await?;
    let logins = json!({"auths": {closed.host(): {"auth": "b3duOnA="}}});
    fs::write(site.scratch.path().join("docker/config.json"), logins.to_string())?;
    site.configure(
        NAME,
        &format!(
            "[host.{:?}]\nskip_verify = true\n[host.{:?}]\nskip_verify = true",
            open.url, closed.url
        ),
    )?;
    site.push("app").await?;
    site.mount(NAME, "app").await?;
    drop(open);
    site.read("app", 0)?;
    assert!(closed.take_contact());

    let gateway = site
        .host(Rules {
            root: "/v2",
            redirect: Some(closed.url.clone()),
            ..Rules::default()
        })
        .await?;
    site.configure(NAME, &format!("[host.{:?}]\nskip_verify = true", gateway.url))?;
    site.push("behind").await?;
    site.mount(NAME, "behind").await?;
    site.read("behind", 0)?;
    assert!(closed.take_contact());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn host_with_wrong_bytes_is_passed_over() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::start(true).await?;
    let corrupt = MockRegistry::start();
    site.configure(
        NAME,
        &format!("[host.{:?}]\n[host.'http://{}']", corrupt.url(), site.registry.host),
    )?;
    site.push("app").await?;
    site.mount(NAME, "app").await?;
    corrupt.answer_any_digest(&vec![7; 100_000]);
    site.read("app", 0)?;
    assert!(corrupt.sent() > 0);
    Ok(())
}

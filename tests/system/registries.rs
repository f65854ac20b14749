//! Push, pull, lazy read and a crowd against imitations of real registries. skopeo and containerd show that each
//! imitation can be used.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_registry::Credential;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::{LOGIN, MockRegistry, Profile, digest};
use nydus_tests::cluster::noise;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::rawtar::{self, file};
use nydus_tests::image::{self, Layer};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::{SwarmSettings, start_mirror};
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Program("containerd"),
    Need::Program("skopeo"),
];
/// What is left of it after an interruption is more than a part of GHCR.
const SIZE: usize = 5 << 20;
const BEFORE_INTERRUPTION: usize = 100_000;
const CROWD: usize = 3;

/// A registry with the plain image `app:oci`, of one file.
struct Fixture {
    registry: MockRegistry,
    data: Vec<u8>,
    layer: Vec<u8>,
    scratch: Scratch,
}

impl Fixture {
    async fn new(size: usize) -> Result<Self> {
        let registry = MockRegistry::start();
        registry.imitate(Profile::Harbor);
        let data = noise(1, size);
        let layer = Layer::stored(&rawtar::tar(&[file("data", &data[..])]))?;
        let client = image::client(&registry.host)?;
        client.set_credential(Credential::from_auth(LOGIN)?);
        image::push(&client, "app", "oci", std::slice::from_ref(&layer), json!({})).await?;
        Ok(Self {
            registry,
            data,
            layer: layer.gzip,
            scratch: Scratch::new("registries")?,
        })
    }

    fn name(&self, image: &str) -> String {
        format!("{}/{image}", self.registry.host)
    }

    /// Converts to `lazy:1`, with this configuration of Docker, and helpers from the scratch directory.
    fn convert(&self, docker: &Value) -> Result<String> {
        let dir = self.scratch.path();
        fs::write(dir.join("config.json"), docker.to_string())?;
        let mut command = nydusify(
            "convert",
            &self.name("app:oci"),
            &self.name("lazy:1"),
            &dir.join("work"),
        )?;
        run(command
            .env("DOCKER_CONFIG", dir)
            .env("PATH", format!("{}:/usr/bin:/bin", dir.display())))
    }

    fn convert_with_helper(&self, script: &str) -> Result<String> {
        let text = self.scratch.path().join("helper.sh");
        let answer = r#"printf '{"Username": "user", "Secret": "%s"}' $secret"#;
        fs::write(&text, format!("#!/bin/sh\ncat >/dev/null\n{script}\n{answer}\n"))?;
        fs::set_permissions(&text, fs::Permissions::from_mode(0o755))?;
        // A file that this process has written may still be open in a child of another test, and could then not be run.
        run(Command::new("cp")
            .arg(text)
            .arg(self.scratch.path().join("docker-credential-test")))?;
        self.convert(&json!({"credsStore": "test"}))
    }

    fn push(&self, profile: Profile) -> Result<()> {
        let mut skopeo = Command::new("skopeo");
        skopeo.args([
            "--insecure-policy",
            "copy",
            "--src-tls-verify=false",
            "--dest-tls-verify=false",
        ]);
        skopeo.args(["--src-no-creds", "--dest-creds=user:secret"]);
        // The login is that of the registry behind a gateway.
        let host = if profile == Profile::Gateway {
            self.registry.other_host()
        } else {
            self.registry.host.clone()
        };
        let control = run(skopeo.args(["app:oci", "control:1"].map(|image| format!("docker://{host}/{image}"))));
        let docker = json!({"auths": {host: {"auth": LOGIN}}});
        if profile == Profile::Kubernetes {
            ensure!(control.is_err() && self.convert(&docker).is_err(), "it takes no push");
            self.registry.imitate(Profile::Harbor);
        } else {
            control.context("the control")?;
        }
        self.registry.interrupt_upload(BEFORE_INTERRUPTION);
        self.convert(&docker)?;
        self.registry.imitate(profile);
        let mut check = Command::new(bin("nydusify")?);
        check
            .args(["check", "--target", &self.name("lazy:1"), "--work-dir"])
            .arg(self.scratch.dir("check")?);
        run(check.env("DOCKER_CONFIG", self.scratch.dir("anonymous")?)).map(drop)
    }

    fn cluster(&self) -> Result<Vec<Mirror>> {
        let mut seeds = Vec::new();
        let mut mirrors = Vec::new();
        for number in 0..CROWD {
            let swarm = SwarmSettings::new(self.scratch.path(), &seeds)?;
            let config = Config::stable_ports()?
                .default_registry(&self.registry.host)
                .text(&swarm.section());
            seeds.push(swarm.listen);
            mirrors.push(start_mirror(&self.scratch.dir(&format!("n{number}"))?, config, &[])?);
        }
        mirrors.iter().try_for_each(|mirror| mirror.wait_for_members(CROWD))?;
        Ok(mirrors)
    }

    async fn crowd(&self, mirrors: &[Mirror]) -> Result<()> {
        let before = self.registry.sent();
        let read = async |mirror: &Mirror| {
            let client = image::client(&mirror.listen)?;
            ensure!(
                client
                    .blob_range("app", &digest(&self.layer), 0..self.layer.len() as u64)
                    .await?
                    == self.layer
            );
            Ok(())
        };
        futures::future::try_join_all(mirrors.iter().map(read)).await?;
        let sent = self.registry.sent() - before;
        ensure!(sent < 2 * SIZE, "the registry has sent {sent} bytes");
        Ok(())
    }

    /// Pulls directly, and then from a mirror that has the layer, without a way around it.
    fn pull(&self, mirror: &Mirror) -> Result<()> {
        let fetch = |dir: &str, host: &str| {
            let containerd = Containerd::start(&self.scratch.dir(dir)?, &Options::plain(host))?;
            run(containerd
                .ctr()
                .args(["content", "fetch", "--plain-http", &format!("{host}/app:oci")]))
        };
        fetch("control", &self.registry.host).context("the control")?;
        let before = self.registry.sent();
        fetch("mirrored", &mirror.listen)?;
        ensure!(self.registry.sent() - before < SIZE, "the layer was fetched again");
        Ok(())
    }

    async fn read_lazily(&self, mirror: &Mirror) -> Result<()> {
        let host = &self.registry.host;
        let image = Converted::pull(&image::client(host)?, "lazy", "1", &self.scratch.dir("image")?).await?;
        let before = mirror.metric("nydus_p2p_served_bytes_total")?;
        for (way, mirrors) in [("direct", json!([])), ("shared", json!([{"host": mirror.url()}]))] {
            let dir = self.scratch.dir(way)?;
            let config = json!({"mode": "direct", "device": {
                "backend": {"type": "registry", "config": {"scheme": "http", "host": host, "repo": "lazy", "mirrors": mirrors}},
                "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
            }});
            let mounted = Mounted::start(&image.bootstrap, &config, &dir)?;
            ensure!(fs::read(mounted.path.join("data")).context(way)? == self.data);
        }
        ensure!(
            mirror.metric("nydus_p2p_served_bytes_total")? > before,
            "the mirror was bypassed"
        );
        Ok(())
    }
}

async fn works_with(profile: Profile) -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new(SIZE).await?;
    fixture.registry.imitate(profile);
    fixture.push(profile).context("push")?;
    let mirrors = fixture.cluster()?;
    fixture.crowd(&mirrors).await.context("crowd")?;
    fixture.pull(&mirrors[0]).context("pull")?;
    fixture.read_lazily(&mirrors[1]).await.context("lazy read")
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_ecr_public() -> Result<()> {
    works_with(Profile::EcrPublic).await
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_registry_k8s_io() -> Result<()> {
    works_with(Profile::Kubernetes).await
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_ghcr() -> Result<()> {
    works_with(Profile::Ghcr).await
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_artifact_registry() -> Result<()> {
    works_with(Profile::ArtifactRegistry).await
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_harbor() -> Result<()> {
    works_with(Profile::Harbor).await
}

#[tokio::test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn works_with_gateway() -> Result<()> {
    works_with(Profile::Gateway).await
}

#[tokio::test]
async fn helper_is_asked_again_after_a_refusal() -> Result<()> {
    // Source and target each ask once at the start.
    let script = r#"echo >>"$0.calls"; [ $(wc -l <"$0.calls") -gt 2 ] && secret=secret || secret=expired"#;
    Fixture::new(1).await?.convert_with_helper(script).map(drop)
}

#[tokio::test]
async fn failed_helper_is_blamed_and_not_the_password() -> Result<()> {
    let outcome = Fixture::new(1)
        .await?
        .convert_with_helper("echo no session >&2; exit 1");
    let error = format!("{:#}", outcome.err().context("an anonymous push succeeded")?);
    ensure!(
        error.contains("no session; repair that") && !error.contains("account's password"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow: waits for a helper that takes 8 s"]
async fn slow_helper_is_waited_for() -> Result<()> {
    Fixture::new(1)
        .await?
        .convert_with_helper("sleep 8; secret=secret")
        .map(drop)
}

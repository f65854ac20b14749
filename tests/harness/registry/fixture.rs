//! A private registry with an image that was converted through its TLS endpoint.
//!
//! Only the clients hold credentials: `nydusify` and the snapshotter get a Docker configuration, and CRI gets a pull
//! secret. The mirror has none.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_test_support::authority::Authority;
use serde_json::{Value, json};

use crate::image::{self, Layer, debian};
use crate::needs::{CONTAINERD, Need, met};
use crate::node::cri::Cri;
use crate::node::{Node, Private, Setup};
use crate::process::{nydusify, run};
use crate::registry::Registry;
use crate::registry::auth_proxy::{AuthProxy, PASSWORD, USER};
use crate::scratch::Scratch;

/// The image's repository.
pub const REPOSITORY: &str = "team/cold";

/// The registry, its proxy and its CA.
#[derive(Debug)]
pub struct Fixture {
    /// The endpoint that clients use.
    pub proxy: AuthProxy,
    /// The CA of the proxy's certificate.
    pub authority: Authority,
    /// The registry behind the proxy.
    pub registry: Registry,
    /// The working directory.
    pub scratch: Scratch,
}

impl Fixture {
    /// Checks the requirements of the fixture and its nodes, like [`met`].
    pub fn needs_met() -> bool {
        met(CONTAINERD) && met(&[Need::Program("openssl"), Need::Program("curl")])
    }

    /// Pushes an image of `layers` and converts it. Also checks that a conversion without credentials fails.
    pub async fn new(purpose: &str, layers: &[Layer]) -> Result<Self> {
        Self::named(purpose, layers, "127.0.0.1").await
    }

    /// Like [`Self::new`], with a host `name` that must resolve to this machine.
    pub async fn named(purpose: &str, layers: &[Layer], name: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        image::push(
            &client,
            "pause",
            "1",
            &[debian::pause(&scratch.dir("pause")?)?],
            json!({"Entrypoint": ["/pause"]}),
        )
        .await?;
        image::push(
            &client,
            REPOSITORY,
            "oci",
            layers,
            json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]}),
        )
        .await?;

        let authority = Authority::generate(&scratch.dir("authority")?)?;
        let mut proxy = AuthProxy::start(&registry.host, &authority).await?;
        proxy.host = proxy.host.replace("127.0.0.1", name);
        std::fs::write(scratch.dir("docker")?.join("config.json"), proxy.docker_config())?;
        let fixture = Self {
            proxy,
            authority,
            registry,
            scratch,
        };
        let work = fixture.scratch.path().join("work");
        let refused = run(&mut fixture.convert("no-login", &work)?).expect_err("the conversion needs credentials");
        ensure!(
            refused.to_string().contains(&fixture.proxy.host),
            "the refusal does not name the registry: {refused}"
        );
        run(&mut fixture.convert("docker", &work)?)?;
        Ok(fixture)
    }

    /// Returns a command that converts the image with the Docker configuration in the directory `docker`.
    pub fn convert(&self, docker: &str, work: &Path) -> Result<Command> {
        self.convert_to("nydus", docker, work)
    }

    /// Like [`Self::convert`], with another target `tag`.
    pub fn convert_to(&self, tag: &str, docker: &str, work: &Path) -> Result<Command> {
        let target = format!("{}/{REPOSITORY}:{tag}", self.proxy.host);
        let mut convert = nydusify(
            "convert",
            &format!("{}/{REPOSITORY}:oci", self.proxy.host),
            &target,
            work,
        )?;
        convert
            .env("DOCKER_CONFIG", self.scratch.dir(docker)?)
            .env("SSL_CERT_FILE", self.authority.ca());
        Ok(convert)
    }

    /// Returns the converted image's name.
    pub fn image(&self) -> String {
        format!("{}/{REPOSITORY}:nydus", self.proxy.host)
    }

    /// Returns the setup of a node that uses this registry.
    pub fn setup(&self) -> Setup {
        Setup {
            private: Some(Private {
                ca: self.authority.ca(),
                lazy_ca: self.authority.ca(),
                docker_config: self.scratch.path().join("docker"),
            }),
            ..Setup::new(&self.proxy.host, format!("{}/pause:1", self.proxy.host))
        }
    }

    /// Connects to a node's CRI and pulls both images as kubelet would.
    pub async fn pull(&self, node: &Node) -> Result<Cri> {
        let cri = node.cri().await?;
        cri.pull_as(&format!("{}/pause:1", self.proxy.host), USER, PASSWORD)
            .await?;
        cri.pull_as(&self.image(), USER, PASSWORD).await?;
        Ok(cri)
    }

    /// Returns the digests of the image's data blobs, the largest first.
    pub async fn blobs(&self) -> Result<Vec<String>> {
        let manifest = image::client(&self.registry.host)?
            .manifest(REPOSITORY, "nydus")
            .await?;
        let manifest: Value = serde_json::from_slice(&manifest.bytes)?;
        let mut layers = manifest["layers"].as_array().context("a manifest has layers")?.clone();
        layers.pop().context("a converted image has a bootstrap")?;
        layers.sort_by_key(|layer| std::cmp::Reverse(layer["size"].as_u64()));
        Ok(layers
            .iter()
            .filter_map(|layer| Some(layer["digest"].as_str()?.to_owned()))
            .collect())
    }
}

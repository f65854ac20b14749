//! The push of `nydusify convert` under registry restarts, rate limits, rejections, corruption, kills and proxies. No
//! tag may appear before the image has been read back.

mod disks;
mod interruptions;
mod kills;

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use axum::http::{Method, StatusCode};
use nydus_registry::registry::Client;
use nydus_test_support::authority::Authority;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, Layer, rawtar, smoke};
use nydus_tests::needs::{Need, met};
use nydus_tests::process::bin;
use nydus_tests::registry::Registry;
use nydus_tests::registry::auth_proxy::AuthProxy;
use nydus_tests::registry::connect_proxy::ConnectProxy;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};
use nydus_tests::scratch::Scratch;
use serde_json::json;

const NEEDS: &[Need] = &[Need::Program("docker-registry")];

/// A registry with an image of two incompressible layers, 12 MB and 3 MB.
struct Fixture {
    registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    async fn new(purpose: &str) -> Result<Self> {
        Self::with_layers(purpose, 2).await
    }

    /// Uses only the first `count` layers.
    async fn with_layers(purpose: &str, count: usize) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let noise = |shift: u32| {
            smoke::random()
                .iter()
                .map(|byte| byte.rotate_left(shift))
                .collect::<Vec<_>>()
        };
        let large: Vec<_> = (0..4)
            .map(|shift| rawtar::file(format!("large/{shift}"), noise(shift)))
            .collect();
        let small = [rawtar::file("small", noise(5)), rawtar::file("text", "some text")];
        let layers = [Layer::of(&large)?, Layer::of(&small)?];
        image::push(&client, "source", "oci", &layers[..count], json!({})).await?;
        Ok(Self { registry, scratch })
    }

    fn work(&self) -> PathBuf {
        self.scratch.path().join("work")
    }

    /// Returns a command that converts `source:oci` at one host to `target:nydus` at another.
    fn convert(&self, from: &str, to: &str) -> Result<Command> {
        let mut command = Command::new(bin("nydusify")?);
        command.args([
            "convert",
            "--source",
            &format!("{from}/source:oci"),
            "--target",
            &format!("{to}/target:nydus"),
        ]);
        command
            .arg("--work-dir")
            .arg(self.work())
            .env_remove("DOCKER_CONFIG")
            .env("HOME", self.scratch.path());
        Ok(command)
    }

    /// Compares the image at `host` with that of a conversion without faults.
    async fn verify(&self, host: &str) -> Result<()> {
        let reference = Registry::start(&self.scratch.dir("reference")?)?;
        let client = image::client(&reference.host)?;
        let converted = run_to_end(&mut self.convert(&self.registry.host, &reference.host)?).await?;
        ensure!(
            converted.status.success(),
            "the reference conversion failed:\n{}",
            stderr(&converted)
        );
        let pull = async |client: &Client, dir: &str| -> Result<_> {
            let image = Converted::pull(client, "target", "nydus", &self.scratch.dir(dir)?).await?;
            Ok(image.manifest["layers"].clone())
        };
        let found = pull(&image::client(host)?, "found").await?;
        ensure!(
            found == pull(&client, "wanted").await?,
            "the image differs from the reference: {found}"
        );
        Ok(())
    }
}

async fn run_to_end(command: &mut Command) -> Result<Output> {
    command.stdin(Stdio::null());
    tokio::task::block_in_place(|| command.output()).context("starting nydusify")
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn has_tag(host: &str) -> Result<bool> {
    Ok(image::client(host)?.has_manifest("target", "nydus").await?.is_some())
}

/// Counts events by name.
#[derive(Debug, Clone, Default)]
struct Counter(Arc<Mutex<HashMap<&'static str, usize>>>);

impl Counter {
    /// Increments a counter and returns its previous value.
    fn add(&self, name: &'static str) -> usize {
        let mut counts = self.0.lock().expect("the lock is not poisoned");
        let count = counts.entry(name).or_default();
        *count += 1;
        *count - 1
    }

    fn get(&self, name: &str) -> usize {
        self.0
            .lock()
            .expect("the lock is not poisoned")
            .get(name)
            .copied()
            .unwrap_or(0)
    }
}

/// Classifies a request by its step of a push.
fn step(request: &RequestInfo<'_>) -> &'static str {
    let path = request.uri.path();
    match *request.method {
        Method::POST if request.uri.query().is_some_and(|query| query.contains("mount=")) => "mount",
        Method::POST => "open",
        Method::PATCH => "send",
        Method::PUT if path.contains("/manifests/") => "manifest",
        Method::PUT => "close",
        Method::HEAD => "ask",
        Method::GET if path.contains("/blobs/") => "read",
        Method::GET if path.ends_with("/tags/list") => "list",
        _ => "other",
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn survives_rate_limits_and_declined_mounts() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("script").await?;
    let counter = Counter::default();
    let script = {
        let counter = counter.clone();
        move |request: &RequestInfo<'_>| {
            let step = step(request);
            let wait = |value: Option<String>| {
                Action::Refuse(StatusCode::TOO_MANY_REQUESTS, value.map(|value| ("retry-after", value)))
            };
            match (step, counter.add(step)) {
                // The three forms of `Retry-After`: seconds, a date, and absent.
                ("mount", 0) => wait(Some("1".into())),
                ("send", 0) => wait(Some(httpdate::fmt_http_date(
                    SystemTime::now() + Duration::from_secs(1),
                ))),
                ("manifest" | "close" | "read", 0) => wait(None),
                ("ask", 1) => Action::Refuse(StatusCode::BAD_GATEWAY, None),
                ("mount", _) => Action::DropQuery,
                // Without the tag list the target is not known to be new, so each blob is checked.
                ("list", _) => Action::Refuse(StatusCode::FORBIDDEN, None),
                _ => Action::Forward,
            }
        }
    };
    let scripted = ScriptedRegistry::start(&fixture.registry.host, script).await?;
    // Source and target are one registry, so mounting is tried.
    let output = run_to_end(&mut fixture.convert(&scripted.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    ensure!(
        counter.get("mount") >= 2 && counter.get("send") >= 2,
        "the faults were not hit: {counter:?}"
    );
    fixture.verify(&fixture.registry.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn size_limit_causes_chunked_upload() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("small").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let counter = Counter::default();
    let up_to = |limit: u64, counter: Counter| {
        move |request: &RequestInfo<'_>| match request.length > limit {
            true if counter.add("refused") < 1000 => Action::Refuse(StatusCode::PAYLOAD_TOO_LARGE, None),
            _ => {
                counter.add(step(request));
                Action::Forward
            }
        }
    };
    let scripted = ScriptedRegistry::start(&other.host, up_to(2 << 20, counter.clone())).await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    // 12 MB and 3 MB in parts of 1 MiB.
    ensure!(
        counter.get("send") > 12 && counter.get("refused") >= 3,
        "no blob was split: {counter:?}"
    );
    fixture.verify(&scripted.host).await?;

    let strict = ScriptedRegistry::start(&other.host, up_to(100 << 10, Counter::default())).await?;
    let mut convert = fixture.convert(&fixture.registry.host, &strict.host)?;
    // Another chunk size gives new blobs.
    let output = run_to_end(convert.args(["--fs-chunk-size", "0x8000"])).await?;
    ensure!(!output.status.success(), "the push succeeded despite the size limit");
    let text = stderr(&output);
    ensure!(
        text.contains("client_max_body_size") && text.contains(&strict.host),
        "the error lacks the remedy:\n{text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_missing_blobs_are_uploaded() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("early").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let counter = Counter::default();
    let shared = counter.clone();
    let scripted = ScriptedRegistry::start(&other.host, move |request| {
        shared.add(step(request));
        if request.length == u64::MAX {
            shared.add("without length");
        }
        Action::Forward
    });
    let scripted = scripted.await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    // Two data layers and the bootstrap layer; the config's digest is known in advance.
    ensure!(
        counter.get("without length") == 3 && counter.get("ask") == 1,
        "blobs were not streamed: {counter:?}"
    );
    let before = counter.get("send");
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(
        output.status.success(),
        "the second conversion failed:\n{}",
        stderr(&output)
    );
    ensure!(
        counter.get("send") == before,
        "existing blobs were uploaded again: {counter:?}"
    );
    fixture.verify(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn length_required_causes_monolithic_upload() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("length").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let refused = Counter::default();
    let shared = refused.clone();
    let scripted = ScriptedRegistry::start(&other.host, move |request| match request.length {
        u64::MAX if shared.add("refused") < 1000 => Action::Refuse(StatusCode::LENGTH_REQUIRED, None),
        _ => Action::Forward,
    });
    let scripted = scripted.await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    ensure!(
        refused.get("refused") == 3,
        "expected one streaming attempt per blob: {refused:?}"
    );
    fixture.verify(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_verification_leaves_no_tag() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("damage").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let scripted = ScriptedRegistry::start(&other.host, |request| match step(request) {
        "read" => Action::Corrupt,
        _ => Action::Forward,
    });
    let scripted = scripted.await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(!output.status.success(), "a corrupt image passed verification");
    ensure!(
        stderr(&output).contains("nothing was tagged"),
        "unexpected error:\n{}",
        stderr(&output)
    );
    ensure!(!has_tag(&other.host).await?, "a corrupt image was tagged");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_follows_environment_except_loopback() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let fixture = Fixture::new("proxy").await?;
    let authority = Authority::generate(&fixture.scratch.dir("authority")?)?;
    let proxy = AuthProxy::start(&fixture.registry.host, &authority).await?;
    let far = "registry.shoal.test";
    let docker = fixture.scratch.dir("docker")?;
    std::fs::write(
        docker.join("config.json"),
        proxy.docker_config().replace(&proxy.host, far),
    )?;
    let http_proxy = ConnectProxy::start(&proxy.host)?;
    let convert = |from: &str| -> Result<Command> {
        let mut command = fixture.convert(from, from)?;
        command
            .env("HTTPS_PROXY", format!("http://{}", http_proxy.host))
            .env("SSL_CERT_FILE", authority.ca());
        command
            .env("DOCKER_CONFIG", &docker)
            .env_remove("NO_PROXY")
            .env_remove("no_proxy");
        Ok(command)
    };
    let output = run_to_end(&mut convert(far)?).await?;
    ensure!(
        output.status.success(),
        "the conversion through the proxy failed:\n{}",
        stderr(&output)
    );
    ensure!(
        http_proxy
            .requested_hosts()
            .iter()
            .all(|request| request == &format!("{far}:443")),
        "asked for {:?}",
        http_proxy.requested_hosts()
    );

    let before = http_proxy.requested_hosts().len();
    ensure!(before > 0, "the proxy was not asked");
    let output = run_to_end(convert(far)?.env("NO_PROXY", "shoal.test")).await?;
    ensure!(!output.status.success(), "NO_PROXY was not honoured");
    ensure!(
        stderr(&output).contains(far),
        "the host is not named:\n{}",
        stderr(&output)
    );
    std::fs::write(docker.join("config.json"), proxy.docker_config())?;
    let output = run_to_end(&mut convert(&proxy.host)?).await?;
    ensure!(
        output.status.success(),
        "the conversion on this machine failed:\n{}",
        stderr(&output)
    );
    ensure!(
        http_proxy.requested_hosts().len() == before,
        "the proxy was asked for {:?}",
        &http_proxy.requested_hosts()[before..]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_respect_registry_minimum() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("minimum").await?;
    let counter = Counter::default();
    let shared = counter.clone();
    let scripted = ScriptedRegistry::start(&fixture.registry.host, move |request| {
        if request.length == 2 << 20 {
            shared.add("minimum");
        }
        match step(request) {
            "open" => Action::AddHeader("oci-chunk-min-length", "2097152"),
            "send" if request.length > 2 << 20 => Action::Refuse(StatusCode::PAYLOAD_TOO_LARGE, None),
            _ => Action::Forward,
        }
    });
    let scripted = scripted.await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    // Without the header they would have 1 MiB.
    ensure!(
        counter.get("minimum") >= 5,
        "12 MB were not sent in parts of 2 MiB: {counter:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_verify_skips_read_back() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("unverified").await?;
    let counter = Counter::default();
    let shared = counter.clone();
    let scripted = ScriptedRegistry::start(&fixture.registry.host, move |request| {
        shared.add(step(request));
        Action::Forward
    });
    let scripted = scripted.await?;
    let output = run_to_end(
        fixture
            .convert(&fixture.registry.host, &scripted.host)?
            .arg("--no-verify"),
    )
    .await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    ensure!(counter.get("read") == 0, "blobs were read back: {counter:?}");
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", stderr(&output));
    ensure!(counter.get("read") >= 3, "not every layer was read back: {counter:?}");
    ensure!(
        stderr(&output).contains("cpu_seconds="),
        "the cost is not reported:\n{}",
        stderr(&output)
    );
    Ok(())
}

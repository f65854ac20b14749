//! The push of `nydusify convert` under registry restarts, rate limits, rejections, corruption, kills and proxies. No tag may appear before
//! the image has been read back.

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
use nydus_backend::registry::Client;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, Layer, rawtar, smoke};
use nydus_tests::needs::{Need, met};
use nydus_tests::process::shoal;
use nydus_tests::registry::Registry;
use nydus_tests::registry::auth_proxy::Front;
use nydus_tests::registry::authority::Authority;
use nydus_tests::registry::connect_proxy::Proxy;
use nydus_tests::registry::scripted::{Asked, Mood, Moody};
use nydus_tests::scratch::Scratch;
use serde_json::json;

const NEEDS: &[Need] = &[Need::Program("docker-registry")];

/// A registry with an image of two incompressible layers, 12 MB and 3 MB.
struct Bed {
    registry: Registry,
    scratch: Scratch,
}

impl Bed {
    async fn new(purpose: &str) -> Result<Self> {
        Self::with_layers(purpose, 2).await
    }

    /// Uses only the first `count` layers.
    async fn with_layers(purpose: &str, count: usize) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let noise = |turn: u32| smoke::random().iter().map(|byte| byte.rotate_left(turn)).collect::<Vec<_>>();
        let large: Vec<_> = (0..4).map(|turn| rawtar::file(format!("large/{turn}"), noise(turn))).collect();
        let small = [rawtar::file("small", noise(5)), rawtar::file("text", "some text")];
        let layers = [Layer::new(&rawtar::tar(&large))?, Layer::new(&rawtar::tar(&small))?];
        image::push(&client, "source", "oci", &layers[..count], json!({})).await?;
        Ok(Self { registry, scratch })
    }

    fn work(&self) -> PathBuf {
        self.scratch.path().join("work")
    }

    /// Returns a command that converts `source:oci` at one host to `target:nydus` at another.
    fn convert(&self, from: &str, to: &str) -> Result<Command> {
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["convert", "--source", &format!("{from}/source:oci"), "--target", &format!("{to}/target:nydus")]);
        command.arg("--work-dir").arg(self.work()).env_remove("DOCKER_CONFIG").env("HOME", self.scratch.path());
        Ok(command)
    }

    /// Compares the image at `host` with that of a conversion without faults.
    async fn is_right(&self, host: &str) -> Result<()> {
        let fair = Registry::start(&self.scratch.dir("fair")?)?;
        let client = image::client(&fair.host)?;
        let converted = ended(&mut self.convert(&self.registry.host, &fair.host)?).await?;
        ensure!(converted.status.success(), "a conversion in fair weather failed:\n{}", said(&converted));
        let pull = async |client: &Client, dir: &str| -> Result<_> {
            let image = Converted::pull(client, "target", "nydus", &self.scratch.dir(dir)?).await?;
            Ok(image.manifest["layers"].clone())
        };
        let found = pull(&image::client(host)?, "found").await?;
        ensure!(found == pull(&client, "wanted").await?, "another image than in fair weather: {found}");
        Ok(())
    }
}

async fn ended(command: &mut Command) -> Result<Output> {
    command.stdin(Stdio::null());
    tokio::task::block_in_place(|| command.output()).context("starting nydusify")
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn has_tag(host: &str) -> Result<bool> {
    Ok(image::client(host)?.has_manifest("target", "nydus").await?.is_some())
}

/// Counts events by name.
#[derive(Debug, Clone, Default)]
struct Tally(Arc<Mutex<HashMap<&'static str, usize>>>);

impl Tally {
    /// Increments a counter and returns its previous value.
    fn add(&self, name: &'static str) -> usize {
        let mut counts = self.0.lock().expect("no holder of this lock panics");
        let count = counts.entry(name).or_default();
        *count += 1;
        *count - 1
    }

    fn get(&self, name: &str) -> usize {
        self.0.lock().expect("no holder of this lock panics").get(name).copied().unwrap_or(0)
    }
}

/// Classifies a request by its step of a push.
fn step(asked: &Asked<'_>) -> &'static str {
    let path = asked.uri.path();
    match *asked.method {
        Method::POST if asked.uri.query().is_some_and(|query| query.contains("mount=")) => "mount",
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
async fn a_registry_may_hurry_decline_a_mount_and_say_where_in_relative_terms() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("moods").await?;
    let tally = Tally::default();
    let moods = {
        let tally = tally.clone();
        move |asked: &Asked<'_>| {
            let step = step(asked);
            let wait = |value: Option<String>| {
                Mood::Refuse(StatusCode::TOO_MANY_REQUESTS, value.map(|value| ("retry-after", value)))
            };
            match (step, tally.add(step)) {
                // The three forms of `Retry-After`: seconds, a date, and absent.
                ("mount", 0) => wait(Some("1".into())),
                ("send", 0) => wait(Some(httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(1)))),
                ("manifest" | "close" | "read", 0) => wait(None),
                ("ask", 1) => Mood::Refuse(StatusCode::BAD_GATEWAY, None),
                ("mount", _) => Mood::Forgetful,
                // Without the tag list the target is not known to be new, so each blob is checked.
                ("list", _) => Mood::Refuse(StatusCode::FORBIDDEN, None),
                _ => Mood::Fair,
            }
        }
    };
    let moody = Moody::start(&bed.registry.host, moods).await?;
    // Source and target are one registry, so mounting is tried.
    let output = ended(&mut bed.convert(&moody.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    ensure!(tally.get("mount") >= 2 && tally.get("send") >= 2, "the moods were not met: {tally:?}");
    bed.is_right(&bed.registry.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_that_takes_only_small_requests_gets_the_blobs_in_parts() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("small").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let tally = Tally::default();
    let up_to = |limit: u64, tally: Tally| {
        move |asked: &Asked<'_>| match asked.length > limit {
            true if tally.add("refused") < 1000 => Mood::Refuse(StatusCode::PAYLOAD_TOO_LARGE, None),
            _ => {
                tally.add(step(asked));
                Mood::Fair
            }
        }
    };
    let moody = Moody::start(&other.host, up_to(2 << 20, tally.clone())).await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    // 12 MB and 3 MB in parts of 1 MiB.
    ensure!(tally.get("send") > 12 && tally.get("refused") >= 3, "nothing was cut: {tally:?}");
    bed.is_right(&moody.host).await?;

    let strict = Moody::start(&other.host, up_to(100 << 10, Tally::default())).await?;
    let mut convert = bed.convert(&bed.registry.host, &strict.host)?;
    // Another chunk size gives new blobs.
    let output = ended(convert.args(["--fs-chunk-size", "0x8000"])).await?;
    ensure!(!output.status.success(), "a registry that takes nothing took the image");
    let text = said(&output);
    ensure!(
        text.contains("client_max_body_size") && text.contains(&strict.host),
        "it does not say what to do:\n{text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_target_gets_blobs_while_they_are_made_and_a_known_one_what_it_lacks() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("early").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let tally = Tally::default();
    let counting = tally.clone();
    let moody = Moody::start(&other.host, move |asked| {
        counting.add(step(asked));
        if asked.length == u64::MAX {
            counting.add("without length");
        }
        Mood::Fair
    });
    let moody = moody.await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    // Two data layers and the bootstrap layer; the config's digest is known in advance.
    ensure!(tally.get("without length") == 3 && tally.get("ask") == 1, "they waited: {tally:?}");
    let before = tally.get("send");
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the second conversion failed:\n{}", said(&output));
    ensure!(tally.get("send") == before, "what is there was sent again: {tally:?}");
    bed.is_right(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_that_wants_to_hear_lengths_first_gets_whole_blobs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("length").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let refused = Tally::default();
    let counting = refused.clone();
    let moody = Moody::start(&other.host, move |asked| match asked.length {
        u64::MAX if counting.add("refused") < 1000 => Mood::Refuse(StatusCode::LENGTH_REQUIRED, None),
        _ => Mood::Fair,
    });
    let moody = moody.await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    ensure!(refused.get("refused") == 3, "it did not try, or went on trying: {refused:?}");
    bed.is_right(&other.host).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_that_cannot_be_read_back_as_pushed_is_not_tagged() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("damage").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let moody = Moody::start(&other.host, |asked| match step(asked) {
        "read" => Mood::Damaging,
        _ => Mood::Fair,
    });
    let moody = moody.await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(!output.status.success(), "a damaged image was taken for the source");
    ensure!(said(&output).contains("nothing was tagged"), "it does not say so:\n{}", said(&output));
    ensure!(!has_tag(&other.host).await?, "a damaged image has its tag");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn proxies_are_used_as_the_environment_says_and_never_for_this_machine() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let bed = Bed::new("proxy").await?;
    let authority = Authority::make(&bed.scratch.dir("authority")?)?;
    let front = Front::start(&bed.registry.host, &authority).await?;
    let far = "registry.shoal.test";
    let docker = bed.scratch.dir("docker")?;
    std::fs::write(docker.join("config.json"), front.docker_config().replace(&front.host, far))?;
    let proxy = Proxy::start(&front.host)?;
    let convert = |from: &str| -> Result<Command> {
        let mut command = bed.convert(from, from)?;
        command.env("HTTPS_PROXY", format!("http://{}", proxy.host)).env("SSL_CERT_FILE", authority.ca());
        command.env("DOCKER_CONFIG", &docker).env_remove("NO_PROXY").env_remove("no_proxy");
        Ok(command)
    };
    let output = ended(&mut convert(far)?).await?;
    ensure!(output.status.success(), "the conversion through the proxy failed:\n{}", said(&output));
    ensure!(proxy.asked().iter().all(|asked| asked == &format!("{far}:443")), "asked for {:?}", proxy.asked());

    let before = proxy.asked().len();
    ensure!(before > 0, "the proxy was not asked");
    let output = ended(convert(far)?.env("NO_PROXY", "shoal.test")).await?;
    ensure!(!output.status.success(), "NO_PROXY was not honoured");
    ensure!(said(&output).contains(far), "the host is not named:\n{}", said(&output));
    std::fs::write(docker.join("config.json"), front.docker_config())?;
    let output = ended(&mut convert(&front.host)?).await?;
    ensure!(output.status.success(), "the conversion on this machine failed:\n{}", said(&output));
    ensure!(proxy.asked().len() == before, "the proxy was asked for {:?}", &proxy.asked()[before..]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_are_not_smaller_than_the_registrys_minimum() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("minimum").await?;
    let tally = Tally::default();
    let counting = tally.clone();
    let moody = Moody::start(&bed.registry.host, move |asked| {
        if asked.length == 2 << 20 {
            counting.add("minimum");
        }
        match step(asked) {
            "open" => Mood::Adding("oci-chunk-min-length", "2097152"),
            "send" if asked.length > 2 << 20 => Mood::Refuse(StatusCode::PAYLOAD_TOO_LARGE, None),
            _ => Mood::Fair,
        }
    });
    let moody = moody.await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    // Without the header they would have 1 MiB.
    ensure!(tally.get("minimum") >= 5, "12 MB were not sent in parts of 2 MiB: {tally:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn verification_reports_its_cost_and_no_verify_reads_nothing_back() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("unverified").await?;
    let tally = Tally::default();
    let counting = tally.clone();
    let moody = Moody::start(&bed.registry.host, move |asked| {
        counting.add(step(asked));
        Mood::Fair
    });
    let moody = moody.await?;
    let output = ended(bed.convert(&bed.registry.host, &moody.host)?.arg("--no-verify")).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    ensure!(tally.get("read") == 0, "blobs were read back: {tally:?}");
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    ensure!(output.status.success(), "the conversion failed:\n{}", said(&output));
    ensure!(tally.get("read") >= 3, "not every layer was read back: {tally:?}");
    ensure!(said(&output).contains("cpu_seconds="), "the cost is not reported:\n{}", said(&output));
    Ok(())
}

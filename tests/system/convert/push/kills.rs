//! Kills the converter at every step of a push, and at random times.
//!
//! `SHOAL_SEED` sets the seed, which is printed, and `SHOAL_ROUNDS` the number of kills.
#![expect(clippy::print_stdout, reason = "prints the kill times")]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use axum::http::StatusCode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::wait;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::met;
use nydus_tests::process::bin;
use nydus_tests::process::kill_times::{KillTimes, rounds};
use nydus_tests::registry::Registry;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use serde_json::Value;

use super::{Counter, Fixture, NEEDS, has_tag, run_to_end, stderr, step};

/// Where the converter is killed: at the n-th request (from 0) of a kind.
const KILL_POINTS: [(&str, usize); 7] = [
    ("ask", 0),
    ("open", 1),
    ("send", 0),
    ("close", 0),
    ("close", 2),
    ("read", 1),
    ("manifest", 0),
];

#[tokio::test(flavor = "multi_thread")]
async fn kill_at_each_step_is_recoverable() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("kill").await?;
    std::fs::create_dir(fixture.work())?;
    for (at, number) in KILL_POINTS {
        // The target is empty, so blobs are uploaded while they are built.
        let other = Registry::start(&fixture.scratch.dir(&format!("{at}-{number}"))?)?;
        let counter = Counter::default();
        let victim = Arc::new(Mutex::new(None));
        let script = {
            let counter = counter.clone();
            let victim = Arc::clone(&victim);
            move |request: &RequestInfo<'_>| {
                let step = step(request);
                if counter.add(step) == number
                    && step == at
                    && let Some(pid) = *victim.lock().expect("the lock is not poisoned")
                {
                    kill(pid, Signal::SIGKILL).expect("nydusify is waiting for this response");
                    return Action::Refuse(StatusCode::BAD_GATEWAY, None);
                }
                Action::Forward
            }
        };
        let scripted = ScriptedRegistry::start(&other.host, script).await?;
        let mut command = fixture.convert(&fixture.registry.host, &scripted.host)?;
        let output_json = fixture.scratch.path().join("output.json");
        command
            .arg("--output-json")
            .arg(&output_json)
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let status = {
            let mut held = victim.lock().expect("the lock is not poisoned");
            let child = command.spawn()?;
            *held = Some(Pid::from_raw(i32::try_from(child.id())?));
            child
        };
        let status = tokio::task::spawn_blocking(move || {
            let mut child = status;
            child.wait()
        })
        .await??;
        ensure!(
            status.code().is_none(),
            "it was not killed at {at} {number}: {status}, {counter:?}"
        );
        ensure!(!has_tag(&other.host).await?, "killed at {at} {number}, it left a tag");
        let left: Vec<_> = std::fs::read_dir(fixture.work())?
            .flatten()
            .map(|entry| entry.file_name())
            .collect();
        // The marker records that the target may have blobs but no tag.
        let [note] = &left[..] else {
            bail!("killed at {at} {number}, it left {left:?} in the work directory");
        };
        ensure!(
            note.to_string_lossy().starts_with("unfinished-"),
            "killed at {at} {number}, it left {note:?}"
        );
        ensure!(!output_json.exists(), "killed at {at} {number}, it left a report");

        *victim.lock().expect("the lock is not poisoned") = None;
        let before = ["send", "close"].map(|step| counter.get(step));
        let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
        ensure!(
            output.status.success(),
            "the conversion after {at} {number} failed:\n{}",
            stderr(&output)
        );
        let left = std::fs::read_dir(fixture.work())?.count();
        ensure!(
            left == 0,
            "the conversion after {at} {number} left {left} files in the work directory"
        );
        if at == "manifest" {
            // All blobs had been uploaded.
            ensure!(
                ["send", "close"].map(|step| counter.get(step)) == before,
                "blobs were uploaded again: {counter:?}"
            );
            fixture.verify(&other.host).await?;
        }
    }
    Ok(())
}

#[derive(Debug)]
enum Target<'t> {
    Repository { host: &'t str, name: String },
    Archive(PathBuf),
}

impl Target<'_> {
    /// Returns the layers of the image under its final name, if it exists, after verifying them.
    async fn layers(&self, scratch: &Path) -> Result<Option<Value>> {
        let manifest = match self {
            Self::Repository { host, name } => {
                let client = image::client(host)?;
                if client.has_manifest(name, "nydus").await?.is_none() {
                    return Ok(None);
                }
                let dir = scratch.join(name);
                let found = Converted::pull(&client, name, "nydus", &dir).await;
                std::fs::remove_dir_all(&dir)?;
                found?.manifest
            }
            Self::Archive(path) => {
                if !path.exists() {
                    return Ok(None);
                }
                let dir = path.with_extension("unpacked");
                tar::Archive::new(std::fs::File::open(path)?).unpack(&dir)?;
                let read = |path: PathBuf| -> Result<Value> { Ok(serde_json::from_slice(&std::fs::read(path)?)?) };
                let blob = |descriptor: &Value| {
                    dir.join("blobs")
                        .join(descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
                };
                let manifest = read(blob(&read(dir.join("index.json"))?["manifests"][0]))?;
                for layer in manifest["layers"].as_array().into_iter().flatten() {
                    let digest = format!(
                        "sha256:{}",
                        nydus_rafs::Algorithm::Sha256.digest(&std::fs::read(blob(layer))?)
                    );
                    ensure!(layer["digest"] == digest.as_str(), "digest mismatch for {layer}");
                }
                std::fs::remove_dir_all(&dir)?;
                manifest
            }
        };
        Ok(Some(manifest["layers"].clone()))
    }
}

impl Fixture {
    /// Returns a command that converts the image at `source` to `target`.
    fn convert_into(&self, source: &str, target: &Target<'_>) -> Result<Command> {
        let mut command = Command::new(bin("nydusify")?);
        command.args(["convert", "--source", &format!("{source}/source:oci")]);
        match target {
            Target::Repository { host, name } => command.args(["--target", &format!("{host}/{name}:nydus")]),
            Target::Archive(path) => command
                .arg("--target")
                .arg("example.org/target:nydus")
                .arg("--target-archive")
                .arg(path),
        };
        command
            .arg("--work-dir")
            .arg(self.work())
            .env_remove("DOCKER_CONFIG")
            .env("HOME", self.scratch.path());
        command.stdin(Stdio::null());
        Ok(command)
    }
}

/// Runs a command and kills it after `moment`, unless it has exited.
async fn killed_after(moment: Duration, mut command: Command) -> Result<ExitStatus> {
    let mut child = command.stderr(Stdio::null()).spawn()?;
    let started = Instant::now();
    let is_due = || anyhow::Ok(started.elapsed() >= moment || child.try_wait()?.is_some());
    tokio::task::block_in_place(|| wait::promptly("the moment of the kill", is_due))?;
    child.kill().context("killing nydusify")?;
    Ok(child.wait()?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: takes a minute or more"]
async fn random_kill_leaves_no_partial_image() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("random").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    // Make pulling and pushing take about as long as converting.
    let speed = LinkSpeed {
        bits_per_second: 150_000_000,
        round_trip: Duration::from_millis(5),
    };
    let from = ThrottlingProxy::open(&fixture.registry.host, speed)?;
    let to = ThrottlingProxy::open(&other.host, speed)?;
    let archives = fixture.scratch.dir("archives")?;
    let target = |number: usize| match number % 3 {
        2 => Target::Archive(archives.join(format!("{number}.tar"))),
        _ => Target::Repository {
            host: &to.host,
            name: format!("target-{number}"),
        },
    };
    let mut wanted = None;
    let mut whole = [Duration::ZERO; 3];
    for kind in [1, 2] {
        let quiet = target(kind);
        let started = Instant::now();
        let output = run_to_end(&mut fixture.convert_into(&from.host, &quiet)?).await?;
        ensure!(
            output.status.success(),
            "without a kill it failed:\n{}",
            stderr(&output)
        );
        whole[kind] = started.elapsed();
        let layers = quiet
            .layers(fixture.scratch.path())
            .await?
            .context("without a kill the image is missing")?;
        ensure!(
            *wanted.get_or_insert_with(|| layers.clone()) == layers,
            "an archive holds another image"
        );
    }
    whole[0] = whole[1];

    let mut kill_times = KillTimes::from_env()?;
    let mut kills = 0;
    for number in 3..3 + rounds(10)? {
        let target = target(number);
        let moment = kill_times.within(whole[number % 3]);
        let report = fixture.scratch.path().join(format!("{number}.json"));
        let mut command = fixture.convert_into(&from.host, &target)?;
        command.arg("--output-json").arg(&report);
        let status = killed_after(moment, command).await?;
        kills += usize::from(status.code().is_none());
        println!(
            "killed after {moment:.2?} of {:.2?}, target {target:?}: {status}",
            whole[number % 3]
        );
        // After a late kill the image may exist, and must then be complete.
        let found = target
            .layers(fixture.scratch.path())
            .await
            .with_context(|| format!("killed after {moment:?}"))?;
        ensure!(
            found.is_none() || found == wanted,
            "killed after {moment:?}, it left {found:?}"
        );
        // After an early kill the work directory does not exist.
        if fixture.work().exists() {
            let names = std::fs::read_dir(fixture.work())?
                .flatten()
                .map(|entry| entry.file_name());
            let left: Vec<_> = names
                .filter(|name| !name.to_string_lossy().starts_with("unfinished-"))
                .collect();
            ensure!(
                left.is_empty(),
                "killed after {moment:?}, it left {left:?} in the work directory"
            );
        }
        if report.exists() {
            ensure!(
                found.is_some(),
                "killed after {moment:?}, it left a report of an image that is not there"
            );
            serde_json::from_slice::<Value>(&std::fs::read(&report)?).context("the report is truncated")?;
        }
        let output = run_to_end(&mut fixture.convert_into(&fixture.registry.host, &target)?).await?;
        ensure!(
            output.status.success(),
            "killed after {moment:?}, the next run failed:\n{}",
            stderr(&output)
        );
        let found = target.layers(fixture.scratch.path()).await?;
        ensure!(
            found == wanted,
            "killed after {moment:?}, the next run built another image: {found:?}"
        );
    }
    ensure!(kills > 0, "it was never killed");
    Ok(())
}

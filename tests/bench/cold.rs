//! Cold start of a program on nydusd alone, over the link: the I/O share of a container start. `OTHER_NYDUSD` is
//! measured in alternation.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{self, bin, run as run_command};
use nydusd_api::Client;
use serde_json::json;

use crate::fixture::{Fixture, Workload};
use crate::series::Series;

/// One nydusd and its results.
struct Alternative {
    name: &'static str,
    program: PathBuf,
    first: Series,
    second: Series,
    /// Remounted with a full cache.
    cached: Series,
    /// With an empty cache and the profile of one start.
    learned: Series,
    learned_megabytes: Series,
    megabytes: Series,
    requests: Series,
    cpu: Series,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let client = image::client(&fixture.registry.host)?;
    let image = Converted::pull(&client, "image", "nydus", &fixture.dir("cold-image")?).await?;
    for (number, workload) in fixture.workloads.iter().enumerate() {
        let mut alternatives = vec![Alternative::new("Shoal", bin("nydusd")?)];
        if let Ok(other) = std::env::var("OTHER_NYDUSD") {
            alternatives.push(Alternative::new("OTHER_NYDUSD", other.into()));
        }
        let mut waited = serde_json::Value::Null;
        for round in 0..fixture.rounds {
            for (which, alternative) in alternatives.iter_mut().enumerate() {
                let dir = fixture.dir(&format!("cold-{number}-{round}-{which}"))?;
                let report = alternative.start(fixture, workload, &image.bootstrap, &dir).await?;
                if which == 0 {
                    waited = report;
                }
            }
        }
        println!("\n## `{}` on nydusd alone, over 200 Mbit/s and 20 ms\n", workload.name);
        println!(
            "| | first, seconds | again | cached | learned | MB | requests | learned: MB | nydusd's CPU seconds |"
        );
        println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
        for Alternative {
            name,
            first,
            second,
            cached,
            learned,
            megabytes,
            learned_megabytes,
            requests,
            cpu,
            ..
        } in &alternatives
        {
            println!(
                "| {name} | {first} | {second} | {cached} | {learned} | {megabytes} | {requests} | {learned_megabytes} | {cpu} |"
            );
        }
        println!("\nWait times of reads in the last round, milliseconds: {waited}");
    }
    Ok(())
}

impl Alternative {
    fn new(name: &'static str, program: PathBuf) -> Self {
        let [
            first,
            second,
            cached,
            learned,
            megabytes,
            learned_megabytes,
            requests,
            cpu,
        ] = std::array::from_fn(|_| Series::default());
        Self {
            name,
            program,
            first,
            second,
            cached,
            learned,
            megabytes,
            learned_megabytes,
            requests,
            cpu,
        }
    }

    /// Mounts with an empty cache and runs the command twice. Returns the wait times of reads, if this nydusd has
    /// traces.
    async fn start(
        &mut self,
        fixture: &Fixture,
        workload: &Workload,
        bootstrap: &Path,
        dir: &Path,
    ) -> Result<serde_json::Value> {
        let mut config = json!({
            "device": {
                "backend": {"type": "registry", "config": {"scheme": "http", "host": fixture.throttle.host, "repo": "image"}},
                "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
            },
            "mode": "direct", "digest_validate": false, "enable_xattr": true,
            "fs_prefetch": {"enable": true, "threads_count": 8, "merging_size": 1_048_576, "prefetch_all": false},
        });
        std::fs::create_dir_all(dir.join("cache"))?;
        let before = fixture.throttle.traffic();
        let mut mounted = Mounted::launch(Command::new(&self.program), bootstrap, &config, dir)?;
        let api = Client::new(&mounted.socket);
        let records = api.record_trace(true).await.is_ok();
        self.first.push(time_workload(&mounted.path, workload)?);
        let mut trace = if records {
            api.trace().await?
        } else {
            serde_json::Value::Null
        };
        if let Some(path) = std::env::var_os("TRACE").filter(|_| records) {
            std::fs::write(path, trace.to_string())?;
        }
        let waited = trace["otherData"].take();
        // Include readahead that continues after the command has exited.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let traffic = fixture.throttle.traffic() - before;
        self.megabytes.push(traffic.bytes as f64 / 1e6);
        self.requests.push(traffic.requests as f64);
        self.cpu.push(process::cpu_seconds(mounted.process.pid())?);
        self.second.push(time_workload(&mounted.path, workload)?);
        if records {
            let profiles = dir.join("cache/profiles");
            let again = dir.join("learned");
            let learned = || nydus_tests::node::cache::has_profile(&profiles);
            mounted.process.wait_until(learned)?;
            drop(mounted);
            config["device"]["cache"]["config"]["work_dir"] = json!(again.join("cache"));
            std::fs::create_dir_all(again.join("cache"))?;
            std::fs::rename(profiles, again.join("cache/profiles"))?;
            let before = fixture.throttle.traffic();
            let mounted = Mounted::launch(Command::new(&self.program), bootstrap, &config, &again)?;
            let api = Client::new(&mounted.socket);
            api.record_trace(true).await?;
            self.learned.push(time_workload(&mounted.path, workload)?);
            let trace = api.trace().await?;
            if let Some(path) = std::env::var_os("TRACE") {
                std::fs::write(path, trace.to_string())?;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
            self.learned_megabytes
                .push((fixture.throttle.traffic() - before).bytes as f64 / 1e6);
            drop(mounted);
            let mounted = Mounted::launch(Command::new(&self.program), bootstrap, &config, &again)?;
            self.cached.push(time_workload(&mounted.path, workload)?);
        }
        Ok(waited)
    }
}

/// Runs the command in an overlay of the mount, as a container would; returns its seconds.
pub(crate) fn time_workload(root: &Path, workload: &Workload) -> Result<f64> {
    let script = "set -e; lower=$(realpath \"$0\"); mount -t tmpfs none /mnt; cd /mnt; mkdir upper work root
        mount -t overlay -o \"lowerdir=$lower,upperdir=upper,workdir=work\" none root; mkdir -p root/dev root/proc
        mount --rbind /dev root/dev; mount -t proc proc root/proc; exec chroot root \"$@\"";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", script])
        .arg(root)
        .args(&workload.command);
    let begin = Instant::now();
    run_command(&mut command).with_context(|| format!("running `{}`", workload.name))?;
    Ok(begin.elapsed().as_secs_f64())
}

//! Models, artifacts and puts as directories: `nydusctl` and containerd against real mirrors with default settings, and
//! mock origins.

mod busy_disk;
mod get;
mod handoff;
mod images;
mod life_cycle;
mod outage;
mod put;
mod restart;
mod roles;
mod selection;
mod status;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::sources::answer::Answer;
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::files::Files;
use nydus_test_support::sources::hub::Hub;
use nydus_test_support::sources::server::Fault;
use nydus_test_support::stores::roles::isolate;
use nydus_tests::image::tree;
use nydus_tests::needs::Need;
use nydus_tests::node::{SwarmSettings, start_mirror};
use nydus_tests::process::{bin, kill_all_below, run};
use nydus_tests::scratch::Scratch;
use serde_json::Value;

const MIB: u64 = 1 << 20;
const MOUNTS: &[Need] = &[Need::Root, Need::Fuse];

type Tree = Vec<(String, Content)>;

/// The origins and the directory of a cluster.
struct Site {
    hub: Hub,
    files: Files,
    seeds: Vec<String>,
    /// For the programs of the members that join from now on.
    environment: Vec<(String, String)>,
    /// The hub's `offline`, if it is set.
    offline: &'static str,
    scratch: Scratch,
}

/// A mirror.
struct Member {
    mirror: Mirror,
    dir: PathBuf,
    host: String,
    environment: Vec<(String, String)>,
}

impl Site {
    fn new(purpose: &str) -> Result<Self> {
        let ip = Ipv4Addr::LOCALHOST.into();
        Ok(Self {
            hub: Hub::start(ip)?,
            files: Files::start(ip)?,
            seeds: Vec::new(),
            environment: Vec::new(),
            offline: "",
            scratch: Scratch::new(purpose)?,
        })
    }

    /// The same with branches that keep their commits in an outage.
    fn with_offline(purpose: &str) -> Result<Self> {
        let mut site = Self::new(purpose)?;
        site.offline = "offline = '1h'";
        Ok(site)
    }

    /// Starts a cluster with a node for each text, which precedes the sources in its configuration.
    fn cluster<const N: usize>(&mut self, settings: [&str; N]) -> Result<[Member; N]> {
        let members = settings
            .iter()
            .map(|settings| self.join(settings))
            .collect::<Result<Vec<_>>>()?;
        members.iter().try_for_each(|member| member.await_members(N))?;
        members.try_into().ok().context("as many members as settings")
    }

    fn join(&mut self, settings: &str) -> Result<Member> {
        let dir = self.scratch.dir(&format!("n{}", self.seeds.len()))?;
        let swarm = SwarmSettings::new(self.scratch.path(), &self.seeds)?;
        let config = Config::stable_ports()?
            .text(settings)
            .source("hub", "huggingface", &self.hub.server.url())
            .text(r#"weights = ["*.safetensors"]"#)
            .text(self.offline)
            .source("data", "files", &format!("{}/public/", self.files.server.url()))
            .text(&swarm.section());
        self.seeds.push(swarm.listen);
        let mirror = start_mirror(&dir, config, &self.environment)?;
        let member = Member {
            host: mirror.listen.clone(),
            environment: self.environment.clone(),
            mirror,
            dir,
        };
        member.await_members(1)?;
        Ok(member)
    }

    fn set(&self, fault: Option<Fault>) {
        [&self.hub.server, &self.hub.cdn, &self.files.server]
            .iter()
            .for_each(|server| server.state().fault = fault);
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        kill_all_below(self.scratch.path());
    }
}

impl Member {
    fn metric(&self, name: &str) -> u64 {
        self.mirror.metric(name).expect("the mirror answers")
    }

    /// Waits for at least `count` members: a killed one still counts for a while.
    fn await_members(&self, count: usize) -> Result<()> {
        self.until(|member| member.metric("nydus_p2p_swarm_members") >= count as u64)
    }

    fn restart(&mut self) -> Result<()> {
        self.mirror.restart()?;
        self.await_members(1)
    }

    /// Returns `nydusctl` for this node, in its directory.
    fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new(bin("nydusctl")?);
        isolate(&mut command)
            .current_dir(&self.dir)
            .args(words)
            .envs(self.environment.iter().cloned())
            .env_remove("HF_TOKEN")
            .env("DOCKER_CONFIG", &self.dir);
        match words[0] {
            "umount" => command.args(["--work-dir", "mounts"]),
            "mount" => command.args(["--work-dir", "mounts", "--mirror-dir", "p2p"]),
            "cache" => command.args(["--root", "stack/snap", "--work-dir", "mounts", "--mirror-dir", "p2p"]),
            _ => command.args(["--mirror-dir", "p2p"]),
        };
        Ok(command)
    }

    fn run(&self, words: &[&str]) -> Result<String> {
        Ok(run(&mut self.command(words)?)?.trim().to_owned())
    }

    fn json(&self, words: &[&str]) -> Result<Value> {
        Ok(serde_json::from_str(&run(self.command(words)?.arg("--raw"))?)?)
    }

    /// Runs a command that must succeed, and returns its error output.
    fn warnings(&self, words: &[&str]) -> Result<String> {
        let output = self.command(words)?.output()?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "{words:?}: {said}");
        Ok(said)
    }

    /// Runs a command that must fail with `expected` in its message.
    fn refuses(&self, words: &[&str], expected: &str) -> Result<()> {
        let output = self.command(words)?.output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            matches!(output.status.code(), Some(1 | 2)) && said.contains(expected),
            "{words:?}: {}: {said}",
            output.status
        );
        Ok(())
    }

    fn get(&self, path: &str, headers: &[&str]) -> Result<Answer> {
        self.mirror.get(path, headers)
    }

    /// Returns the names in a directory below its own.
    fn entries(&self, dir: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.join(dir)).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    }

    #[track_caller]
    fn until(&self, reached: impl Fn(&Self) -> bool) -> Result<()> {
        self.mirror
            .until(&format!("the condition at {}", std::panic::Location::caller()), || {
                reached(self)
            })
    }
}

/// Returns the files of a model; the first are its weights.
fn model(seed: u64, weights: u64) -> Tree {
    let files = [
        ("model.safetensors", Content::noise(seed, weights)),
        ("config.json", Content::of(format!(r#"{{"vocab_size": {seed}}}"#))),
        ("notes/a b+ü..txt", Content::noise(seed, 3000)),
        ("notes/copy", Content::noise(seed, 3000)),
        ("notes/empty", Content::of("")),
    ];
    files.map(|(path, content)| (path.to_owned(), content)).into()
}

fn write(dir: &Path, files: &[(String, Content)]) -> Result<()> {
    for (path, content) in files {
        std::fs::create_dir_all(dir.join(path).parent().context("a parent")?)?;
        std::fs::write(dir.join(path), content.bytes())?;
    }
    Ok(())
}

/// Fails unless `dir` has these files and no others.
fn ensure_tree(dir: &Path, files: &[(String, Content)]) -> Result<()> {
    let name = |path: &Path| {
        path.to_string_lossy()
            .trim_start_matches("./")
            .trim_start_matches('/')
            .to_owned()
    };
    let table = tree::read(dir).with_context(|| format!("reading {}", dir.display()))?;
    let found: BTreeMap<_, _> = table
        .iter()
        .filter_map(|(path, record)| Some((name(path), record.content?.to_string())))
        .collect();
    let wanted: BTreeMap<_, _> = files
        .iter()
        .map(|(path, content)| (path.clone(), content.sha256()))
        .collect();
    ensure!(found == wanted, "{} has {found:?}, not {wanted:?}", dir.display());
    Ok(())
}

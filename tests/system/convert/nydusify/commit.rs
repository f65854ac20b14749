//! `nydusify commit`.

use std::process::Command;

use anyhow::{Result, ensure};
use nydus_tests::image::smoke;
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{bin, run};

use super::{Fixture, fails_with, logged};

const CHANGE: &str = "set -e; cd /; B=/bin/busybox; echo new > new; $B ln new twin; $B chown 7:8 new; $B rm etc/passwd; \
    echo more >> etc/replaced; $B rm -r data/small; $B mkdir data/small; echo only > data/small/only; $B ln -s new link; \
    $B mkfifo pipe; $B chmod 600 data/random; echo secret > tmp/secret; echo kept > opaque/kept; echo lost > other/lost";

const CHANGED: &str = "set -e; cd /; test \"$(stat -c '%u:%g %h' twin)\" = '7:8 2'; test \"$(cat link)\" = new; test -p pipe; \
    test ! -e etc/passwd; test \"$(echo $(cat etc/replaced))\" = 'third more'; test \"$(ls data/small)\" = only; \
    test $(stat -c %a data/random) = 600; test ! -e tmp/secret; test \"$(ls opaque)\" = kept; test ! -e other/lost; \
    sha256sum data/random";

/// A container that sleeps.
struct Sleeper<'s> {
    stack: &'s Stack,
    id: String,
}

impl<'s> Sleeper<'s> {
    async fn start(stack: &'s Stack, image: &str, name: &str, options: &[String]) -> Result<Self> {
        stack.cri().await?.pull(image).await?;
        let id = format!("commit-{}-{name}-container", std::process::id());
        let mut command = stack.ctr();
        command
            .args(["run", "-d", "--null-io", "--snapshotter", "nydus"])
            .args(options);
        run(command.args([image, &id, "/bin/sleep", "1000"]))?;
        Ok(Self { stack, id })
    }

    /// Runs a script, which fails if the container is paused.
    fn sh(&self, script: &str) -> Result<String> {
        run(self
            .stack
            .ctr()
            .args(["tasks", "exec", "--exec-id", "sh", &self.id, "/bin/sh", "-c", script]))
    }

    fn commit(&self, id: &str, target: &str, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(bin("nydusify")?);
        command
            .args(["commit", "-n", "k8s.io", "--container", id, "--target", target])
            .args(arguments);
        command.arg("--containerd-address").arg(&self.stack.containerd.socket);
        logged(command.arg("--work-dir").arg(self.stack.dir.join("work")))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn committed_changes_run_on_another_node() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("commit").await?;
    let name = |name: &str| format!("{}/{name}:nydus", fixture.registry.host);
    fixture.convert("base", &[])?;
    let one = Stack::start(&fixture.scratch.dir("one")?, &fixture.registry.host, "nydus", None)?;
    let two = Stack::start(&fixture.scratch.dir("two")?, &fixture.registry.host, "nydus", None)?;
    let mut mounts = Vec::new();
    for at in ["opaque", "other"] {
        mounts.push(format!(
            "--mount=type=bind,src={},dst=/{at},options=rbind:rw",
            fixture.scratch.dir(at)?.display()
        ));
    }
    let first = Sleeper::start(&one, &name("base"), "first", &mounts).await?;
    first.sh(CHANGE)?;
    // The tag moves on, and the commit still builds on what the container runs.
    fixture.convert("base", &["--fs-version", "5"])?;
    fails_with(
        first.commit(&first.id, &name("once"), &["--with-path", "/absent"]),
        &["--with-path /absent"],
    )?;
    fails_with(first.commit("absent", &name("once"), &[]), &["no container absent"])?;
    first.sh("true")?;
    let short = first.id.trim_end_matches("-container");
    let log = first.commit(
        short,
        &name("once"),
        &["--with-path", "/opaque", "--with-path", "!/tmp", "--with-path=!/t*"],
    )?;
    ensure!(
        log.contains("'!/t*' leaves nothing out") && !log.contains("'!/tmp'"),
        "{log}"
    );
    ensure!(
        log.contains("container paused") && log.contains("pushed image verified"),
        "{log}"
    );
    first.sh("true")?;
    let config = format!("-config={}", serde_json::json!({"dir": fixture.scratch.dir("store")?}));
    let paths = ["--with-path", "/opaque", "--with-path", "!/tmp"];
    first.commit(
        short,
        &name("stored"),
        &[&paths[..], &["--backend-type=localfs", &format!("--backend{config}")]].concat(),
    )?;
    let store = ["--target-backend-type=localfs", &format!("--target-backend{config}")];
    fixture.nydusify("check", "once:nydus", "stored:nydus", &store)?;

    let second = Sleeper::start(&two, &name("once"), "second", &[]).await?;
    let random = nydus_rafs::Algorithm::Sha256.digest(&smoke::random());
    second.sh(&format!("{CHANGED} | /bin/busybox grep {random}"))?;

    // A stopped container, whose image is a commit.
    second.sh("/bin/busybox rm /new; echo again > /again")?;
    run(two.ctr().args(["tasks", "delete", "--force", &second.id]))?;
    fails_with(
        second.commit(&second.id, &name("twice"), &["--maximum-times", "1"]),
        &["--maximum-times"],
    )?;
    fails_with(
        second.commit(&second.id, &name("twice"), &["--with-path", "/data"]),
        &["needs a running container"],
    )?;
    second.commit(&second.id, &name("twice"), &[])?;
    let third = Sleeper::start(&one, &name("twice"), "third", &[]).await?;
    third.sh("test ! -e /new && test \"$(cat /twin /again)\" = 'new\nagain'")?;

    // The node's name now means another image.
    one.cri().await?.pull(&name("base")).await?;
    fails_with(first.commit(&first.id, &name("wrong"), &[]), &["no longer the image"])
}

#[tokio::test(flavor = "multi_thread")]
async fn container_of_plain_image_is_converted() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("commit-plain").await?;
    let stack = Stack::start(&fixture.scratch.dir("node")?, &fixture.registry.host, "nydus", None)?;
    let plain = Sleeper::start(&stack, &format!("{}/app:1", fixture.registry.host), "plain", &[]).await?;
    plain.sh("echo new > /new")?;
    let target = format!("{}/lazy:nydus", fixture.registry.host);
    plain.commit(&plain.id, &target, &[])?;
    fixture.pulled("lazy").await?;
    Sleeper::start(&stack, &target, "lazy", &[])
        .await?
        .sh(&format!("test -s /new && {}", smoke::CHECK))
        .map(drop)
}

//! The systemd units on a machine in namespaces, through restarts and a reboot.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::image::{self, debian, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::machine::{Machine, Network};
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A container that saves its state for four seconds after SIGTERM, and reads its image meanwhile.
const SAVER: &str =
    "save() { for i in 0 1 2 3 4 5 6 7; do sum > /saved.$i; sleep 0.5; done; echo saved > /done; exit 0; }
sum() { find /data /bin -type f -exec sha256sum {} + | sort; }
trap save TERM; sum > /before; echo ready > /ready; while :; do sleep 0.1; done";

const INSTALLED: [&str; 4] = ["containerd-nydus-grpc", "nydus-overlayfs", "nydusd", "nydus-p2p"];

/// Returns a shutdown hook that lists the remaining processes. It unmounts first, because systemd leaves that to the
/// host when it runs in a container.
fn shutdown_hook(into: &Path) -> String {
    format!(
        "#!/bin/bash\nfor try in $(seq 50); do\n  tac /proc/self/mountinfo | cut -d' ' -f5 | while read -r point; do\n    \
         case $point in /|/proc*|/sys*|/dev*) ;; *) umount \"$point\" ;; esac\n  done\n  \
         pgrep 'nydus|containerd' || break\n  sleep 0.1\ndone\nps -e -o args= > {}\n",
        into.display()
    )
}

/// Copies programs, units and samples into the machine, so that they are present at each boot.
fn install(files: &Path, registry: &str) -> Result<()> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let programs = files.join("usr/local/bin");
    let units = files.join("etc/systemd/system");
    let own = files.join("etc/nydus");
    let containerd = files.join("etc/containerd");
    for dir in [&programs, &units, &own, &containerd, &files.join("etc/tmpfiles.d")] {
        std::fs::create_dir_all(dir)?;
    }
    for name in INSTALLED {
        std::fs::copy(bin(name)?, programs.join(name))?;
    }
    let read = |path: &str| std::fs::read_to_string(top.join(path)).with_context(|| path.to_owned());
    std::fs::write(files.join("etc/tmpfiles.d/nydus.conf"), read("systemd/nydus.conf")?)?;
    // A container may raise neither.
    let allowed = |line: &&str| !line.starts_with("Limit") && !line.starts_with("OOMScoreAdjust");
    let unit = |name: &str, text: &str| {
        std::fs::write(
            units.join(name),
            text.lines().filter(allowed).collect::<Vec<_>>().join("\n"),
        )
    };
    for name in [
        "nydus-snapshotter.service",
        "nydus-snapshotter.socket",
        "nydus-p2p.service",
        "nydus.slice",
    ] {
        unit(name, &read(&format!("systemd/{name}"))?)?;
    }
    unit(
        "containerd.service",
        "[Service]\nType=notify\nExecStart=containerd\nDelegate=yes\nKillMode=process\nRestart=always\n",
    )?;
    // Equivalent to `systemctl enable` of these units only.
    unit(
        "machine.target",
        "[Unit]\nRequires=basic.target\nAfter=basic.target containerd.service\nConflicts=shutdown.target\n\
         Wants=containerd.service nydus-p2p.service nydus-snapshotter.service nydus-snapshotter.socket\n",
    )?;

    std::fs::write(own.join("config.toml"), read("config/config.toml")?)?;
    let mut template: serde_json::Value = serde_json::from_str(&read("config/nydusd-config.json")?)?;
    let backend = &mut template["device"]["backend"]["config"];
    backend["scheme"] = json!("http");
    backend["mirrors"][0]
        .as_object_mut()
        .context("a mirror is a table")?
        .remove("headers");
    std::fs::write(own.join("config.json"), template.to_string())?;
    let mirror = read("config/nydus-p2p.toml")?;
    std::fs::write(
        own.join("nydus-p2p.toml"),
        format!("{mirror}\n[[registry]]\nname = \"{registry}\"\nurl = \"http://{registry}\"\n"),
    )?;
    // Settings for pods inside a container.
    let pods = format!(
        "[plugins.\"io.containerd.grpc.v1.cri\"]\n  sandbox_image = \"{registry}/pause:1\"\n  disable_apparmor = true\n  \
         restrict_oom_score_adj = true\n"
    );
    std::fs::write(
        containerd.join("config.toml"),
        format!("{}\n{pods}", read("config/containerd.toml")?),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: boots a machine twice"]
async fn containers_survive_restarts_and_save_on_reboot() -> Result<()> {
    if !met(CONTAINERD)
        || !met(&[
            Need::Program("systemctl"),
            Need::Program("nsenter"),
            Need::Program("pgrep"),
        ])
    {
        return Ok(());
    }
    let scratch = Scratch::new("machine")?;
    let mut registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let pause = debian::pause(&scratch.dir("pause")?)?;
    image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
    image::push(
        &client,
        "smoke",
        "oci",
        &smoke::layers()?,
        json!({"Env": ["PATH=/bin"]}),
    )
    .await?;
    let image = format!("{}/smoke:nydus", registry.host);
    run(&mut nydusify(
        "convert",
        &format!("{}/smoke:oci", registry.host),
        &image,
        &scratch.path().join("work"),
    )?)?;

    let dir = scratch.dir("m")?;
    install(&dir.join("files"), &registry.host)?;
    // The machine's other file systems are unmounted when the hook runs.
    let left = PathBuf::from(format!("/dev/shoal-left-{}", std::process::id()));
    let hook = dir.join("files/usr/lib/systemd/system-shutdown/look");
    std::fs::create_dir_all(hook.parent().context("a file has a parent directory")?)?;
    std::fs::write(&hook, shutdown_hook(&left))?;
    std::fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;

    let machine = Machine::boot(&dir, Network::Host)?;
    let cri = machine.cri().await?;
    cri.pull(&format!("{}/pause:1", registry.host)).await?;
    cri.pull(&image).await?;
    let saver = cri.start("saver", &image, &["/bin/sh", "-c", SAVER]).await?;
    let is_ready = async || {
        cri.exec(&saver, &["/bin/cat", "/ready"], WAIT_TIMEOUT)
            .await
            .map(|ended| ended.code == 0)
    };
    wait::until_async("the container", is_ready).await?;
    for victim in ["nydusd", "containerd-nydus"] {
        machine.run(&["systemctl", "restart", "nydus-snapshotter"])?;
        machine.run(&["pkill", "-KILL", "--ns", "1", "-x", &victim[..victim.len().min(15)]])?;
        let ended = cri
            .exec(&saver, &["/bin/sha256sum", "/bin/busybox"], WAIT_TIMEOUT)
            .await?;
        ensure!(ended.code == 0, "{victim}: {ended:?}");
    }
    machine.reboot()?;

    let snapshots = dir.join("disk/containerd/io.containerd.snapshotter.v1.nydus/snapshots");
    let written = |name: &str| {
        let all = std::fs::read_dir(&snapshots)?
            .flatten()
            .map(|entry| entry.path().join("fs").join(name));
        let found = all
            .into_iter()
            .find(|path| path.exists())
            .with_context(|| format!("{name} was not written"))?;
        Ok::<_, anyhow::Error>(String::from_utf8_lossy(&std::fs::read(found)?).into_owned())
    };
    ensure!(written("done")? == "saved\n");
    let before = written("before")?;
    ensure!(before.lines().count() > 2);
    for number in 0..8 {
        ensure!(
            written(&format!("saved.{number}"))? == before,
            "the image changed while the machine was shut down"
        );
    }
    let last = std::fs::read_to_string(&left)?;
    std::fs::remove_file(&left)?;
    // Zombies have exited; systemd has just not reaped them.
    let is_left = |line: &str| line.contains("nydus") && !line.ends_with("<defunct>");
    ensure!(
        last.contains("systemd-shutdown") && !last.lines().any(is_left),
        "{last}"
    );

    // Pods start again while the registry is down.
    registry.process.crash()?;
    let machine = Machine::boot(&dir, Network::Host)?;
    let ended = machine
        .cri()
        .await?
        .run("again", &image, &["/bin/sha256sum", "/bin/busybox"])
        .await?;
    ensure!(
        ended.code == 0 && before.contains(ended.output.split_whitespace().next().context("a sum")?),
        "{ended:?}"
    );
    Ok(())
}

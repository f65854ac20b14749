//! Installation, upgrade, removal and purge of both kinds of package.

use anyhow::{Result, ensure};
use nydus_tests::node::machine::Machine;

use super::artifacts::{Format, NEXT_COMMIT, PROGRAMS, Release, deliver};
use super::page::Page;
use super::testbed::{App, ROOT, Testbed, convert, mount_on_host};

pub(super) const TRACES: &str = r"find /etc /usr/{,local/}{bin,lib,share} /var/lib /run -maxdepth 5 \( -name '*nydus*' -o -name '*shoal*' \) | sort";
const UNITS: &str = "nydus-p2p.service nydus-snapshotter.socket nydus-snapshotter.service";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds packages and boots a machine"]
async fn deb_upgrades_live_and_purges_cleanly() -> Result<()> {
    lifecycle(Format::Deb).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds packages and boots a machine"]
async fn tarball_upgrades_live_and_purges_cleanly() -> Result<()> {
    lifecycle(Format::Tarball).await
}

async fn lifecycle(format: Format) -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let (node, page) = (&testbed.nodes[0], Page::read("reference/node.md")?);
    let start = Page::read("start/host.md")?;
    let (prefix, install, remove, purge) = match format {
        Format::Deb => (
            "/usr",
            start.block("Install the package", 0)?,
            "apt-get remove -y shoal",
            page.block("Remove only the package", 0)?,
        ),
        Format::Tarball => (
            "/usr/local",
            page.block("Install the tarball", 0)?,
            "shoal-*/install.sh remove",
            page.block("Remove only the package", 1)?,
        ),
    };
    let before = node.sh(TRACES)?;

    deliver(format, Release::Current, &testbed.nodes)?;
    let printed = node.sh(install)?;
    ensure_installed(node, prefix)?;
    let step: Vec<_> = printed
        .lines()
        .filter_map(|line| line.strip_prefix("    "))
        .map(str::trim_end)
        .collect();
    ensure!(!step.is_empty(), "the containerd step is not printed: {printed}");
    node.sh(&step.join("\n"))?;
    convert(node, 1)?;
    let app = App::start(node, 1).await?;
    // The warning about `cgroup.*` keys names this unit.
    node.sh("grep nydus-snapshotter.service /proc/$(pgrep -x nydusd)/cgroup")?;

    let reinstall = match format {
        Format::Deb => "dpkg -i shoal_*.deb",
        Format::Tarball => install,
    };
    resets_switches_once(node, reinstall)?;

    deliver(format, Release::Next, &testbed.nodes)?;
    refuses_old_nydusd(node, prefix, install)?;

    // A configuration error stops the upgrade before it restarts anything.
    let invocations = || node.sh(&format!("systemctl show --value -p InvocationID {UNITS}"));
    let old = invocations()?;
    let last_reload = || node.sh("systemctl show --value -p UnitsLoadTimestampMonotonic");
    let reloaded = last_reload()?;
    node.sh("echo 'misspelt = 1' >> /etc/nydus/nydus-p2p.toml")?;
    ensure_fails(node, install, "misspelt")?;
    ensure!(invocations()? == old);
    node.sh(
        "sed -i /^misspelt/d /etc/nydus/nydus-p2p.toml; echo | tee -a /etc/nydus/*; sha256sum /etc/nydus/* > edited",
    )?;

    ensure!(!node.sh(install)?.contains("One step is left"));
    node.until(&format!(
        "nydusctl -S {ROOT}/socket/shared/api.sock info | grep {NEXT_COMMIT}"
    ))?;
    let restarted: Vec<_> = invocations()?.split_whitespace().map(|id| !old.contains(id)).collect();
    ensure!(restarted == [true, false, true], "{UNITS}: {restarted:?}");
    node.sh("sha256sum -c edited")?;

    // systemd is reloaded only for a changed unit or drop-in, because that can take the GPUs from containers.
    ensure!(last_reload()? == reloaded, "an upgrade with equal units has reloaded");
    for (file, unit) in [
        ("nydus-p2p.service", "nydus-p2p"),
        ("containerd.service.d/zz-shoal.conf", "containerd"),
    ] {
        node.sh(&format!(
            "printf '[Unit]\\nDescription=earlier\\n' >>{prefix}/lib/systemd/system/{file}; systemctl daemon-reload"
        ))?;
        let description = || node.sh(&format!("systemctl show --value -p Description {unit}"));
        ensure!(description()?.trim() == "earlier");
        node.sh(reinstall)?;
        ensure!(description()?.trim() != "earlier", "systemd has not read {file}");
    }

    ensure_fails(node, remove, "containers still use")?;
    ensure_installed(node, prefix)?;
    app.read_cold().await?;
    app.remove().await?;

    // Configuration and images survive a removal.
    ensure!(node.sh(remove)?.contains("still names the nydus snapshotter"));
    ensure_stopped(node)?;
    node.sh(&format!("test ! -e {prefix}/bin/nydusd"))?;
    node.sh(install)?;
    ensure_installed(node, prefix)?;
    node.sh("sha256sum -c edited")?;
    // containerd reconnects with a backoff.
    node.until("ctr -n k8s.io snapshots --snapshotter nydus ls | grep Committed")?;
    let app = App::start(node, 1).await?;
    app.read_cold().await?;
    app.remove().await?;

    // A purge keeps the state that containerd depends on. After a forced one, `install` clears containerd's records.
    let forced = match format {
        Format::Deb => format!("SHOAL_PURGE=--force {purge}"),
        Format::Tarball => format!("{} --force", purge.trim_end()),
    };
    for (purge, keeps) in [(purge, true), (&*forced, false)] {
        ensure!(node.sh(purge)?.contains("kept the state") == keeps && node.path(ROOT).exists() == keeps);
        ensure_stopped(node)?;
        node.sh(install)?;
        node.sh("shoal-node install")?;
        let app = App::start(node, 1).await?;
        app.read_cold().await?;
        app.remove().await?;
    }

    mount_on_host(node, 1)?;
    ensure_fails(node, remove, "nydusctl umount /srv/mounted")?;
    node.sh("cat /srv/mounted/noise/* >/dev/null; nydusctl umount /srv/mounted")?;

    node.sh(Page::read("guides/remove.md")?.block("On a host", 0)?)?;
    ensure_stopped(node)?;
    let after = node.sh(TRACES)?;
    ensure!(after == before, "left behind: {after}");
    Ok(())
}

fn resets_switches_once(node: &Machine, upgrade: &str) -> Result<()> {
    const FILES: &str = "/etc/nydus/config.toml /etc/nydus/nydus-p2p.toml";
    let set = |value: &str| {
        node.sh(&format!(
            r"sed -i -E 's/^(enable_stargz|stale_tags) = .*/\1 = {value}/' {FILES}; cat {FILES}"
        ))
    };
    let upgraded = || anyhow::Ok((node.sh(upgrade)?, node.sh(&format!("cat {FILES}"))?));
    let off = set("false")?;
    let on = set("true")?;
    ensure!(upgraded()?.1 == on, "the choice of a first installation is lost");

    // Releases up to 0.1.4 lack this file.
    node.sh("rm /etc/nydus/.defaults-reset")?;
    let (said, files) = upgraded()?;
    ensure!(files == off, "{files}");
    ensure!(
        said.contains("reset stale_tags") && said.contains("reset experimental.enable_stargz"),
        "{said}"
    );
    set("true")?;
    ensure!(upgraded()?.1 == on, "a second upgrade has reset them");
    set("false").map(drop)
}

fn ensure_installed(node: &Machine, prefix: &str) -> Result<()> {
    node.sh(&format!(
        "for unit in {UNITS}; do
           systemctl is-enabled $unit; systemctl is-active $unit
           ls $(systemctl cat $unit | grep -oP 'file:\\K/\\S+' || echo missing)
         done
         test $(stat -c %a /etc/nydus/config.json) = 600
         zgrep -F 'target\\-suffix' {prefix}/share/man/man1/nydusify-convert.1.gz"
    ))?;
    for name in PROGRAMS {
        node.sh(&format!(
            "cd {prefix}; test -x bin/{name}; zgrep SYNOPSIS share/man/man1/{name}.1.gz"
        ))?;
        if name != "nydus-overlayfs" {
            node.sh(&format!(
                "cd {prefix}/share; ls zsh/*/_{name} fish/vendor_completions.d/{name}.fish
                 . bash-completion/completions/{name}.bash; complete -p {name}"
            ))?;
        }
    }
    node.until("curl -fsS 127.0.0.1:4003/healthy").map(drop)
}

pub(super) fn ensure_stopped(node: &Machine) -> Result<()> {
    node.sh("! grep nydus /proc/mounts")?;
    node.until("! pgrep -a nydu").map(drop)
}

pub(super) fn ensure_fails(node: &Machine, script: &str, message: &str) -> Result<()> {
    let outcome = node.sh(script);
    ensure!(
        outcome.as_ref().is_err_and(|error| error.to_string().contains(message)),
        "{outcome:?}"
    );
    Ok(())
}

/// The installed nydusctl reports 0.1.3 for a while.
fn refuses_old_nydusd(node: &Machine, prefix: &str, install: &str) -> Result<()> {
    let program = format!("{prefix}/bin/nydusctl");
    node.sh(&format!(
        "mv {program} nydusctl.real; printf '#!/bin/sh\\necho Version: v0.1.3\\n' >{program}; chmod +x {program}"
    ))?;
    let files = || {
        node.sh(&format!(
            "stat -c '%n %i %Y' {prefix}/bin/nydus* {prefix}/lib/shoal/* /etc/nydus/*"
        ))
    };
    let before = files()?;
    ensure_fails(node, install, "upgrade to 0.2.0 first")?;
    ensure!(files()? == before, "the refused upgrade has changed files");
    node.sh(&format!("mv nydusctl.real {program}")).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: builds a package and boots a machine"]
async fn layers_go_to_containerds_disk() -> Result<()> {
    let Some(testbed) = Testbed::boot(1).await? else {
        return Ok(());
    };
    let node = &testbed.nodes[0];
    // With the usual name below it, the path of a socket would be too long.
    let disk = "/srv/nvme-Amazon_EC2_NVMe_Instance_Storage_AWS1234567890/containerd";
    node.sh(&format!(
        "mkdir -p {disk}; mount -t tmpfs large {disk}; systemctl stop containerd
         sed -i -e '/^root *=/d' -e '1i root = \"{disk}\"' /etc/containerd/config.toml; systemctl start containerd"
    ))?;
    deliver(Format::Deb, Release::Current, &testbed.nodes)?;
    let said = node.sh("apt-get install -y ./shoal_*.deb; shoal-node install; shoal-node install")?;
    ensure!(!said.contains("does not apply"), "{said}");

    convert(node, 1)?;
    let app = App::start(node, 1).await?;
    app.read_cold().await?;
    node.sh(&format!("ls -d {disk}/nydus/snapshots/*/fs"))?;
    node.sh(&format!("! ls -d {ROOT}/snapshots/*"))?;
    node.sh("nydusctl cache ls | grep /app; shoal-node doctor")?;
    app.remove().await
}

//! Checks the kernel, the credentials and the disks.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nydus_host::space::{Meter, Role, Size};
use nydus_host::{input, text};
use nydus_node::auth::providers::Providers;
use nydus_node::config::Config;
use nydus_node::template;
use nydus_registry::credentials::docker_config;
use nydusd_api::config::{READ_DEADLINE, Template};

use super::Findings;
use crate::selinux;

pub(super) fn kernel(found: &mut Findings, root: &Path) {
    // Opening the device loads its module.
    let fuse = fs::File::options().read(true).write(true).open(root.join("dev/fuse"));
    found.check(
        fuse.context("cannot open /dev/fuse"),
        "run `modprobe fuse`, and add fuse to /etc/modules-load.d",
    );
    let known = fs::read_to_string(root.join("proc/filesystems")).unwrap_or_default();
    if !known.split_whitespace().any(|name| name == "overlay") {
        found.problem(
            "overlayfs is not loaded",
            "run `modprobe overlay`, and add overlay to /etc/modules-load.d",
        );
    }

    // From Linux 6.15 on, one request that outlasts these aborts the connection, and with it all lazy containers.
    for name in ["default_request_timeout", "max_request_timeout"] {
        let limit = fs::read_to_string(root.join("proc/sys/fs/fuse").join(name)).unwrap_or_default();
        let deadline = READ_DEADLINE.as_secs();
        if limit.trim().parse().is_ok_and(|limit| (1..=deadline).contains(&limit)) {
            found.problem(
                format!("fs.fuse.{name} lets one slow read break all lazy containers"),
                format!("set it to 0, or above {deadline} and nydusd's read deadline"),
            );
        }
    }
}

pub(super) fn selinux(found: &mut Findings) {
    if !selinux::is_enforcing() {
        return;
    }
    found.note("SELinux enforces, and has denied Shoal nothing in the last ten minutes");
    let denials = found.check(selinux::denials(), "look for denials with `ausearch -m avc`");
    for denial in denials.unwrap_or_default() {
        let fix = "`ausearch -m avc -ts recent | audit2why` names the label, boolean or rule that is missing";
        found.problem(format!("SELinux: {denial}"), fix);
    }
}

/// Lists the node's sources of registry credentials, and reports those that are exposed or broken.
pub(super) fn credentials(found: &mut Findings, settings: &Config, template: Option<&Template>) {
    let path = settings.daemon.nydusd_config.display();
    if template.is_some_and(template::has_unscoped_credential) {
        let what = format!("the credential in {path} is sent to every registry");
        found.problem(
            what,
            "add the `host` that it is for beside it, or use `docker login` instead",
        );
    }
    let is_public = fs::metadata(&settings.daemon.nydusd_config).is_ok_and(|file| file.mode() & 0o004 != 0);
    if is_public && template.and_then(template::credential).is_some() {
        found.problem(
            format!("every user can read the credential in {path}"),
            format!("chmod 600 {path}"),
        );
    }
    if let Some((config, programs)) = settings.provider_paths() {
        let fix = "correct that, or give remote.auth.credential_provider_config and credential_provider_bin_dir the \
                   values of kubelet's flags";
        for provider in Providers::new(config, programs).check() {
            match provider {
                Ok(name) => found.note(format!("credential provider {name}")),
                Err(error) => found.problem(format!("a credential provider cannot run: {error}"), fix),
            }
        }
    }
    docker_logins(found);
    if settings.image_service().is_some() {
        found.note("pull secrets");
    }
    if found.notes.is_empty() {
        found.note("none: lazy images must be public");
    }
}

/// Checks that the files of `docker login` and `podman login` can be parsed, if there are any.
fn docker_logins(found: &mut Findings) {
    // The snapshotter's unit sets this home.
    let docker = std::env::var_os("DOCKER_CONFIG")
        .map_or("/root/.docker".into(), PathBuf::from)
        .join("config.json");
    let mut paths = docker_config::paths();
    paths.retain(|path| Some(path) != docker_config::path().as_ref());
    for path in [docker].into_iter().chain(paths).filter(|path| path.exists()) {
        let parse = || {
            let bytes = input::read(&path, input::MAX_LIST)?;
            anyhow::Ok(text::from_json::<serde_json::Value>(bytes)?)
        };
        let parsed = parse().with_context(|| format!("cannot read {}", path.display()));
        found.check(parsed, "correct that file, or delete it and run `docker login`");
        found.note(path.display());
    }
}

pub(super) fn disk<'a>(found: &mut Findings, directories: impl Iterator<Item = &'a PathBuf>) {
    let mut devices = HashSet::new();
    for directory in directories {
        let meter = Meter::new(directory, Role::Member);
        let measured = match fs::metadata(directory) {
            // Its program has not made it yet.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Ok(metadata) if !devices.insert(metadata.dev()) => continue,
            other => other.and_then(|_| Ok((meter.measure()?.disk, meter.report()?))),
        };
        let path = directory.display();
        let measured = measured.with_context(|| format!("cannot measure {path}"));
        let Some((disk, report)) = found.check(measured, "correct that path, or repair its file system") else {
            continue;
        };
        let state = format!("{path} has {} of {} free", Size(disk.available), Size(disk.size));
        let fix = "run `nydusctl cache prune --unused`, remove images that `nydusctl cache ls` shows to be large, or enlarge \
             the disk";
        if disk.is_full() {
            found.problem(format!("{state}: pulls and starts fail"), fix);
        } else if disk.available < report.thresholds.eviction {
            found.problem(format!("{state}, and {report}"), fix);
        }
        found.note(format!("{state}, and {report}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_modules_and_short_timeouts_are_named() {
        let root = tempfile::tempdir().expect("a directory");
        let fixes = || {
            let mut found = Findings::default();
            kernel(&mut found, root.path());
            found.problems.into_iter().map(|(_, fix)| fix).collect::<String>()
        };
        assert!(fixes().contains("modprobe fuse") && fixes().contains("modprobe overlay"));
        for (directory, name) in [("dev", "fuse"), ("proc", "filesystems")] {
            fs::create_dir(root.path().join(directory)).expect("made");
            fs::write(root.path().join(directory).join(name), "nodev\toverlay\n").expect("written");
        }
        assert_eq!(fixes(), "");

        let limits = root.path().join("proc/sys/fs/fuse");
        fs::create_dir_all(&limits).expect("made");
        for (limit, is_short) in [("0\n", false), ("60\n", true), ("300\n", false)] {
            fs::write(limits.join("max_request_timeout"), limit).expect("written");
            assert_eq!(fixes().contains("set it to 0"), is_short, "{limit}");
        }
    }
}

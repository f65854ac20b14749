//! Decides whether systemd may read its files again.
//!
//! NVIDIA's legacy hook gives a container its GPUs without telling systemd, which takes them away at each reload. Most
//! reloads can be left to the next boot, and are skipped on a node that may have such containers. The others wait
//! until none runs. `systemctl enable` and `disable` reload too, unless they get `--no-reload`.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, Result, bail};
use nix::sys::stat::{major, minor};
use toml_edit::{Item, TableLike};

use crate::containerd::Containerd;
use crate::service::{self, systemctl};
use crate::settings::Dump;

/// While this file exists, the operator accepts the loss.
pub(crate) const PERMIT: &str = "/run/shoal-allow-reload";
const HOOKS: [&str; 2] = ["nvidia-container-runtime-hook", "nvidia-container-runtime"];
const CRI_RUNTIME: [&str; 2] = ["io.containerd.cri.v1.runtime", "io.containerd.grpc.v1.cri"];
const POLL: Duration = Duration::from_secs(2);

/// The scopes of the containers that would lose their GPUs. There is at least one.
#[derive(Debug)]
struct GpusInUse(BTreeSet<String>);

impl fmt::Display for GpusInUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scopes = Vec::from_iter(self.0.iter().map(String::as_str)).join(", ");
        write!(
            f,
            "systemd has to reload, which would take the GPUs from the containers in {scopes}. Stop those, or accept \
             that with `touch {PERMIT}` (in the chart, allowSystemdReload=true)"
        )
    }
}

impl std::error::Error for GpusInUse {}

/// Reloads systemd, unless that could cost a GPU.
pub(crate) fn if_harmless() -> Result<()> {
    match ensure_harmless() {
        Ok(()) => systemctl(&["daemon-reload"]).map(drop),
        Err(reason) => {
            say!("{reason:#}");
            Ok(())
        }
    }
}

/// Does the same if the files of `unit` have changed.
pub(crate) fn if_changed(unit: &str) -> Result<()> {
    if service::property(unit, "NeedDaemonReload")? == "no" {
        return Ok(());
    }
    if_harmless()
}

/// Fails unless a reload that can be left out should be made. A container may get a GPU at any moment, so the means
/// for that are reason enough.
pub(crate) fn ensure_harmless() -> Result<()> {
    if !Path::new(PERMIT).exists() && (has_hook() || !scopes_at_risk()?.is_empty()) {
        bail!(
            "systemd is not reloaded, because containers could lose their GPUs; changes of its units take effect at \
             the next boot"
        );
    }
    Ok(())
}

/// Fails while a reload would take the GPUs from a running container. Call it before a change that needs one.
pub(crate) fn ensure_possible() -> Result<()> {
    if Path::new(PERMIT).exists() {
        return Ok(());
    }
    let scopes = scopes_at_risk()?;
    if scopes.is_empty() {
        Ok(())
    } else {
        Err(GpusInUse(scopes).into())
    }
}

/// Runs `attempt`. Whenever that fails at [`ensure_possible`], waits for those containers and repeats it.
pub(crate) async fn when_possible(attempt: impl AsyncFn() -> Result<()>) -> Result<()> {
    let mut reported = String::new();
    let mut outcome = attempt().await;
    while let Err(error) = &outcome
        && let Some(reason) = error.downcast_ref::<GpusInUse>()
    {
        if reason.to_string() != reported {
            reported = reason.to_string();
            say!("waiting: {reported}");
        }
        tokio::time::sleep(POLL).await;
        outcome = ensure_possible();
        if outcome.is_ok() {
            outcome = attempt().await;
        }
    }
    outcome
}

/// Whether an engine of this node can use the hook. NVIDIA's operator installs it where only containerd finds it.
fn has_hook() -> bool {
    // The containers of a containerd that cannot be inspected are still found by their devices.
    let mut dumps = Containerd::all().flat_map(|containerd| containerd.dump());
    HOOKS.into_iter().any(service::is_installed) || dumps.any(|dump| handler_that_loses_gpus(&dump).is_some())
}

/// Returns a runtime handler of CRI that may use the hook in a scope of systemd.
pub(crate) fn handler_that_loses_gpus(dump: &Dump) -> Option<&str> {
    let is_at_risk = |handler: &Item| {
        let option = |name: &str| handler.get("options")?.get(name);
        let program = option("BinaryName").and_then(Item::as_str).unwrap_or_default();
        let has_hook = program.contains("nvidia-container-runtime") && !program.ends_with("cdi");
        has_hook && option("SystemdCgroup").and_then(Item::as_bool) == Some(true)
    };
    CRI_RUNTIME
        .iter()
        .filter_map(|plugin| {
            dump.0
                .get(&["plugins", plugin, "containerd", "runtimes"])?
                .as_table_like()
        })
        .flat_map(TableLike::iter)
        .find_map(|(name, handler)| is_at_risk(handler).then_some(name))
}

/// Returns the scopes in which a process has a GPU that systemd does not know of, whichever engine has started it.
fn scopes_at_risk() -> Result<BTreeSet<String>> {
    let mut checked = BTreeSet::new();
    let mut at_risk = BTreeSet::new();
    for process in nydus_host::processes::all().context("reading /proc")? {
        // It may have ended.
        let mut scopes = BTreeSet::from_iter(process.units(".scope").unwrap_or_default());
        scopes.retain(|name| !checked.contains(name));
        if scopes.is_empty() {
            continue;
        }
        let devices = Device::all_in(&process.path().join("root/dev"));
        for scope in scopes.into_iter().filter(|_| !devices.is_empty()) {
            let rules = systemctl(&["show", "--property", "DevicePolicy,DeviceAllow", "--", &scope])?;
            if !devices.iter().all(|device| device.is_allowed_by(&rules)) {
                at_risk.insert(scope.clone());
            }
            checked.insert(scope);
        }
    }
    Ok(at_risk)
}

/// A device of NVIDIA's driver.
#[derive(Debug)]
struct Device {
    path: String,
    major: u64,
    minor: u64,
}

impl Device {
    /// Returns none if the directory is gone with its process.
    fn all_in(directory: &Path) -> Vec<Self> {
        let of_entry = |entry: fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let found = name.starts_with("nvidia").then(|| entry.metadata())?.ok()?;
            found.file_type().is_char_device().then(|| Self {
                path: format!("/dev/{name}"),
                major: major(found.rdev()),
                minor: minor(found.rdev()),
            })
        };
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        entries.filter_map(of_entry).collect()
    }

    /// `rules` are a unit's `DevicePolicy` and `DeviceAllow`, as systemd shows them.
    fn is_allowed_by(&self, rules: &str) -> bool {
        let Self { path, major, minor } = self;
        let names = [
            path.clone(),
            format!("/dev/char/{major}:{minor}"),
            format!("char-{major}"),
            "char-*".to_owned(),
        ];
        let allowed = |line| str::strip_prefix(line, "DeviceAllow=")?.split_once(' ');
        let list = Vec::from_iter(rules.lines().filter_map(allowed));
        let is_unlimited = list.is_empty() && rules.lines().any(|line| line == "DevicePolicy=auto");
        let is_named = |(name, access): &(&str, &str)| access.contains('w') && names.iter().any(|own| own == name);
        is_unlimited || list.iter().any(is_named)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Document;

    #[test]
    fn only_nvidias_hook_with_systemd_loses_gpus() {
        for plugin in CRI_RUNTIME {
            for (program, has_systemd, is_at_risk) in [
                ("/usr/bin/nvidia-container-runtime", true, true),
                ("/usr/local/nvidia/toolkit/nvidia-container-runtime.legacy", true, true),
                ("/usr/local/nvidia/toolkit/nvidia-container-runtime.cdi", true, false),
                ("/usr/bin/nvidia-container-runtime", false, false),
                ("", true, false),
            ] {
                let text = format!(
                    "[plugins.'{plugin}'.containerd.runtimes.gpu.options]\n\
                     BinaryName = '{program}'\nSystemdCgroup = {has_systemd}\n"
                );
                let dump = Dump(Document::parse(&text).unwrap());
                assert_eq!(handler_that_loses_gpus(&dump), is_at_risk.then_some("gpu"), "{text}");
            }
        }
    }

    #[test]
    fn device_is_known_only_with_a_rule_that_lets_it_be_used() {
        let device = Device {
            path: "/dev/nvidia0".to_owned(),
            major: 195,
            minor: 0,
        };
        for (rules, is_known) in [
            ("DevicePolicy=auto\n", true),
            ("DevicePolicy=strict\nDeviceAllow=/dev/char/195:0 rw\n", true),
            ("DevicePolicy=strict\nDeviceAllow=/dev/nvidia0 rwm\n", true),
            ("DevicePolicy=strict\nDeviceAllow=char-195 rwm\n", true),
            ("DevicePolicy=strict\nDeviceAllow=char-* m\n", false),
            ("DevicePolicy=strict\nDeviceAllow=/dev/char/195:1 rw\n", false),
            ("DevicePolicy=auto\nDeviceAllow=/dev/null rwm\n", false),
            ("DevicePolicy=closed\n", false),
        ] {
            assert_eq!(device.is_allowed_by(rules), is_known, "{rules}");
        }
    }
}

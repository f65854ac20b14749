//! Replaces the node's programs and configuration, or takes that back.
//!
//! Meanwhile the node may be without a snapshotter, and could start no pod to repair that. So the pod only leaves the
//! files on the node, and a unit there does the rest, whatever becomes of the pod.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use nydus_host::text;

use super::package::CONFIGURATION;
use super::{files, host};
use crate::install::SNAPSHOTTER_UNIT;
use crate::journal::Lock;
use crate::retire;

/// The tarball's tree in the pod's image.
const IMAGE_TREE: &str = "/proc/self/root/opt/shoal";
/// The configuration that was last installed. It is missing while an installation is under way, and `purge` deletes it.
const INSTALLED: &str = "/etc/nydus/chart.json";

/// The text of each file.
pub(super) type Configuration = BTreeMap<String, String>;

/// Makes the node run the image's programs with this configuration, unless it does.
pub(super) fn request(configuration: &Configuration) -> Result<()> {
    let wanted = serde_json::to_vec(configuration)?;
    if retire::is_under_way() {
        let _lock = Lock::take()?;
        retire::cancel()?;
    }
    let next = host::state("next");
    if files::holds(Path::new(INSTALLED), &wanted)
        && files::is_copy(Path::new(IMAGE_TREE), &host::state("package"))?
        && files::is_within(&host::state("package/bin"), Path::new("/usr/local/bin"))?
    {
        return files::remove(&next).and(files::remove(&host::state("before")));
    }
    let outcome = save(Path::new(IMAGE_TREE), &wanted, &next)
        .and_then(|()| host::step(&next.join("package/bin/shoal-node"), &["pod".into(), "deploy".into()]));
    outcome.and(files::remove(&next))
}

/// Carries out a request, in the unit.
pub(super) fn run() -> Result<()> {
    let before = host::state("before");
    if let Ok(installed) = fs::read(INSTALLED)
        && host::state("package").exists()
    {
        save(&host::state("package"), &installed, &before)?;
    }
    let Err(error) = activate(&host::state("next")) else {
        return files::remove(&before);
    };
    host::print_log(SNAPSHOTTER_UNIT);
    if !before.join("chart.json").exists() {
        return Err(error);
    }
    say!(
        "{}; returning to the earlier programs and configuration",
        text::report(&*error)
    );
    activate(&before)?;
    Err(error.context("the node runs its earlier programs and configuration again"))
}

fn save(tree: &Path, configuration: &[u8], directory: &Path) -> Result<()> {
    files::remove(directory)?;
    files::copy(tree, &directory.join("package"))?;
    files::write(&directory.join("chart.json"), configuration, 0o600)
}

/// Installs what was saved in `directory`.
fn activate(directory: &Path) -> Result<()> {
    let saved = fs::read(directory.join("chart.json")).with_context(|| format!("reading {}", directory.display()))?;
    let tree = host::state("package");
    files::remove(Path::new(INSTALLED))?;
    if !files::is_copy(&directory.join("package"), &tree)? {
        files::copy(&directory.join("package"), &tree)?;
    }
    for (name, content) in serde_json::from_slice::<Configuration>(&saved)? {
        files::write(&Path::new(CONFIGURATION).join(name), content.as_bytes(), 0o600)?;
    }
    let status = host::command("sh")
        .arg(tree.join("install.sh"))
        .args(["install", "--no-mirror"])
        .status();
    ensure!(status.context("running install.sh")?.success(), "install.sh has failed");
    nix::unistd::sync();
    files::write(Path::new(INSTALLED), &saved, 0o600)
}

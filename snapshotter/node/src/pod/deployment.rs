//! Replaces the node's programs and configuration, or takes that back.
//!
//! Meanwhile the node may be without a snapshotter, and could start no pod to repair that. So the pod only leaves the
//! files on the node, and a unit there does the rest, whatever becomes of the pod.
//!
//! The node has one copy of the programs, and a second only while they are replaced. All other names are links.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_host::space::{Balance, Data, Meter, Role, Size};
use nydus_host::text;

use super::package::CONFIGURATION;
use super::{files, host};
use crate::journal::Lock;
use crate::node::SNAPSHOTTER_UNIT;
use crate::retirement;

/// The tarball's tree in the pod's image.
const IMAGE_TREE: &str = "/proc/self/root/opt/shoal";
/// The configuration that was last installed. It is missing while an installation is under way, and `purge` deletes it.
const INSTALLED: &str = "/etc/nydus/chart.json";
const PROGRAMS: &str = "/usr/local/bin";
/// Has the next and the earlier tree during a deployment. Only here do files get both the mount and the SELinux label
/// of the programs, so that they can become those by a hard link.
pub(super) const STAGE: &str = "/usr/local/bin/.shoal-chart";
const ROOM_POLL: Duration = Duration::from_secs(1);

/// The text of each file.
pub(super) type Configuration = BTreeMap<String, String>;

fn staged(name: &str) -> PathBuf {
    Path::new(STAGE).join(name)
}

/// Returns where a file of the tarball's tree is installed, if it is a program.
fn installed_program(name: &Path) -> Option<PathBuf> {
    Some(Path::new(PROGRAMS).join(name.strip_prefix("bin").ok()?))
}

/// Makes the node run the image's programs with this configuration, unless it does.
pub(super) fn request(configuration: &Configuration) -> Result<()> {
    let wanted = serde_json::to_vec(configuration)?;
    if retirement::is_under_way() {
        let _lock = Lock::take()?;
        retirement::cancel()?;
    }
    let next = staged("next");
    files::remove(&next)?;

    let image = Path::new(IMAGE_TREE);
    if files::holds(Path::new(INSTALLED), &wanted)
        && files::is_copy(image, &host::state("package"))?
        && files::is_within(&image.join("bin"), Path::new(PROGRAMS))?
    {
        return files::remove(Path::new(STAGE));
    }
    await_room(new_bytes(image)?)?;
    let outcome = save(image, &wanted, &next)
        .and_then(|()| host::step(&next.join("package/bin/shoal-node"), &["pod".into(), "deploy".into()]));
    // After an interrupted installation, the next attempt may still have to go back.
    let is_settled = Path::new(INSTALLED).exists() || !staged("before").exists();
    outcome.and(files::remove(if is_settled { Path::new(STAGE) } else { &next }))
}

/// Returns the installed program that equals this file of `tree`, if there is one.
fn installed_twin(tree: &Path, name: &Path) -> Result<Option<PathBuf>> {
    match installed_program(name) {
        Some(program) if files::are_equal(&tree.join(name), &program)? => Ok(Some(program)),
        _ => Ok(None),
    }
}

/// Returns the size of the programs in `tree` that the node lacks.
fn new_bytes(tree: &Path) -> Result<u64> {
    let mut bytes = 0;
    for (name, size) in files::list(tree)? {
        if installed_program(&name).is_some() && installed_twin(tree, &name)?.is_none() {
            bytes += size;
        }
    }
    Ok(bytes)
}

/// Waits until so many bytes can be written without making kubelet evict pods. Idle data of the caches gives way.
fn await_room(bytes: u64) -> Result<()> {
    let meter = Meter::new(Path::new(PROGRAMS), Role::Member);
    let mut has_waited = false;
    loop {
        let space = meter.measure().with_context(|| format!("measuring {PROGRAMS}"))?;
        let data = if space.thresholds.eviction > 0 {
            Data::Completion
        } else {
            Data::InUse
        };
        let lacking = (space.left_free(data) + bytes).saturating_sub(space.disk.available);
        if bytes == 0 || lacking == 0 {
            return Ok(());
        }
        if !std::mem::replace(&mut has_waited, true) {
            say!(
                "waiting for room: the programs need {} in {PROGRAMS}, whose disk has {} free, and {}. Free {} more, \
                 such as with `crictl rmi --prune`; until then, the node's programs stay as they are",
                Size(bytes),
                Size(space.disk.available),
                meter.report()?,
                Size(lacking)
            );
        }
        meter.exchange(Balance {
            wanted: bytes,
            ..Balance::default()
        });
        std::thread::sleep(ROOM_POLL);
    }
}

/// Carries out a request, in the unit.
pub(super) fn run() -> Result<()> {
    let before = staged("before");
    let tree = host::state("package");
    if let Ok(installed) = fs::read(INSTALLED) {
        files::remove(&before)?;
        // There is no way back if a program has been deleted.
        if tree.exists() && files::list(&tree)?.keys().all(|name| tree.join(name).exists()) {
            save(&tree, &installed, &before)?;
        }
    }
    let Err(error) = activate(&staged("next")) else {
        return files::remove(Path::new(STAGE));
    };
    host::print_log(SNAPSHOTTER_UNIT);
    if !before.join("chart.json").exists() {
        return Err(error);
    }
    say!(
        "{}; returning to the earlier programs and configuration",
        text::report(&*error)
    );
    files::remove(&staged("next"))?;
    activate(&before)?;
    Err(error.context("the node runs its earlier programs and configuration again"))
}

/// Puts a tree and its configuration into `directory`. Programs that the node has are not copied.
fn save(tree: &Path, configuration: &[u8], directory: &Path) -> Result<()> {
    for name in files::list(tree)?.keys() {
        let target = directory.join("package").join(name);
        match installed_twin(tree, name)? {
            Some(program) => files::link_or_copy(&program, &target)?,
            None => files::copy_new(&tree.join(name), &target)?,
        }
    }
    files::write(&directory.join("chart.json"), configuration, 0o600)
}

/// Records in the chart's directory which tree is installed. For its programs that has symbolic links.
fn record(tree: &Path) -> Result<()> {
    let record = host::state("package");
    files::remove(&record)?;
    for name in files::list(tree)?.keys() {
        match installed_program(name) {
            Some(program) => files::link_symbolically(&program, &record.join(name))?,
            None => files::copy_new(&tree.join(name), &record.join(name))?,
        }
    }
    Ok(())
}

/// Installs what was saved in `directory`.
fn activate(directory: &Path) -> Result<()> {
    let saved = fs::read(directory.join("chart.json")).with_context(|| format!("reading {}", directory.display()))?;
    let tree = directory.join("package");
    files::remove(Path::new(INSTALLED))?;
    record(&tree)?;
    for (name, content) in serde_json::from_slice::<Configuration>(&saved)? {
        files::write(&Path::new(CONFIGURATION).join(name), content.as_bytes(), 0o600)?;
    }
    let status = host::command("sh")
        .arg(tree.join("install.sh"))
        .args(["install", "--no-mirror"])
        .env("SHOAL_LINK_PROGRAMS", "1")
        .status();
    ensure!(status.context("running install.sh")?.success(), "install.sh has failed");
    nix::unistd::sync();
    files::write(Path::new(INSTALLED), &saved, 0o600)
}

//! containerd's pulls through the mirror, from a pod. The node may have no `shoal-node`, so this process does the work.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::settings::Containerd;
use super::{files, host, package, requirements};
use crate::journal::{self, Lock};
use crate::pulls::Plan;
use crate::records;
use crate::records::Selection;
use crate::reload;

/// Fails if CRI is known not to read the files. Runs on the node.
pub(super) fn set(selection: &Selection, containerd: &Containerd) -> Result<()> {
    match apply(selection, containerd)? {
        Some(step) if !selection.is_empty() => bail!("containerd pulls past the mirror: {step}"),
        Some(step) => say!("{step}"),
        None => {}
    }
    Ok(())
}

/// Writes only the `hosts.toml` files. The `install` or `retire` that follows changes the rest within its own restart.
/// Runs on the node.
pub(super) fn prepare(selection: &Selection, containerd: &Containerd) -> Result<()> {
    let containerd = Containerd {
        configure: false,
        ..containerd.clone()
    };
    apply(selection, &containerd).map(drop)
}

/// Restores containerd's files, and deletes the journal unless a snapshotter needs it. Runs on the node.
pub(super) fn remove(containerd: &Containerd) -> Result<()> {
    if package::is_installed() {
        prepare(&Selection::default(), containerd)?;
    } else {
        set(&Selection::default(), containerd)?;
    }
    set_boot_hook(false)?;
    if Path::new("/etc/nydus/config.toml").exists() {
        Ok(())
    } else {
        files::remove(Path::new(journal::DIRECTORY))
    }
}

/// Has containerd's unit run `reapply` on a node without the package, while its configuration has an edit of ours. Runs
/// on the node.
pub(super) fn set_boot_hook(is_wanted: bool) -> Result<()> {
    let journal = records::open()?;
    let containerd = journal.kept.containerd.as_ref();
    let Some(unit) = containerd.and_then(|service| service.unit.clone()) else {
        return Ok(());
    };
    let directory = PathBuf::from(format!("/etc/systemd/system/{unit}.d"));
    let hook = directory.join("zz-shoal-pulls.conf");
    let program = host::state("shoal-node");
    if is_wanted && !journal.pulls.config.is_empty() && requirements::check().is_ok() {
        files::copy_own_program(&program)?;
        let text = format!("[Service]\nExecStartPre=-{} reapply containerd\n", program.display());
        files::write(&hook, text.as_bytes(), 0o644)?;
    } else if hook.exists() {
        files::remove(&program)?;
        files::remove(&hook)?;
        crate::files::remove_if_empty(&directory)?;
    } else {
        return Ok(());
    }
    reload::if_changed(&unit)
}

fn apply(selection: &Selection, containerd: &Containerd) -> Result<Option<String>> {
    host::block_on(async || {
        let _lock = Lock::take()?;
        let mut journal = records::open()?;
        if journal.pulls.are_the_charts == selection.is_empty() {
            journal.pulls.are_the_charts = !selection.is_empty();
            journal.save()?;
        }
        // The mirror alone also runs where containerd cannot be inspected.
        let found = containerd.inspect();
        let plan = Plan::new(selection, found.as_ref().map(|(found, dump)| (found, dump)), &journal)?;
        plan.apply(&mut journal, containerd.configure).await
    })
}

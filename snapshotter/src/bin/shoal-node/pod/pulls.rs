//! containerd's pulls through the mirror, from a pod. The node may have no `shoal-node`, so this process does the work.

use std::path::Path;

use anyhow::{Result, anyhow, bail};

use super::files;
use super::settings::Containerd;
use crate::journal::{self, Journal, Lock};
use crate::pulls::{Plan, Selection};

/// Fails if CRI is known not to read the files. Runs on the node.
pub(super) fn set(selection: &Selection, containerd: &Containerd) -> Result<()> {
    match apply(selection, containerd)? {
        Some(step) if !selection.is_empty() => bail!("containerd pulls past the mirror: {step}"),
        Some(step) => say!("{step}"),
        None => {}
    }
    Ok(())
}

/// Restores containerd's files, and deletes the journal unless a snapshotter needs it. Runs on the node.
pub(super) fn remove(containerd: &Containerd) -> Result<()> {
    set(&Selection::default(), containerd)?;
    if Path::new("/etc/nydus/config.toml").exists() { Ok(()) } else { files::remove(Path::new(journal::DIRECTORY)) }
}

fn apply(selection: &Selection, containerd: &Containerd) -> Result<Option<String>> {
    let work = async || {
        let _lock = Lock::take()?;
        let mut journal = Journal::open(Path::new(journal::DIRECTORY))?;
        if journal.pulls.are_the_charts == selection.is_empty() {
            journal.pulls.are_the_charts = !selection.is_empty();
            journal.save()?;
        }
        // The mirror alone also runs where containerd cannot be inspected.
        let found = containerd.inspect();
        let plan = Plan::new(selection, found.as_ref().map(|(found, dump)| (found, dump)), &journal)?;
        plan.apply(&mut journal, containerd.configure).await
    };
    // The threads of the pod's runtime do not see the node's sockets. A new thread shares the namespace of this one.
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work());
    std::thread::scope(|scope| scope.spawn(run).join())
        .map_err(|_| anyhow!("the thread that edits containerd has ended"))?
}

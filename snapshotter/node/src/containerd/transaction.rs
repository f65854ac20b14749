//! Writes planned changes and restarts containerd, or gives it its earlier files back.

use anyhow::Result;

use super::edits::Edits;
use super::{ConfigLayout, Containerd};
use crate::journal::{Change, Journal, Reader};
use crate::settings::Dump;
use crate::{kubelet, starts};

/// When containerd restarts after its files are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    /// Only if these edits or earlier ones need it.
    IfEditsNeedIt,
    /// Even if its files need no change, because it does not run with them yet.
    Always,
}

/// Changes of containerd's configuration that stand or fall together.
#[derive(Debug)]
pub(crate) struct Transaction<'a> {
    containerd: &'a Containerd,
    pub(crate) journal: &'a mut Journal,
    had_cri: bool,
    /// Files have changed that no restart has followed, here or in a killed run.
    is_restart_due: bool,
    has_restarted: bool,
    has_kubelet: bool,
}

impl<'a> Transaction<'a> {
    /// Runs `steps`. If they fail, containerd gets its earlier files back.
    pub(crate) async fn run(
        containerd: &'a Containerd,
        journal: &'a mut Journal,
        steps: impl AsyncFnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        // Pending changes were left by a killed run, and still need their restart.
        let was_killed = journal.is_pending(Reader::Containerd);
        let earlier_sharing = journal.pulls.config.clone();
        let earlier_kept = journal.kept.clone();
        // A containerd that is down has no CRI to lose.
        let had_cri = containerd.has_cri().await.unwrap_or(false);
        let mut this = Self {
            containerd,
            journal,
            had_cri,
            is_restart_due: was_killed,
            has_restarted: was_killed,
            has_kubelet: false,
        };
        let Err(error) = steps(&mut this).await else {
            // The changes stop being pending, so the next run does not take this one for killed.
            return this.settle();
        };

        // The journal forgets what the failed steps have noted. Files need restoring only if some were written.
        this.journal.pulls.config = earlier_sharing;
        this.journal.kept = earlier_kept;
        if !this.journal.is_pending(Reader::Containerd) && !this.has_kubelet {
            return Err(error);
        }
        Err(match this.undo().await {
            Ok(()) => error.context("containerd's configuration was restored"),
            Err(second) => error.context(format!(
                "containerd also fails with its earlier configuration ({second:#})"
            )),
        })
    }

    /// Writes the files of a kubelet in containerd's unit, so that the next restart serves both.
    pub(crate) fn include_kubelet(&mut self, changes: &[Change]) -> Result<()> {
        if changes.is_empty() && !self.journal.is_pending(Reader::Kubelet) {
            return Ok(());
        }
        kubelet::ensure_changeable(self.journal, changes)?;
        self.has_kubelet = true;
        self.is_restart_due = true;
        self.journal.apply(Reader::Kubelet, changes)?;
        kubelet::reload_unit(self.journal)
    }

    /// Has `goal` judge containerd's reading of the edits, writes them, and restarts it as `restart` says.
    pub(crate) async fn apply(
        &mut self,
        edits: &Edits,
        restart: Restart,
        goal: impl Fn(&Dump) -> Result<()>,
    ) -> Result<()> {
        edits.rehearse(self.containerd, &goal)?;
        let unrehearsed = self
            .containerd
            .dump_needs_restart()?
            .then(|| self.containerd.dump())
            .transpose()?;
        // k0s restarts containerd by itself as soon as a drop-in changes.
        if self.containerd.layout == ConfigLayout::K0s && !edits.changes.is_empty() {
            starts::wait(&self.containerd.client().impatient()).await;
        }
        edits.write(self.journal)?;
        if std::mem::take(&mut self.is_restart_due) || restart == Restart::Always || edits.needs_restart {
            self.has_restarted = true;
            self.containerd.restart(self.had_cri).await?;
        }
        if let Some(before) = unrehearsed {
            let after = self.containerd.dump()?;
            goal(&after)?;
            edits.check_side_effects(self.containerd, &before, &after)?;
        }
        edits.conclude(self.journal)
    }

    async fn undo(&mut self) -> Result<()> {
        self.journal.roll_back(Reader::Containerd)?;
        if self.has_kubelet {
            self.journal.roll_back(Reader::Kubelet)?;
            kubelet::reload_unit(self.journal)?;
        }
        if self.has_restarted {
            if !self.containerd.dump_needs_restart()? {
                self.containerd.dump()?;
            }
            self.containerd.restart(self.had_cri).await?;
        }
        self.settle()
    }

    fn settle(&mut self) -> Result<()> {
        if self.has_kubelet {
            self.journal.settle(Reader::Kubelet)?;
        }
        self.journal.settle(Reader::Containerd)
    }
}

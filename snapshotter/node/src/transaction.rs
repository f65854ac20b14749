//! Writes planned changes and restarts containerd, or gives it its earlier files back.

use anyhow::{Context as _, Result, bail};

use crate::containerd::Containerd;
use crate::edits::Edits;
use crate::files::Change;
use crate::http;
use crate::journal::Reader;
use crate::kubelet;
use crate::kubelet::Kubelet;
use crate::records::Journal;
use crate::service;
use crate::settings::Dump;
use crate::starts;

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
        if self.containerd.kind.facts().restarts_for_drop_ins && !edits.changes.is_empty() {
            starts::wait(&self.containerd.client().impatient()).await;
        }
        edits.write(self.journal)?;
        if std::mem::take(&mut self.is_restart_due) || restart == Restart::Always || edits.needs_restart {
            self.has_restarted = true;
            restart_containerd(self.containerd, self.had_cri).await?;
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
            restart_containerd(self.containerd, self.had_cri).await?;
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

/// Restarts containerd, and waits for it, for CRI if that ran before, and for a kubelet in the same unit.
async fn restart_containerd(containerd: &Containerd, had_cri: bool) -> Result<()> {
    let unit = containerd
        .service
        .own_unit("containerd")
        .context("containerd has no systemd unit of its own")?;
    let client = containerd.client().impatient();
    let kubelet = if containerd.service.distribution().is_some() {
        Kubelet::find()?
    } else {
        None
    };
    let health = match kubelet {
        Some(kubelet) => kubelet.health().await?,
        None => None,
    };
    let is_ready = async || {
        if containerd.has_cri().await? {
            // This call fails until CRI is ready.
            client.image_directory().await?;
            if let Some(address) = &health {
                http::get_tcp(address, "/healthz")
                    .await
                    .context("kubelet is not healthy")?;
            }
        }
        Ok(())
    };
    // Starting containers get time to come up, because an interrupted start fails a pod that runs only once.
    starts::wait(&client).await;
    service::restart(unit, is_ready).await?;
    if had_cri && !containerd.has_cri().await? {
        bail!(
            "containerd's CRI did not start: {}",
            containerd.cri_error().await?.unwrap_or_default()
        );
    }
    Ok(())
}

//! Plans all changes of containerd's configuration that one restart brings into force. Planning writes nothing.

use anyhow::{Result, bail, ensure};
use nydus_host::text;
use nydus_node::config::Config;

use crate::config_path::{self, ConfigPath};
use crate::containerd::Containerd;
use crate::containerd::drop_ins::{self, DropIns};
use crate::files;
use crate::files::Change;
use crate::journal::Reader;
use crate::pull_mode;
use crate::records::{Journal, PullMode};
use crate::service;
use crate::settings::{self, Dump, Stage};

/// What happens to the settings for pulls through the mirror.
#[derive(Debug, Default)]
enum Sharing {
    #[default]
    Kept,
    Added(Vec<Change>),
    Removed,
}

/// Changes, each of which starts from the result of those before it.
#[derive(Debug, Default)]
pub(crate) struct Edits {
    pub(crate) changes: Vec<Change>,
    pub(crate) needs_restart: bool,
    sharing: Sharing,
    mode: Option<PullMode>,
    /// Whether these edits decide the value of [`settings::NO_ANNOTATIONS`].
    decides_annotations: bool,
}

impl Edits {
    /// Brings containerd up to `stage`, and has CRI read the `hosts.toml` files that name the mirror.
    pub(crate) fn install(
        containerd: &Containerd,
        journal: &Journal,
        snapshotter: &Config,
        stage: Stage,
    ) -> Result<Self> {
        containerd.check_version()?;
        let dump = containerd.dump()?;
        let mode = PullMode::choose(containerd, &dump, journal)?;
        let mut edits = Self {
            mode: Some(mode),
            ..Self::default()
        };
        edits.decides_annotations =
            stage == Stage::Selected && (mode == PullMode::Transfer || !mode.has_its_annotations(&dump));
        if stage == Stage::Selected && journal.has_sharing() {
            edits.share_if_possible(containerd, &dump, mode);
        }
        edits.add(containerd.after(&edits.changes).additions(snapshotter, stage, mode)?);

        // Pulls work without the differ, so it waits for containerd's next start.
        if stage == Stage::Selected {
            let is_wanted = wants_differ(snapshotter);
            let changes = containerd.after(&edits.changes).differ_changes(journal, is_wanted)?;
            edits.changes.extend(changes);
        }
        Ok(edits)
    }

    /// Follows a change of the pull mode on a node that has the snapshotter, and leaves the operator's other edits.
    pub(crate) fn follow_mode(containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<Self> {
        let mode = PullMode::choose(containerd, dump, journal)?;
        let mut edits = Self {
            mode: Some(mode),
            ..Self::default()
        };
        if !mode.has_its_annotations(dump) {
            edits.decides_annotations = true;
            if journal.has_sharing() {
                edits.share_if_possible(containerd, dump, mode);
            }
            let major = containerd.version.0;
            let shared = containerd.after(&edits.changes);
            edits.add(shared.edit(drop_ins::SNAPSHOTTER, |files| {
                settings::set_annotations(files, major, mode)
            })?);
        }
        Ok(edits)
    }

    /// Takes containerd back to `stage`. Only the chart's mirror outlives the snapshotter.
    pub(crate) fn retire(containerd: &Containerd, journal: &Journal, stage: Stage) -> Result<Self> {
        let mut edits = Self::default();
        edits.add(containerd.removals(journal, stage)?);
        let retired = containerd.after(&edits.changes);
        if !journal.pulls.are_the_charts {
            edits.unshare(&retired, journal)?;
        } else if edits.needs_restart && stage == Stage::Registered {
            let dump = retired.dump()?;
            edits.share_if_possible(&retired, &dump, PullMode::choose(&retired, &dump, journal)?);
        }
        Ok(edits)
    }

    /// Has CRI read the `hosts.toml` files. `containerd` has the changes so far.
    pub(crate) fn share(&mut self, containerd: &Containerd, dump: &Dump, mode: PullMode) -> Result<()> {
        let changes = ConfigPath::of(containerd, dump, mode).additions(containerd, dump, mode)?;
        self.needs_restart |= config_path::concerns_cri(&changes)?;
        self.changes.extend(changes.clone());
        self.sharing = Sharing::Added(changes);
        self.mode = Some(mode);
        Ok(())
    }

    /// The snapshotter does not depend on sharing, so an obstacle is only reported.
    fn share_if_possible(&mut self, containerd: &Containerd, dump: &Dump, mode: PullMode) {
        if let Err(error) = self.share(containerd, dump, mode) {
            say!("containerd pulls past the mirror: {}", text::report(&*error));
        }
    }

    /// Undoes all earlier calls of [`Edits::share`]. `containerd` has the changes so far.
    pub(crate) fn unshare(&mut self, containerd: &Containerd, journal: &Journal) -> Result<()> {
        let changes = config_path::removals(containerd, &journal.pulls.config)?;
        self.needs_restart |= config_path::concerns_cri(&changes)?;
        self.changes.extend(changes);
        self.sharing = Sharing::Removed;
        Ok(())
    }

    fn add(&mut self, changes: Vec<Change>) {
        self.needs_restart |= !changes.is_empty();
        self.changes.extend(changes);
    }

    pub(crate) fn diff(&self) -> String {
        self.changes.iter().map(Change::diff).collect()
    }

    /// Has `goal` judge containerd's reading of the changed files, where that can be known before a restart.
    pub(crate) fn rehearse(&self, containerd: &Containerd, goal: impl Fn(&Dump) -> Result<()>) -> Result<()> {
        if containerd.dump_needs_restart()? {
            return Ok(());
        }
        let after = containerd.after(&self.changes).dump()?;
        goal(&after)?;
        if self.changes.is_empty() {
            Ok(())
        } else {
            self.check_side_effects(containerd, &containerd.dump()?, &after)
        }
    }

    /// Fails if added settings take something away. A removal may well bring back what they have hidden.
    pub(crate) fn check_side_effects(&self, containerd: &Containerd, before: &Dump, after: &Dump) -> Result<()> {
        let leaves_transfer = self.mode == Some(PullMode::Transfer) && !before.is_local() && after.is_local();
        if leaves_transfer && let Some(directory) = pull_mode::verifiers(after)? {
            bail!(
                "with Shoal's settings CRI would pull locally, and skip the image verifiers in {directory}: give \
                 all of containerd's files the same version, with `containerd config migrate`"
            );
        }
        if before.stage() < after.stage() && DropIns::of(containerd)?.is_some() {
            drop_ins::check_other_settings(before, after)?;
        }
        Ok(())
    }

    /// Writes the files. They stay pending in the journal.
    pub(crate) fn write(&self, journal: &mut Journal) -> Result<()> {
        journal.kept.pull_mode = self.mode.or(journal.kept.pull_mode);
        if let Sharing::Added(changes) = &self.sharing {
            journal.pulls.config.retain(|earlier| !changes.contains(earlier));
            journal.pulls.config.extend(changes.clone());
        }
        for change in &self.changes {
            // Other installers, such as a GPU operator's, edit these files on a new node too.
            let is_unchanged = files::read(&change.path)? == change.before;
            ensure!(
                is_unchanged,
                "another program has just changed {}: try again",
                change.path.display()
            );
            journal.apply(Reader::Containerd, std::slice::from_ref(change))?;
        }
        if self.decides_annotations {
            journal.kept.has_left_annotations = self.mode == Some(PullMode::Transfer);
        }
        Ok(())
    }

    /// Notes that containerd runs with the changes.
    pub(crate) fn conclude(&self, journal: &mut Journal) -> Result<()> {
        if matches!(self.sharing, Sharing::Removed) && !journal.pulls.config.is_empty() {
            journal.pulls.config.clear();
            journal.save()?;
        }
        Ok(())
    }
}

/// Whether the node is to have the differ, which runs as a unit of systemd.
pub(crate) fn wants_differ(snapshotter: &Config) -> bool {
    snapshotter.snapshot.unpack_while_downloading && service::has_systemd()
}

//! Whether CRI pulls by itself or through the transfer service, and how a node keeps that.
//!
//! Only the transfer service asks image verifiers, and each of the two has its own tuning. containerd chooses by
//! several unrelated keys, among them the one without which a local pull tells the snapshotter nothing about the image.

use std::path::Path;

use anyhow::Result;
use nydus_node::hosts::local_pull_causes;
use toml_edit::Item;

use crate::config_path;
use crate::containerd::Containerd;
use crate::document::Document;
use crate::files;
use crate::journal::Reader;
use crate::records::{Journal, PullMode};
use crate::settings::{self, Dump, NO_ANNOTATIONS, Stage};

const VERIFIER: &str = "io.containerd.image-verifier.v1.bindir";

impl PullMode {
    /// Returns the mode that the node would have without Shoal, unless a change to it would lose a `hosts.toml`.
    pub(crate) fn choose(containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<Self> {
        if !operators_causes(containerd, dump, journal)?.is_empty() {
            return Ok(Self::Local);
        }
        // A boot or a fallback may have taken Shoal's settings out.
        let was_local = journal.kept.pull_mode == Some(Self::LocalForHosts);
        let reads_lists = dump.is_local() || (was_local && dump.stage() < Stage::Selected);
        if reads_lists && config_path::has_hosts_beyond_transfer(containerd, dump, journal.kept.pulls.is_some())? {
            return Ok(Self::LocalForHosts);
        }
        Ok(Self::Transfer)
    }

    /// Whether [`NO_ANNOTATIONS`] has the value that the snapshotter needs in this mode.
    pub(crate) fn has_its_annotations(self, dump: &Dump) -> bool {
        dump.cri_switch(NO_ANNOTATIONS)
            .is_none_or(|are_off| are_off == (self == Self::Transfer))
    }
}

/// Lists the causes of local pulls that the node would have without Shoal's edits.
fn operators_causes(containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<Vec<&'static str>> {
    let causes = local_pull_causes(dump.0.root());
    if causes.is_empty() || containerd.version < (2, 1) {
        return Ok(causes);
    }
    let mut original = containerd.clone();
    if causes.contains(&NO_ANNOTATIONS) && has_enabled_annotations(containerd, journal)? {
        original = original.after(&original.removals(journal, Stage::Registered)?);
    } else if journal.pulls.config.is_empty() {
        return Ok(causes);
    }
    let original = original.after(&config_path::removals(&original, &journal.pulls.config)?);
    Ok(local_pull_causes(original.dump()?.0.root()))
}

/// Whether the key comes from `shoal-node`, and not from the operator or another installer.
fn has_enabled_annotations(containerd: &Containerd, journal: &Journal) -> Result<bool> {
    if journal.kept.has_left_annotations {
        return Ok(false);
    }
    for path in containerd.files()? {
        let Some(history) = journal.history(Reader::Containerd, &path) else {
            continue;
        };
        let original = Document::parse(history.original.as_deref().unwrap_or_default())?;
        if settings::has_annotations(&containerd.load(&path)?.1) && !settings::has_annotations(&original) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a file has selected the snapshotter before `shoal-node` edited it.
fn is_configured_by_hand(containerd: &Containerd, journal: &Journal) -> Result<bool> {
    for path in containerd.files()? {
        let original = match journal.history(Reader::Containerd, &path) {
            Some(history) => Document::parse(history.original.as_deref().unwrap_or_default())?,
            None => containerd.load(&path)?.1,
        };
        if Dump(original).stage() == Stage::Selected {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Image verifiers that the pulls of pods pass by.
#[derive(Debug)]
pub(crate) struct Idle {
    pub(crate) what: String,
    /// There is none if they would be idle without Shoal too.
    pub(crate) fix: Option<&'static str>,
}

/// Describes the problem if the node has image verifiers that CRI's pulls bypass: only the transfer service runs them.
pub(crate) fn idle_verifiers(containerd: &Containerd, dump: &Dump, journal: &Journal) -> Result<Option<Idle>> {
    let Some(directory) = verifiers(dump)?.filter(|_| dump.is_local()) else {
        return Ok(None);
    };
    let mut what =
        format!("the image verifiers in {directory} are idle, because CRI pulls without the transfer service");

    // The fix depends on how the node would pull without Shoal's settings.
    let fix = match PullMode::choose(containerd, dump, journal)? {
        PullMode::Transfer => {
            Some("run `shoal-node install`, or on a node without the snapshotter repeat `shoal-node mirror`")
        }
        PullMode::LocalForHosts => Some(
            "that service reads only one directory: move the folders of all registries into one, set CRI's \
             config_path to it, and run `shoal-node install`",
        ),
        PullMode::Local => match &operators_causes(containerd, dump, journal)?[..] {
            [NO_ANNOTATIONS] if is_configured_by_hand(containerd, journal)? => Some(
                "check that CRI's config_path is one directory, remove disable_snapshot_annotations = false, and \
                 restart containerd",
            ),
            causes => {
                what += &format!(", as it would without Shoal ({})", causes.join(", "));
                None
            }
        },
    };
    Ok(Some(Idle { what, fix }))
}

/// Returns the directory of the node's image verifiers, if the transfer service would run any.
pub(crate) fn verifiers(Dump(dump): &Dump) -> Result<Option<&str>> {
    let Some(directory) = dump.string(&["plugins", VERIFIER, "bin_dir"]) else {
        return Ok(None);
    };
    let disabled = dump.get(&["disabled_plugins"]).and_then(Item::as_array);
    let is_disabled = disabled
        .into_iter()
        .flatten()
        .any(|name| name.as_str() == Some(VERIFIER));
    let limit = dump.get(&["plugins", VERIFIER, "max_verifiers"]);
    let is_off = is_disabled || limit.and_then(Item::as_integer) == Some(0);
    Ok((!is_off && !files::list(Path::new(directory))?.is_empty()).then_some(directory))
}

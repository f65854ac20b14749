//! What earlier probes have shown, which decides how a pull waits for its own.

use std::collections::HashSet;
use std::sync::Arc;

use nydus_registry::hosts::{self, Hosts};
use nydus_registry::registry::Reference;

/// Beyond this many names, all are forgotten.
const MAX_NAMES: usize = 4096;

/// The call for the bootstrap in which a pull waits for its probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// Its repository has been read, so a probe that is much slower than the pull is not waited for.
    BrieflyAtCommit,
    /// The probe runs beside the download, and has mostly ended by then.
    AtCommit,
    /// The wait may be long, and containerd locks its database during a commit.
    AtPrepare,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The hosts with which these repositories were read.
    hosts: Option<Arc<Hosts>>,
    readable: HashSet<String>,
    /// The registries whose last probe has read nothing.
    suspect: HashSet<String>,
}

impl History {
    pub(super) fn wait_for(&mut self, image: &Reference) -> Wait {
        let hosts = hosts::of_node();
        if hosts != self.hosts {
            self.hosts = hosts;
            self.readable.clear();
        }
        if self.readable.contains(&image.name()) {
            Wait::BrieflyAtCommit
        } else if self.suspect.contains(image.registry()) {
            Wait::AtPrepare
        } else {
            Wait::AtCommit
        }
    }

    pub(super) fn note(&mut self, image: &Reference, is_readable: bool) {
        if self.readable.len() + self.suspect.len() >= MAX_NAMES {
            *self = Self::default();
        }
        if is_readable {
            self.readable.insert(image.name());
            self.suspect.remove(image.registry());
        } else {
            self.readable.remove(&image.name());
            self.suspect.insert(image.registry().to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unproved_repository_waits_long_and_only_once_in_a_commit() {
        let [one, two] = ["r.example/one", "r.example/two"].map(|name| name.parse().expect("a reference"));
        let mut history = History::default();
        history.note(&one, true);
        assert_eq!(
            [history.wait_for(&one), history.wait_for(&two)],
            [Wait::BrieflyAtCommit, Wait::AtCommit]
        );
        history.note(&one, false);
        assert_eq!([history.wait_for(&one), history.wait_for(&two)], [Wait::AtPrepare; 2]);
    }
}

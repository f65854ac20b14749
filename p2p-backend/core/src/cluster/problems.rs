//! Membership problems, for the log and for `nydusctl swarm status`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use nydus_host::sync::lock;

/// The subject of a problem; each has at most one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The names in `swarm.seeds`.
    Names,
    /// The connection to any other node.
    Seeds,
    /// This node's address and the ports of `swarm.listen`.
    Membership,
    /// The port of `swarm.gossip_listen`.
    Gossip,
}

/// The current problems, each with its cause and fix.
#[derive(Debug, Clone, Default)]
pub(super) struct Problems(Arc<Mutex<BTreeMap<Subject, String>>>);

impl Problems {
    fn current(&self) -> MutexGuard<'_, BTreeMap<Subject, String>> {
        lock(&self.0)
    }

    /// Records a problem; true if its subject had none, so that it is worth a log line.
    pub(crate) fn set(&self, subject: Subject, text: &str) -> bool {
        self.current().insert(subject, text.to_owned()).is_none()
    }

    /// Clears a problem; true if there was one.
    pub(crate) fn clear(&self, subject: Subject) -> bool {
        self.current().remove(&subject).is_some()
    }

    pub(crate) fn list(&self) -> Vec<String> {
        self.current().values().cloned().collect()
    }
}

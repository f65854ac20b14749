//! Ranged requests to registries.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::grid::Object;
use crate::place::Place;
use crate::port::{Credential, RegistryReadId};
use crate::protocol::{Origin, Urgency};
use crate::time::Time;

#[derive(Debug)]
pub(crate) struct RegistryRead {
    pub(crate) object: Object,
    pub(crate) origin: Origin,
    pub(crate) credential: Credential,
    /// Those that are still to come.
    pub(crate) pieces: Range<u32>,
    /// The piece whose bytes arrive; none while the read is only requested.
    pub(crate) receiving: Option<u32>,
    pub(crate) urgency: Urgency,
    pub(crate) for_readers: bool,
    pub(crate) started: Time,
}

impl RegistryRead {
    pub(crate) fn places(&self) -> impl Iterator<Item = Place> + use<> {
        let object = self.object;
        self.pieces.clone().map(move |piece| object.at(piece))
    }
}

#[derive(Debug, Default)]
pub(crate) struct RegistryReads(BTreeMap<RegistryReadId, RegistryRead>);

impl RegistryReads {
    pub(crate) fn insert(&mut self, id: RegistryReadId, read: RegistryRead) {
        self.0.insert(id, read);
    }

    pub(crate) fn get(&self, id: RegistryReadId) -> Option<&RegistryRead> {
        self.0.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: RegistryReadId) -> Option<&mut RegistryRead> {
        self.0.get_mut(&id)
    }

    pub(crate) fn remove(&mut self, id: RegistryReadId) -> Option<RegistryRead> {
        self.0.remove(&id)
    }

    /// Counts those for local readers that are at least so urgent.
    pub(crate) fn for_readers(&self, urgency: Urgency) -> usize {
        self.0.values().filter(|read| read.for_readers && read.urgency >= urgency).count()
    }

    pub(crate) fn prefetching(&self) -> usize {
        self.0.values().filter(|read| read.urgency == Urgency::Prefetch).count()
    }

    /// Whether a piece can be streamed to peers while it arrives.
    pub(crate) fn is_streaming(&self, at: Place) -> bool {
        self.0.values().any(|read| read.object == at.object && read.receiving == Some(at.piece))
    }
}

//! Local readers and the pieces that they want.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::access::Access;
use crate::grid::Object;
use crate::port::{Reader, ReaderId};

#[derive(Debug)]
pub(crate) struct LocalReader {
    pub(crate) access: Access,
    pub(crate) pieces: Range<u32>,
    pub(crate) terms: Reader,
    /// The registry has refused its caller since it was granted; peers may still serve it.
    pub(crate) refused: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Readers(BTreeMap<ReaderId, LocalReader>);

impl Readers {
    pub(crate) fn insert(&mut self, id: ReaderId, reader: LocalReader) {
        self.0.insert(id, reader);
    }

    pub(crate) fn remove(&mut self, id: ReaderId) -> Option<LocalReader> {
        self.0.remove(&id)
    }

    pub(crate) fn get(&self, id: ReaderId) -> Option<&LocalReader> {
        self.0.get(&id)
    }

    pub(crate) fn mark_refused(&mut self, access: &Access) {
        for reader in self.0.values_mut() {
            reader.refused |= reader.access == *access;
        }
    }

    pub(crate) fn has_any(&self, object: Object) -> bool {
        self.0.values().any(|reader| reader.access.object == object)
    }

    /// Returns the readers of a blob that pass `test`.
    pub(crate) fn of(&self, object: Object, test: impl Fn(&LocalReader) -> bool) -> Vec<ReaderId> {
        self.0
            .iter()
            .filter(|(_, reader)| reader.access.object == object && test(reader))
            .map(|(id, _)| *id)
            .collect()
    }
}

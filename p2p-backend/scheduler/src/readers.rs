//! Local readers and the pieces that they want.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::grid::Object;
use crate::port::{Reader, ReaderId};
use crate::protocol::Origin;

#[derive(Debug)]
pub(crate) struct LocalReader {
    pub(crate) object: Object,
    pub(crate) origin: Origin,
    pub(crate) pieces: Range<u32>,
    pub(crate) terms: Reader,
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

    /// Returns the readers of a blob that pass `test`.
    pub(crate) fn of(&self, object: Object, test: impl Fn(&LocalReader) -> bool) -> Vec<ReaderId> {
        self.0.iter().filter(|(_, reader)| reader.object == object && test(reader)).map(|(id, _)| *id).collect()
    }
}

//! How large an object is: the registry says it, or the digest of the whole proves it. Until then a member may.
//!
//! A member says it together with the word that anybody may have the object, and with the pieces that it sends. The latter is only a
//! hint, which counts once the registry has let a reader in without a word about the size: such registries send a blob undivided, and to
//! learn it from them is to read all. Whoever said another size than the registry is found out, and what came of it is forgotten.

use super::Scheduler;
use super::config::Trust;
use super::grid::Object;
use super::port::{Command, Failure, Misbehavior};
use super::protocol::Size;
use super::view::Peer;

/// Who said how large an object is, on whose word readers were let in.
#[derive(Debug, Clone, Copy)]
pub(super) struct Told {
    /// None if that member had it from another one, and is not to blame.
    by: Option<Peer>,
    size: u64,
    /// What came was no part of such an object.
    doubted: bool,
}

impl Told {
    pub(super) fn new(by: Option<Peer>, size: u64) -> Self {
        Self { by, size, doubted: false }
    }
}

impl Scheduler {
    /// Returns the size of an object, as the registry or a member said when somebody was let in.
    pub fn known_size(&self, object: &Object) -> Option<u64> {
        self.blobs.get(object)?.known_size()
    }

    /// Returns the same, unless it is a member's word that turned out to be doubtful.
    pub fn believed_size(&self, object: &Object) -> Option<u64> {
        let blob = self.blobs.get(object)?;
        blob.known_size().filter(|_| blob.told.is_none_or(|told| !told.doubted))
    }

    /// Whether the size of an object is a member's word so far, on which readers were let in.
    pub fn is_told(&self, object: &Object) -> bool {
        self.blobs.get(object).is_some_and(|blob| blob.told.is_some())
    }

    /// The registry says how large an object is: what a member said is confirmed, or was a lie.
    pub(super) fn sized(&mut self, object: Object, size: u64) {
        let told = self.blobs.get_mut(&object).and_then(|blob| blob.told.take());
        if let Some(told) = told.filter(|told| told.size != size) {
            if let Some(liar) = told.by {
                self.quarantine(liar, Misbehavior::Size, object, 0);
            }
            self.grants.revoke(object);
            let have = self.blobs.get(&object).map(|blob| blob.have.clone()).unwrap_or_default();
            have.iter().for_each(|piece| self.lost(object, piece));
            self.out.push(Command::Drop { object, pieces: have });
            // Those who read something of another size begin anew. Who waits to be let in has not begun.
            let read = self.wants.iter().filter(|(want, wanted)| wanted.object == object && !self.grants.asks(**want));
            let read: Vec<_> = read.map(|(want, _)| *want).collect();
            for want in read {
                if let Some(wanted) = self.wants.remove(&want) {
                    let pieces = wanted.pieces.clone().into();
                    self.out.push(Command::Fail { want, pieces, why: Failure::Unavailable });
                    self.release(want, &wanted);
                }
            }
        }
        self.end_at(object, size);
    }

    /// What was said of an object may be a lie: whoever comes next is let in by the registry, which tells.
    pub(super) fn doubt_told(&mut self, object: Object) {
        if let Some(told) = self.blobs.get_mut(&object).and_then(|blob| blob.told.as_mut()) {
            told.doubted = true;
            self.grants.revoke(object);
        }
    }

    /// A member says how large an object is of which it gives us pieces. That counts where the registry says nothing.
    pub(super) fn hinted(&mut self, object: Object, by: Peer, size: Size) {
        if let Some(blob) = self.blobs.get_mut(&object).filter(|blob| blob.known_size().is_none()) {
            blob.hint = Some(Told::new(Some(by).filter(|_| size.sure), size.bytes));
            self.take_hint(object);
        }
    }

    /// The registry let somebody in to an object, and does not say how large it is.
    pub(super) fn unsized_by_registry(&mut self, object: Object) {
        self.blob(object).is_unsized = true;
        self.take_hint(object);
    }

    /// Takes a member's word for the size of an object, if nobody else says it.
    fn take_hint(&mut self, object: Object) {
        let Some(blob) = self.blobs.get_mut(&object) else { return };
        if self.config.trust == Trust::Members
            && blob.is_unsized
            && blob.known_size().is_none()
            && let Some(told) = blob.hint.take()
        {
            self.take_word(object, told);
        }
    }

    /// From now on an object has the size that a member says, until the registry or the digest of the whole tells.
    pub(super) fn take_word(&mut self, object: Object, told: Told) {
        self.blob(object).told = Some(told);
        self.end_at(object, told.size);
        self.out.push(Command::PeerSize { object, size: told.size });
    }

    /// Returns what members are told of the size of an object.
    pub(super) fn size_to_tell(&self, object: Object) -> Option<Size> {
        let bytes = self.believed_size(&object)?;
        Some(Size { bytes, sure: !self.is_told(&object) })
    }
}

//! What a prediction has found in the files that it has read. With these notes, the prediction for the next version of
//! an image reads only the files that have changed, and gives the same result.

use std::collections::BTreeMap;

use nydus_host::input;
use nydus_rafs::{Algorithm, Digest};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Findings by a hash of the file's content and of the question.
type Findings = BTreeMap<[u8; 16], Vec<u8>>;

#[derive(Debug, Default)]
pub(crate) struct Notes {
    earlier: Findings,
    /// Those that this prediction has needed.
    used: Findings,
}

impl Notes {
    /// Takes the notes of an earlier prediction. Damaged ones, or none, only cost reads.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let plain = zstd::Decoder::new(bytes).and_then(|stream| input::read_stream(stream, input::MAX_LIST));
        Self {
            earlier: plain
                .ok()
                .and_then(|plain| postcard::from_bytes(&plain).ok())
                .unwrap_or_default(),
            used: Findings::new(),
        }
    }

    pub(crate) fn encode(&self) -> anyhow::Result<Vec<u8>> {
        Ok(zstd::encode_all(&postcard::to_allocvec(&self.used)?[..], 3)?)
    }

    /// Returns the answer to a `question` about a file with this `content`. Unless it is known, `find` reads the file.
    pub(super) fn answer<T: Serialize + DeserializeOwned>(
        &mut self,
        content: Option<Digest>,
        question: &impl Serialize,
        find: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        let Some(key) = content.and_then(|content| key(content, question)) else {
            return find();
        };
        let known = self.used.get(&key).or(self.earlier.get(&key));
        let answer = known.and_then(|bytes| postcard::from_bytes(bytes).ok()).or_else(find)?;
        // A path that is no UTF-8 cannot be noted.
        self.used
            .extend(postcard::to_allocvec(&answer).ok().map(|bytes| (key, bytes)));
        Some(answer)
    }
}

/// Another release may find other things in the same file.
fn key(content: Digest, question: &impl Serialize) -> Option<[u8; 16]> {
    let asked = postcard::to_allocvec(&(env!("CARGO_PKG_VERSION"), content.0, question)).ok()?;
    Algorithm::Sha256.digest(&asked).0.first_chunk().copied()
}

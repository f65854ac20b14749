//! An in-memory blob source with fault injection, for the tests of all crates.
//!
//! Faults are queued, and each read takes the next one. With an empty queue or [`Fault::None`] the read succeeds.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_rafs::BlobId;

use crate::error::SourceError;

/// A fault of one read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// No fault.
    None,
    /// The read fails.
    Fail,
    /// The read is delayed.
    Delay(Duration),
    /// The read never returns.
    Hang,
    /// The lowest bit of the byte at this offset of the result is flipped.
    WrongByte(usize),
    /// The result is short by this many bytes.
    Short(usize),
}

/// An in-memory blob store. Clones share the store.
#[derive(Debug, Clone, Default)]
pub struct Memory(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    blobs: Mutex<HashMap<BlobId, Bytes>>,
    faults: Mutex<VecDeque<Fault>>,
}

impl Memory {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or replaces a blob.
    pub fn insert(&self, blob: BlobId, bytes: impl Into<Bytes>) {
        lock(&self.0.blobs).insert(blob, bytes.into());
    }

    /// Queues one fault for each of the next reads.
    pub fn inject(&self, faults: impl IntoIterator<Item = Fault>) {
        lock(&self.0.faults).extend(faults);
    }

    /// Reads the bytes `stored`, applying the next fault.
    pub(crate) async fn read(&self, blob: &BlobId, stored: Range<u64>) -> Result<Bytes, SourceError> {
        let fault = lock(&self.0.faults).pop_front();
        let fault = fault.unwrap_or(Fault::None);
        match &fault {
            Fault::Fail => return Err(SourceError::Injected { blob: blob.clone() }),
            Fault::Delay(time) => tokio::time::sleep(*time).await,
            Fault::Hang => std::future::pending().await,
            Fault::None | Fault::WrongByte(_) | Fault::Short(_) => {}
        }
        let all = self.get(blob)?;
        let outside = || SourceError::Outside {
            place: "memory".to_owned(),
            blob: blob.clone(),
            stored: stored.clone(),
            size: all.len() as u64,
        };
        if stored.start > stored.end || stored.end > all.len() as u64 {
            return Err(outside());
        }
        let mut bytes = all.slice(stored.start as usize..stored.end as usize);
        match fault {
            Fault::WrongByte(at) if at < bytes.len() => {
                let mut wrong = bytes.to_vec();
                wrong[at] ^= 1;
                bytes = wrong.into();
            }
            Fault::Short(by) => bytes.truncate(bytes.len().saturating_sub(by)),
            _ => {}
        }
        Ok(bytes)
    }

    /// Returns the size of a blob.
    pub(crate) async fn size(&self, blob: &BlobId) -> Result<u64, SourceError> {
        Ok(self.get(blob)?.len() as u64)
    }

    fn get(&self, blob: &BlobId) -> Result<Bytes, SourceError> {
        let found = lock(&self.0.blobs).get(blob).cloned();
        found.ok_or_else(|| SourceError::File {
            path: "memory".into(),
            blob: blob.clone(),
            reason: "not found".to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn faults_apply_once_in_order() {
        let blob: BlobId = "b".parse().unwrap();
        let memory = Memory::new();
        memory.insert(blob.clone(), "0123456789");
        memory.inject([Fault::Fail, Fault::WrongByte(0), Fault::Short(2)]);
        assert!(memory.read(&blob, 0..4).await.is_err());
        assert_eq!(memory.read(&blob, 0..4).await.unwrap(), "1123");
        assert_eq!(memory.read(&blob, 0..4).await.unwrap(), "01");
        assert_eq!(memory.read(&blob, 0..4).await.unwrap(), "0123");
        assert!(memory.read(&blob, 8..11).await.is_err());
    }
}

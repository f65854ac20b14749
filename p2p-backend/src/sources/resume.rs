//! Makes sure that a resumed download has the right beginning.
//!
//! Clients keep what they got of a response that broke off, and some check no hash. So the node records the hash of
//! each beginning that it has sent unverified. A resume is hashed from the file's first byte, and has to arrive at all
//! of these. A running response keeps its beginning in a [`Journal`], in case the mirror is killed.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use nydus_backend_core::cache::document::seconds_since_1970;
use nydus_backend_core::cache::hash::WholeHash;
use nydus_backend_core::transfer::verification::{Rejection, Verifier};
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use serde::{Deserialize, Serialize};

/// Seconds for which a client may come back.
const LIFETIME: u64 = 30 * 24 * 3600;
/// Beyond this many objects the oldest record goes.
const MAX_OBJECTS: usize = 1024;
/// An object with more unverified beginnings is not resumed.
const MAX_PREFIXES: usize = 64;

/// After so many in a row a file is refused: a client that makes progress would try for ever.
const MAX_MISMATCHES: u32 = 3;
/// For so long.
const REFUSAL_SECONDS: u64 = 60;

/// Marks an offset, which an earlier release takes for a length that no file has.
const OFFSET: u64 = 1 << 63;

/// Begins the name of a journal in `DATA_DIR`.
const JOURNAL: &str = "sending.";

/// A length, and the hash of so many bytes. Or [`OFFSET`] with an offset, and the few bytes that were sent there.
type Prefix = (u64, Vec<u8>);

/// The records of all objects, which `DATA_DIR/resumes` holds as postcard.
#[derive(Debug)]
pub(super) struct SentPrefixes {
    path: PathBuf,
    records: Mutex<BTreeMap<[u8; 32], Record>>,
}

#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    changed: u64,
    /// A client may have wrong bytes.
    pub(super) is_wrong: bool,
    prefixes: Vec<Prefix>,
    /// Since the last match.
    mismatches: u32,
}

impl Record {
    pub(super) fn is_hopeless(&self) -> bool {
        self.mismatches >= MAX_MISMATCHES && seconds_since_1970() < self.changed + REFUSAL_SECONDS
    }
}

impl SentPrefixes {
    /// Blocks.
    pub(super) fn load(data_dir: &Path) -> Self {
        let path = data_dir.join("resumes");
        let records = input::read(&path, input::MAX_STATE)
            .ok()
            .and_then(|bytes| postcard::from_bytes(&bytes).ok());
        let sent = Self {
            path,
            records: Mutex::new(records.unwrap_or_default()),
        };
        for entry in fs::read_dir(data_dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let digest = name
                .to_str()
                .and_then(|name| name.strip_prefix(JOURNAL)?.split('.').next()?.parse().ok());
            if let Some(digest) = digest {
                sent.take_over(&digest, &entry.path());
            }
        }
        sent
    }

    /// Records the journal of a response whose mirror was killed.
    fn take_over(&self, digest: &Digest, journal: &Path) {
        let bytes = input::read(journal, input::MAX_STATE).unwrap_or_default();
        match postcard::take_from_bytes(&bytes) {
            Ok((prefix, _)) => self.note(digest, prefix),
            // What the client has got is unknown.
            Err(_) => self.note_wrong(digest),
        }
        remove(journal);
    }

    pub(super) fn of(&self, digest: &Digest) -> Option<Record> {
        lock(&self.records)
            .get(&digest.0)
            .filter(|record| seconds_since_1970() < record.changed + LIFETIME)
            .cloned()
    }

    pub(super) fn note_wrong(&self, digest: &Digest) {
        self.update(digest, |record| record.is_wrong = true);
    }

    /// Records bytes that were sent before the hash had reached them.
    pub(super) fn note_unhashed(&self, digest: &Digest, offset: u64, bytes: Vec<u8>) {
        self.note(digest, (OFFSET | offset, bytes));
    }

    fn note(&self, digest: &Digest, prefix: Prefix) {
        self.update(digest, |record| {
            record.prefixes.retain(|known| *known != prefix);
            record.prefixes.push(prefix);
        });
    }

    /// Changes the record of the unverified bytes that clients got of an object, and saves all records.
    ///
    /// It writes the file at once: responses also break off when the daemon ends, and then no task would run.
    fn update(&self, digest: &Digest, change: impl FnOnce(&mut Record)) {
        let mut records = lock(&self.records);
        let now = seconds_since_1970();
        records.retain(|_, record| now < record.changed + LIFETIME);
        let record = records.entry(digest.0).or_default();
        change(record);
        record.changed = now;

        // With too many prefixes to check, the object counts as wrong. It is then not resumed, and needs none of them.
        record.is_wrong |= record.prefixes.len() > MAX_PREFIXES;
        if record.is_wrong {
            record.prefixes.clear();
        } else if record.prefixes.is_empty() && record.mismatches == 0 {
            records.remove(&digest.0);
        }

        // Records of wrong bytes are evicted last, because they keep clients from resuming a corrupt file.
        if records.len() > MAX_OBJECTS
            && let Some((&oldest, _)) = records
                .iter()
                .min_by_key(|(_, record)| (record.is_wrong, record.changed))
        {
            records.remove(&oldest);
        }

        let bytes = postcard::to_allocvec(&*records).expect("numbers can be encoded");
        if let Err(error) = private::replace(&self.path, bytes) {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "could not save which downloads broke off; check the disk of data_dir"
            );
        }
    }
}

/// What a running response would record if it broke off now. It is written before the bytes are sent, and removed when
/// it is dropped.
#[derive(Debug)]
pub(super) struct Journal {
    path: PathBuf,
    file: Option<File>,
    has_failed: bool,
}

impl Journal {
    pub(super) fn new(sent: &SentPrefixes, digest: &Digest) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let name = format!("{JOURNAL}{digest}.{}", NEXT.fetch_add(1, Ordering::Relaxed));
        Self {
            path: sent.path.with_file_name(name),
            file: None,
            has_failed: false,
        }
    }

    pub(super) fn note_unhashed(&mut self, offset: u64, bytes: &[u8]) {
        self.note(&(OFFSET | offset, bytes.to_vec()));
    }

    /// A full disk must not end the download.
    fn note(&mut self, prefix: &Prefix) {
        if let Err(error) = self.write(prefix)
            && !std::mem::replace(&mut self.has_failed, true)
        {
            tracing::debug!(path = %self.path.display(), %error, "could not record how far a download has come");
        }
    }

    fn write(&mut self, prefix: &Prefix) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => self
                .file
                .insert(private::options().write(true).create(true).open(&self.path)?),
        };
        file.write_all_at(&postcard::to_allocvec(prefix).map_err(io::Error::other)?, 0)
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        if self.file.is_some() {
            remove(&self.path);
        }
    }
}

fn remove(journal: &Path) {
    if let Err(error) = fs::remove_file(journal) {
        tracing::debug!(path = %journal.display(), %error, "could not remove the record of a download");
    }
}

/// Hashes a response from the file's first byte, and records it if it breaks off.
#[derive(Debug)]
pub(super) struct ResumeVerifier {
    sent: Arc<SentPrefixes>,
    digest: Digest,
    hash: WholeHash,
    at: u64,
    /// The bytes that the caller gets; it claims to have the earlier ones.
    range: std::ops::Range<u64>,
    /// The recorded beginnings, in order of length.
    prefixes: Vec<Prefix>,
    /// Those before this response. Concurrent readers of one wrong copy count once.
    mismatches: u32,
    journal: Journal,
}

impl ResumeVerifier {
    /// For the end `range` of an object; none if that has no check.
    pub(super) fn new(sent: &Arc<SentPrefixes>, digest: Digest, range: std::ops::Range<u64>) -> Option<Self> {
        let record = sent.of(&digest).unwrap_or_default();
        let mut prefixes = record.prefixes;
        prefixes.sort_unstable();
        let hash = WholeHash::new(digest, range.end)?;
        Some(Self {
            sent: sent.clone(),
            digest,
            hash,
            at: 0,
            range,
            prefixes,
            mismatches: record.mismatches,
            journal: Journal::new(sent, &digest),
        })
    }

    /// Returns what the caller has got unverified, if anything.
    fn unverified(&self) -> Option<Prefix> {
        (self.range.start < self.at && self.at < self.range.end).then(|| (self.at, self.hash.so_far()))
    }

    /// Nothing more is to be recorded.
    fn reject(&mut self, rejection: Rejection) -> Result<(), Rejection> {
        self.at = 0;
        Err(rejection)
    }

    /// Whether the next bytes differ from what an earlier response has sent.
    fn contradicts_prefix(&self, bytes: &[u8]) -> bool {
        let start = self.at;
        let end = self.at + bytes.len() as u64;
        let differs = |(length, hash): &Prefix| {
            let mut until_there = self.hash.clone();
            until_there.update(&bytes[..(length - start) as usize]);
            until_there.so_far() != *hash
        };
        let has_other_bytes = |(marked, sent): &Prefix| {
            let mut here = (marked - OFFSET..end).zip(sent).filter(|(at, _)| *at >= start);
            here.any(|(at, byte)| bytes[(at - start) as usize] != *byte)
        };
        self.prefixes
            .iter()
            .filter(|(length, _)| (start + 1..=end).contains(length))
            .any(differs)
            || self
                .prefixes
                .iter()
                .filter(|(marked, _)| *marked >= OFFSET)
                .any(has_other_bytes)
    }
}

impl Verifier for ResumeVerifier {
    /// Hashes the next bytes of the file, and compares them with what interrupted responses have sent.
    fn verify(&mut self, bytes: &[u8]) -> Result<(), Rejection> {
        let start = self.at;
        let end = self.at + bytes.len() as u64;

        // Some client may hold a wrong beginning. A resumed download must then fail, while a whole one can go on.
        if self.contradicts_prefix(bytes) {
            self.sent.note_wrong(&self.digest);
            if self.range.start > 0 {
                return self.reject(Rejection::Prefix);
            }
        }
        if !self.hash.update(bytes) {
            self.sent.update(&self.digest, |record| {
                record.mismatches = record.mismatches.max(self.mismatches + 1);
                // Wrong bytes may have been sent, unless this is the first response and all of it is held back.
                record.is_wrong |= start > 0 || self.range.start > 0;
            });
            return self.reject(Rejection::Object);
        }

        self.at = end;

        // The journal is written before the bytes are sent, in case the mirror is killed.
        if let Some(prefix) = self.unverified() {
            self.journal.note(&prefix);
        }

        // The whole file has matched its hash, which confirms the prefixes that were compared on the way.
        if end == self.range.end && self.sent.of(&self.digest).is_some() {
            self.sent.update(&self.digest, |record| {
                record.mismatches = 0;
                record.prefixes.retain(|prefix| !self.prefixes.contains(prefix));
            });
        }
        Ok(())
    }
}

impl Drop for ResumeVerifier {
    fn drop(&mut self) {
        if let Some(prefix) = self.unverified() {
            self.sent.note(&self.digest, prefix);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] = b"0123456789";

    /// Sends these parts after a restart; returns the outcome, and whether the file is then known to have been sent
    /// wrong.
    fn send(dir: &Path, from: u64, parts: &[&[u8]]) -> (Result<(), Rejection>, Option<bool>) {
        let sent = Arc::new(SentPrefixes::load(dir));
        let digest = nydus_rafs::Algorithm::Sha256.digest(FILE);
        let mut verifier = ResumeVerifier::new(&sent, digest, from..10).unwrap();
        let outcome = parts.iter().try_for_each(|part| verifier.verify(part));
        drop(verifier);
        (outcome, sent.of(&digest).map(|record| record.is_wrong))
    }

    #[test]
    fn right_beginning_is_resumed_and_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(send(dir.path(), 0, &[b"0123", b"45"]), (Ok(()), Some(false)));
        assert_eq!(send(dir.path(), 3, &[b"01", FILE.split_at(2).1]), (Ok(()), None));
    }

    #[test]
    fn wrong_beginning_is_found_though_the_cache_is_right() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(send(dir.path(), 0, &[b"0X23"]), (Ok(()), Some(false)));
        assert_eq!(send(dir.path(), 3, &[FILE]), (Err(Rejection::Prefix), Some(true)));
        assert_eq!(
            send(dir.path(), 0, &[FILE]),
            (Ok(()), Some(true)),
            "another client may have the same"
        );
    }

    #[test]
    fn beginning_is_checked_after_a_kill() {
        for (second, expected) in [(b"23", (Ok(()), None)), (b"2X", (Err(Rejection::Prefix), Some(true)))] {
            let dir = tempfile::tempdir().unwrap();
            let sent = Arc::new(SentPrefixes::load(dir.path()));
            let mut verifier = ResumeVerifier::new(&sent, nydus_rafs::Algorithm::Sha256.digest(FILE), 0..10).unwrap();
            verifier.verify(b"01").and_then(|()| verifier.verify(second)).unwrap();
            let _killed = std::mem::ManuallyDrop::new(verifier);
            assert_eq!(send(dir.path(), 4, &[b"01234", b"56789"]), expected);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no journal is left");
        }
    }

    #[test]
    fn bytes_ahead_of_the_hash_are_checked_by_the_next_resume() {
        for (ahead, expected) in [(b"345", (Ok(()), None)), (b"34X", (Err(Rejection::Prefix), Some(true)))] {
            let dir = tempfile::tempdir().unwrap();
            SentPrefixes::load(dir.path()).note_unhashed(&nydus_rafs::Algorithm::Sha256.digest(FILE), 3, ahead.into());
            assert_eq!(send(dir.path(), 6, &[b"0123", b"456789"]), expected);
        }
    }

    #[test]
    fn mismatch_counts_once_bytes_were_sent() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            send(dir.path(), 0, &[b"0X23456789"]),
            (Err(Rejection::Object), Some(false))
        );
        assert_eq!(
            send(dir.path(), 0, &[b"0X23", b"456789"]),
            (Err(Rejection::Object), Some(true))
        );
    }
}

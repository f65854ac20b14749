//! Takes a caller's files into the cache, and names them.
//!
//! The files and their *index* are blobs of a kind that no registry has. A name is the hash, size and end of the index, which holds each file's
//! sums: a reader with the name can verify every chunk, and needs no attestation.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::control::collections as api;
use nydus_scheduler::Object;
use nydus_scheduler::grid::PIECE;
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::ledger::Reservation;
use super::listing::{File, Listing, Shape};
use super::{Caller, Collections, Error, Progress};
use crate::cache::document::seconds_since_1970;
use crate::cache::lock;
use crate::cache::store::Pin;
use crate::origin::{Origin, PUT_SOURCE};
use crate::transfer::verification::Verification;

/// Bytes of an index: the sums of 1 TiB, and the most files.
const MAX_INDEX: u32 = 128 << 20;
const MAX_REPLICAS: u8 = 16;
/// An upload without a request for this long gives up its room.
const IDLE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PutId {
    hash: [u8; 20],
    size: u32,
    /// Seconds since 1970.
    pub(super) expires: u32,
}

impl fmt::Display for PutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{:08x}{:08x}", hex::encode(self.hash), self.size, self.expires)
    }
}

impl FromStr for PutId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let bytes: [u8; 28] = hex::decode(text).map_err(drop)?.try_into().map_err(drop)?;
        let number = |at: usize| u32::from_be_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let id = Self { hash: std::array::from_fn(|at| bytes[at]), size: number(20), expires: number(24) };
        (1..=MAX_INDEX).contains(&id.size).then_some(id).ok_or(())
    }
}

impl PutId {
    fn index(&self) -> File {
        File::new("its index".into(), self.size.into(), Object::put(self.hash), ORIGIN)
    }

    pub(super) fn address(self) -> Address {
        Address::Put { id: self, path: String::new() }
    }
}

pub(super) const ORIGIN: Origin<'static> = Origin::Source { name: PUT_SOURCE, locator: "-" };

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Index {
    name: String,
    is_file: bool,
    expires: u64,
    files: Vec<api::File>,
    /// In hex, by the files' sha256.
    sums: BTreeMap<String, String>,
}

pub(super) fn read_index(bytes: &[u8]) -> Result<(Index, Vec<File>), Error> {
    let index: Index =
        serde_json::from_slice(bytes).map_err(|error| Error::Invalid(format!("its index is malformed: {error}")))?;
    let mut files = files_of(&index.name, index.is_file, &index.files)?;
    let sums: HashMap<&String, Bytes> =
        index.sums.iter().filter_map(|(sha256, sums)| Some((sha256, hex::decode(sums).ok()?.into()))).collect();
    for file in files.iter_mut().filter(|file| file.size > 0) {
        let sums = file
            .sha256
            .and_then(|sha256| sums.get(&sha256.to_string()))
            .filter(|sums| sums.len() as u64 == file.size.div_ceil(PIECE) * 32);
        file.sums =
            Some(sums.ok_or_else(|| Error::Invalid(format!("its index lacks the sums of {:?}", file.path)))?.clone());
    }
    Ok((index, files))
}

pub(crate) fn object_of(sha256: &Digest) -> Object {
    Object::put(std::array::from_fn(|at| sha256.0[at]))
}

fn files_of(name: &str, is_file: bool, files: &[api::File]) -> Result<Vec<File>, Error> {
    if name.contains('/')
        || api::check_paths([name]).is_err()
        || (is_file && !matches!(files, [only] if only.path == name))
    {
        return Err(Error::Invalid(
            "`name` is the name of the directory, or with `is_file` the path of the only file".into(),
        ));
    }
    let file = |file: &api::File| {
        let empty = || (file.size == 0).then(|| Algorithm::Sha256.digest(&[]));
        let sha256 = empty().or_else(|| file.sha256.as_ref().filter(|_| !file.path.ends_with('/'))?.parse().ok());
        let sha256 =
            sha256.ok_or_else(|| Error::Invalid(format!("{:?} needs a `sha256` of 64 hex digits", file.path)))?;
        Ok(File {
            sha256: Some(sha256),
            is_executable: file.executable,
            ..File::new(file.path.clone(), file.size, object_of(&sha256), ORIGIN)
        })
    };
    files.iter().map(file).collect()
}

pub(super) type Uploads = Mutex<HashMap<String, Arc<Upload>>>;

#[derive(Debug)]
pub(super) struct Upload {
    put: api::Put,
    /// Under an address that names nothing.
    listing: Listing,
    _reservation: Reservation,
    active: Mutex<Instant>,
}

impl Collections {
    pub(super) fn require_unexpired(&self, id: &PutId) -> Result<(), Error> {
        let url = id.address().to_string();
        let is_pinned =
            || self.ledger.records().iter().any(|record| record.url.starts_with(&url) && record.pinned_until.is_some());
        if u64::from(id.expires) > seconds_since_1970() || is_pinned() {
            return Ok(());
        }
        let end = humantime::format_rfc3339_seconds(SystemTime::UNIX_EPOCH + Duration::from_secs(id.expires.into()));
        Err(Error::Missing(format!("it expired at {end}; put it again")))
    }

    pub(super) async fn list_put(&self, id: &PutId, path: &str) -> Result<Listing, Error> {
        self.require_unexpired(id)?;
        let (index, files) = read_index(&self.read_all(&id.index(), &Caller::node()).await?)?;
        if index.expires != u64::from(id.expires) {
            return Err(Error::Missing("no such name was put".into()));
        }
        let mut listing = Listing::below(Address::Put { id: *id, path: path.to_owned() }, &index.name, path, files)?;
        listing.shape = if index.is_file { Shape::File } else { listing.shape };
        listing.index = Some(id.index());
        Ok(listing)
    }

    /// Makes room for files, and returns those that are still needed. It may be repeated.
    pub(crate) async fn begin_put(&self, put: api::Put) -> Result<api::Upload, Error> {
        if put.expires <= seconds_since_1970() || u32::try_from(put.expires).is_err() {
            return Err(Error::Invalid("its end is in the past, or after the year 2105; give another --ttl".into()));
        }
        let nodes = 1 + self.peers.other_members().len();
        if !(1..=MAX_REPLICAS).contains(&put.replicas) {
            return Err(Error::Invalid(format!("give 1 to {MAX_REPLICAS} replicas")));
        } else if usize::from(put.replicas) > nodes {
            return Err(Error::Busy(format!(
                "{} replicas need as many nodes, and this cluster has {nodes}; give --replicas {nodes}",
                put.replicas
            )));
        }
        let address = PutId { hash: [0; 20], size: 0, expires: 0 }.address();
        let listing =
            Listing::new(address, &put.name, Shape::Directory, files_of(&put.name, put.is_file, &put.files)?)?;
        let (_reservation, mut missing) = (self.reserve(&listing).await?, BTreeMap::new());
        for file in listing.distinct() {
            let pin = self.pin_of(file).await?;
            if !self.driver.is_whole(&pin).await {
                missing.extend(file.sha256.map(|sha256| (sha256.to_string(), pin.next_absent(0).unwrap_or(0) * PIECE)));
            }
        }
        let id = blake3::hash(&serde_json::to_vec(&put).map_err(std::io::Error::from)?).to_hex()[..32].to_owned();
        lock(&self.uploads)
            .insert(id.clone(), Arc::new(Upload { put, listing, _reservation, active: Instant::now().into() }));
        Ok(api::Upload { id, missing })
    }

    async fn pin_of(&self, file: &File) -> Result<Pin, Error> {
        self.driver.wake(file.object.0).await;
        let is_other = self.store.held(&file.object.0).is_some_and(|pin| pin.proved() && pin.size() != file.size);
        let pin = (!is_other).then(|| self.store.pin(file.object.0, file.size)).flatten();
        pin.ok_or_else(|| Error::Invalid(format!("{:?} has the sha256 of a file of another size", file.path)))
    }

    fn upload(&self, id: &str) -> Result<Arc<Upload>, Error> {
        let upload = lock(&self.uploads).get(id).cloned();
        upload.ok_or_else(|| {
            Error::Missing(
                "no such upload: it was idle for a minute, or the mirror has restarted; begin it again".into(),
            )
        })
    }

    pub(super) fn end_idle_uploads(&self) {
        lock(&self.uploads).retain(|_, upload| Arc::strong_count(upload) > 1 || lock(&upload.active).elapsed() < IDLE);
    }

    /// Takes a file from `offset` to its end.
    pub(crate) async fn receive(&self, id: &str, sha256: &str, offset: u64, body: Body) -> Result<(), Error> {
        let upload = self.upload(id)?;
        let file = sha256.parse().ok().and_then(|sha256| upload.listing.find(object_of(&sha256)));
        let file = file.filter(|file| offset.is_multiple_of(PIECE) && offset < file.size);
        let file =
            file.ok_or_else(|| Error::Invalid("give a sha256 and its offset from the upload's `missing`".into()))?;
        let stored = self.store(file, offset / PIECE, body).await;
        *lock(&upload.active) = Instant::now();
        stored.map_err(|error| error.about(format_args!("{:?}", file.path)))
    }

    pub(super) async fn store(&self, file: &File, first: u64, body: Body) -> Result<(), Error> {
        let (pin, mut body, mut buffer) = (self.pin_of(file).await?, body.into_data_stream(), BytesMut::new());
        let changed =
            || Error::Invalid("its bytes do not match the stated size and sha256; was it changed meanwhile?".into());
        let mut writing = None;
        for piece in first..pin.pieces() {
            let length = pin.length(piece) as usize;
            while buffer.len() < length {
                let next = tokio::time::timeout(IDLE, body.next())
                    .await
                    .map_err(|_| Error::Invalid("its upload has stalled".into()))?;
                buffer.extend_from_slice(&next.and_then(Result::ok).ok_or_else(changed)?);
            }
            let (driver, pin, bytes) = (self.driver.clone(), pin.clone(), buffer.split_to(length).freeze());
            // The next piece arrives meanwhile.
            let next = tokio::task::spawn_blocking(move || driver.insert(&pin, piece, &bytes));
            if let Some(previous) = writing.replace(next) {
                written(previous).await?;
            }
        }
        if let Some(last) = writing {
            written(last).await?;
        }
        let rest = tokio::time::timeout(IDLE, body.try_any(|bytes| std::future::ready(!bytes.is_empty()))).await;
        if buffer.is_empty() && matches!(rest, Ok(Ok(false))) && self.driver.is_whole(&pin).await {
            Ok(())
        } else {
            Err(changed())
        }
    }

    /// Names an upload, and returns when its replicas hold it.
    pub(crate) async fn finish_put(self: &Arc<Self>, id: &str, progress: &Progress) -> Result<api::Item, Error> {
        let upload = self.upload(id)?;
        let (api::Put { name, is_file, expires, replicas, .. }, mut sums) = (upload.put.clone(), BTreeMap::new());
        for file in upload.listing.distinct() {
            let Some(Verification::Sums(of_file)) = Verification::of_proved(&self.pin_of(file).await?) else {
                return Err(Error::Invalid(format!("{:?} is not uploaded yet", file.path)));
            };
            sums.extend(file.sha256.map(|sha256| (sha256.to_string(), hex::encode(of_file.concat()))));
        }
        let files = upload
            .listing
            .describe()?
            .files
            .into_iter()
            .map(|file| api::File { object: String::new(), ..file })
            .collect();
        let index = serde_json::to_vec(&Index { name, is_file, expires, files, sums }).map_err(std::io::Error::from)?;
        let size = u32::try_from(index.len()).ok().filter(|size| *size <= MAX_INDEX);
        let size = size.ok_or_else(|| {
            Error::Invalid("it exceeds the limit of about 1.5 TiB for one put; put it in parts".into())
        })?;
        let hash = Algorithm::Sha256.digest(&index).0;
        let put = PutId { hash: std::array::from_fn(|at| hash[at]), size, expires: expires as u32 };
        let finished = async {
            let (ledger, blob) = (self.ledger.clone(), [(put.index().object.0, u64::from(size))].into());
            let _index = self.tasks.blocking(move || ledger.reserve(blob)).await?;
            self.store(&put.index(), 0, index.into()).await?;
            let listing = self.list(&put.address(), &Caller::node()).await?;
            self.fetch(&listing, &Caller::node(), &Progress::default()).await?;
            self.replicate(&listing, put, replicas, progress).await?;
            self.item(&listing.url())
        };
        let finished = finished.await;
        lock(&self.uploads).remove(id);
        if finished.is_err() {
            let blobs = upload.listing.blobs().into_keys().chain([put.index().object.0]).collect();
            drop(upload);
            self.delete(blobs).await;
        }
        finished
    }
}

async fn written(task: tokio::task::JoinHandle<std::io::Result<bool>>) -> Result<(), Error> {
    let is_stored = task.await.map_err(std::io::Error::other)??;
    is_stored.then_some(()).ok_or_else(|| Error::NoRoom("the mirror's disk is full; free some space".into()))
}

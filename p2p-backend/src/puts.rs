//! Takes a caller's files into the cache, names them, and has other nodes hold them.

pub(crate) mod replicas;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::body::Body;
use nydus_backend_core::cache::document::seconds_since_1970;
use nydus_backend_core::cache::store::{Inspector, Store};
use nydus_backend_core::peers::Peers;
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::Driver;
use nydus_backend_core::transfer::verification::Verification;
use nydus_control::socket::collections as api;
use nydus_host::sync::lock;
use nydus_rafs::{Algorithm, Digest};
use nydus_scheduler::Object;
use nydus_scheduler::grid::{Check, PIECE};

use crate::collections::ledger::{Ledger, Reservation};
use crate::collections::lister::Lister;
use crate::collections::listing::{Listing, Shape};
use crate::collections::put::{Index, MAX_INDEX, PutId, files_of, object_of};
use crate::collections::reading::Reader;
use crate::collections::writing::{IDLE, Writer};
use crate::collections::{Caller, Collections, Error, Progress};
use replicas::Replicas;

const MAX_REPLICAS: u8 = 16;
/// A put blob without a name is deleted when it has not been read for this long.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Upload {
    put: api::Put,
    /// Under an address that names nothing.
    listing: Listing,
    _reservation: Reservation,
    active: Mutex<Instant>,
}

/// The uploads in progress.
#[derive(Debug)]
pub(crate) struct Puts {
    driver: Arc<Driver>,
    store: Arc<Store>,
    peers: Arc<Peers>,
    tasks: Tasks,
    lister: Arc<Lister>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    ledger: Arc<Ledger>,
    replicas: Arc<Replicas>,
    uploads: Mutex<HashMap<String, Arc<Upload>>>,
}

impl Puts {
    pub(crate) fn new(services: &Services, collections: &Collections, replicas: &Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            peers: services.peers.clone(),
            tasks: services.tasks.clone(),
            lister: collections.lister.clone(),
            reader: collections.reader.clone(),
            writer: collections.writer.clone(),
            ledger: collections.ledger.clone(),
            replicas: replicas.clone(),
            uploads: Mutex::default(),
        })
    }

    /// Reserves room for an upload, and returns the files that are still needed with the offsets at which to resume.
    pub(crate) async fn begin_put(&self, put: api::Put) -> Result<api::Upload, Error> {
        self.check_terms(&put)?;

        // The real ID is the hash of an index that exists only after the upload, so this is a placeholder.
        let address = PutId {
            hash: [0; 20],
            size: 0,
            expires: 0,
        }
        .address();
        let listing = Listing::new(
            address,
            &put.name,
            Shape::Directory,
            files_of(&put.name, put.is_file, &put.files)?,
        )?;
        let _reservation = self.ledger.reserve(listing.blobs()).await?;

        let mut missing = BTreeMap::new();
        for file in listing.distinct() {
            let pin = self.writer.pin_of(file).await?;
            if !self.driver.checker().is_whole(&pin).await {
                missing.extend(
                    file.sha256
                        .map(|sha256| (sha256.to_string(), pin.next_absent(0).unwrap_or(0) * PIECE)),
                );
            }
        }

        // The ID follows from the request, so a repeated request continues the same upload.
        let id = blake3::hash(&serde_json::to_vec(&put).map_err(std::io::Error::from)?).to_hex()[..32].to_owned();
        lock(&self.uploads).insert(
            id.clone(),
            Arc::new(Upload {
                put,
                listing,
                _reservation,
                active: Instant::now().into(),
            }),
        );
        Ok(api::Upload { id, missing })
    }

    /// Validates the expiry and the number of replicas.
    fn check_terms(&self, put: &api::Put) -> Result<(), Error> {
        if put.expires <= seconds_since_1970() || u32::try_from(put.expires).is_err() {
            return Err(Error::Invalid(
                "its end is in the past, or after the year 2105; give another --ttl".into(),
            ));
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
        Ok(())
    }

    fn upload(&self, id: &str) -> Result<Arc<Upload>, Error> {
        let upload = lock(&self.uploads).get(id).cloned();
        upload.ok_or_else(|| {
            Error::Missing(
                "no such upload: it was idle for a minute, or the mirror has restarted; begin it again".into(),
            )
        })
    }

    pub(crate) fn end_idle_uploads(&self) {
        lock(&self.uploads).retain(|_, upload| Arc::strong_count(upload) > 1 || lock(&upload.active).elapsed() < IDLE);
    }

    /// Takes a file from `offset` to its end.
    pub(crate) async fn receive(&self, id: &str, sha256: &str, offset: u64, body: Body) -> Result<(), Error> {
        let upload = self.upload(id)?;
        let file = sha256
            .parse()
            .ok()
            .and_then(|sha256| upload.listing.find(object_of(&sha256)));
        let file = file.filter(|file| offset.is_multiple_of(PIECE) && offset < file.size);
        let file =
            file.ok_or_else(|| Error::Invalid("give a sha256 and its offset from the upload's `missing`".into()))?;
        let stored = self.writer.store(file, offset / PIECE, body).await;
        *lock(&upload.active) = Instant::now();
        stored.map_err(|error| error.about(format_args!("{:?}", file.path)))
    }

    /// Names an upload, and returns when its replicas hold it.
    pub(crate) async fn finish_put(self: &Arc<Self>, id: &str, progress: &Progress) -> Result<api::Item, Error> {
        let upload = self.upload(id)?;
        let api::Put { expires, replicas, .. } = upload.put;
        let mut sums = BTreeMap::new();
        for file in upload.listing.distinct() {
            let Some(Verification::Sums(of_file)) = Verification::of_proved(&self.writer.pin_of(file).await?) else {
                return Err(Error::Invalid(format!("{:?} is not uploaded yet", file.path)));
            };
            sums.extend(
                file.sha256
                    .map(|sha256| (sha256.to_string(), hex::encode(of_file.concat()))),
            );
        }

        // The index lists the files with their checksums, and its hash names the upload.
        let files = upload
            .listing
            .describe()?
            .files
            .into_iter()
            .map(|file| api::File {
                object: String::new(),
                ..file
            })
            .collect();
        let mut index = serde_json::to_vec(&Index {
            name: upload.put.name.clone(),
            is_file: upload.put.is_file,
            expires,
            files,
            sums,
        })
        .map_err(std::io::Error::from)?;
        let mut put = name_of(&index, expires)?;

        // The same files with the same expiry would get a name that stays removed. A newline changes the hash.
        while self.ledger.removals.contains(&put) {
            index.push(b'\n');
            put = name_of(&index, expires)?;
        }

        let finished = async {
            let _index = self
                .ledger
                .reserve([(put.index().object.0, u64::from(put.size))].into())
                .await?;
            self.writer.store(&put.index(), 0, index.into()).await?;
            let listing = self.lister.list(&put.address(), &Caller::node()).await?;
            // The files are here already. This checks that they are whole, and syncs them to disk.
            self.reader
                .fetch(&listing, &Caller::node(), &Progress::default())
                .await?;
            self.replicas.replicate(&listing, put, replicas, progress).await?;
            self.ledger.item(&listing.url())
        };
        let finished = finished.await;

        lock(&self.uploads).remove(id);
        if finished.is_err() {
            let blobs = upload
                .listing
                .blobs()
                .into_keys()
                .chain([put.index().object.0])
                .collect();
            // The upload's reservation would keep the blobs from being deleted.
            drop(upload);
            self.ledger.delete(blobs).await;
        }
        finished
    }

    /// Deletes put blobs that have no name here: those of broken uploads, and those that this node has only passed on.
    pub(crate) async fn sweep(&self) {
        let named: HashSet<Digest> = self
            .ledger
            .records()
            .iter()
            .flat_map(|record| record.digests())
            .map(|(blob, _)| blob)
            .collect();
        let store = self.store.clone();
        let idle_since = seconds_since_1970().saturating_sub(SWEEP_INTERVAL.as_secs());
        let mut blobs = self.tasks.blocking(move || Inspector::of(&store).list()).await;
        blobs.retain(|(digest, blob, _)| {
            Object(*digest).check() == Check::Put && !named.contains(digest) && blob.last_read <= Some(idle_since)
        });
        if !blobs.is_empty() {
            self.ledger
                .delete(blobs.into_iter().map(|(digest, ..)| digest).collect())
                .await;
        }
    }
}

fn name_of(index: &[u8], expires: u64) -> Result<PutId, Error> {
    let size = u32::try_from(index.len()).ok().filter(|size| *size <= MAX_INDEX);
    let size = size
        .ok_or_else(|| Error::Invalid("it exceeds the limit of about 1.5 TiB for one put; put it in parts".into()))?;
    let hash = Algorithm::Sha256.digest(index).0;
    Ok(PutId {
        hash: std::array::from_fn(|at| hash[at]),
        size,
        expires: expires as u32,
    })
}

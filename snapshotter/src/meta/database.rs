//! The database file, which is reopened after an I/O error.
//!
//! After an I/O error redb rejects all operations until the file is reopened. A disk that was briefly full must not
//! require a restart, so the next call reopens it. Committed transactions survive, and unfinished ones are lost.

use std::path::{Path, PathBuf};
use std::sync::RwLock;
use std::time::{Duration, Instant};

use nydus_host::private;
use nydus_host::sync::{read_lock, write_lock};
use redb::{ReadTransaction, ReadableDatabase, WriteTransaction};

use super::storage::Storage;
use crate::status::SnapshotError;

/// How long to wait for another process, which may be exiting, to close the database.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);

type Result<T> = std::result::Result<T, SnapshotError>;

#[derive(Debug)]
pub(super) struct Database {
    path: PathBuf,
    /// `None` after an I/O error.
    open: RwLock<Option<(redb::Database, Storage)>>,
}

impl Database {
    pub(super) fn open(path: &Path) -> Result<Self> {
        Ok(Self {
            path: path.to_path_buf(),
            open: RwLock::new(Some(open(path)?)),
        })
    }

    /// Runs `work` in a read transaction.
    pub(super) fn read<T>(&self, work: impl FnOnce(&ReadTransaction) -> Result<T>) -> Result<T> {
        self.with(|db, _| work(&db.begin_read()?))
    }

    /// Runs `work` in a write transaction, and commits durably if it succeeds. Fails if the space for removals cannot
    /// be reserved.
    pub(super) fn write<T>(&self, work: impl FnOnce(&WriteTransaction) -> Result<T>) -> Result<T> {
        self.with(|db, storage| {
            let txn = db.begin_write()?;
            storage
                .flush()
                .and_then(|()| storage.reserve())
                .map_err(|error| self.failed(error))?;
            // Dropping the transaction rolls it back.
            let result = work(&txn)?;
            txn.commit()?;
            storage.flush().map_err(|error| self.failed(error))?;
            Ok(result)
        })
    }

    /// Like [`Self::write`], but succeeds on a full disk, if need be before the commit is durable. `work` must not add
    /// more than it removes.
    pub(super) fn write_reserved<T>(&self, work: impl FnOnce(&WriteTransaction) -> Result<T>) -> Result<T> {
        self.with(|db, storage| {
            let txn = db.begin_write()?;
            match storage.flush().and_then(|()| storage.reserve()) {
                Err(error) if private::is_full(&error) => tracing::debug!("disk is full; removing anyway"),
                result => result?,
            }
            let result = work(&txn)?;
            txn.commit()?;
            Ok(result)
        })
    }

    /// A full disk does not close the database, which would drop the removals that wait for space.
    fn failed(&self, error: std::io::Error) -> SnapshotError {
        if private::is_full(&error) {
            SnapshotError::io("reserving space for", &self.path)(error)
        } else {
            error.into()
        }
    }

    /// Runs `work` on the database. After an I/O error redb rejects all operations, so the database is closed then, and
    /// the next call reopens it.
    fn with<T>(&self, work: impl FnOnce(&redb::Database, &Storage) -> Result<T>) -> Result<T> {
        let mut guard = read_lock(&self.open);
        if guard.is_none() {
            drop(guard);
            let mut closed = write_lock(&self.open);
            if closed.is_none() {
                *closed = Some(open(&self.path)?);
                tracing::info!(path = %self.path.display(), "snapshot database reopened");
            }
            drop(closed);
            guard = read_lock(&self.open);
        }
        let Some((db, storage)) = guard.as_ref() else {
            return Err(SnapshotError::Unavailable(
                "repeated I/O errors on the snapshot database: check its disk".to_owned(),
            ));
        };
        let result = work(db, storage);
        let failed = matches!(&result, Err(SnapshotError::Records(error))
            if matches!(**error, redb::Error::Io(_) | redb::Error::PreviousIo | redb::Error::LockPoisoned(_)));
        drop(guard);
        if failed {
            *write_lock(&self.open) = None;
        }
        result
    }
}

/// Opens or creates the database, and waits a while if another process, which may be exiting, still has it.
fn open(path: &Path) -> Result<(redb::Database, Storage)> {
    let started = Instant::now();
    // The labels in it contain pull secrets.
    private::tighten(path);
    loop {
        let file = private::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let storage = Storage::new(file.map_err(SnapshotError::io("opening", path))?)?;
        match redb::Builder::new().create_with_backend(storage.clone()) {
            Ok(db) => return Ok((db, storage)),
            Err(redb::DatabaseError::DatabaseAlreadyOpen) if started.elapsed() < OPEN_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(100));
            }
            Err(redb::DatabaseError::DatabaseAlreadyOpen) => {
                return Err(SnapshotError::FailedPrecondition(format!(
                    "another snapshotter uses {}: stop it or choose another --root",
                    path.display()
                )));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

//! The database file, which is reopened after an I/O error.
//!
//! After an I/O error redb rejects all operations until the file is reopened. A disk that was briefly full must not require a restart, so
//! the next call reopens it. Committed transactions survive, and unfinished ones are lost.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{PoisonError, RwLock};
use std::time::{Duration, Instant};

use nydus_registry::private;
use redb::{ReadTransaction, ReadableDatabase, WriteTransaction};

use super::storage::{self, Storage};
use crate::status::SnapshotError;

/// How long to wait for another process, which may be exiting, to close the database.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);

type Result<T> = std::result::Result<T, SnapshotError>;

#[derive(Debug)]
pub(super) struct Database {
    path: PathBuf,
    /// `None` after an I/O error.
    open: RwLock<Option<(redb::Database, File)>>,
}

impl Database {
    pub(super) fn open(path: &Path) -> Result<Self> {
        Ok(Self { path: path.to_path_buf(), open: RwLock::new(Some(open(path)?)) })
    }

    /// Runs `work` in a read transaction.
    pub(super) fn read<T>(&self, work: impl FnOnce(&ReadTransaction) -> Result<T>) -> Result<T> {
        self.with(|db, _| work(&db.begin_read()?))
    }

    /// Runs `work` in a write transaction, and commits if it succeeds. Fails if the space for removals cannot be reserved.
    pub(super) fn write<T>(&self, work: impl FnOnce(&WriteTransaction) -> Result<T>) -> Result<T> {
        self.transact(|error| Err(SnapshotError::io("reserving space for", &self.path)(error)), work)
    }

    /// Like [`Self::write`], but may use the reserved space. `work` must not add more than it removes.
    pub(super) fn write_reserved<T>(&self, work: impl FnOnce(&WriteTransaction) -> Result<T>) -> Result<T> {
        let go_on = |error| {
            tracing::debug!(%error, "using the reserved space of the snapshot database");
            Ok(())
        };
        self.transact(go_on, work)
    }

    fn transact<T>(
        &self,
        unreserved: impl FnOnce(io::Error) -> Result<()>,
        work: impl FnOnce(&WriteTransaction) -> Result<T>,
    ) -> Result<T> {
        self.with(|db, file| {
            let txn = db.begin_write()?;
            storage::reserve(file).or_else(unreserved)?;
            // Dropping the transaction rolls it back.
            let result = work(&txn)?;
            txn.commit()?;
            Ok(result)
        })
    }

    fn with<T>(&self, work: impl FnOnce(&redb::Database, &File) -> Result<T>) -> Result<T> {
        let mut guard = self.open.read().unwrap_or_else(PoisonError::into_inner);
        if guard.is_none() {
            drop(guard);
            let mut closed = self.open.write().unwrap_or_else(PoisonError::into_inner);
            if closed.is_none() {
                *closed = Some(open(&self.path)?);
                tracing::info!(path = %self.path.display(), "snapshot database reopened");
            }
            drop(closed);
            guard = self.open.read().unwrap_or_else(PoisonError::into_inner);
        }
        let Some((db, file)) = guard.as_ref() else {
            return Err(SnapshotError::Unavailable(
                "repeated I/O errors on the snapshot database: check its disk".to_owned(),
            ));
        };
        let result = work(db, file);
        let failed = matches!(&result, Err(SnapshotError::Records(error))
            if matches!(**error, redb::Error::Io(_) | redb::Error::PreviousIo | redb::Error::LockPoisoned(_)));
        drop(guard);
        if failed {
            *self.open.write().unwrap_or_else(PoisonError::into_inner) = None;
        }
        result
    }
}

fn open(path: &Path) -> Result<(redb::Database, File)> {
    let started = Instant::now();
    // The labels in it contain pull secrets.
    private::tighten(path);
    let file = || {
        let opened = private::options().read(true).write(true).create(true).truncate(false).open(path);
        opened.map_err(SnapshotError::io("opening", path))
    };
    loop {
        match redb::Builder::new().create_with_backend(Storage::new(file()?)?) {
            Ok(db) => return Ok((db, file()?)),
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

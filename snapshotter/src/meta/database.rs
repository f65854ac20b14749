//! The database file, which is reopened after an I/O error.
//!
//! After an I/O error redb rejects all operations until the file is reopened. A disk that was briefly full must not
//! require a restart, so the next call reopens it. Committed transactions survive, and unfinished ones are lost.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, RwLock};
use std::time::{Duration, Instant};

use nydus_host::private;
use nydus_host::sync::{lock, read_lock, write_lock};
use redb::{ReadTransaction, ReadableDatabase, WriteTransaction};

use super::catalog::Catalog;
use super::storage::Storage;
use crate::status::SnapshotError;

/// How long to wait for another process, which may be exiting, to close the database.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);

type Result<T> = std::result::Result<T, SnapshotError>;

#[derive(Debug)]
pub(super) struct Database {
    path: PathBuf,
    /// `None` after an I/O error.
    open: RwLock<Option<Open>>,
}

#[derive(Debug)]
struct Open {
    db: redb::Database,
    storage: Storage,
    /// Read at its first use.
    catalog: Mutex<Option<Catalog>>,
    /// Held until the catalog has a transaction's changes, so that it is exact within the next one.
    writing: Mutex<()>,
}

impl Open {
    fn catalog<T>(&self, look: impl FnOnce(&Catalog) -> T) -> Result<T> {
        let mut known = lock(&self.catalog);
        let catalog = match known.take() {
            Some(catalog) => catalog,
            None => Catalog::read(&self.db.begin_read()?)?,
        };
        Ok(look(known.insert(catalog)))
    }

    /// Runs `work` in a write transaction, and commits if it succeeds.
    fn write<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        let _writing = lock(&self.writing);
        // Dropping the transaction rolls it back.
        let txn = Transaction {
            txn: self.db.begin_write()?,
            open: self,
            changed: RefCell::default(),
        };
        let result = work(&txn)?;
        txn.txn.commit()?;

        let mut known = lock(&self.catalog);
        if let Some(mut catalog) = known.take() {
            catalog.update(&self.db.begin_read()?, &txn.changed.into_inner())?;
            *known = Some(catalog);
        }
        Ok(result)
    }
}

/// A write transaction.
#[derive(derive_more::Deref)]
pub(super) struct Transaction<'d> {
    #[deref]
    txn: WriteTransaction,
    open: &'d Open,
    changed: RefCell<Vec<u64>>,
}

impl Transaction<'_> {
    /// Notes that the snapshot or image with this ID changes.
    pub(super) fn changes(&self, id: u64) {
        self.changed.borrow_mut().push(id);
    }

    /// Looks at the catalog, as it was before this transaction.
    pub(super) fn catalog<T>(&self, look: impl FnOnce(&Catalog) -> T) -> Result<T> {
        self.open.catalog(look)
    }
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
        self.with(|open| work(&open.db.begin_read()?))
    }

    /// Looks at the catalog, which has every write that has returned.
    pub(super) fn catalog<T>(&self, look: impl FnOnce(&Catalog) -> T) -> Result<T> {
        self.with(|open| open.catalog(look))
    }

    /// Runs `work` in a write transaction, and commits durably if it succeeds. Fails if the space for removals cannot
    /// be reserved.
    pub(super) fn write<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        self.with(|open| {
            let storage = &open.storage;
            let result = open.write(|txn| {
                storage
                    .flush()
                    .and_then(|()| storage.reserve())
                    .map_err(|error| self.failed(error))?;
                work(txn)
            })?;
            storage.flush().map_err(|error| self.failed(error))?;
            Ok(result)
        })
    }

    /// Like [`Self::write`], but succeeds on a full disk, if need be before the commit is durable. `work` must not add
    /// more than it removes.
    pub(super) fn write_reserved<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        self.with(|open| {
            open.write(|txn| {
                match open.storage.flush().and_then(|()| open.storage.reserve()) {
                    Err(error) if private::is_full(&error) => tracing::debug!("disk is full; removing anyway"),
                    result => result?,
                }
                work(txn)
            })
        })
    }

    /// Makes the removals durable that have waited for space, if there is some now.
    pub(super) fn flush(&self) -> Result<()> {
        self.with(|open| match open.storage.flush() {
            Err(error) if private::is_full(&error) => Ok(()),
            flushed => Ok(flushed?),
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
    fn with<T>(&self, work: impl FnOnce(&Open) -> Result<T>) -> Result<T> {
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
        let Some(open) = guard.as_ref() else {
            return Err(SnapshotError::Unavailable(
                "repeated I/O errors on the snapshot database: check its disk".to_owned(),
            ));
        };
        let result = work(open);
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
fn open(path: &Path) -> Result<Open> {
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
            Ok(db) => {
                return Ok(Open {
                    db,
                    storage,
                    catalog: Mutex::default(),
                    writing: Mutex::default(),
                });
            }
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

//! Stores the image sources learned from containerd, which forgets a name that is removed or moved to another image, and may be down when a
//! read needs it.

use std::path::PathBuf;

use nydus_registry::registry::Reference;
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{Meta, NAMES, Record, Result, decode, encode};
use crate::labels::{self, Labels, PullSecret};

const REPOSITORIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("repositories");
const CONTAINERD: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("containerd");
const LOCATION: &str = "location";

/// A repository from which an image was pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repository {
    /// `registry/repository`.
    pub(crate) name: String,
    /// The secret of kubelet's last pull from it.
    #[serde(with = "secret")]
    pub(crate) secret: Option<PullSecret>,
}

impl Repository {
    /// Returns the labels of a pull from it.
    pub(crate) fn into_labels(self) -> Labels {
        let mut labels = Labels::from([(labels::IMAGE_REF.to_owned(), self.name)]);
        if let Some(PullSecret { user, secret }) = self.secret {
            labels.extend([(labels::PULL_USER.to_owned(), user), (labels::PULL_SECRET.to_owned(), secret)]);
        }
        labels
    }
}

/// Stores a secret as a pair. Its type is not serializable, so that it cannot be written elsewhere by accident.
mod secret {
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    use crate::labels::PullSecret;

    pub(super) fn serialize<S: Serializer>(secret: &Option<PullSecret>, to: S) -> Result<S::Ok, S::Error> {
        secret.as_ref().map(|PullSecret { user, secret }| (user, secret)).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PullSecret>, D::Error> {
        Ok(Option::<(String, String)>::deserialize(from)?.map(|(user, secret)| PullSecret { user, secret }))
    }
}

/// containerd's paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Location {
    pub(crate) socket: PathBuf,
    /// The content store's directory of SHA-256 blobs; `None` if the store is a proxy plugin.
    pub(crate) blobs: Option<PathBuf>,
}

impl Meta {
    /// Returns the repository that an image is mounted from; none for one that was only loaded.
    pub(crate) fn first_repository(&self, record: &Record) -> Result<Option<Reference>> {
        match labels::reference(&record.labels) {
            None => Ok(self.repositories(record.id)?.first().and_then(|first| first.name.parse().ok())),
            labelled => Ok(labelled),
        }
    }

    /// Returns the recorded repositories of a snapshot, in the order in which they were found.
    pub(crate) fn repositories(&self, id: u64) -> Result<Vec<Repository>> {
        self.db.read(|txn| match txn.open_table(REPOSITORIES)?.get(id)? {
            Some(value) => decode("an image's repositories", value.value()),
            None => Ok(Vec::new()),
        })
    }

    /// Replaces the repositories of the snapshots that still exist.
    pub(crate) fn set_repositories(&self, changed: &[(u64, Vec<Repository>)]) -> Result<()> {
        self.write(|txn| {
            let (names, mut table) = (txn.open_table(NAMES)?, txn.open_table(REPOSITORIES)?);
            for (id, repositories) in changed {
                if names.get(id)?.is_some() {
                    table.insert(id, encode("an image's repositories", repositories)?.as_slice())?;
                }
            }
            Ok(())
        })
    }

    /// Returns where containerd was last found.
    pub(crate) fn containerd(&self) -> Result<Option<Location>> {
        self.db.read(|txn| {
            let found = txn.open_table(CONTAINERD)?.get(LOCATION)?;
            found.map(|value| decode("containerd's location", value.value())).transpose()
        })
    }

    pub(crate) fn set_containerd(&self, location: &Location) -> Result<()> {
        self.write(|txn| {
            txn.open_table(CONTAINERD)?.insert(LOCATION, encode("containerd's location", location)?.as_slice())?;
            Ok(())
        })
    }
}

/// Creates the tables, and drops the rows of snapshots that were removed by a release without them.
pub(super) fn open(txn: &WriteTransaction) -> Result<()> {
    txn.open_table(CONTAINERD)?;
    let (names, mut table) = (txn.open_table(NAMES)?, txn.open_table(REPOSITORIES)?);
    let ids = table.iter()?.map(|row| Ok(row?.0.value())).collect::<Result<Vec<u64>>>()?;
    for id in ids {
        if names.get(id)?.is_none() {
            table.remove(id)?;
        }
    }
    Ok(())
}

pub(super) fn forget(txn: &WriteTransaction, id: u64) -> Result<()> {
    txn.open_table(REPOSITORIES)?.remove(id)?;
    Ok(())
}

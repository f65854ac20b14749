//! Stores the image sources learned from containerd, which forgets a name that is removed or moved to another image,
//! and may be down when a read needs it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use nydus_node::labels::{self, Labels, PullSecret};
use nydus_registry::registry::Reference;
use redb::{ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{Meta, NAMES, Record, Result, decode, encode};

const REPOSITORIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("repositories");
const SHARERS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("sharers");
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
    /// Those of earlier pulls, the latest first. They may be other tenants', and outlast the last one.
    #[serde(default, with = "secrets", skip_serializing_if = "Vec::is_empty")]
    earlier: Vec<PullSecret>,
}

impl Repository {
    /// `secrets` begin with the latest.
    pub(crate) fn new(name: String, mut secrets: Vec<PullSecret>) -> Self {
        let latest = secrets.iter().position(|secret| *secret != PullSecret::ANONYMOUS);
        Self {
            name,
            secret: latest.map(|at| secrets.remove(at)),
            earlier: secrets,
        }
    }

    pub(crate) fn into_secrets(self) -> Vec<PullSecret> {
        self.secret.into_iter().chain(self.earlier).collect()
    }

    /// Returns the labels of a pull from it.
    pub(crate) fn into_labels(self) -> Labels {
        let mut labels = Labels::from([(labels::IMAGE_REF.to_owned(), self.name)]);
        if let Some(PullSecret { user, secret }) = self.secret {
            labels.extend([
                (labels::PULL_USER.to_owned(), user),
                (labels::PULL_SECRET.to_owned(), secret),
            ]);
        }
        labels
    }
}

/// Stores a secret as a pair. Its type is not serializable, so that it cannot be written elsewhere by accident.
mod secret {
    use serde::{Deserialize, Deserializer, Serialize as _, Serializer};

    use nydus_node::labels::PullSecret;

    pub(super) fn serialize<S: Serializer>(secret: &Option<PullSecret>, to: S) -> Result<S::Ok, S::Error> {
        secret
            .as_ref()
            .map(|PullSecret { user, secret }| (user, secret))
            .serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<PullSecret>, D::Error> {
        Ok(Option::<(String, String)>::deserialize(from)?.map(|(user, secret)| PullSecret { user, secret }))
    }
}

/// The same for a list.
mod secrets {
    use serde::{Deserialize, Deserializer, Serializer};

    use nydus_node::labels::PullSecret;

    pub(super) fn serialize<S: Serializer>(secrets: &[PullSecret], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(secrets.iter().map(|PullSecret { user, secret }| (user, secret)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<PullSecret>, D::Error> {
        let pairs = Vec::<(String, String)>::deserialize(from)?;
        Ok(pairs
            .into_iter()
            .map(|(user, secret)| PullSecret { user, secret })
            .collect())
    }
}

/// What the images that share a lazy layer say about it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sharers {
    /// For that layer and those below, from other manifests than the one that it was pulled with.
    pub(crate) blobs: BTreeSet<LayerBlob>,
    /// The label `shoal.complete-after` of each image that has no lazy layer above it.
    pub(crate) complete_after: BTreeSet<Option<String>>,
}

/// The blob that a manifest names for a layer. Nothing has shown that it has the layer's diff ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LayerBlob {
    /// The lowest layer has 0.
    pub(crate) position: usize,
    /// In hex.
    pub(crate) digest: String,
    pub(crate) size: u64,
    /// From which the manifest was pulled; `None` if it was loaded or built here.
    pub(crate) repository: Option<String>,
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
        if let Some(labelled) = labels::reference(&record.labels) {
            return Ok(Some(labelled));
        }
        let recorded = self.repositories(record.id)?;
        Ok(recorded.first().and_then(|first| first.name.parse().ok()))
    }

    /// Returns the names of all repositories from which a layer may have been read lazily.
    pub(crate) fn repository_names(&self, record: &Record) -> Result<Vec<String>> {
        if !labels::content(&record.labels).is_image() {
            return Ok(Vec::new());
        }
        let recorded = self.repositories(record.id)?.into_iter().map(|it| it.name);
        let labelled = labels::reference(&record.labels).as_ref().map(Reference::name);
        Ok(recorded.chain(labelled).collect())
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
        self.replace_rows(REPOSITORIES, "an image's repositories", changed)
    }

    pub(crate) fn sharers(&self, id: u64) -> Result<Sharers> {
        self.db.read(|txn| match txn.open_table(SHARERS)?.get(id)? {
            Some(value) => decode("a layer's images", value.value()),
            None => Ok(Sharers::default()),
        })
    }

    /// Replaces the sharers of the snapshots that still exist.
    pub(crate) fn set_sharers(&self, changed: &[(u64, Sharers)]) -> Result<()> {
        self.replace_rows(SHARERS, "a layer's images", changed)
    }

    fn replace_rows(
        &self,
        table: TableDefinition<'_, u64, &'static [u8]>,
        what: &str,
        rows: &[(u64, impl Serialize)],
    ) -> Result<()> {
        self.db.write(|txn| {
            let names = txn.open_table(NAMES)?;
            let mut table = txn.open_table(table)?;
            for (id, row) in rows {
                if names.get(id)?.is_some() {
                    table.insert(id, encode(what, row)?.as_slice())?;
                }
            }
            Ok(())
        })
    }

    /// Returns where containerd was last found.
    pub(crate) fn containerd(&self) -> Result<Option<Location>> {
        self.db.read(|txn| {
            let found = txn.open_table(CONTAINERD)?.get(LOCATION)?;
            found
                .map(|value| decode("containerd's location", value.value()))
                .transpose()
        })
    }

    /// Returns the directory of containerd's blobs, if it is known.
    pub(crate) fn content_store(&self) -> Result<Option<PathBuf>> {
        Ok(self.containerd()?.and_then(|location| location.blobs))
    }

    pub(crate) fn set_containerd(&self, location: &Location) -> Result<()> {
        self.db.write(|txn| {
            txn.open_table(CONTAINERD)?
                .insert(LOCATION, encode("containerd's location", location)?.as_slice())?;
            Ok(())
        })
    }

    /// Drops the rows whose snapshots do not exist.
    pub(crate) fn forget_sources_of_removed(&self) -> Result<()> {
        self.db.write_reserved(|txn| {
            let names = txn.open_table(NAMES)?;
            for table in [REPOSITORIES, SHARERS] {
                let mut table = txn.open_table(table)?;
                let ids = table
                    .iter()?
                    .map(|row| Ok(row?.0.value()))
                    .collect::<Result<Vec<u64>>>()?;
                for id in ids {
                    if names.get(id)?.is_none() {
                        table.remove(id)?;
                    }
                }
            }
            Ok(())
        })
    }
}

/// Creates the tables.
pub(super) fn open(txn: &WriteTransaction) -> Result<()> {
    txn.open_table(CONTAINERD)?;
    txn.open_table(REPOSITORIES)?;
    txn.open_table(SHARERS)?;
    Ok(())
}

pub(super) fn forget(txn: &WriteTransaction, id: u64) -> Result<()> {
    txn.open_table(REPOSITORIES)?.remove(id)?;
    txn.open_table(SHARERS)?.remove(id)?;
    Ok(())
}

//! The name and the index of a put.
//!
//! The files and their *index* are blobs of a kind that no registry has. A name is the hash, size and end of the index,
//! which holds each file's sums: a reader with the name can verify every chunk, and needs no attestation.

use std::collections::{BTreeMap, HashMap};
use std::str::FromStr;

use bytes::Bytes;
use nydus_backend_core::origin::{Origin, PUT_SOURCE};
use nydus_control::socket::collections as api;
use nydus_rafs::{Algorithm, Digest};
use nydus_scheduler::Object;
use nydus_scheduler::grid::PIECE;
use serde::{Deserialize, Serialize};

use super::Error;
use super::address::Address;
use super::listing::File;

/// Bytes of an index: the sums of 1 TiB, and the most files.
pub(crate) const MAX_INDEX: u32 = 128 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{}{:08x}{:08x}", hex::encode(self.hash), self.size, self.expires)]
pub(crate) struct PutId {
    pub(crate) hash: [u8; 20],
    pub(crate) size: u32,
    /// Seconds since 1970.
    pub(crate) expires: u32,
}

impl FromStr for PutId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let bytes: [u8; 28] = hex::decode(text).map_err(drop)?.try_into().map_err(drop)?;
        let number = |at: usize| u32::from_be_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let id = Self {
            hash: std::array::from_fn(|at| bytes[at]),
            size: number(20),
            expires: number(24),
        };
        (1..=MAX_INDEX).contains(&id.size).then_some(id).ok_or(())
    }
}

impl PutId {
    pub(crate) fn index(&self) -> File {
        File::new("its file list".into(), self.size.into(), Object::put(self.hash), ORIGIN)
    }

    pub(crate) fn address(self) -> Address {
        Address::Put {
            id: self,
            path: String::new(),
        }
    }
}

pub(crate) const ORIGIN: Origin<'static> = Origin::Source {
    name: PUT_SOURCE,
    locator: "-",
};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) name: String,
    pub(crate) is_file: bool,
    pub(crate) expires: u64,
    pub(crate) files: Vec<api::File>,
    /// In hex, by the files' sha256.
    pub(crate) sums: BTreeMap<String, String>,
}

pub(crate) fn read_index(bytes: &[u8]) -> Result<(Index, Vec<File>), Error> {
    let index: Index = serde_json::from_slice(bytes)
        .map_err(|error| Error::Invalid(format!("its file list is malformed: {error}")))?;
    let mut files = files_of(&index.name, index.is_file, &index.files)?;
    let sums: HashMap<&String, Bytes> = index
        .sums
        .iter()
        .filter_map(|(sha256, sums)| Some((sha256, hex::decode(sums).ok()?.into())))
        .collect();
    for file in files.iter_mut().filter(|file| file.size > 0) {
        let sums = file
            .sha256
            .and_then(|sha256| sums.get(&sha256.to_string()))
            .filter(|sums| sums.len() as u64 == file.size.div_ceil(PIECE) * 32);
        file.sums = Some(
            sums.ok_or_else(|| Error::Invalid(format!("its file list lacks the checksums of {:?}", file.path)))?
                .clone(),
        );
    }
    Ok((index, files))
}

pub(crate) fn object_of(sha256: &Digest) -> Object {
    Object::put(std::array::from_fn(|at| sha256.0[at]))
}

pub(crate) fn files_of(name: &str, is_file: bool, files: &[api::File]) -> Result<Vec<File>, Error> {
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

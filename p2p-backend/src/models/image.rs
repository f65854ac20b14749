//! Makes a Nydus image of a listing and its sums. No I/O.
//!
//! A piece's sum is the digest of an uncompressed chunk, so each file is a blob as it is, and the only layer is the
//! bootstrap. Users pin the digest: the same input gives the same bytes in every release. That is why the layer is not
//! compressed.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;

use bytes::Bytes;
use nydus_rafs::tree::{ChunkRef, Name};
use nydus_rafs::write::{Options, write};
use nydus_rafs::{
    Algorithm, BlobInfo, Chunk, ChunkIndex, Codec, Compressor, Digest, Node, NodeId, NodeKind, Stat, Tree, Version,
};
use nydus_scheduler::grid::PIECE;
use serde_json::json;

use crate::collections::artifact::BOOTSTRAP;
use crate::collections::listing::{File, Listing};
use crate::collections::{Error, choice};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// containerd refuses an image of another architecture, and all nodes must have one digest.
const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
const MAX_V6_BLOBS: usize = 254;

/// An index, a manifest, a configuration or the layer.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) media_type: &'static str,
    pub(super) digest: Digest,
    pub(super) bytes: Bytes,
}

impl Part {
    fn new(media_type: &'static str, bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self {
            media_type,
            digest: Algorithm::Sha256.digest(&bytes),
            bytes,
        }
    }

    /// The keys are in their order, so that a map that keeps the order of insertion writes the same.
    fn descriptor(&self, before: &str, after: &str) -> String {
        let Self { media_type, digest, .. } = self;
        format!(
            r#"{{{before}"digest":"sha256:{digest}","mediaType":"{media_type}",{after}"size":{}}}"#,
            self.bytes.len()
        )
    }
}

#[derive(Debug)]
pub(crate) struct Image {
    pub(super) index: Part,
    pub(super) layer: Part,
    others: Vec<Part>,
}

impl Image {
    /// Builds an OCI image whose only layer is the bootstrap of a listing. `sums` are the checksums of the files'
    /// pieces, in the order of [`Listing::distinct`].
    pub(super) fn new(listing: &Listing, sums: &[u8]) -> Result<Self, Error> {
        let (bootstrap, version) = bootstrap(listing, sums)?;
        let layer = Part::new(LAYER, archive(&bootstrap));

        // The JSON is spelled out, because users pin the digest and its bytes must be the same in every release.
        let labels = format!(
            r#""annotations":{{"{BOOTSTRAP}":"true","containerd.io/snapshot/nydus-fs-version":"{}"}},"#,
            version.number()
        );

        let mut others = Vec::new();
        let mut entries = Vec::new();

        // containerd refuses an image of another architecture, so each gets a manifest for the same layer.
        for architecture in ARCHITECTURES {
            let platform = format!(r#""architecture":"{architecture}","os":"linux""#);
            let config = Part::new(
                CONFIG,
                format!(
                    r#"{{{platform},"rootfs":{{"diff_ids":["sha256:{}"],"type":"layers"}}}}"#,
                    layer.digest
                ),
            );
            let described = config.descriptor("", "");
            let layers = layer.descriptor(&labels, "");
            let manifest =
                format!(r#"{{"config":{described},"layers":[{layers}],"mediaType":"{MANIFEST}","schemaVersion":2}}"#);
            let manifest = Part::new(MANIFEST, manifest);
            entries.push(manifest.descriptor("", &format!(r#""platform":{{{platform}}},"#)));
            others.extend([manifest, config]);
        }

        // The digest must not depend on how a selection of files was named.
        let revision = json!({"org.opencontainers.image.revision": choice::without_choice(listing.address.revision())});
        let index = format!(
            r#"{{"annotations":{revision},"manifests":[{}],"mediaType":"{INDEX}","schemaVersion":2}}"#,
            entries.join(",")
        );
        Ok(Self {
            index: Part::new(INDEX, index),
            layer,
            others,
        })
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        [&self.index, &self.layer].into_iter().chain(&self.others)
    }

    pub(super) fn part(&self, digest: &Digest) -> Option<&Part> {
        self.parts().find(|part| part.digest == *digest)
    }
}

/// Splits the sums of a listing by file; none if they are too few.
pub(super) fn by_file<'a>(listing: &'a Listing, mut sums: &'a [u8]) -> Option<Vec<(&'a File, &'a [u8])>> {
    let files = listing.distinct().filter(|file| listing.find(file.object).is_some());
    files
        .map(|file| Some((file, sums.split_off(..file.size.div_ceil(PIECE) as usize * 32)?)))
        .collect()
}

/// Writes the RAFS metadata of a listing. Each distinct file is one uncompressed blob, with its pieces as chunks.
fn bootstrap(listing: &Listing, sums: &[u8]) -> Result<(Vec<u8>, Version), Error> {
    let mut blobs = Vec::new();
    let mut tables = Vec::new();
    let mut numbers = HashMap::new();
    for (file, sums) in by_file(listing, sums).ok_or_else(|| Error::Invalid("its checksums are incomplete".into()))? {
        let chunks = chunks_of(file, sums);
        numbers.insert(file.object, blobs.len() as u16);
        blobs.push(BlobInfo {
            stored_size: file.size,
            plain_size: file.size.next_multiple_of(4096),
            chunk_count: chunks.len() as u32,
            ..BlobInfo::new(file.object.0.into(), Compressor::None, Algorithm::Blake3)
        });
        tables.push(chunks);
    }

    let node = |permissions, kind| Node::new(Stat::with_permissions(permissions), kind);
    let mut tree = Tree::new(Stat::with_permissions(0o755));
    let mut prefetch = Vec::new();
    for file in &listing.files {
        let mut parent = Tree::ROOT;
        let (folders, name) = file.path.rsplit_once('/').unwrap_or(("", &file.path));
        for folder in folders.split_terminator('/') {
            let known = tree
                .children(parent)
                .and_then(|children| children.get(OsStr::new(folder)))
                .copied();
            parent = known.unwrap_or_else(|| {
                let directory = node(0o755, NodeKind::Directory(BTreeMap::new()));
                link(&mut tree, parent, folder, directory)
            });
        }
        // A path that ends with a slash is an empty directory.
        if !name.is_empty() {
            let chunk = |index| ChunkRef::new(numbers[&file.object], ChunkIndex(index as u32));
            let kind = NodeKind::Regular {
                size: file.size,
                chunks: (0..file.size.div_ceil(PIECE)).map(chunk).collect(),
            };
            let permissions = if file.is_executable { 0o755 } else { 0o644 };
            let id = link(&mut tree, parent, name, node(permissions, kind));
            if file.size > 0 {
                prefetch.push(id);
            }
        }
    }

    // RAFS v6 can address fewer blobs than v5.
    let version = if blobs.len() > MAX_V6_BLOBS {
        Version::V5
    } else {
        Version::V6
    };
    let options = Options {
        version,
        chunk_size: PIECE as u32,
        compressor: Compressor::None,
        prefetch,
        ..Options::default()
    };
    let bytes = write(&tree, &blobs, &tables, &options).map_err(|error| Error::Invalid(error.to_string()))?;
    Ok((bytes, version))
}

/// Describes each piece of a file as an uncompressed chunk whose digest is the sum of the piece.
fn chunks_of(file: &File, sums: &[u8]) -> Vec<Chunk> {
    let chunk = |(index, sum): (u32, &[u8; 32])| {
        let range = u64::from(index) * PIECE..file.size.min((u64::from(index) + 1) * PIECE);
        Chunk {
            digest: Some(Digest(*sum)),
            ..Chunk::new(ChunkIndex(index), range.clone(), range, Codec::Plain, Algorithm::Blake3)
        }
    };
    (0..).zip(sums.as_chunks().0).map(chunk).collect()
}

fn link(tree: &mut Tree, parent: NodeId, name: &str, node: Node) -> NodeId {
    let id = tree.add(node);
    if let NodeKind::Directory(children) = &mut tree.node_mut(parent).kind {
        children.insert(Name::from(name), id);
    }
    id
}

/// Returns the tar that holds a bootstrap.
fn archive(bootstrap: &[u8]) -> Vec<u8> {
    const BLOCK: usize = 512;
    let header = |name: &str, mode: u32, size: usize, kind: char| {
        let mut block = [0; BLOCK];
        block[..name.len()].copy_from_slice(name.as_bytes());
        // Mode, owner, group, size, time, the checksum as blanks, and the type.
        let fields = format!("{mode:07o}\0{0:07o}\0{0:07o}\0{size:011o}\0{0:011o}\0        {kind}", 0);
        block[100..157].copy_from_slice(fields.as_bytes());
        block[257..265].copy_from_slice(b"ustar\x0000");
        let checksum = format!("{:06o}\0", block.iter().map(|byte| u32::from(*byte)).sum::<u32>());
        block[148..155].copy_from_slice(checksum.as_bytes());
        block
    };
    let mut tar = [
        &header("image/", 0o755, 0, '5')[..],
        &header("image/image.boot", 0o444, bootstrap.len(), '0'),
        bootstrap,
    ]
    .concat();
    tar.resize(tar.len().next_multiple_of(BLOCK) + 2 * BLOCK, 0);
    tar
}

#[cfg(test)]
mod tests {
    use nydus_scheduler::Object;

    use super::*;
    use crate::collections::address::Address;
    use crate::collections::listing::Shape;
    use nydus_backend_core::origin::Origin;

    /// Users have pinned such digests. If this fails, a writer has changed the image.
    #[test]
    fn digests_never_change() {
        let digest = |count: u64| {
            let file = |number: u64| {
                let object = Object(Algorithm::Sha256.digest(&number.to_le_bytes()));
                File::new(
                    format!("d{}/f{number}", number % 2),
                    number * 600_000 % 3_000_001,
                    object,
                    Origin::parse("r/r"),
                )
            };
            let address = Address::Artifact {
                registry: "r".into(),
                repository: "r".into(),
                revision: "v".into(),
            };
            let listing = Listing::new(address, "", Shape::Directory, (0..count).map(file).collect()).unwrap();
            let sums: Vec<u8> = (0..count * 96).map(|byte| (byte % 251) as u8).collect();
            Image::new(&listing, &sums).unwrap().index.digest.to_string()
        };
        assert_eq!(
            [digest(5), digest(300)],
            [
                "ba44e51005c1c64df36b9f17c9dca27bf9b35d5a6f6f72e279391c16375abeab",
                "5f270c8bf8adaf92948645c65ac0b7c37fd69e8925f360172e75585de7b46554"
            ]
        );
    }
}

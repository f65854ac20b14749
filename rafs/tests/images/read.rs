//! Every attribute and byte of the golden images matches their manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;

use nydus_rafs::blob::format::features;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::{Algorithm, Bootstrap, Digest, Flags, Ino, Kind, Verified};
use serde_json::{Map, Value};

use crate::fixtures::{Fixtures, fixtures};

/// Reads an image as a mount would, and describes it in the format of the manifests.
struct Reader<'a> {
    bootstrap: &'a Bootstrap<&'a [u8]>,
    blobs: BTreeMap<&'a str, &'a [u8]>,
    tables: Vec<nydus_rafs::ChunkTable>,
    found: BTreeMap<Vec<u8>, Map<String, Value>>,
}

impl<'a> Reader<'a> {
    fn read(bootstrap: &'a Bootstrap<&'a [u8]>, blobs: BTreeMap<&'a str, &'a [u8]>) -> Self {
        let table = |blob: usize| {
            let info = &bootstrap.blobs()[blob];
            let referenced = bootstrap.chunks(blob as u16).expect("chunks");
            if !info.has(features::CHUNK_INFO_V2) {
                return referenced;
            }
            // Only the blob's own table has the positions of members of batches and gzip streams.
            let range = info.table.as_ref().expect("a table").with_header();
            let stored = &blobs[info.table_object().as_str()][range.start as usize..range.end as usize];
            let table = BlobTable::read(info, stored).expect("a valid table");
            let file = BlobTable::to_file(info, stored).expect("a valid table");
            assert_eq!(BlobTable::of_file(info, &file).expect("its own file"), table);
            assert!(
                BlobTable::of_file(info, &file[..file.len() - 1]).is_err(),
                "a file that was cut"
            );
            table.with_digests(&referenced).expect("the bootstrap's chunks")
        };
        let tables = (0..bootstrap.blobs().len()).map(table).collect();
        let mut reader = Self {
            bootstrap,
            blobs,
            tables,
            found: BTreeMap::new(),
        };
        reader.node(bootstrap.root(), Vec::new());
        reader
    }

    fn node(&mut self, ino: Ino, path: Vec<u8>) {
        let attr = self.bootstrap.attr(ino).expect("attributes");
        let mut line = Map::new();
        let kind = match attr.kind {
            Kind::Regular => "reg",
            Kind::Directory => "dir",
            Kind::Symlink => "symlink",
            Kind::CharDevice => "chr",
            Kind::BlockDevice => "blk",
            Kind::Fifo => "fifo",
            Kind::Socket => "sock",
        };
        line.insert("type".into(), kind.into());
        line.insert("mode".into(), format!("{:04o}", attr.permissions).into());
        line.insert("uid".into(), attr.uid.expect("owners").into());
        line.insert("gid".into(), attr.gid.expect("groups").into());
        line.insert("mtime".into(), attr.mtime.into());
        line.insert("mtime_nsec".into(), attr.mtime_nsec.into());
        line.insert("nlink".into(), attr.nlink.into());
        let xattrs = self.bootstrap.xattrs(ino).expect("attributes");
        if !xattrs.is_empty() {
            let pairs = xattrs
                .into_iter()
                .map(|(name, value)| (name.into_string().expect("text"), hex::encode(value).into()));
            line.insert("xattrs".into(), Value::Object(pairs.collect()));
        }
        match attr.kind {
            Kind::Regular => {
                line.insert("size".into(), attr.size.into());
                line.insert("sha256".into(), self.content(ino, attr.size).to_string().into());
            }
            Kind::Symlink => {
                let target = self.bootstrap.readlink(ino).expect("target");
                line.insert("size".into(), attr.size.into());
                line.insert("target_hex".into(), hex::encode(target.as_bytes()).into());
            }
            Kind::CharDevice | Kind::BlockDevice => {
                let major = attr.rdev >> 8 & 0xfff;
                let minor = attr.rdev & 0xff | attr.rdev >> 12 & 0xfff00;
                line.insert("rdev".into(), vec![major, minor].into());
            }
            Kind::Directory => self.children(ino, &path),
            Kind::Fifo | Kind::Socket => {}
        }
        self.found.insert(path, line);
    }

    fn children(&mut self, dir: Ino, path: &[u8]) {
        let entries: Vec<_> = self
            .bootstrap
            .entries(dir, 0)
            .expect("entries")
            .map(|entry| entry.expect("entry"))
            .collect();
        let dots = |name: &std::ffi::OsStr| self.bootstrap.version() == 5 && (name == "." || name == "..");
        let names: Vec<_> = entries
            .iter()
            .map(|entry| entry.name)
            .filter(|name| !dots(name))
            .collect();
        assert!(names.is_sorted_by(|a, b| a < b), "names are sorted");
        for (index, entry) in entries.iter().enumerate() {
            assert_eq!(self.bootstrap.lookup(dir, entry.name).expect("lookup"), Some(entry.ino));
            assert_eq!(self.bootstrap.attr(entry.ino).expect("attributes").kind, entry.kind);
            // Resuming from an index yields the rest. Checking every index would be quadratic.
            if index % 97 == 0 || index + 3 > entries.len() {
                let rest: Vec<_> = self
                    .bootstrap
                    .entries(dir, index as u64)
                    .expect("entries")
                    .map(|entry| entry.expect("entry"))
                    .collect();
                assert_eq!(rest, entries[index..]);
            }
            if entry.name == "." {
                assert_eq!(entry.ino, dir);
            } else if entry.name != ".." {
                let mut child = path.to_vec();
                if !path.is_empty() {
                    child.push(b'/');
                }
                child.extend_from_slice(entry.name.as_bytes());
                self.node(entry.ino, child);
            }
        }
        assert_eq!(
            self.bootstrap
                .entries(dir, entries.len() as u64)
                .expect("entries")
                .count(),
            0
        );
        assert_eq!(
            self.bootstrap.lookup(dir, "no such name".as_ref()).expect("lookup"),
            None
        );
    }

    fn content(&self, ino: Ino, size: u64) -> Digest {
        let mut content = Vec::new();
        for extent in self.bootstrap.extents(ino, 0..u64::MAX).expect("extents") {
            let extent = extent.expect("extent");
            let info = &self.bootstrap.blobs()[usize::from(extent.blob)];
            let chunks = self.tables[usize::from(extent.blob)].covering(extent.plain.clone());
            let [chunk] = chunks else {
                panic!("{extent:?} is covered by {chunks:?}")
            };
            assert_eq!(chunk.index, extent.chunk);
            let stored = &self.blobs[info.id.as_str()][chunk.stored.start as usize..chunk.stored.end as usize];
            // Raw tars have no digests; all others must match theirs.
            let verified = match bootstrap_has_digests(self.bootstrap) {
                true => Verified::decode(chunk, stored),
                false => Verified::trusting(chunk, stored),
            };
            let plain = verified.expect("a valid chunk").into_bytes();
            assert_eq!(content.len() as u64, extent.file.start);
            let skip = (extent.plain.start - chunk.plain.start) as usize;
            content.extend_from_slice(&plain[skip..skip + (extent.plain.end - extent.plain.start) as usize]);
        }
        assert_eq!(content.len() as u64, size);
        Algorithm::Sha256.digest(&content)
    }
}

fn bootstrap_has_digests(bootstrap: &Bootstrap<&[u8]>) -> bool {
    !bootstrap.flags().has(Flags::TARFS)
}

/// Known differences between the source tree and upstream's image; see the README in the archive.
fn is_known_difference(variant: &str, key: &str, path: &str) -> bool {
    let tar = matches!(variant, "v6-tar" | "v6-zran" | "v6-tarfs");
    match key {
        "mtime_nsec" => tar || path == "/",
        "mtime" => path == "/" || (tar && path == "/times/before1970"),
        // Upstream overwrites neighboring data with targets longer than 511 bytes.
        "target_hex" => variant == "v6-tarfs",
        "nlink" => path == "/hard/sym" || path == "/hard/sym-link2",
        _ => false,
    }
}

fn compare(fixtures: &Fixtures, variant: &str, bootstrap: &str, manifest: &str) {
    let mut opened = Bootstrap::open(fixtures.get(bootstrap)).expect("a valid bootstrap");
    let blobs = fixtures.blobs(variant);
    if let Some(name) = blobs.keys().next() {
        opened.name_inlined_blob(&name.parse().expect("a blob's name"));
    }
    let found = Reader::read(&opened, blobs).found;
    let lines = std::str::from_utf8(fixtures.get(manifest)).expect("text").lines();
    let expected: BTreeMap<Vec<u8>, Map<String, Value>> = lines
        .map(|line| {
            let line: Map<String, Value> = serde_json::from_str(line).expect("JSON");
            (
                hex::decode(line["path_hex"].as_str().expect("text")).expect("hex"),
                line,
            )
        })
        .collect();
    assert_eq!(
        found.keys().collect::<BTreeSet<_>>(),
        expected.keys().collect(),
        "{variant}: paths"
    );
    assert!(opened.inode_count() <= expected.len() as u64);
    for (path, expected) in &expected {
        let found = &found[path];
        let text = expected["path"].as_str().expect("text");
        for key in [
            "type",
            "mode",
            "uid",
            "gid",
            "mtime",
            "mtime_nsec",
            "nlink",
            "size",
            "sha256",
            "target_hex",
            "rdev",
            "xattrs",
        ] {
            let size_of_none = key == "size" && !expected.contains_key(key);
            if !size_of_none && !is_known_difference(variant, key, text) {
                assert_eq!(found.get(key), expected.get(key), "{variant}: {key} of {text}");
            }
        }
    }
}

macro_rules! golden {
    ($($name:ident: $variant:literal, $bootstrap:literal, $manifest:literal;)*) => {
        $(#[test] fn $name() {
            compare(fixtures(), $variant, concat!("out/", $variant, "/", $bootstrap), $manifest);
        })*
    };
}

golden! {
    zstd: "v6-zstd", "bootstrap", "manifest-base.jsonl";
    lz4_block: "v6-lz4_block", "bootstrap", "manifest-base.jsonl";
    uncompressed: "v6-none", "bootstrap", "manifest-base.jsonl";
    from_a_tar: "v6-tar", "bootstrap", "manifest-base-tar.jsonl";
    with_a_prefetch_table: "v6-prefetch", "bootstrap", "manifest-base.jsonl";
    with_a_table_of_contents: "v6-toc", "bootstrap", "manifest-base.jsonl";
    with_an_inlined_bootstrap: "v6-inline", "image.boot", "out/v6-inline/mount.jsonl";
    without_anything: "v6-empty", "bootstrap", "out/v6-empty/mount.jsonl";
    with_thousands_of_empty_files: "v6-meta-only", "bootstrap", "out/v6-meta-only/mount.jsonl";
    merged_of_two_layers: "merge6", "bootstrap", "out/merge6/mount.jsonl";
    v5_zstd: "v5-zstd", "bootstrap", "manifest-base.jsonl";
    v5_lz4_block: "v5-lz4_block", "bootstrap", "manifest-base.jsonl";
    v5_with_aligned_chunks: "v5-aligned", "bootstrap", "manifest-base.jsonl";
    v5_with_a_prefetch_table: "v5-prefetch", "bootstrap", "manifest-base.jsonl";
    v5_with_a_prefetch_region: "v5-prefetch-blob", "bootstrap", "out/v5-prefetch-blob/mount.jsonl";
    v5_with_an_inlined_bootstrap: "v5-inline", "image.boot", "out/v5-inline/mount.jsonl";
    with_batches: "v6-batch", "bootstrap", "manifest-base.jsonl";
    of_an_original_layer: "v6-zran", "bootstrap", "manifest-base-tar.jsonl";
    of_a_raw_tar: "v6-tarfs", "bootstrap", "manifest-tarfs.jsonl";
}

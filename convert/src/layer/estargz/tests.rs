use std::io::Write as _;

use nydus_rafs::{NodeKind, Verified};
use serde_json::{Value, json};

use super::*;
use crate::path::{self, PathLookup};

fn id() -> BlobId {
    "a".repeat(64).parse().expect("a name")
}

/// Builds the members and the table of a layer.
#[derive(Default)]
struct EstargzBuilder {
    blob: Vec<u8>,
    entries: Vec<Value>,
}

impl EstargzBuilder {
    /// Adds a file, cut into chunks of `chunk_size` bytes.
    fn file(&mut self, name: &str, body: &[u8], chunk_size: usize) {
        for (number, plain) in body.chunks(chunk_size).enumerate() {
            let mut entry = json!({
                "name": name, "type": if number == 0 { "reg" } else { "chunk" }, "offset": self.blob.len(),
                "chunkDigest": format!("sha256:{}", Algorithm::Sha256.digest(plain)),
            });
            if number == 0 {
                entry["size"] = json!(body.len());
                entry["mode"] = json!(0o644);
            } else {
                entry["chunkOffset"] = json!(number * chunk_size);
            }
            if number * chunk_size + plain.len() < body.len() {
                entry["chunkSize"] = json!(plain.len());
            }
            self.entries.push(entry);
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            gzip.write_all(plain).expect("memory");
            // The member also holds the tar's padding and next header.
            gzip.write_all(&[0; 700]).expect("memory");
            self.blob.extend(gzip.finish().expect("memory"));
        }
        if body.is_empty() {
            self.entries.push(json!({"name": name, "type": "reg", "mode": 0o644}));
        }
    }

    fn json(&self) -> Vec<u8> {
        json!({"version": 1, "entries": self.entries}).to_string().into_bytes()
    }

    fn raw(&self) -> Result<RawLayer, EstargzError> {
        Toc::parse(&self.json())?.layer(Rules::Lowest, id(), self.blob.len() as u64)
    }
}

/// A mutation of the table's entries.
type Damage = fn(&mut Vec<Value>);

fn noise(len: u32) -> Vec<u8> {
    (0..len).map(|at| (at.wrapping_mul(0x9e37_79b9) >> 13) as u8).collect()
}

/// Reads a file of the layer through its chunks.
fn read(layer: &EstargzBuilder, raw: &RawLayer, name: &str) -> Vec<u8> {
    let PathLookup::Node(node) = path::find(&raw.layer.tree, &path::clean(name.as_bytes())) else {
        panic!("{name}")
    };
    let NodeKind::Regular { size, chunks } = &raw.layer.tree.node(node).kind else {
        panic!("{name} is no file")
    };
    let mut bytes = Vec::new();
    for place in chunks {
        let chunk = &raw.chunks[place.chunk.0 as usize];
        let stored = &layer.blob[chunk.stored.start as usize..chunk.stored.end as usize];
        bytes.extend_from_slice(Verified::decode(chunk, stored).expect("its own bytes").bytes());
    }
    assert_eq!(*size, bytes.len() as u64);
    bytes
}

#[test]
fn files_decode_from_toc_members() {
    let mut layer = EstargzBuilder::default();
    let big = noise(20_000);
    layer.file("dir/big", &big, 8192);
    layer.file("again", &big[..8192], 8192);
    layer.file("empty", b"", 8192);
    layer.file("small", b"text", 8192);
    layer
        .entries
        .push(json!({"name": "link", "type": "hardlink", "linkName": "small", "mode": 0o600}));
    layer
        .entries
        .push(json!({"name": "sym", "type": "symlink", "linkName": "dir/big", "modtime": "2001-09-09T01:46:40Z"}));
    layer.entries.push(
        json!({"name": "dev", "type": "char", "devMajor": 1, "devMinor": 3, "mode": 0o4755,
        "xattrs": {"security.a": "AAE=", "user.a": "AAE="}}),
    );
    let toc = Toc::parse(&layer.json()).expect("a table");
    assert_eq!(toc.chunk_size(None).expect("a size"), 8192);
    assert!(matches!(
        toc.chunk_size(Some(4096)),
        Err(EstargzError::ChunkSize {
            found: 8192,
            wanted: 4096
        })
    ));
    let raw = layer.raw().expect("a layer");
    for (name, expected) in [
        ("dir/big", &big[..]),
        ("again", &big[..8192]),
        ("empty", b""),
        ("small", b"text"),
        ("link", b"text"),
    ] {
        assert_eq!(read(&layer, &raw, name), expected, "{name}");
    }
    // Equal chunks are deduplicated.
    assert_eq!(raw.chunks.len(), 4);
    let find = |name: &str| match path::find(&raw.layer.tree, &path::clean(name.as_bytes())) {
        PathLookup::Node(node) => raw.layer.tree.node(node).clone(),
        other => panic!("{name}: {other:?}"),
    };
    assert_eq!(find("sym").stat.mtime, 1_000_000_000);
    assert_eq!(find("dev").kind, NodeKind::CharDevice(0x103));
    assert_eq!((find("dev").stat.permissions, find("dev").xattrs.len()), (0o4755, 1));
}

#[test]
fn small_files_fit_any_sufficient_chunk_size() {
    let mut layer = EstargzBuilder::default();
    layer.file("a", &noise(5000), 1 << 20);
    let toc = Toc::parse(&layer.json()).expect("a table");
    assert_eq!(toc.chunk_size(None).expect("a size"), 4 << 20);
    assert_eq!(toc.chunk_size(Some(8192)).expect("a size"), 8192);
    assert!(toc.chunk_size(Some(4096)).is_err());
}

#[test]
fn invalid_toc_entries_are_reported() {
    let good = || {
        let mut layer = EstargzBuilder::default();
        layer.file("first", &noise(9000), 4096);
        layer.file("second", b"text", 4096);
        layer
    };
    assert!(good().raw().is_ok());
    let table: [(&str, &str, Damage); 12] = [
        ("sha256 digest", "no digest", |entries| {
            drop(entries[0].as_object_mut().map(|entry| entry.remove("chunkDigest")));
        }),
        ("sha256 digest", "another digest", |entries| {
            entries[1]["chunkDigest"] = json!("sha512:00");
        }),
        ("in the middle", "an inner offset", |entries| {
            entries[3]["innerOffset"] = json!(512);
        }),
        ("where others have", "uneven chunks", |entries| {
            entries[1]["chunkSize"] = json!(2048);
            entries[2]["chunkOffset"] = json!(6144);
        }),
        (", expected", "a gap", |entries| entries[1]["chunkOffset"] = json!(5000)),
        ("chunks of 8192", "a chunk is missing", |entries| {
            drop(entries.remove(2));
        }),
        ("chunk of no file", "a chunk without its file", |entries| {
            drop(entries.remove(0));
        }),
        ("of a layer with", "beyond the end", |entries| {
            entries[3]["offset"] = json!(1_u64 << 40);
        }),
        ("16 MiB", "a huge file", |entries| entries[3]["size"] = json!(u64::MAX)),
        ("unknown type", "another kind", |entries| {
            entries[3]["type"] = json!("door");
        }),
        ("RFC 3339", "no time", |entries| {
            entries[3]["modtime"] = json!("yesterday");
        }),
        ("base64", "an attribute", |entries| {
            entries[3]["xattrs"] = json!({"user.a": "?"});
        }),
    ];
    for (expected, name, damage) in table {
        let mut layer = good();
        damage(&mut layer.entries);
        let error = layer.raw().expect_err(name).to_string();
        assert!(error.contains(expected), "{name}: {error}");
    }
    let toc = |text: &str| Toc::parse(text.as_bytes()).expect_err("not a table");
    assert!(matches!(toc("{"), EstargzError::Json(_)));
    assert!(matches!(toc(r#"{"version":2,"entries":[]}"#), EstargzError::Version(2)));
    let mut uneven = EstargzBuilder::default();
    uneven.file("a", &noise(9000), 5000);
    let toc = Toc::parse(&uneven.json()).expect("a table");
    assert!(matches!(toc.chunk_size(None), Err(EstargzError::Uneven(5000))));
}

#[test]
fn rfc3339_times_parse() {
    for (text, expected) in [
        ("1970-01-01T00:00:00Z", Some((0, 0))),
        ("2024-02-29T12:34:56Z", Some((1_709_210_096, 0))),
        ("2024-02-29T12:34:56.5+01:00", Some((1_709_206_496, 500_000_000))),
        ("1969-12-31T23:59:59.123456789012Z", Some((-1, 123_456_789))),
        ("0001-01-01T00:00:00Z", Some((-62_135_596_800, 0))),
        ("2024-02-29T12:34:56", None),
        ("2024-13-01T00:00:00Z", None),
        ("2024-02-29 12:34:56Z", None),
        ("2024-02-29T12:34:56+0100", None),
        ("\u{e9}024-02-29T12:34:56Z", None),
        ("", None),
    ] {
        assert_eq!(parse_rfc3339(text), expected, "{text}");
    }
}

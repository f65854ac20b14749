//! Reads and rewrites blobs that upstream built.

use std::io::Cursor;

use nydus_rafs::blob::section::{self, Section};
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::blob::write::{BlobWriter, Form, Options, Reference, Sealed, StoredChunk};
use nydus_rafs::{Algorithm, BlobInfo, Bootstrap, ChunkTable, Codec, Compressor, Container, Version};

use crate::fixtures::fixtures;

fn table(info: &BlobInfo, blob: &[u8]) -> BlobTable {
    let range = info.table.as_ref().expect("a table").with_header();
    BlobTable::read(info, &blob[range.start as usize..range.end as usize]).expect("a valid table")
}

fn open<'a>(variant: &str, file: &str) -> (Bootstrap<&'a [u8]>, &'a [u8]) {
    let bootstrap = Bootstrap::open(fixtures().get(&format!("out/{variant}/{file}"))).expect("a valid bootstrap");
    let blobs = fixtures().blobs(variant);
    let named = blobs.get(bootstrap.blobs()[0].id.as_str());
    (
        bootstrap,
        named.copied().unwrap_or_else(|| blobs.values().next().expect("a blob")),
    )
}

#[test]
fn chunk_tables_agree_with_bootstraps() {
    let variants = [
        ("v6-zstd", "bootstrap"),
        ("v6-lz4_block", "bootstrap"),
        ("v6-none", "bootstrap"),
        ("v6-toc", "bootstrap"),
        ("v6-inline", "image.boot"),
    ];
    for (variant, file) in variants {
        let (bootstrap, blob) = open(variant, file);
        let info = &bootstrap.blobs()[0];
        let named = bootstrap.chunks(0).expect("chunks");
        let mut joined = table(info, blob)
            .with_digests(&named)
            .expect("the same chunks")
            .all()
            .to_vec();
        assert_eq!(joined.len(), info.chunk_count as usize);
        // Tables of version 1 hold no CRC.
        for (joined, named) in joined.iter_mut().zip(named.all()) {
            joined.crc32 = named.crc32;
        }
        assert_eq!(joined, named.all(), "{variant}");
    }
}

#[test]
fn inlined_bootstraps_are_found() {
    for variant in ["v6-inline", "v5-inline", "merge6/layer1", "merge6/layer2"] {
        let blobs = fixtures().blobs(variant);
        let blob = blobs
            .iter()
            .find(|(name, _)| !name.ends_with(".image.boot"))
            .expect("a blob")
            .1;
        let found = section::read_bootstrap(&mut Cursor::new(*blob)).expect("a bootstrap");
        assert_eq!(found, fixtures().get(&format!("out/{variant}/image.boot")), "{variant}");
        for cut in [1, 512, 700, blob.len() / 2, blob.len() - 1] {
            assert!(section::read_bootstrap(&mut Cursor::new(&blob[..blob.len() - cut])).is_err());
        }
    }
}

#[test]
fn digest_sections_match_bootstrap() {
    let (bootstrap, blob) = open("v6-toc", "bootstrap");
    let toc = section::read_toc(&mut Cursor::new(blob))
        .expect("readable")
        .expect("a table of contents");
    let range = toc.get(Section::Digests).expect("digests").stored.clone();
    let digests: Vec<u8> = bootstrap
        .chunks(0)
        .expect("chunks")
        .all()
        .iter()
        .flat_map(|chunk| chunk.digest.expect("named").0)
        .collect();
    assert_eq!(&blob[range.start as usize..range.end as usize], digests);
}

/// Rewrites the chunks of a golden blob and compares the result with the blob.
///
/// Another zstd version compresses the chunk table differently. In that case the data section and the decoded tables
/// are compared.
fn rewrite(variant: &str, file: &str, form: Form) {
    let (bootstrap, blob) = open(variant, file);
    let info = &bootstrap.blobs()[0];
    let chunks = bootstrap.chunks(0).expect("chunks");
    let version = Version::from_number(bootstrap.version()).expect("5 or 6");
    let options = Options {
        version,
        aligned: variant == "v5-aligned",
        ..Options::new(form, info.compressor, info.algorithm)
    };
    let mut writer = BlobWriter::new(Vec::new(), options);
    let mut in_order = chunks.all().to_vec();
    in_order.sort_by_key(|chunk| chunk.index);
    for chunk in &in_order {
        let bytes = &blob[chunk.stored.start as usize..chunk.stored.end as usize];
        let digest = chunk.digest.expect("a digest");
        let crc32 = chunk.crc32;
        let plain_len = chunk.plain_len() as u32;
        let codec = chunk.codec;
        writer
            .append(StoredChunk {
                digest,
                crc32,
                plain_len,
                codec,
                bytes,
            })
            .expect("memory");
    }
    let sealed = writer.seal().expect("memory");
    assert_eq!(&ChunkTable::new(sealed.chunks().to_vec()), &chunks);
    let written = sealed.info().expect("chunks were written").clone();
    assert_eq!(written.features, info.features, "{variant}");
    let builder_id = sealed.builder_id();
    let finished = sealed.finish(bootstrap.bytes()).expect("memory");
    if finished.out == blob {
        assert_eq!(finished.digest, Algorithm::Sha256.digest(blob));
        if !form.inline() {
            assert_eq!(
                info.id.digest(),
                Some(if form == Form::Toc { builder_id } else { finished.digest })
            );
        }
        assert_eq!(
            BlobInfo {
                id: info.id.clone(),
                prefetch_size: info.prefetch_size,
                ..written
            },
            *info
        );
    } else {
        assert_eq!(
            (info.compressor, version),
            (Compressor::Zstd, Version::V6),
            "{variant}: others are reproducible"
        );
        let data = chunks.all().last().expect("a chunk").stored.end as usize;
        assert_eq!(
            finished.out[..data + 512 * usize::from(form != Form::Plain)],
            blob[..data + 512 * usize::from(form != Form::Plain)]
        );
        let rebuilt = table(&written, &finished.out);
        let upstream = table(info, blob);
        assert_eq!(rebuilt, upstream, "{variant}");
    }
}

#[test]
fn plain_blobs_match_upstream() {
    rewrite("v6-lz4_block", "bootstrap", Form::Plain);
    rewrite("v6-none", "bootstrap", Form::Plain);
    rewrite("v6-zstd", "bootstrap", Form::Plain);
}

#[test]
fn v5_blobs_match_upstream() {
    for variant in [
        "v5-lz4_block",
        "v5-zstd",
        "v5-aligned",
        "v5-prefetch",
        "v5-prefetch-blob",
    ] {
        rewrite(variant, "bootstrap", Form::Plain);
    }
    rewrite("v5-inline", "image.boot", Form::Inline);
}

#[test]
fn inline_blobs_match_upstream() {
    rewrite("v6-inline", "image.boot", Form::Inline);
}

#[test]
fn toc_blobs_match_upstream() {
    rewrite("v6-toc", "bootstrap", Form::Toc);
    rewrite("merge6/layer1", "image.boot", Form::InlineToc);
    rewrite("merge6/layer2", "image.boot", Form::InlineToc);
}

#[test]
fn batches_match_upstream() {
    let (bootstrap, blob) = open("v6-batch", "bootstrap");
    let info = &bootstrap.blobs()[0];
    let upstream = table(info, blob);
    let named = upstream
        .clone()
        .with_digests(&bootstrap.chunks(0).expect("chunks"))
        .expect("the same chunks");
    let options = Options {
        batch_size: Some(0x40000),
        ..Options::new(Form::Plain, info.compressor, info.algorithm)
    };
    let mut writer = BlobWriter::new(Vec::new(), options);
    for chunk in named.all() {
        let stored = &blob[chunk.stored.start as usize..chunk.stored.end as usize];
        let digest = chunk.digest.expect("a digest");
        let crc32 = chunk.crc32;
        match chunk.codec {
            Codec::Batch { .. } => {
                let plain = nydus_rafs::Verified::decode(chunk, stored).expect("valid").into_bytes();
                writer.append_small(digest, crc32, &plain)
            }
            codec => {
                let plain_len = chunk.plain_len() as u32;
                writer.append(StoredChunk {
                    digest,
                    crc32,
                    plain_len,
                    codec,
                    bytes: stored,
                })
            }
        }
        .expect("memory");
    }
    let sealed = writer.seal().expect("memory");
    let written = sealed.info().expect("chunks were written").clone();
    assert_eq!((written.features, written.plain_size), (info.features, info.plain_size));
    let finished = sealed.finish(&[]).expect("memory");
    // Batches are recompressed, and their stored sizes depend on the zstd version. The members, offsets and plain sizes
    // must be equal.
    let rebuilt = table(&written, &finished.out);
    let places = |table: &BlobTable| -> Vec<_> {
        let batch = |chunk: &nydus_rafs::Chunk| match chunk.container.as_deref() {
            Some(Container::Batch { batch, .. }) => Some(batch.plain_size),
            _ => None,
        };
        let codec = |codec| {
            if let Codec::Batch { .. } = codec {
                Some(codec)
            } else {
                None
            }
        };
        table
            .chunks()
            .iter()
            .map(|chunk| (chunk.plain.clone(), codec(chunk.codec), batch(chunk), chunk.crc32))
            .collect()
    };
    assert_eq!(places(&rebuilt), places(&upstream));
}

#[test]
fn reference_tables_match_upstream() {
    let bootstrap = Bootstrap::open(fixtures().get("out/v6-zran/bootstrap")).expect("a valid bootstrap");
    let info = &bootstrap.blobs()[0];
    let meta = fixtures().blobs("v6-zran")[info.meta_digest.to_string().as_str()];
    let upstream = table(info, meta);
    let named = bootstrap.chunks(0).expect("chunks");
    let joined = upstream.clone().with_digests(&named).expect("the same chunks");
    let mut chunks = joined.all().to_vec();
    for chunk in &mut chunks {
        chunk.stored = named.at(chunk.index, chunk.plain.start).expect("named").stored.clone();
    }
    let reference = Reference {
        id: info.id.clone(),
        stored_size: info.stored_size,
        compressor: info.compressor,
        algorithm: info.algorithm,
        chunks,
        points: upstream.containers().to_vec(),
    };
    let sealed = Sealed::reference(Vec::new(), Form::Toc, reference).expect("memory");
    let written = sealed.info().expect("chunks were written").clone();
    assert_eq!((written.features, written.plain_size), (info.features, info.plain_size));
    let builder_id = sealed.builder_id();
    let finished = sealed.finish(&[]).expect("memory");
    assert_eq!(table(&written, &finished.out), upstream);
    if finished.out == meta {
        assert_eq!(
            BlobInfo {
                meta_digest: builder_id,
                ..written
            },
            *info
        );
    }
}

#[test]
fn lz4_chunks_match_upstream() {
    let (bootstrap, blob) = open("v6-lz4_block", "bootstrap");
    for chunk in bootstrap.chunks(0).expect("chunks").all() {
        let stored = &blob[chunk.stored.start as usize..chunk.stored.end as usize];
        let plain = nydus_rafs::Verified::decode(chunk, stored).expect("valid").into_bytes();
        let (codec, rebuilt) = nydus_rafs::codec::encode(Compressor::Lz4Block, &plain);
        assert_eq!((codec, &*rebuilt), (chunk.codec, stored));
    }
}

use nydus_rafs::Compressor;

use super::*;

fn small() -> Recipe {
    Recipe {
        chunk_size: 4096,
        ..Recipe::default()
    }
}

/// Chunks of several sizes, many of them the same, some tiny.
fn chunks() -> Vec<Vec<u8>> {
    (0..400_usize)
        .map(|number| vec![(number % 37) as u8; [10, 3000, 4096, 4096, 2500][number % 5]])
        .collect()
}

/// The digest of each body, and all chunk references in order.
type Bodies = (Vec<BodyDigest>, Vec<(BodyId, ChunkRef)>);

fn pack(threads: usize, compressor: Compressor) -> (Bodies, Digest, usize) {
    let pool = Pool::start(threads).unwrap();
    let mut packer = Packer::new(
        &pool,
        Recipe { compressor, ..small() },
        &Arc::default(),
        Form::InlineToc,
        Vec::new(),
    )
    .unwrap();
    let mut references = Vec::new();
    for chunk in chunks().chunks(7) {
        let body = packer.begin(4096 * 7);
        for bytes in chunk {
            packer.push(body, bytes.clone()).unwrap();
            references.extend(packer.placed());
        }
    }
    let Packed { bodies, placed, blob } = packer.finish().unwrap();
    references.extend(placed);
    let count = blob.chunks().len();
    (
        (bodies, references),
        blob.seal().unwrap().finish(b"boot").unwrap().digest,
        count,
    )
}

#[test]
fn blob_is_independent_of_thread_count() {
    for compressor in [Compressor::None, Compressor::Lz4Block, Compressor::Zstd] {
        let one = pack(1, compressor);
        for threads in [2, 3, 8] {
            assert_eq!(pack(threads, compressor), one);
        }
    }
}

#[test]
fn duplicate_chunks_are_stored_once() {
    let ((_, references), _, count) = pack(4, Compressor::Zstd);
    let different: std::collections::BTreeSet<Vec<u8>> = chunks().into_iter().collect();
    assert_eq!(count, different.len());
    assert_eq!(references.len(), 400);
}

#[test]
fn digest_prefix_collision_stores_both_chunks() {
    let pool = Pool::start(1).unwrap();
    for batch_size in [None, Some(8192)] {
        let recipe = Recipe { batch_size, ..small() };
        let mut packer = Packer::new(&pool, recipe, &Arc::default(), Form::InlineToc, Vec::new()).unwrap();
        for (round, byte) in [1, 2, 1, 2].into_iter().enumerate() {
            let body = packer.begin(3000);
            packer.push(body, vec![byte; 3000]).unwrap();
            packer.drain().unwrap();
            if round == 0 {
                let other = recipe.algorithm.digest(&[2; 3000]);
                packer
                    .shared
                    .seen
                    .lock()
                    .appended
                    .insert(digest_prefix(other), ChunkIndex(0));
            }
        }
        let Packed { bodies, placed, blob } = packer.finish().unwrap();
        let chunks: Vec<u32> = placed.iter().map(|(_, place)| place.chunk.0).collect();
        // The second copy is not deduplicated, because its digest prefix maps to another chunk.
        assert_eq!(chunks, [0, 1, 0, 2]);
        let digest = |place: ChunkRef| blob.chunks()[place.chunk.0 as usize].digest.unwrap();
        let held: Vec<_> = placed
            .iter()
            .map(|&(_, place)| fold(recipe.algorithm, None, digest(place)))
            .collect();
        assert_eq!(held, bodies);
    }
}

#[test]
fn full_disk_error_names_chunk() {
    struct Full(usize);
    impl Write for Full {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let pool = Pool::start(2).unwrap();
    let recipe = Recipe {
        compressor: Compressor::None,
        ..small()
    };
    let mut packer = Packer::new(&pool, recipe, &Arc::default(), Form::Plain, Full(10_000)).unwrap();
    let body = packer.begin(4096 * 7);
    let failed = chunks().into_iter().find_map(|chunk| packer.push(body, chunk).err());
    let failed = failed.or_else(|| packer.finish().err());
    assert!(
        matches!(failed, Some(PackError::Write { chunk: 3.., .. })),
        "{failed:?}"
    );
}

use std::io::Write as _;

use nydus_rafs::{Algorithm, Programs32};

use super::*;
use crate::layer::Rules;
use crate::layer::reference::Reading;
use crate::tar::tests::builder::{TarBuilder, item};
use crate::zran::Spacing;

fn gzip(tar: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(tar).unwrap();
    encoder.finish().unwrap()
}

fn tar() -> Vec<u8> {
    let large: Vec<u8> = (0..3_000_000_u32)
        .map(|at| (at.wrapping_mul(0x9e37_79b9) >> 13) as u8)
        .collect();
    TarBuilder::of([
        item("pax_global_header", b'g').body("12 comment=\n"),
        item("d/large", b'0').body(large).record("SCHILY.xattr.user.a", "b"),
        item("d/.wh.gone", b'0').body("x"),
        item("link", b'1').link("d/large"),
    ])
}

fn indexed(dir: &Path, name: &str, tar: &[u8]) -> Source {
    let layer = gzip(tar);
    let path = dir.join(name);
    let built = build(&layer[..], &path, None).unwrap();
    assert_eq!(built.refusal, None);
    Source {
        layer: built.layer.parse().unwrap(),
        diff_id: built.diff_id.unwrap().parse().unwrap(),
        path,
    }
}

#[test]
fn contents_are_stable() {
    let index = Index::of_layer(&gzip(&tar())[..]).unwrap();
    let bytes = postcard::to_allocvec(&(&index.contents.steps, &index.contents.chunks)).unwrap();
    assert_eq!(
        Algorithm::Sha256.digest(&bytes).to_string(),
        "8685920582e04d8317de2a02aa5ea0628b94f0abadd7a9e49bd4b121a48c7f99"
    );
}

#[test]
fn changed_entry_or_chunk_differs() {
    let dir = tempfile::tempdir().unwrap();
    let source = indexed(dir.path(), "index", &tar());
    let again = dir.path().join("again");
    let lies: [fn(&mut Index); 3] = [
        |_| {},
        |index| index.contents.chunks[1].1[0] ^= 1,
        |index| index.contents.steps[0].entry.as_mut().unwrap().permissions |= 0o4000,
    ];
    for (number, lie) in lies.into_iter().enumerate() {
        let mut index = read(&source.path).unwrap();
        let other = dir.path().join("other");
        lie(&mut index);
        index.write(&other).unwrap();
        assert_eq!(
            build(&gzip(&tar())[..], &again, Some(&other)).unwrap().is_equal,
            number == 0
        );
    }
}

#[test]
fn merge_refuses_index_of_other_layer_and_inconsistent_one() {
    let dir = tempfile::tempdir().unwrap();
    let source = indexed(dir.path(), "a", &tar());
    let empty = indexed(dir.path(), "b", &TarBuilder::of([]));
    merge(&[empty.clone(), source.clone(), source.clone()], 0, &[], dir.path()).unwrap();
    assert_eq!(
        crate::image::open(&dir.path().join(BOOTSTRAP)).unwrap().blobs().len(),
        1
    );
    let error = |source: Source| format!("{:#}", merge(&[source], 0, &[], dir.path()).unwrap_err());
    assert!(
        error(Source {
            path: empty.path,
            ..source.clone()
        })
        .contains("another layer")
    );
    assert!(
        error(Source {
            diff_id: empty.diff_id,
            ..source.clone()
        })
        .contains("another layer")
    );
    let mut index = read(&source.path).unwrap();
    index.contents.steps[0].entry.as_mut().unwrap().size = u64::MAX;
    index.write(&source.path).unwrap();
    assert!(error(source).contains("do not add up"));
}

#[test]
fn unusual_layers_are_refused_with_their_digest() {
    let dir = tempfile::tempdir().unwrap();
    let whole = gzip(&tar());
    for layer in [
        tar(),
        zstd::encode_all(&tar()[..], 1).unwrap(),
        whole[..whole.len() / 2].to_vec(),
    ] {
        let built = build(&layer[..], &dir.path().join("index"), None).unwrap();
        assert!(built.refusal.is_some() && !dir.path().join("index").exists());
        assert_eq!(built.layer, Algorithm::Sha256.digest(&layer).to_string());
    }
}

#[test]
fn one_long_block_is_refused() {
    let words = (0..3_000_000_u64).flat_map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32).to_le_bytes());
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(&TarBuilder::of([item("file", b'0').body(Vec::from_iter(words))]))
        .unwrap();
    let error = Index::of_layer(&encoder.finish().unwrap()[..]).unwrap_err();
    assert!(error.to_string().contains("too long to seek in"), "{error}");
}

#[test]
fn large_layer_has_wider_points_and_the_same_contents() {
    let bytes = Vec::from_iter((0..3_000_000_u64).flat_map(|at| at.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes()));
    let layer = gzip(&TarBuilder::of([item("file", b'0').body(bytes)]));
    let [small, large] = [layer.len() as u64, 10 << 30].map(|size| {
        Index::of_any_layer(
            &layer[..],
            Reading {
                spacing: Spacing::ForSize(size),
                ..Reading::default()
            },
        )
        .unwrap()
    });
    assert!(small.says_the_same(&large));
    let points = [Index::of_layer(&layer[..]).unwrap(), small, large]
        .map(|index| index.unpack(Rules::Lowest).unwrap().1.points.len());
    assert_eq!(points, [23, 23, 4]);
}

#[test]
fn check_finds_each_difference_from_tar() {
    let dir = tempfile::tempdir().unwrap();
    let file = || item("file", b'0').body("right");
    let link = || item("link", b'2').link("file");
    let honest = TarBuilder::of([file(), link()]);
    let stored = gzip(&honest);
    let layers = [(Algorithm::Sha256.digest(&stored), stored.len() as u64)];
    let diff_id = Algorithm::Sha256.digest(&honest);
    let bootstrap = dir.path().join(BOOTSTRAP);
    for (entries, expected) in [
        (vec![file().body("wrong"), link()], "the content differs"),
        (vec![file().mode(0o4755), link()], "the mode differs"),
        (vec![file().record("uid", "7"), link()], "the owner differs"),
        (vec![file().record("gid", "7"), link()], "the group differs"),
        (
            vec![file().record("SCHILY.xattr.user.a", "b"), link()],
            "the extended attributes differ",
        ),
        (vec![file(), link().link("other")], "the target differs"),
        (vec![file(), item("link", b'5')], "the type differs"),
        (vec![file()], "`link` is missing"),
        (vec![file(), link(), item("more", b'0')], "`more` was added"),
    ] {
        merge(
            &[indexed(dir.path(), "index", &TarBuilder::of(entries))],
            0,
            &[],
            dir.path(),
        )
        .unwrap();
        let difference = check(&stored[..], &layers, diff_id, &bootstrap)
            .unwrap()
            .expect(expected);
        assert!(difference.contains(expected), "{difference}");
    }
    merge(&[indexed(dir.path(), "index", &honest)], 0, &[], dir.path()).unwrap();
    assert_eq!(check(&stored[..], &layers, diff_id, &bootstrap).unwrap(), None);
    assert!(
        check(&stored[..], &layers, Digest([1; 32]), &bootstrap)
            .unwrap()
            .is_some()
    );
    check(&stored[1..], &layers, diff_id, &bootstrap).expect_err("a damaged transfer proves nothing");
}

/// The header of a static i386 program.
fn program() -> Vec<u8> {
    [&b"\x7fELF\x01\x01\x01"[..], &[0; 9], &[2, 0, 3, 0], &[0; 32]].concat()
}

#[test]
fn program_or_loader_marks_the_bootstrap_also_from_the_base() {
    let dir = tempfile::tempdir().unwrap();
    let top = indexed(dir.path(), "top", &TarBuilder::of([item("f", b'0').body("1")]));
    for (entry, expected) in [
        (item("bin/p", b'0').mode(0o755).body(program()), Programs32::X86),
        (item("usr/lib/ld-linux.so.2", b'2').link("x"), Programs32::X86),
        (item("data", b'0').body(program()), Programs32::NONE),
    ] {
        let base = indexed(dir.path(), "base", &TarBuilder::of([entry]));
        merge(&[base, top.clone()], 1, &[], dir.path()).unwrap();
        let image = crate::image::open(&dir.path().join(BOOTSTRAP)).unwrap();
        assert_eq!(image.flags().programs32(), expected);
    }
}

#[test]
fn note_of_programs_is_nothing_to_the_last_release() {
    let dir = tempfile::tempdir().unwrap();
    let tar = TarBuilder::of([item("p", b'0').mode(0o755).body(program())]);
    let noted = indexed(dir.path(), "noted", &tar).path;
    let bytes = zstd::decode_all(File::open(&noted).unwrap()).unwrap();
    assert_eq!(bytes.last(), Some(&Programs32::X86.to_byte()));

    // 0.2.0 reads an index in this way, and builds it without the note.
    let old: Index = postcard::from_bytes(bytes.strip_prefix(b"shoalix1").unwrap()).unwrap();
    let unnoted = dir.path().join("unnoted");
    old.write(&unnoted).unwrap();
    assert!(build(&gzip(&tar)[..], &noted, Some(&unnoted)).unwrap().is_equal);
}

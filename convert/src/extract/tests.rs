use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nydus_rafs::Algorithm;

use super::*;
use crate::tar::tests::builder::{Item, TarBuilder, item};

fn run(download: &Path, size: usize, root: &Path, rules: Rules) -> Result<Extracted> {
    fs::create_dir(root).unwrap();
    let root = File::open(root).unwrap().into();
    extract(File::open(download).unwrap(), size as u64, root, rules)
}

fn unpack(blob: &[u8], rules: Rules) -> (tempfile::TempDir, Result<Extracted>) {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("blob"), blob).unwrap();
    let outcome = run(&dir.path().join("blob"), blob.len(), &dir.path().join("fs"), rules);
    (dir, outcome)
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn hex(bytes: &[u8]) -> String {
    Algorithm::Sha256.digest(bytes).to_string()
}

fn link(name: &str, flag: u8, target: &str) -> Item {
    item(name, flag).link(target)
}

#[test]
fn each_compression_gives_the_files_and_both_digests() {
    let tar = TarBuilder::of([
        item("a/b/file", b'0').body("text"),
        link("a/same", b'1', "a/b/file"),
        item("a/", b'5'),
    ]);
    for blob in [tar.clone(), gzip(&tar), zstd::encode_all(&tar[..], 1).unwrap()] {
        let (dir, outcome) = unpack(&blob, Rules::Upper);
        let extracted = outcome.unwrap();
        assert_eq!((extracted.blob, extracted.diff_id), (hex(&blob), hex(&tar)));
        assert_eq!(extracted.tar_size, tar.len() as u64);
        let implied = Vec::from_iter(extracted.deferred.implied.iter().map(|it| (&it.path[..], it.is_listed)));
        assert_eq!(implied, [(&b"a"[..], true), (b"a/b", false)]);
        assert_eq!(fs::read(dir.path().join("fs/a/same")).unwrap(), b"text");
        assert_eq!(fs::metadata(dir.path().join("fs/a/b/file")).unwrap().nlink(), 2);
    }
}

#[test]
fn unusual_layers_are_refused() {
    let file = |name| item(name, b'0');
    for (rules, items, cause) in [
        (
            Rules::Upper,
            vec![link("up", b'2', ".."), file("up/file")],
            "no directory",
        ),
        (
            Rules::Upper,
            vec![link("up", b'2', ".."), link("own", b'1', "up/blob")],
            "no directory",
        ),
        (Rules::Upper, vec![link("own", b'1', "../blob")], "unusual target"),
        (
            Rules::Upper,
            vec![link("up", b'2', ".."), item("up/", b'5')],
            "replaces something else",
        ),
        (Rules::Upper, vec![file("d/file"), file("d")], "Is a directory"),
        (Rules::Upper, vec![file(".wh...")], "without a name"),
        (Rules::Lowest, vec![file("gone"), file(".wh.gone")], "its own layer"),
        (
            Rules::Lowest,
            vec![file("d/e/file"), file("d/.wh..wh..opq")],
            "its own layer",
        ),
    ] {
        let (dir, outcome) = unpack(&TarBuilder::of(items), rules);
        let error = format!("{:#}", outcome.unwrap_err());
        assert!(error.contains(cause), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "{error}");
        assert_eq!(fs::metadata(dir.path().join("blob")).unwrap().nlink(), 1, "{error}");
    }
}

#[test]
fn growing_download_is_followed_until_it_ends_or_breaks() {
    let tar = TarBuilder::of([item("first", b'0').body([1; 4096]), item("last", b'0').body([2; 4096])]);
    let (start, rest) = tar.split_at(5 << 10);
    type Ending = fn(&mut File, &Path, &[u8]) -> io::Result<()>;
    let endings: [(Ending, Option<&str>); 3] = [
        (|file, _, rest| file.write_all(rest), None),
        (|file, _, _| file.set_len(0), Some("started again")),
        (|_, path, _| fs::remove_file(path), Some("given up")),
    ];
    for (end, cause) in endings {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        let mut file = File::create(&path).unwrap();
        file.write_all(start).unwrap();
        let outcome = thread::scope(|scope| {
            let extractor = scope.spawn(|| run(&path, tar.len(), &dir.path().join("fs"), Rules::Lowest));
            nydus_test_support::wait::until("the first file", || dir.path().join("fs/first").exists()).unwrap();
            end(&mut file, &path, rest).unwrap();
            extractor.join().unwrap()
        });
        match cause {
            None => assert_eq!(outcome.unwrap().diff_id, hex(&tar)),
            Some(cause) => assert!(format!("{:#}", outcome.unwrap_err()).contains(cause)),
        }
    }
}

#[test]
fn damaged_compression_is_an_error() {
    let mut blob = gzip(&TarBuilder::of([item("file", b'0').body([7; 9000])]));
    let checksum = blob.len() - 6;
    blob[checksum] ^= 1;
    assert!(unpack(&blob, Rules::Lowest).1.is_err());
}

#[test]
fn access_time_is_kept_unless_it_is_the_earlier_one() {
    let file = |name, atime| item(name, b'0').record("mtime", "1500000000").record("atime", atime);
    let tar = TarBuilder::of([file("later", "1600000000.5"), file("earlier", "7")]);
    let (dir, outcome) = unpack(&tar, Rules::Lowest);
    outcome.unwrap();
    let atime = |name| fs::metadata(dir.path().join("fs").join(name)).map(|it| (it.atime(), it.atime_nsec()));
    assert_eq!(atime("later").unwrap(), (1_600_000_000, 500_000_000));
    assert_eq!(atime("earlier").unwrap(), (1_500_000_000, 0));
}

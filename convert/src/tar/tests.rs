pub(crate) mod builder;

use proptest::prelude::*;

use self::builder::{Item, TarBuilder, item, sealed};
use super::*;

fn read_all(bytes: &[u8]) -> Result<Vec<(Entry, Vec<u8>)>, TarError> {
    let mut archive = Archive::new(bytes);
    let mut found = Vec::new();
    while let Some(entry) = archive.next_entry()? {
        let mut body = Vec::new();
        let mut buffer = [0; 700];
        loop {
            match archive.read_body(&mut buffer)? {
                0 => break,
                len => body.extend_from_slice(&buffer[..len]),
            }
        }
        found.push((entry, body));
    }
    archive.drain()?;
    assert_eq!(archive.position(), bytes.len() as u64, "everything is read");
    Ok(found)
}

fn read_one(bytes: &[u8]) -> (Entry, Vec<u8>) {
    let mut found = read_all(bytes).unwrap();
    assert_eq!(found.len(), 1);
    found.remove(0)
}

#[test]
fn long_names_parse_in_all_formats() {
    let long = vec![b'n'; 300];
    assert_eq!(
        read_one(&TarBuilder::of([item("short", b'0').record("path", &long)]))
            .0
            .path,
        long
    );
    let gnu = [
        item("././@LongLink", b'L').body([&long[..], b"\0"].concat()),
        item("short", b'0'),
    ];
    assert_eq!(read_one(&TarBuilder::of(gnu)).0.path, long);
    let gnu = [
        item("././@LongLink", b'K').body([&long[..], b"\0"].concat()),
        item("l", b'2').link("x"),
    ];
    assert_eq!(read_one(&TarBuilder::of(gnu)).0.link, long);
    let mut header = item("name", b'0').header();
    header[345..351].copy_from_slice(b"prefix");
    let mut archive = TarBuilder::default();
    archive.data(&sealed(header));
    assert_eq!(read_one(&archive.end()).0.path, b"prefix/name");
}

#[test]
fn xattr_values_may_hold_any_bytes() {
    let value = b"\x01\n12 path=evil\n\0\xff";
    let tar = TarBuilder::of([item("f", b'0')
        .record("SCHILY.xattr.security.capability", value)
        .record("mtime", "5.25")]);
    let (entry, _) = read_one(&tar);
    assert_eq!(entry.xattrs[std::ffi::OsStr::new("security.capability")], value);
    assert_eq!(
        (entry.path.as_slice(), entry.mtime, entry.mtime_nsec),
        (&b"f"[..], 5, 250_000_000)
    );
}

#[test]
fn global_header_resets_pending_extensions() {
    let global = |name: &str| item(name, b'g').body(builder::record(b"comment", b"x"));
    let named = item("g", b'g').body(builder::record(b"path", b"other"));
    assert_eq!(read_one(&TarBuilder::of([named.clone(), item("f", b'0')])).0.path, b"f");
    let tar = TarBuilder::of([
        global("a/g").record("path", "b"),
        named,
        item("f", b'0'),
        global("last"),
    ]);
    let mut archive = Archive::new(&tar[..]);
    assert_eq!(archive.next_entry().unwrap().unwrap().path, b"f");
    assert!(archive.next_entry().unwrap().is_none());
    let names: Vec<Vec<u8>> = archive.take_globals().into_iter().map(|global| global.path).collect();
    assert_eq!(names, [&b"a/g"[..], b"other", b"last"]);
}

#[test]
fn v7_trailing_slash_means_directory() {
    let old = item("dir/", 0).magic(&[0; 8]);
    assert_eq!(read_one(&TarBuilder::of([old])).0.kind, EntryKind::Directory);
    let old = item("file", 0).magic(&[0; 8]).body("x");
    assert_eq!(read_one(&TarBuilder::of([old])).0.kind, EntryKind::Regular);
}

#[test]
fn sizes_and_times_may_be_binary() {
    let mut header = item("f", b'0').body([7; 600]).header();
    header[124..136].copy_from_slice(&[0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 88]);
    header[136..148].fill(0xff);
    let mut archive = TarBuilder::default();
    archive.data(&sealed(header));
    archive.data(&[7; 600]);
    let (entry, body) = read_one(&archive.end());
    assert_eq!((entry.size, entry.mtime, body), (600, -1, vec![7; 600]));
}

#[test]
fn directory_size_field_is_ignored() {
    let mut header = item("d/", b'5').header();
    header[124..136].copy_from_slice(b"00000001000\0");
    let mut archive = TarBuilder::default();
    archive.data(&sealed(header));
    archive.push(&item("f", b'0').body("x"));
    let names: Vec<_> = read_all(&archive.end())
        .unwrap()
        .into_iter()
        .map(|(entry, _)| entry.path)
        .collect();
    assert_eq!(names, [b"d/".to_vec(), b"f".to_vec()]);
}

/// 1,000 bytes: data at 100..600 and 900..1000.
fn sparse_plain() -> Vec<u8> {
    let mut plain = vec![0; 1000];
    plain[100..600].fill(b'a');
    plain[900..].fill(b'b');
    plain
}

fn sparse_data() -> Vec<u8> {
    [vec![b'a'; 500], vec![b'b'; 100]].concat()
}

#[test]
fn sparse_files_expand_in_all_formats() {
    let pax_0_0 = item("GNUSparseFile.0/f", b'0')
        .record("GNU.sparse.size", "1000")
        .record("GNU.sparse.numblocks", "2")
        .record("GNU.sparse.offset", "100")
        .record("GNU.sparse.numbytes", "500")
        .record("GNU.sparse.offset", "900")
        .record("GNU.sparse.numbytes", "100")
        .body(sparse_data());
    let pax_0_1 = item("GNUSparseFile.0/f", b'0')
        .record("GNU.sparse.name", "real")
        .record("GNU.sparse.size", "1000")
        .record("GNU.sparse.map", "100,500,900,100")
        .body(sparse_data());
    let mut map = b"2\n100\n500\n900\n100\n".to_vec();
    map.resize(512, 0);
    let pax_1_0 = item("GNUSparseFile.0/f", b'0')
        .record("GNU.sparse.major", "1")
        .record("GNU.sparse.minor", "0")
        .record("GNU.sparse.name", "real")
        .record("GNU.sparse.realsize", "1000")
        .body([map, sparse_data()].concat());
    let mut old = item("f", b'S').magic(b"ustar  \0").body(sparse_data()).header();
    for (at, field) in [(386, 100), (398, 500), (410, 900), (422, 100), (483, 1000)] {
        old[at..at + 12].copy_from_slice(format!("{field:011o}\0").as_bytes());
    }
    let mut archive = TarBuilder::default();
    archive.data(&sealed(old));
    archive.data(&sparse_data());
    archive.push(&item("next", b'0'));
    let found = read_all(&archive.end()).unwrap();
    assert_eq!((found[0].0.size, &found[0].1), (1000, &sparse_plain()));
    assert_eq!(found[1].0.path, b"next");
    for (item, name) in [
        (pax_0_0, &b"GNUSparseFile.0/f"[..]),
        (pax_0_1, b"real"),
        (pax_1_0, b"real"),
    ] {
        let found = read_all(&TarBuilder::of([item, builder::item("next", b'0')])).unwrap();
        assert_eq!(
            (found[0].0.path.as_slice(), found[0].0.size, &found[0].1),
            (name, 1000, &sparse_plain())
        );
        assert_eq!(found[1].0.path, b"next");
    }
}

#[test]
fn invalid_sparse_maps_are_rejected() {
    for map in ["100,500,50,10", "0,2000", "0,600,700,200", "0", "a,b"] {
        let item = item("f", b'0')
            .record("GNU.sparse.size", "1000")
            .record("GNU.sparse.map", map)
            .body(sparse_data());
        assert!(
            matches!(read_all(&TarBuilder::of([item])), Err(TarError::Header { .. })),
            "{map}"
        );
    }
}

#[test]
fn end_marker_is_optional() {
    let whole = TarBuilder::of([item("f", b'0').body("abc")]);
    assert_eq!(read_all(&whole[..1024]).unwrap().len(), 1, "no end at all");
    assert_eq!(read_all(&whole[..1024 + 512]).unwrap().len(), 1, "one zero block");
    assert_eq!(
        read_all(&[&whole[..], &[9; 5000]].concat()).unwrap().len(),
        1,
        "padding after the end"
    );
    for len in [300, 512, 514] {
        assert!(
            matches!(read_all(&whole[..len]), Err(TarError::Truncated { .. })),
            "{len}"
        );
    }
}

#[test]
fn invalid_header_reports_offset() {
    let mut tar = TarBuilder::of([item("a", b'0'), item("b", b'0')]);
    tar[512 + 3] ^= 1;
    assert!(matches!(read_all(&tar), Err(TarError::Header { at: 512, .. })));
    let tar = TarBuilder::of([item("v", b'V')]);
    assert!(matches!(read_all(&tar), Err(TarError::Kind { at: 0, kind: 'V', .. })));
}

fn items() -> impl Strategy<Value = Vec<Item>> {
    let read_one = (
        "[a-z]{1,90}",
        prop::collection::vec(any::<u8>(), 0..2000),
        0_u32..0o10000,
        0_u64..1 << 33,
        prop::collection::vec(any::<u8>(), 0..40),
    );
    let read_one = read_one.prop_map(|(name, body, mode, mtime, value)| {
        let item = Item {
            mtime,
            ..item(name, b'0').mode(mode).body(body)
        };
        if value.is_empty() {
            item
        } else {
            item.record("SCHILY.xattr.user.x", value)
        }
    });
    prop::collection::vec(read_one, 0..8)
}

proptest! {
    #[test]
    fn entries_round_trip(items in items()) {
        let found = read_all(&TarBuilder::of(items.clone())).unwrap();
        prop_assert_eq!(found.len(), items.len());
        for ((entry, body), item) in found.iter().zip(&items) {
            prop_assert_eq!((&entry.path, body, u32::from(entry.permissions), entry.mtime), (&item.name, &item.body, item.mode, item.mtime as i64));
            prop_assert_eq!(entry.xattrs.values().next(), item.records.first().map(|(_, value)| value));
        }
    }

    #[test]
    fn damaged_archives_never_panic(items in items(), at in any::<prop::sample::Index>(), byte in any::<u8>(), cut in any::<prop::sample::Index>()) {
        let mut bytes = TarBuilder::of(items);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        bytes.truncate(cut.index(bytes.len()) + 1);
        let mut archive = Archive::new(&bytes[..]);
        let mut buffer = [0; 4096];
        while let Ok(Some(_)) = archive.next_entry() {
            while let Ok(1..) = archive.read_body(&mut buffer) {}
        }
    }
}

use super::*;
use crate::layer::tests::{layer, listing};
use crate::layer::{Rules, acl as list};
use crate::tar::tests::builder::{Item, item};

fn merged(layers: &[&[Item]]) -> Merged {
    let rules = |index| if index == 0 { Rules::Lowest } else { Rules::Upper };
    merge(
        layers
            .iter()
            .enumerate()
            .map(|(index, items)| layer(rules(index), items.to_vec()).unwrap())
            .collect(),
    )
    .unwrap()
}

fn listed(layers: &[&[Item]]) -> Vec<String> {
    listing(&merged(layers).tree)
}

#[test]
fn whiteouts_remove_lower_entries() {
    let lower = [
        item("a/f", b'0'),
        item("a/g", b'0'),
        item("b/x/y", b'0'),
        item("lone", b'0'),
    ];
    let upper = [item("a/.wh.f", b'0'), item(".wh.b", b'0'), item(".wh.nothing", b'0')];
    assert_eq!(listed(&[&lower, &upper]), ["d755 /a", "-644 /a/g", "-644 /lone"]);
    assert_eq!(listed(&[&[item(".wh.f", b'0'), item("f", b'0')]]), ["-644 /f"]);
}

#[test]
fn whiteout_formats_are_independent() {
    let lower = [item("a", b'0'), item("b", b'0')];
    let upper = [item(".wh.a", b'0'), item("b", b'3')];
    let shown = |whiteouts| {
        let mut above = layer(Rules::Upper, upper.to_vec()).unwrap();
        above.whiteouts = whiteouts;
        listing(
            &merge(vec![layer(Rules::Lowest, lower.to_vec()).unwrap(), above])
                .unwrap()
                .tree,
        )
    };
    assert_eq!(shown(Whiteouts::Unpacked), Vec::<String>::new());
    assert_eq!(shown(Whiteouts::Oci), ["c644 /b"]);
    assert_eq!(shown(Whiteouts::Overlayfs), ["-644 /.wh.a", "-644 /a"]);
    assert_eq!(shown(Whiteouts::None), ["-644 /.wh.a", "-644 /a", "c644 /b"]);
}

#[test]
fn opaque_directory_hides_lower_except_root() {
    let lower = [item("d/old", b'0'), item("d/both", b'0').mode(0o600), item("r", b'0')];
    let upper = [
        item("d/both", b'0'),
        item("d/.wh..wh..opq", b'0'),
        item(".wh..wh..opq", b'0'),
    ];
    assert_eq!(listed(&[&lower, &upper]), ["d755 /d", "-644 /d/both", "-644 /r"]);
    let again = [item("d/new", b'0'), item("d/.wh..wh..opq", b'0')];
    assert_eq!(listed(&[&lower, &upper, &again]), ["d755 /d", "-644 /d/new", "-644 /r"]);
}

#[test]
fn directories_merge_and_files_replace() {
    let lower = [
        item("d", b'5').mode(0o700),
        item("d/f", b'0'),
        item("x/y", b'0'),
        item("f", b'0'),
    ];
    let upper = [
        item("d", b'5').mode(0o711),
        item("d/g", b'0'),
        item("x", b'0'),
        item("f", b'5').mode(0o750),
        item("f/in", b'0'),
    ];
    assert_eq!(
        listed(&[&lower, &upper]),
        ["d711 /d", "-644 /d/f", "-644 /d/g", "d750 /f", "-644 /f/in", "-644 /x"]
    );
    assert_eq!(
        listed(&[&lower, &upper, &[item("x", b'5').mode(0o755)]]),
        ["d711 /d", "-644 /d/f", "-644 /d/g", "d750 /f", "-644 /f/in", "d755 /x"]
    );
}

#[test]
fn whiteouts_in_new_directories_are_dropped() {
    let upper = [
        item("d", b'5').mode(0o755),
        item("d/e", b'5').mode(0o755),
        item("d/e/.wh.gone", b'0'),
        item("d/f", b'0'),
    ];
    assert_eq!(
        listed(&[&[item("x", b'0')], &upper]),
        ["d755 /d", "d755 /d/e", "-644 /d/f", "-644 /x"]
    );
}

#[test]
fn implied_directories_keep_lower_attributes() {
    let lower = [
        Item {
            ids: (7, 8),
            mtime: 99,
            ..item("tmp", b'5').mode(0o1777).record("SCHILY.xattr.user.a", "1")
        },
        item("usr/lib", b'5').mode(0o751),
        item("lib", b'2').link("usr/lib"),
    ];
    let upper = [item("tmp/x", b'0'), item("lib/so", b'0')];
    let merged = merged(&[&lower, &[item("other", b'0')], &upper]);
    assert_eq!(
        listing(&merged.tree),
        [
            "d751 /lib",
            "-644 /lib/so",
            "-644 /other",
            "d1777 /tmp",
            "-644 /tmp/x",
            "d755 /usr",
            "d751 /usr/lib"
        ]
    );
    let tmp = merged
        .tree
        .node(merged.tree.find(std::path::Path::new("/tmp")).unwrap());
    assert_eq!(
        (tmp.stat.uid, tmp.stat.gid, tmp.stat.mtime, tmp.xattrs.len()),
        (7, 8, 99, 1)
    );
}

#[test]
fn new_implied_directories_inherit_group_and_acl() {
    let acl = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x05\0\x05\0\0\0\x04\0\x05\0\xff\xff\xff\xff\x10\0\x05\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
    let dir = |name| Item {
        ids: (7, 8),
        ..item(name, b'5').mode(0o2770)
    };
    let lower = [dir("g"), dir("h").record("SCHILY.xattr.system.posix_acl_default", acl)];
    let merged = merged(&[&lower, &[item("g/a/b/f", b'0'), item("h/c/f", b'0')]]);
    let node = |path: &str| merged.tree.node(merged.tree.find(std::path::Path::new(path)).unwrap());
    let seen = |path: &str| {
        (
            node(path).stat.permissions,
            node(path).stat.gid,
            node(path).xattrs.len(),
        )
    };
    assert_eq!((seen("/g/a"), seen("/g/a/b")), ((0o755, 8, 0), (0o755, 0, 0)));
    assert_eq!((seen("/h/c"), seen("/h/c/f").0), ((0o755, 8, 2), 0o644));
}

/// A list that gives user 5 the permissions `bits`, or one that says no more than permissions can.
fn acl(bits: Option<u8>) -> Vec<u8> {
    let entry = |tag: u8, bits: u8, id: [u8; 4]| [[tag, 0, bits, 0], id].concat();
    let no_id = [0xff; 4];
    let mut list = vec![2, 0, 0, 0];
    list.extend(entry(0x01, 7, no_id));
    list.extend(bits.map(|bits| entry(0x02, bits, [5, 0, 0, 0])).unwrap_or_default());
    list.extend(entry(0x04, 5, no_id));
    list.extend(bits.map(|_| entry(0x10, 5, no_id)).unwrap_or_default());
    list.extend(entry(0x20, 0, no_id));
    list
}

#[test]
fn lower_default_acl_follows_creation_order() {
    let record = |name: &str| format!("SCHILY.xattr.system.posix_acl_{name}");
    let lower = [item("d", b'5').mode(0o755).record(record("default"), acl(Some(4)))];
    let upper = [
        item("made elsewhere", b'0'),
        item("d/linked here", b'1').link("made elsewhere"),
        item("d/gone", b'0'),
        item("linked elsewhere", b'1').link("d/gone"),
        item("d/gone", b'2').link("x"),
        item("d/settled", b'0').record(record("access"), acl(None)),
        item("d/sub", b'5').mode(0o755),
        item("d/sub/before", b'0'),
        item("d/sub", b'5').mode(0o755).record(record("default"), acl(None)),
        item("d/sub/after", b'0'),
        item("d", b'5').mode(0o755).record(record("default"), acl(Some(6))),
        item("d/later", b'0'),
    ];
    let merged = merged(&[&lower, &upper]);
    let user = |path: &str| {
        let node = merged.tree.node(merged.tree.find(std::path::Path::new(path)).unwrap());
        node.xattrs.get(OsStr::new(list::ACCESS)).map(|list| list[14])
    };
    assert_eq!((user("/made elsewhere"), user("/d/linked here")), (None, None));
    assert_eq!((user("/linked elsewhere"), user("/d/settled")), (Some(4), None));
    assert_eq!(
        (user("/d/sub"), user("/d/sub/before"), user("/d/sub/after")),
        (Some(4), Some(4), None)
    );
    assert_eq!((user("/d"), user("/d/later")), (None, Some(6)));
}

#[test]
fn implied_before_listing_inherits_lower_group() {
    let dir = |gid, mode| Item {
        ids: (0, gid),
        ..item("d", b'5').mode(mode)
    };
    let upper = [item("d/before/f", b'0'), dir(2, 0o2755), item("d/after/f", b'0')];
    let merged = merged(&[&[dir(1, 0o2755)], &upper]);
    let gid = |path: &str| {
        merged
            .tree
            .node(merged.tree.find(std::path::Path::new(path)).unwrap())
            .stat
            .gid
    };
    assert_eq!((gid("/d"), gid("/d/before"), gid("/d/after")), (2, 1, 2));
}

#[test]
fn directory_mtime_follows_replacing_symlink() {
    let dir = Item {
        mtime: 77,
        ..item("b", b'5')
    };
    let merged = merged(&[
        &[item("a", b'5')],
        &[dir, item("b", b'2').link("a/x/y"), item("b/f", b'0')],
    ]);
    let time = |path: &str| {
        merged
            .tree
            .node(merged.tree.find(std::path::Path::new(path)).unwrap())
            .stat
            .mtime
    };
    assert_eq!((time("/a/x"), time("/a/x/y")), (0, 77));
}

#[test]
fn late_listed_directory_merges_xattrs() {
    let lower = [item("d", b'5')
        .mode(0o700)
        .record("SCHILY.xattr.user.a", "1")
        .record("SCHILY.xattr.user.b", "1")];
    let upper = [
        item("d/f", b'0'),
        item("d", b'5').mode(0o711).record("SCHILY.xattr.user.b", "2"),
    ];
    let merged = merged(&[&lower, &upper]);
    let dir = merged.tree.node(merged.tree.find(std::path::Path::new("/d")).unwrap());
    let xattrs: Vec<_> = dir.xattrs.values().map(|value| value[0]).collect();
    assert_eq!((dir.stat.permissions, xattrs), (0o711, vec![b'1', b'2']));
}

#[test]
fn hard_links_with_binary_names_survive() {
    let name = b"caf\xe9";
    let lower = [item(name, b'0').body("x"), item("l", b'1').link(name)];
    let merged = merged(&[&lower, &[item([b".wh.", &name[..]].concat(), b'0')]]);
    assert_eq!(listing(&merged.tree), ["-644 /l"]);
    assert_eq!(
        merged.bodies[0],
        [merged.tree.find(std::path::Path::new("/l")).unwrap()]
    );
    let merged = merge(vec![layer(Rules::Lowest, lower).unwrap()]).unwrap();
    let children: Vec<_> = merged.tree.children(Tree::ROOT).unwrap().values().collect();
    assert_eq!(children[0], children[1]);
}

#[test]
fn zero_device_is_whiteout() {
    let lower = [item("f", b'0'), item("g", b'0')];
    assert_eq!(listed(&[&lower, &[item("f", b'3')]]), ["-644 /g"]);
}

#[test]
fn implied_directory_under_lower_file_fails() {
    let layers = |upper: &[Item]| {
        vec![
            layer(Rules::Lowest, [item("a", b'0')]).unwrap(),
            layer(Rules::Upper, upper.to_vec()).unwrap(),
        ]
    };
    let error = merge(layers(&[item("a/b/c", b'0')])).unwrap_err();
    assert_eq!((error.layer, error.path.as_str(), error.below), (1, "/a/b", 0));
    assert!(
        merge(layers(&[item("a/b", b'0')])).is_ok(),
        "the file itself is replaced"
    );
    assert!(merge(layers(&[item("a", b'5'), item("a/b", b'5'), item("a/b/c", b'0')])).is_ok());
}

fn merged_above(layers: &[Vec<Item>], base: usize) -> Option<Tree> {
    Some(merge_above(built(layers)?, base).ok()?.tree)
}

fn built(layers: &[Vec<Item>]) -> Option<Vec<Layer>> {
    let rules = |index| if index == 0 { Rules::Lowest } else { Rules::Upper };
    layers
        .iter()
        .enumerate()
        .map(|(index, items)| layer(rules(index), items.clone()).ok())
        .collect()
}

#[test]
fn tree_above_a_base_has_only_changes() {
    let lower = ["same/f", "d/old", "d/kept", "gone/f", "opaque/old"].map(|name| item(name, b'0'));
    let upper = ["d/.wh.old", ".wh.gone", "opaque/.wh..wh..opq", "new"].map(|name| item(name, b'0'));
    assert_eq!(
        listing(&merged_above(&[lower.to_vec(), upper.to_vec()], 1).unwrap()),
        [
            "d755 /d",
            "c0 /d/old",
            "c0 /gone",
            "-644 /new",
            "d755 /opaque",
            "c0 /opaque/old"
        ]
    );
}

proptest::proptest! {
    #[test]
    fn changes_on_their_base_give_the_merged_tree(
        layers in proptest::collection::vec(
            proptest::collection::vec(("([ab]/){0,2}([ab]|[ab]/|\\.wh\\.[ab]|\\.wh\\.\\.wh\\.\\.opq)", 0o700..0o710_u32), 0..5),
            2..5,
        ),
        base in 1..4_usize,
    ) {
        let entry = |(name, mode): &(String, u32)| item(name, if name.ends_with('/') { b'5' } else { b'0' }).mode(*mode);
        let layers = Vec::from_iter(layers.iter().map(|items| Vec::from_iter(items.iter().map(entry))));
        let base = base.min(layers.len() - 1);
        // containerd refuses some of these layers too.
        let whole = merged_above(&layers, 0);
        // The test fails if most cases are passed over.
        proptest::prop_assume!(whole.is_some());
        if let Some(whole) = whole {
            let mut changes = layer(Rules::Upper, Vec::new()).unwrap();
            changes.tree = merged_above(&layers, base).unwrap();
            changes.whiteouts = Whiteouts::Overlayfs;
            let mut stack = built(&layers[..base]).unwrap();
            stack.push(changes);
            proptest::prop_assert_eq!(listing(&merge(stack).unwrap().tree), listing(&whole));
        }
    }
}

//! Paths, symbolic links and hard links.

use super::Verdict::{Refused, Same};
use nydus_tests::image::rawtar::{Entry, dir, empty, file, hardlink, symlink};

use super::{Case, case};

pub(super) fn paths() -> Vec<Case> {
    let long = "n".repeat(255);
    let deep = format!("{0}/{0}/{0}/f", "d".repeat(120));
    vec![
        case("dot dot first", Same, &[&[file("../x", "1"), file("../../y/z", "2")]]),
        case(
            "absolute name",
            Same,
            &[&[file("/abs", "1"), dir("/d/"), file("//d//f", "2")]],
        ),
        case(
            "dot dot inside",
            Same,
            &[&[dir("a"), file("a/../../b", "1"), file("c/../d/./e", "2")]],
        ),
        case(
            "dots and slashes",
            Same,
            &[&[
                dir("./"),
                dir("./a//"),
                file("./a//f", "1"),
                dir("a/."),
                file("a/./g", "2"),
            ]],
        ),
        case(
            "the root listed",
            Same,
            &[
                &[dir("./").mode(0o700).owner(7, 8), file("f", "1")],
                &[dir("/").mode(0o1777)],
            ],
        ),
        case(
            "only dots",
            Same,
            &[&[dir(".."), dir("."), dir("/"), dir("a/.."), file("f", "1")]],
        ),
        case(
            "file named as the root",
            Same,
            &[&[file("f", "1"), file("./", "2"), file("/", "3")]],
        ),
        case(
            "file with trailing slash",
            Same,
            &[&[file("f/", "1"), file("g//", "2")]],
        ),
        case("empty name", Same, &[&[file("", "1"), file("f", "2")]]),
        case(
            "name of 255 bytes",
            Same,
            &[&[
                file(&long, "1"),
                dir(format!("d/{long}")),
                file(format!("d/{long}/{long}"), "2"),
            ]],
        ),
        case(
            "name of 256 bytes",
            Refused("longer than 255 bytes"),
            &[&[file(format!("{long}x"), "1")]],
        ),
        case(
            "deep names",
            Same,
            &[&[file(&deep, "1"), symlink("l", &deep), hardlink("h", &deep)]],
        ),
        case(
            "names in pax records",
            Same,
            &[&[
                file("short", "1").pax("path", &deep),
                symlink("s", "x").pax("linkpath", "t".repeat(300)),
                hardlink("h", "x").pax("linkpath", &deep),
            ]],
        ),
        case(
            "names that are not text",
            Same,
            &[
                &[
                    file(b"\xff\xfe", "1"),
                    dir(b"d\x80"),
                    file(b"d\x80/\xc3\x28", "2"),
                    symlink(b"l\xf0", b"\xff\n"),
                ],
                &[empty(b".wh.\xff\xfe"), file(b"d\x80/tab\tnewline\nbackslash\\", "3")],
            ],
        ),
        case(
            "name with nul in pax",
            Refused("pax record `path`"),
            &[&[file("f", "1").pax("path", b"a\0b")]],
        ),
        case(
            "ustar prefix",
            Same,
            &[&[
                file("name", "1").patch(345, "pre/fix"),
                file("n", "2").patch(345, "a/../b"),
            ]],
        ),
        case(
            "backslash and blanks",
            Same,
            &[&[
                file(" ", "1"),
                file("a\\b", "2"),
                dir(" /"),
                file("...", "3"),
                file("..a/b", "4"),
            ]],
        ),
        case(
            "path through a file",
            Refused("not a directory"),
            &[&[file("f", "1"), file("f/g", "2")]],
        ),
        case(
            "path through a lower file",
            Same,
            &[&[file("f", "1")], &[file("f/g", "2")]],
        ),
        case(
            "deeper path through a lower file",
            Refused("cannot be looked up"),
            &[&[file("f", "deeper")], &[file("f/g/h", "2")]],
        ),
    ]
}

pub(super) fn links() -> Vec<Case> {
    vec![
        case(
            "link targets",
            Same,
            &[&[
                symlink("abs", "/etc/passwd"),
                symlink("up", "../../../x"),
                symlink("dot", "."),
                symlink("self", "self"),
                symlink("long", "t".repeat(4095)),
                symlink("slash", "a//b/"),
            ]],
        ),
        case(
            "link target too long",
            Refused("1 to 4,095 bytes"),
            &[&[symlink("l", "t".repeat(4096))]],
        ),
        case(
            "link without target",
            Refused("1 to 4,095 bytes"),
            &[&[symlink("l", "")]],
        ),
        case(
            "through a link of the same layer",
            Same,
            &[&[dir("real"), symlink("l", "real"), file("l/f", "1")]],
        ),
        case(
            "through an absolute link",
            Same,
            &[&[dir("real"), symlink("l", "/real"), file("l/f", "1")]],
        ),
        case(
            "through a link out of the root",
            Same,
            &[&[symlink("l", "../../../out"), file("l/f", "1")]],
        ),
        case(
            "through a dangling link",
            Same,
            &[&[symlink("l", "none/at/all"), file("l/f", "1")]],
        ),
        case(
            "through a chain of links",
            Same,
            &[&[
                symlink("a", "b"),
                symlink("b", "c/d"),
                dir("c"),
                symlink("c/d", "../e"),
                file("a/f", "1"),
            ]],
        ),
        case(
            "through a loop of links",
            Refused("255 symbolic links"),
            &[&[symlink("a", "b"), symlink("b", "a"), file("a/f", "1")]],
        ),
        case(
            "through a lower link",
            Same,
            &[
                &[dir("real").mode(0o750), symlink("l", "real"), file("real/old", "0")],
                &[file("l/f", "1")],
            ],
        ),
        case(
            "through a lower link out of the root",
            Same,
            &[&[symlink("l", "/../../etc")], &[file("l/f", "1")]],
        ),
        case(
            "through a link listed as directory above",
            Same,
            &[&[dir("real"), symlink("l", "real")], &[dir("l"), file("l/f", "1")]],
        ),
        case(
            "directory entry on a link of the same layer",
            Same,
            &[&[
                dir("real"),
                symlink("l", "real"),
                dir("l").mode(0o700),
                file("l/f", "1"),
            ]],
        ),
        case(
            "file entry on a link",
            Same,
            &[&[file("real", "0"), symlink("l", "real"), file("l", "1")]],
        ),
        case(
            "link replaced by what it leads to",
            Same,
            &[&[
                symlink("a", "b"),
                dir("b"),
                file("a/x", "1"),
                dir("a"),
                file("a/y", "2"),
            ]],
        ),
    ]
}

pub(super) fn hard_links() -> Vec<Case> {
    let base: &[Entry] = &[file("a", "one"), hardlink("b", "a"), hardlink("c", "a")];
    vec![
        case("hard links", Same, &[base]),
        case("hard links below", Same, &[base, &[file("z", "1")]]),
        case(
            "hard link chain",
            Same,
            &[&[
                file("a", "1"),
                hardlink("b", "a"),
                hardlink("d/c", "b"),
                hardlink("e", "/d/../d/c"),
                hardlink("f", "./e"),
            ]],
        ),
        case(
            "hard link attributes",
            Same,
            &[&[
                file("a", "1").mode(0o600).pax("SCHILY.xattr.user.a", "1"),
                hardlink("b", "a")
                    .mode(0o4755)
                    .owner(1, 2)
                    .time(1_400_000_000)
                    .pax("SCHILY.xattr.user.b", "2"),
            ]],
        ),
        case(
            "hard link to link",
            Same,
            &[&[
                symlink("l", "target"),
                hardlink("h", "l"),
                hardlink("g", "h").owner(3, 3).time(1_400_000_000),
            ]],
        ),
        case(
            "hard link to fifo and device",
            Same,
            &[&[
                Entry::new(b'6', "p"),
                hardlink("q", "p"),
                Entry::new(b'4', "b").device(Some((8, 1))),
                hardlink("c", "b").mode(0o600),
            ]],
        ),
        case(
            "hard link to later entry",
            Refused("which this layer does not hold"),
            &[&[hardlink("h", "later"), file("later", "1")]],
        ),
        case(
            "hard link to nothing",
            Refused("which this layer does not hold"),
            &[&[hardlink("h", "none")]],
        ),
        case(
            "hard link across layers",
            Refused("which this layer does not hold"),
            &[&[file("a", "1")], &[hardlink("h", "a")]],
        ),
        case(
            "hard link to directory",
            Refused("hard link to a directory"),
            &[&[dir("d"), hardlink("h", "d")]],
        ),
        case(
            "hard link to itself",
            Refused("which this layer does not hold"),
            &[&[file("a", "1"), hardlink("a", "a")]],
        ),
        case(
            "hard link over a file",
            Same,
            &[&[file("a", "1"), file("b", "2"), hardlink("b", "a")]],
        ),
        case(
            "hard link over a directory",
            Same,
            &[&[file("a", "1"), dir("b"), file("b/c", "2"), hardlink("b", "a")]],
        ),
        case(
            "hard link over a lower file",
            Same,
            &[
                &[file("b", "2"), dir("c"), file("c/x", "3")],
                &[file("a", "1"), hardlink("b", "a"), hardlink("c", "a")],
            ],
        ),
        case(
            "hard link target replaced later",
            Same,
            &[&[file("a", "1"), hardlink("b", "a"), file("a", "2"), hardlink("c", "a")]],
        ),
        case(
            "hard link through a link",
            Same,
            &[&[
                dir("d"),
                file("d/f", "1"),
                symlink("l", "d"),
                hardlink("h", "l/f"),
                hardlink("l/g", "h"),
            ]],
        ),
        case(
            "hard link out of the root",
            Same,
            &[&[file("f", "1"), hardlink("h", "../../f"), hardlink("i", "/f")]],
        ),
        case(
            "hard link with a body",
            Same,
            &[&[file("a", "1"), hardlink("b", "a").size(4096), file("c", "2")]],
        ),
        case(
            "hard link to a whiteout",
            Refused("which this layer does not hold"),
            &[&[file("a", "1")], &[empty(".wh.a"), hardlink("h", ".wh.a")]],
        ),
        case(
            "hard link to what is whited out",
            Same,
            &[&[file("a", "1"), file("h", "2")], &[empty(".wh.a"), hardlink("h", "a")]],
        ),
        case(
            "hard link to nothing named",
            Refused("hard link to a directory"),
            &[&[file("a", "1"), hardlink("h", "")]],
        ),
        case("one name whited out", Same, &[base, &[empty(".wh.b")]]),
        case(
            "two names whited out",
            Same,
            &[base, &[empty(".wh.b")], &[empty(".wh.a")]],
        ),
        case("one name replaced above", Same, &[base, &[file("b", "two")]]),
        case(
            "all names replaced above",
            Same,
            &[
                base,
                &[file("b", "two"), hardlink("a", "b"), hardlink("c", "b")],
                &[empty(".wh.c")],
            ],
        ),
        case(
            "names below an opaque directory",
            Same,
            &[
                &[dir("d"), file("d/a", "1"), hardlink("b", "d/a"), hardlink("d/c", "b")],
                &[dir("d"), empty("d/.wh..wh..opq")],
            ],
        ),
        case(
            "names lost in their own layer",
            Same,
            &[&[file("a", "1"), hardlink("b", "a"), hardlink("d/c", "a"), file("d", "2")]],
        ),
        case(
            "links to link whited out",
            Same,
            &[
                &[symlink("l", "t"), hardlink("m", "l"), hardlink("n", "l")],
                &[empty(".wh.m")],
            ],
        ),
        case(
            "capability on a hard link",
            Same,
            &[&[
                file("a", "1").mode(0o755).pax(
                    "SCHILY.xattr.security.capability",
                    b"\x01\0\0\x02\x0a\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
                ),
                hardlink("b", "a").mode(0o755),
            ]],
        ),
    ]
}

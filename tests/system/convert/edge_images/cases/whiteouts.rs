//! Whiteouts and replacements of lower entries.

use super::Verdict::{Refused, Same};
use crate::convert::edge_images::builder::{Image, Layer};
use nydus_tests::image::rawtar::{Entry, dir, empty, file, hardlink, symlink, tar};

use super::{Case, case, of};

pub(super) fn whiteouts() -> Vec<Case> {
    let layer = |top| {
        [
            dir("d").mode(0o751),
            file("d/a", "1"),
            file("d/b", "2"),
            dir("d/e"),
            file("d/e/f", "3"),
            file("top", top),
        ]
    };
    let base: &[Entry] = &layer("4");
    // containerd removes the unpacked layers of a rejected image, so these cases need a separate base.
    let rejected_base: &[Entry] = &layer("not for long");
    vec![
        case("whiteout", Same, &[base, &[empty("d/.wh.a"), empty(".wh.top")]]),
        case("whiteout of a directory", Same, &[base, &[empty(".wh.d")]]),
        case(
            "whiteout of what is not there",
            Same,
            &[base, &[empty(".wh.none"), empty("d/.wh.none"), empty("new/.wh.none")]],
        ),
        case(
            "whiteouts alone in a layer of their own",
            Same,
            &[base, &[empty(".wh.top")], &[empty("d/.wh.a")], &[empty("d/e/.wh.f")]],
        ),
        case(
            "whiteout in the lowest layer",
            Same,
            &[&[
                file("a", "1"),
                file("b", "2"),
                empty(".wh.a"),
                empty(".wh.none"),
                empty("d/.wh.x"),
            ]],
        ),
        case(
            "whiteout in the lowest of two",
            Same,
            &[&[file("a", "1"), file("b", "2"), empty(".wh.a")], &[file("c", "3")]],
        ),
        Case {
            arguments: &["--batch-size", "0x40000"],
            ..case(
                "whiteout of a file in a batch",
                Same,
                &[base, &[empty(".wh.top"), file("other", "5")]],
            )
        },
        case(
            "whiteout before what it hides",
            Same,
            &[base, &[empty(".wh.top"), file("top", "5")]],
        ),
        case(
            "whiteout after what it hides",
            Refused("whiteout of an entry in the same layer"),
            &[rejected_base, &[file("top", "5"), empty(".wh.top")]],
        ),
        case(
            "whiteout after what it hides in the lowest layer",
            Same,
            &[&[file("x", "5"), empty(".wh.x"), file("y", "6")]],
        ),
        case(
            "whiteout before what it hides in the lowest layer",
            Same,
            &[&[empty(".wh.x"), file("x", "5")]],
        ),
        case(
            "whiteout and directory again",
            Same,
            &[base, &[empty(".wh.d"), dir("d").mode(0o700), file("d/new", "5")]],
        ),
        case(
            "directory and whiteout of it",
            Refused("whiteout of an entry in the same layer"),
            &[rejected_base, &[dir("d"), file("d/new", "5"), empty(".wh.d")]],
        ),
        case(
            "whiteout twice",
            Refused("duplicate whiteout"),
            &[rejected_base, &[empty(".wh.top"), empty(".wh.top")]],
        ),
        case(
            "whiteout then something below it",
            Refused("not a directory"),
            &[rejected_base, &[empty(".wh.d"), file("d/x", "5")]],
        ),
        case("whiteout with a body", Same, &[base, &[file(".wh.top", "not empty")]]),
        case(
            "whiteout that is a link",
            Same,
            &[base, &[symlink(".wh.top", "x"), hardlink("d/.wh.a", "nothing")]],
        ),
        case(
            "whiteout that is a directory",
            Same,
            &[base, &[dir(".wh.top"), file("d/.wh.a/x", "5")]],
        ),
        case(
            "opaque",
            Same,
            &[
                base,
                &[dir("d").mode(0o700), empty("d/.wh..wh..opq"), file("d/new", "5")],
            ],
        ),
        case(
            "opaque after entries",
            Same,
            &[
                base,
                &[dir("d"), file("d/new", "5"), dir("d/e"), empty("d/.wh..wh..opq")],
            ],
        ),
        case("opaque and nothing listed", Same, &[base, &[empty("d/.wh..wh..opq")]]),
        case(
            "opaque below opaque",
            Same,
            &[
                base,
                &[
                    dir("d"),
                    empty("d/.wh..wh..opq"),
                    dir("d/e"),
                    empty("d/e/.wh..wh..opq"),
                    file("d/e/n", "5"),
                ],
                &[empty("d/.wh..wh..opq"), file("d/last", "6")],
            ],
        ),
        case(
            "opaque of a missing directory",
            Same,
            &[base, &[empty("none/.wh..wh..opq"), empty("d/none/.wh..wh..opq")]],
        ),
        case("opaque root", Same, &[base, &[empty(".wh..wh..opq"), file("new", "5")]]),
        case(
            "opaque in the lowest layer",
            Same,
            &[&[dir("d"), file("d/a", "1"), empty("d/.wh..wh..opq"), file("d/b", "2")]],
        ),
        case(
            "opaque in the lowest layer with implied",
            Same,
            &[&[
                file("d/i/j/a", "1"),
                dir("d/k"),
                empty("d/.wh..wh..opq"),
                file("d/b", "2"),
            ]],
        ),
        case(
            "opaque and whiteout together",
            Same,
            &[
                base,
                &[dir("d"), empty("d/.wh..wh..opq"), empty("d/.wh.a"), file("d/b", "5")],
            ],
        ),
        case("opaque over a lower file", Same, &[base, &[empty("top/.wh..wh..opq")]]),
        case(
            "opaque through a link",
            Same,
            &[
                &[dir("real"), file("real/f", "1"), symlink("l", "real")],
                &[empty("l/.wh..wh..opq"), file("l/g", "2")],
            ],
        ),
        case(
            "whiteout odd names",
            Same,
            &[
                base,
                &[
                    empty(".wh..wh.plnk"),
                    empty(".wh..wh..opqx"),
                    empty(".wh..hidden"),
                    empty("d/.wh..wh.aufs"),
                ],
            ],
        ),
        case(
            "whiteout that is a directory with entries",
            Same,
            &[
                base,
                &[dir("d/.wh.a"), file("d/.wh.a/x", "5")],
                &[file("e/.wh.b/x", "6"), empty("e/.wh.b")],
            ],
        ),
        case(
            "whiteout aufs directory",
            Same,
            &[
                base,
                &[dir(".wh..wh.plnk"), file(".wh..wh.plnk/1.2", "x"), file("n", "5")],
            ],
        ),
        case(
            "whiteout without name",
            Refused("without a usable name"),
            &[rejected_base, &[empty(".wh.")]],
        ),
        case(
            "whiteout of dot",
            Refused("without a usable name"),
            &[rejected_base, &[empty(".wh..")]],
        ),
        case(
            "whiteout of dot dot",
            Refused("without a usable name"),
            &[rejected_base, &[empty("d/.wh...")]],
        ),
        case(
            "whiteout without name in the lowest layer",
            Same,
            &[&[file("a", "1"), empty("d/.wh.x")]],
        ),
        case(
            "whiteout of a whiteout",
            Same,
            &[base, &[empty(".wh..wh.top")], &[file("z", "5")]],
        ),
        case(
            "whiteout then file two layers up",
            Same,
            &[base, &[empty(".wh.d")], &[file("d/a", "5")]],
        ),
        case(
            "opaque then file two layers up",
            Same,
            &[base, &[dir("d"), empty("d/.wh..wh..opq")], &[file("d/a", "5")]],
        ),
        case(
            "whiteout of an implied directory",
            Same,
            &[base, &[file("n/m/x", "5")], &[empty("n/.wh.m")], &[file("n/m/y", "6")]],
        ),
        case(
            "zero device as whiteout",
            Same,
            &[base, &[Entry::new(b'3', "top"), Entry::new(b'3', "d/none")]],
        ),
        case(
            "zero device in the lowest layer",
            Same,
            &[&[Entry::new(b'3', "z"), file("a", "1")]],
        ),
        case(
            "zero device under a layer",
            Same,
            &[&[Entry::new(b'3', "z"), file("a", "1")], &[file("b", "2")]],
        ),
        case(
            "overlay attributes in a layer",
            Same,
            &[
                base,
                &[
                    dir("d").pax("SCHILY.xattr.trusted.overlay.opaque", "y"),
                    dir("e").pax("SCHILY.xattr.trusted.overlay.redirect", "/d"),
                    file("g", "5").pax("SCHILY.xattr.trusted.overlay.metacopy", ""),
                    dir("h").pax("SCHILY.xattr.user.overlay.opaque", "y"),
                ],
            ],
        ),
    ]
}

pub(super) fn replacements() -> Vec<Case> {
    let base: &[Entry] = &[dir("x"), file("x/in", "1"), file("y", "2"), symlink("z", "x")];
    let special = dir("s")
        .mode(0o1777)
        .owner(5, 6)
        .time(1_234_567_890)
        .pax("SCHILY.xattr.user.k", "v");
    let mut many: Vec<Layer> = (0..126)
        .map(|i| Layer::of(&[file(format!("f{i}"), i.to_string()), file("each", i.to_string())]))
        .collect();
    many.push(Layer::of(&[empty(".wh.f3"), file("last", "x")]));
    vec![
        case(
            "directory by file",
            Same,
            &[base, &[file("x", "3")], &[dir("x"), file("x/new", "4")]],
        ),
        case(
            "file by directory",
            Same,
            &[
                base,
                &[dir("y"), file("y/new", "3")],
                &[file("y", "4")],
                &[symlink("y", "x")],
            ],
        ),
        case(
            "link by directory",
            Same,
            &[
                base,
                &[dir("z"), file("z/new", "3")],
                &[symlink("z", "y")],
                &[file("z", "5")],
            ],
        ),
        case(
            "directory by link",
            Same,
            &[base, &[symlink("x", "z")], &[dir("x").mode(0o700)]],
        ),
        case(
            "directory by file and back in a layer",
            Same,
            &[&[dir("x"), file("x/a", "1"), file("x", "2"), dir("x"), file("x/b", "3")]],
        ),
        case(
            "directory by link in a layer",
            Same,
            &[&[dir("x"), file("x/a", "1"), symlink("x", "y"), file("x/b", "3")]],
        ),
        case(
            "a listed directory lost",
            Refused("leads through"),
            &[&[dir("a"), dir("a/b"), file("a", "1")]],
        ),
        case(
            "a listed directory that is a file later",
            Same,
            &[&[
                dir("a").time(1_400_000_000),
                file("a", "1"),
                dir("b").time(1_300_000_000),
                symlink("b", "a"),
            ]],
        ),
        case(
            "a listed directory that is a dangling link later",
            Refused("a later entry removes"),
            &[&[dir("a"), symlink("a", "none")]],
        ),
        case(
            "the same path again",
            Same,
            &[&[
                file("f", "1").mode(0o600),
                file("f", "22").mode(0o755),
                file("f", ""),
                file("f", "4444"),
            ]],
        ),
        case(
            "the same directory again",
            Same,
            &[&[
                dir("d").mode(0o700).pax("SCHILY.xattr.user.a", "1"),
                file("d/f", "1"),
                dir("d").mode(0o750).owner(1, 1).pax("SCHILY.xattr.user.b", "2"),
            ]],
        ),
        case(
            "the same directory above",
            Same,
            &[
                &[dir("d").pax("SCHILY.xattr.user.a", "1"), file("d/f", "1")],
                &[dir("d").mode(0o711).pax("SCHILY.xattr.user.b", "2")],
            ],
        ),
        case(
            "implied parents",
            Same,
            &[&[
                file("a/b/c/d", "1"),
                file("a/e", "2"),
                dir("a/b").mode(0o700).owner(3, 3),
            ]],
        ),
        case(
            "implied over a special directory",
            Same,
            &[
                std::slice::from_ref(&special),
                &[file("s/t/f", "1")],
                &[file("s/t/g", "2")],
            ],
        ),
        case(
            "implied over a special directory two below",
            Same,
            &[
                std::slice::from_ref(&special),
                &[file("other", "0")],
                &[file("s/f", "1")],
            ],
        ),
        case(
            "implied over a link",
            Same,
            &[
                &[special.clone(), symlink("l", "s"), symlink("far", "none")],
                &[file("l/f", "1"), file("far/f", "2")],
            ],
        ),
        case(
            "implied over a whiteout",
            Same,
            &[std::slice::from_ref(&special), &[empty(".wh.s")], &[file("s/f", "1")]],
        ),
        case(
            "implied then listed",
            Same,
            &[
                std::slice::from_ref(&special),
                &[file("s/f", "1"), dir("s").mode(0o500).owner(9, 9)],
            ],
        ),
        case("implied root", Same, &[&[file("f", "1")], &[file("g", "2")]]),
        of("127 layers", Same, Image::new(many)),
        of("a layer twice", Same, {
            let layer = Layer::of(&[file("f", "1"), dir("d"), empty("d/.wh.x")]);
            Image::new(vec![
                layer.clone(),
                Layer::of(&[file("f", "2"), file("d/x", "3")]),
                layer,
            ])
        }),
        of(
            "empty layers",
            Same,
            Image::new(vec![
                Layer::tar(&tar(&[])),
                Layer::of(&[file("f", "1")]),
                Layer::tar(&[]),
                Layer::tar(&[0; 512]),
                Layer::tar(&[0; 10240]),
            ]),
        ),
        of(
            "nothing but empty layers",
            Same,
            Image::new(vec![Layer::tar(&tar(&[])), Layer::tar(&[0; 512])]),
        ),
        case("a layer of nothing", Same, &[&[]]),
        case(
            "nothing left",
            Same,
            &[&[file("f", "1"), dir("d")], &[empty(".wh.f"), empty(".wh.d")]],
        ),
    ]
}

//! ID mapping of file owners, for containers with a user namespace.
//!
//! An image has the container's ids, and the kernel needs the host's. Each mounted image also appears in [`DIRECTORY`]
//! under any name that encodes a mapping, such as `17~0-100000-65536` for `17`. Such a view needs no mount or unmount
//! call. Only root may enter the directory, because a caller that chooses the mapping can read every file.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use nydus_host::idmap;

/// The unlisted directory of ID-mapped views, in the root of the FUSE mount.
pub const DIRECTORY: &str = ".userns";

/// The mapping of every id to itself. No user namespace needs a view for that, so this one has small inode numbers
/// instead, for 32-bit programs in layers above the image.
pub const UNCHANGED: &str = "0:0:4294967295";

/// Stands for an unmapped id, which the kernel shows as its overflow id.
const UNMAPPED: u32 = u32::MAX;

/// The kernel's `NAME_MAX`.
const MAX_NAME_LEN: usize = 255;

/// Maps `size` container ids from `inner` to host ids from `outer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Range {
    inner: u32,
    outer: u32,
    size: u32,
}

impl Range {
    fn parse_with(text: &str, separator: char) -> Option<Self> {
        let mut numbers = text.split(separator).map(|number| number.parse::<u32>().ok());
        let inner = numbers.next()??;
        let outer = numbers.next()??;
        let size = numbers.next()??;
        // `u32::MAX` is not a valid id.
        let fits = size > 0 && inner.checked_add(size).is_some() && outer.checked_add(size).is_some();
        (fits && numbers.next().is_none()).then_some(Self { inner, outer, size })
    }
}

/// The uid and gid mappings of a user namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owners {
    users: Vec<Range>,
    groups: Vec<Range>,
}

impl Owners {
    /// Parses containerd's format: comma-separated `inner:outer:size`. Returns `None` if a mapping is invalid or omits
    /// root, which must own the root directory.
    pub fn parse(users: &str, groups: &str) -> Option<Self> {
        Self::parse_with(users, groups, ',', ':')
    }

    fn parse_with(users: &str, groups: &str, between: char, within: char) -> Option<Self> {
        let ranges = |text: &str| {
            text.split(between)
                .map(|range| Range::parse_with(range, within))
                .collect::<Option<Vec<_>>>()
        };
        let owners = Self {
            users: ranges(users)?,
            groups: ranges(groups)?,
        };
        let (user, group) = owners.root();
        (user != UNMAPPED && group != UNMAPPED).then_some(owners)
    }

    /// Whether both mappings are [`UNCHANGED`].
    pub fn is_unchanged(&self) -> bool {
        Self::parse(UNCHANGED, UNCHANGED).as_ref() == Some(self)
    }

    /// Returns the host uid and gid of the container's root.
    pub fn root(&self) -> (u32, u32) {
        (self.user(0), self.group(0))
    }

    /// Creates a read-only ID-mapped mount of a local directory. Fails if the kernel or the filesystem does not support
    /// that.
    pub fn mount(&self, source: &Path, at: &Path) -> io::Result<()> {
        let table = |ranges: &[Range]| -> String {
            ranges
                .iter()
                .map(|Range { inner, outer, size }| format!("{inner} {outer} {size}\n"))
                .collect()
        };
        idmap::attach(source, at, &table(&self.users), &table(&self.groups))
    }

    /// Returns the name in [`DIRECTORY`] of the view of `image`; `None` if it would be too long.
    pub fn name_of(&self, image: &str) -> Option<String> {
        let text = |ranges: &[Range]| {
            let ranges = ranges
                .iter()
                .map(|Range { inner, outer, size }| format!("{inner}-{outer}-{size}"));
            ranges.collect::<Vec<_>>().join("_")
        };
        let users = text(&self.users);
        let groups = text(&self.groups);
        let name = if users == groups {
            format!("{image}~{users}")
        } else {
            format!("{image}~{users}~{groups}")
        };
        (name.len() <= MAX_NAME_LEN).then_some(name)
    }

    /// Parses the name of a view into the image's name and the mappings.
    pub fn of_name(name: &OsStr) -> Option<(&str, Self)> {
        let (image, mappings) = name.to_str()?.split_once('~')?;
        let (users, groups) = mappings.split_once('~').unwrap_or((mappings, mappings));
        Some((image, Self::parse_with(users, groups, '_', '-')?))
    }

    pub fn user(&self, id: u32) -> u32 {
        to_host(&self.users, id)
    }

    pub fn group(&self, id: u32) -> u32 {
        to_host(&self.groups, id)
    }

    /// Maps the ids in an extended attribute.
    pub fn attribute(&self, name: &[u8], mut value: Vec<u8>) -> Vec<u8> {
        match name {
            b"system.posix_acl_access" | b"system.posix_acl_default" => {
                self.map_acl(&mut value);
                value
            }
            b"security.capability" => self.map_capability(value),
            _ => value,
        }
    }

    /// Maps a POSIX ACL: a version, then tag, permissions and id of each entry, little-endian.
    fn map_acl(&self, value: &mut [u8]) {
        const USER: u16 = 0x02;
        const GROUP: u16 = 0x08;
        let (entries, _) = value.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>();
        for entry in entries {
            let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
            let id = match u16::from_le_bytes([entry[0], entry[1]]) {
                USER => self.user(id),
                GROUP => self.group(id),
                _ => continue,
            };
            entry[4..].copy_from_slice(&id.to_le_bytes());
        }
    }

    /// Maps file capabilities. Versions 1 and 2 are valid only in the initial user namespace, so they become version 3
    /// with the mapped root id.
    fn map_capability(&self, mut value: Vec<u8>) -> Vec<u8> {
        const VERSION: u32 = 0xff00_0000;
        const OF_NAMESPACE: u32 = 0x0300_0000;
        /// Version and flags, then two words of each set.
        const SETS: usize = 20;
        let Some(first) = value.first_chunk().copied().map(u32::from_le_bytes) else {
            return value;
        };
        let root = match (first & VERSION, value.len()) {
            (0x0100_0000, 12) | (0x0200_0000, SETS) => 0,
            (OF_NAMESPACE, 24) => u32::from_le_bytes([value[20], value[21], value[22], value[23]]),
            _ => return value,
        };
        value[..4].copy_from_slice(&(first & !VERSION | OF_NAMESPACE).to_le_bytes());
        value.resize(SETS, 0);
        value.extend(self.user(root).to_le_bytes());
        value
    }
}

fn to_host(ranges: &[Range], id: u32) -> u32 {
    let range = ranges
        .iter()
        .find(|range| id.checked_sub(range.inner).is_some_and(|at| at < range.size));
    range.map_or(UNMAPPED, |range| range.outer + (id - range.inner))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ids_map_by_range() {
        let owners = Owners::parse("0:100000:1000,1000:5:1", "0:7:1").unwrap();
        assert_eq!(owners.root(), (100_000, 7));
        assert_eq!(
            [0, 999, 1000, 1001].map(|id| owners.user(id)),
            [100_000, 100_999, 5, UNMAPPED]
        );
        assert_eq!([0, 1].map(|id| owners.group(id)), [7, UNMAPPED]);
        for bad in [
            "",
            "0:1",
            "0:1:0",
            "1:1:5",
            "0:1:2:3",
            "0:4294967295:1",
            "0:1:4294967295",
            "0:1:2,",
            "a:b:c",
        ] {
            assert_eq!(Owners::parse(bad, "0:1:9"), None, "{bad}");
            assert_eq!(Owners::parse("0:1:9", bad), None, "{bad}");
        }
    }

    #[test]
    fn acl_and_capability_ids_are_mapped() {
        let owners = Owners::parse("0:100000:65536", "0:200000:65536").unwrap();
        let entry = |tag: u16, id: u32| [&tag.to_le_bytes()[..], &4_u16.to_le_bytes(), &id.to_le_bytes()].concat();
        let acl = |user: u32, group: u32| {
            [
                &2_u32.to_le_bytes()[..],
                &entry(1, u32::MAX),
                &entry(2, user),
                &entry(8, group),
            ]
            .concat()
        };
        assert_eq!(
            owners.attribute(b"system.posix_acl_access", acl(1000, 50)),
            acl(101_000, 200_050)
        );
        assert_eq!(owners.attribute(b"user.any", acl(1000, 50)), acl(1000, 50));
        let sets = [7_u32, 0, 1, 0].map(u32::to_le_bytes).concat();
        let of_host = [&0x0200_0001_u32.to_le_bytes()[..], &sets].concat();
        let of_namespace = [&0x0300_0001_u32.to_le_bytes()[..], &sets, &100_000_u32.to_le_bytes()].concat();
        assert_eq!(owners.attribute(b"security.capability", of_host), of_namespace);
        for odd in [vec![], vec![1, 2], vec![0, 0, 0, 2, 9]] {
            assert_eq!(owners.attribute(b"security.capability", odd.clone()), odd);
            owners.attribute(b"system.posix_acl_access", odd);
        }
    }

    proptest! {
        #[test]
        fn view_name_round_trips(outer in 0_u32..1 << 30, size in 1_u32..1 << 30, groups: bool) {
            let users = format!("0:{outer}:{size},{size}:1:1");
            let owners = Owners::parse(&users, if groups { "0:1:9" } else { &users }).unwrap();
            let name = owners.name_of("17").unwrap();
            prop_assert!(!name.contains([':', ',', '/']), "{name}: it becomes part of mount options");
            prop_assert_eq!(Owners::of_name(OsStr::new(&name)), Some(("17", owners)));
        }

        #[test]
        fn arbitrary_name_never_panics(name in "\\PC{0,40}") {
            Owners::of_name(OsStr::new(&name));
        }
    }

    #[test]
    fn overlong_view_name_is_rejected() {
        let many = (0..20).map(|at| format!("{at}:{at}:1")).collect::<Vec<_>>().join(",");
        assert_eq!(
            Owners::parse(&many, &many).unwrap().name_of("1").map(|name| name.len()),
            Some(2 + 10 * 6 + 10 * 8 - 1)
        );
        let more = (0..60).map(|at| format!("{at}:{at}:1")).collect::<Vec<_>>().join(",");
        assert_eq!(Owners::parse(&more, &more).unwrap().name_of("1"), None);
    }
}

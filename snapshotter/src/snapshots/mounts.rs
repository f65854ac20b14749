//! Computes the mounts that containerd receives for a snapshot, without I/O.
//!
//! Unconverted images get the same mounts as from containerd's overlayfs snapshotter. Lazy images get the same overlay with
//! the RAFS mount in place of their lazy layers. `index=off` allows an overlay to be mounted again after its RAFS was
//! remounted. With `xino=on`, files have the same device as their directories and keep their inode numbers. For a user
//! namespace the lower directories are already ID-mapped ([`Layout::upper_for`], [`Layout::mapped`]), so any containerd
//! can mount them.

use std::path::Path;

use nydus_node::labels::IdMap;
use nydus_node::layout::Layout;

use crate::daemons::Lower;
use crate::meta::Kind;

/// A mount, as in containerd's API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The type for `mount(2)`, or `bind`.
    pub kind: String,
    /// The mount source.
    pub source: String,
    /// Options, in order.
    pub options: Vec<String>,
}

/// The layers below a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Chain {
    /// The snapshots with local files, the topmost first.
    pub local: Vec<u64>,
    /// The bootstrap snapshot whose RAFS mount is below them all.
    pub image: Option<u64>,
    /// The snapshots with local files on which that mount rests, the topmost first.
    pub base: Vec<u64>,
}

/// The overlayfs options that this machine needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Overlay {
    /// The kernel supports the inode index. It must be off, or mounts cannot share directories.
    pub index_off: bool,
    /// Overlay xattrs must use the `user.` namespace.
    pub userxattr: bool,
}

/// A snapshot to mount.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subject<'a> {
    /// Its ID.
    pub id: u64,
    /// Its kind.
    pub kind: Kind,
    /// Whether syncing may be skipped.
    pub volatile: bool,
    /// The ID mapping of its user namespace.
    pub id_map: Option<&'a IdMap>,
}

/// Returns the mounts of `subject` on a chain of snapshots, whose image is mounted at `image`.
pub(crate) fn on(
    subject: Subject<'_>,
    chain: &Chain,
    image: Option<&Lower>,
    layout: &Layout,
    overlay: Overlay,
) -> Vec<Mount> {
    let upper = |id| match subject.id_map {
        Some(_) => layout.upper_for(subject.id, id),
        None => layout.upper(id),
    };
    let active = subject.kind == Kind::Active;

    // An empty directory of nydusd's mount goes above local layers, so that copied-up files keep their inode numbers.
    let empty = image.and_then(|image| image.empty.as_deref()).filter(|_| active);
    let mut lowers = Vec::from_iter(empty.map(text));
    lowers.extend(chain.local.iter().map(|id| text(&upper(*id))));
    lowers.extend(image.map(|image| text(&image.directory)));
    lowers.extend(chain.base.iter().map(|id| text(&upper(*id))));

    match (&lowers[..], active) {
        ([], _) => return vec![bind(text(&layout.upper(subject.id)), active)],
        ([only], false) if image.is_none() => return vec![bind(only.clone(), false)],
        // An overlay without an upper directory needs two lower ones; the snapshot's own is empty.
        ([_], false) => lowers.push(text(&layout.upper(subject.id))),
        _ => {}
    }

    let mut options = Vec::new();
    if overlay.index_off {
        options.push("index=off".to_owned());
    }
    if let Some(image) = image {
        options.push(if image.xino { "xino=on" } else { "xino=off" }.to_owned());
    }
    if overlay.userxattr {
        options.push("userxattr".to_owned());
    }
    if active {
        if subject.volatile {
            options.push("volatile".to_owned());
        }
        options.push(format!("workdir={}", text(&layout.work(subject.id))));
        options.push(format!("upperdir={}", text(&layout.upper(subject.id))));
    }
    options.push(format!("lowerdir={}", lowers.join(":")));
    vec![Mount {
        kind: "overlay".to_owned(),
        source: "overlay".to_owned(),
        options,
    }]
}

/// Adds overlayfs's `mount_options` to the overlays, in place of the snapshotter's own values for the same options.
pub(super) fn add_options(mounts: &mut [Mount], mut configured: Vec<String>, is_lazy: bool) {
    /// These rest on the file handles and inode numbers of the lower directory, which change when a lazy image is
    /// mounted again.
    const ONLY_UNPACKED: [&str; 3] = ["index", "nfs_export", "xino"];
    fn name(option: &str) -> &str {
        option.split_once('=').map_or(option, |(name, _)| name)
    }
    configured.retain(|option| !is_lazy || !ONLY_UNPACKED.contains(&name(option)));
    for mount in mounts.iter_mut().filter(|mount| mount.kind == "overlay") {
        mount
            .options
            .retain(|own| configured.iter().all(|option| name(option) != name(own)));
        mount.options.extend_from_slice(&configured);
    }
}

fn bind(source: String, writable: bool) -> Mount {
    let access = if writable { "rw" } else { "ro" };
    Mount {
        kind: "bind".to_owned(),
        source,
        options: vec![access.to_owned(), "rbind".to_owned()],
    }
}

fn text(path: &Path) -> String {
    // The root was checked to be UTF-8, and the snapshotter chooses all names below it.
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: Overlay = Overlay {
        index_off: true,
        userxattr: false,
    };

    /// Returns the mounts of `subject` on `chain`, whose image is taken to be on FUSE.
    fn of(subject: Subject<'_>, chain: &Chain, layout: &Layout, overlay: Overlay) -> Vec<Mount> {
        let rafs = |id| {
            subject
                .id_map
                .and_then(|map| layout.mapped(id, map))
                .unwrap_or_else(|| layout.rafs(id))
        };
        let image = chain.image.map(|id| Lower {
            directory: rafs(id),
            xino: true,
            empty: None,
        });
        on(subject, chain, image.as_ref(), layout, overlay)
    }

    fn mounts(id: u64, kind: Kind, local: &[u64], image: Option<u64>) -> String {
        let chain = Chain {
            base: Vec::new(),
            local: local.to_vec(),
            image,
        };
        let subject = Subject {
            id,
            kind,
            volatile: false,
            id_map: None,
        };
        let mounts = of(subject, &chain, &Layout::new("/r"), KERNEL);
        assert_eq!(mounts.len(), 1);
        format!(
            "{} {} {}",
            mounts[0].kind,
            mounts[0].source,
            mounts[0].options.join(",")
        )
    }

    #[test]
    fn plain_mounts_match_containerd() {
        let table = [
            (mounts(1, Kind::Active, &[], None), "bind /r/snapshots/1/fs rw,rbind"),
            (mounts(1, Kind::View, &[], None), "bind /r/snapshots/1/fs ro,rbind"),
            (mounts(2, Kind::View, &[1], None), "bind /r/snapshots/1/fs ro,rbind"),
            (
                mounts(2, Kind::Active, &[1], None),
                "overlay overlay index=off,workdir=/r/snapshots/2/work,upperdir=/r/snapshots/2/fs,lowerdir=/r/snapshots/1/fs",
            ),
            (
                mounts(3, Kind::Active, &[2, 1], None),
                "overlay overlay index=off,workdir=/r/snapshots/3/work,upperdir=/r/snapshots/3/fs,lowerdir=/r/snapshots/2/fs:/r/snapshots/1/fs",
            ),
            (
                mounts(3, Kind::View, &[2, 1], None),
                "overlay overlay index=off,lowerdir=/r/snapshots/2/fs:/r/snapshots/1/fs",
            ),
        ];
        for (got, expected) in table {
            assert_eq!(got, expected);
        }
    }

    #[test]
    fn image_is_lowest_directory() {
        let table = [
            (
                mounts(9, Kind::Active, &[], Some(4)),
                "overlay overlay index=off,xino=on,workdir=/r/snapshots/9/work,upperdir=/r/snapshots/9/fs,lowerdir=/r/mnt/4",
            ),
            (
                mounts(9, Kind::View, &[], Some(4)),
                "overlay overlay index=off,xino=on,lowerdir=/r/mnt/4:/r/snapshots/9/fs",
            ),
            (
                mounts(9, Kind::View, &[6], Some(4)),
                "overlay overlay index=off,xino=on,lowerdir=/r/snapshots/6/fs:/r/mnt/4",
            ),
            (
                mounts(9, Kind::Active, &[7, 6], Some(4)),
                "overlay overlay index=off,xino=on,workdir=/r/snapshots/9/work,upperdir=/r/snapshots/9/fs,lowerdir=/r/snapshots/7/fs:/r/snapshots/6/fs:/r/mnt/4",
            ),
        ];
        for (got, expected) in table {
            assert_eq!(got, expected);
        }
    }

    #[test]
    fn max_layers_fit_one_page() {
        // containerd changes to the common parent of the lower directories, RAFS included, and uses relative paths.
        let root = format!("/{}", "r".repeat(69));
        let local: Vec<u64> = (1_000_000_000..).take(127).collect();
        for image in [None, Some(u64::from(u32::MAX))] {
            let subject = Subject {
                id: 2_000_000_000,
                kind: Kind::Active,
                volatile: true,
                id_map: None,
            };
            let mounts = of(
                subject,
                &Chain {
                    base: Vec::new(),
                    local: local.clone(),
                    image,
                },
                &Layout::new(&root),
                KERNEL,
            );
            let text = mounts[0].options.join(",");
            assert!(text.len() > 4096, "it is too long as it is");
            let (before, lowers) = text.split_once("lowerdir=").expect("it has lower directories");
            let named: usize = lowers.split(':').map(|lower| lower.len() - root.len()).sum();
            assert!(
                before.len() + "lowerdir=".len() + named < 4096 - 512,
                "{}",
                before.len() + named
            );
        }
    }

    #[test]
    fn options_apply_only_to_overlays() {
        let layout = Layout::new("/r");
        let subject = Subject {
            id: 2,
            kind: Kind::Active,
            volatile: true,
            id_map: None,
        };
        let overlay = Overlay {
            index_off: false,
            userxattr: true,
        };
        let on_parent = of(
            subject,
            &Chain {
                base: Vec::new(),
                local: vec![1],
                image: None,
            },
            &layout,
            overlay,
        );
        assert_eq!(on_parent[0].options[..2], ["userxattr", "volatile"]);
        let alone = of(subject, &Chain::default(), &layout, overlay);
        assert_eq!(alone[0].options, ["rw", "rbind"]);
        let looked_at = of(
            Subject {
                kind: Kind::View,
                ..subject
            },
            &Chain {
                base: Vec::new(),
                local: vec![1, 3],
                image: None,
            },
            &layout,
            overlay,
        );
        assert_eq!(looked_at[0].options[..1], ["userxattr"]);
        assert!(!looked_at[0].options.contains(&"volatile".to_owned()));
    }

    #[test]
    fn configured_options_win_unless_lazy_image_needs_its_own() {
        let words = |text: &str| Vec::from_iter(text.split(',').map(str::to_owned));
        for (kind, own, is_lazy, expected) in [
            (
                "overlay",
                "index=off,volatile",
                false,
                "nosuid,volatile,index=on,nfs_export=on",
            ),
            (
                "overlay",
                "index=off,xino=on",
                true,
                "index=off,xino=on,nosuid,volatile",
            ),
            ("bind", "rw,rbind", false, "rw,rbind"),
        ] {
            let mut mounts = [Mount {
                kind: kind.to_owned(),
                source: String::new(),
                options: words(own),
            }];
            add_options(&mut mounts, words("nosuid,volatile,index=on,nfs_export=on"), is_lazy);
            assert_eq!(mounts[0].options, words(expected));
        }
    }

    #[test]
    fn user_namespace_uses_mapped_directories() {
        let map = IdMap {
            users: "0:5:9".into(),
            groups: "0:6:9".into(),
            root_user: 5,
            root_group: 6,
        };
        let subject = Subject {
            id: 2,
            kind: Kind::Active,
            volatile: false,
            id_map: Some(&map),
        };
        let lower = |subject, local: &[u64], image| {
            let chain = Chain {
                base: Vec::new(),
                local: local.to_vec(),
                image,
            };
            of(subject, &chain, &Layout::new("/r"), Overlay::default())[0]
                .options
                .last()
                .cloned()
                .expect("options")
        };
        assert_eq!(lower(subject, &[1], None), "lowerdir=/r/ids/2/1/fs");
        assert_eq!(lower(subject, &[], Some(4)), "lowerdir=/r/mnt/.userns/4~0-5-9~0-6-9");
        assert_eq!(
            lower(subject, &[6], Some(4)),
            "lowerdir=/r/ids/2/6/fs:/r/mnt/.userns/4~0-5-9~0-6-9"
        );
        let view = Subject {
            kind: Kind::View,
            ..subject
        };
        let got = of(
            view,
            &Chain {
                base: Vec::new(),
                local: vec![1],
                image: None,
            },
            &Layout::new("/r"),
            Overlay::default(),
        );
        assert_eq!(
            (got[0].source.as_str(), &got[0].options[..]),
            ("/r/ids/2/1/fs", &["ro".to_owned(), "rbind".to_owned()][..])
        );
    }
}

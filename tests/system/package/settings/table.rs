//! Each setting of CRI's images, the transfer service, the verifiers and overlayfs, with what Shoal makes of it.

use Fate::{Changed, Kept, Noted, Refused};
use Profile::{Discarding, Foreign, Handler, Older, Tuned};
use Section::{Images, Overlayfs, Runtime, Transfer, Verifier};

pub(super) type Version = (u32, u32);

/// Settings that one node has together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Profile {
    /// It pulls through the transfer service, where containerd can.
    Tuned,
    /// Only `discard_unpacked_layers` makes its pulls local, as on EKS.
    Discarding,
    /// It has the keys of local pulls, and the older tables for registries.
    Older,
    Handler,
    Foreign,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Section {
    Images,
    Transfer,
    Verifier,
    Overlayfs,
    Runtime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    /// containerd's dump has the same value.
    Kept,
    /// Shoal adds to it, or sets it for its own use.
    Changed,
    /// The installer says that it does not apply.
    Noted,
    Refused,
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) section: Section,
    pub(super) key: &'static str,
    pub(super) value: &'static str,
    pub(super) since: Version,
    pub(super) profile: Profile,
    pub(super) fate: Fate,
    /// What the node shows because of it, if that can be seen.
    pub(super) effect: Option<&'static str>,
}

const fn row(section: Section, key: &'static str, value: &'static str, profile: Profile, fate: Fate) -> Row {
    Row {
        section,
        key,
        value,
        since: (1, 7),
        profile,
        fate,
        effect: None,
    }
}

pub(super) const ROWS: &[Row] = &[
    row(Images, "snapshotter", "'native'", Foreign, Refused),
    row(Images, "disable_snapshot_annotations", "true", Tuned, Kept).since(2, 1),
    row(Images, "disable_snapshot_annotations", "true", Discarding, Changed),
    row(Images, "discard_unpacked_layers", "true", Discarding, Noted).shows("policy: ignored"),
    row(Images, "use_local_image_pull", "true", Handler, Kept).since(2, 1),
    row(Images, "max_concurrent_downloads", "5", Older, Kept).shows("at once: 5"),
    row(Images, "concurrent_layer_fetch_buffer", "1048576", Discarding, Kept)
        .since(2, 1)
        .shows("in parts: True"),
    row(Images, "image_pull_progress_timeout", "'7m0s'", Tuned, Kept),
    row(Images, "image_pull_with_sync_fs", "true", Older, Kept),
    row(Images, "enforce_local_pull_destination_policy", "true", Tuned, Kept).since(2, 4),
    row(Images, "stats_collect_period", "7", Tuned, Kept),
    row(Images, "pinned_images.own", "'registry.example.com/app:2'", Tuned, Kept).since(2, 0),
    row(Images, "image_decryption.key_model", "''", Older, Kept),
    row(
        Images,
        "runtime_platforms.guarded.snapshotter",
        "'native'",
        Handler,
        Kept,
    )
    .since(2, 0),
    row(Images, "registry.config_path", "'/srv/hosts.d'", Tuned, Kept).shows("hosts: 127.0.0.1:5101"),
    row(Images, "registry.config_path", "'/srv/hosts.d'", Handler, Kept),
    row(
        Images,
        "registry.config_path",
        "'/srv/empty.d:/srv/hosts.d'",
        Discarding,
        Kept,
    )
    .shows("hosts: 127.0.0.1:5101"),
    row(Images, "registry.headers.X-Site", "['one']", Tuned, Kept).shows("5101/one"),
    row(
        Images,
        "registry.mirrors",
        "{'site.example'.endpoint = ['http://127.0.0.1:5102']}",
        Older,
        Kept,
    )
    .shows("hosts: 127.0.0.1:5102"),
    row(Images, "registry.configs.other.auth.username", "'user'", Older, Kept),
    row(Images, "registry.auths.third.username", "'user'", Older, Kept),
    row(Transfer, "max_concurrent_downloads", "6", Tuned, Kept)
        .since(2, 1)
        .shows("at once: 6"),
    row(Transfer, "concurrent_layer_fetch_buffer", "1048576", Tuned, Kept)
        .since(2, 1)
        .shows("in parts: True"),
    row(Transfer, "max_concurrent_uploaded_layers", "7", Tuned, Kept),
    row(Transfer, "max_concurrent_unpacks", "4", Tuned, Noted).since(2, 2),
    row(Transfer, "check_platform_supported", "true", Tuned, Kept).since(2, 1),
    row(Transfer, "sync_fs", "true", Tuned, Kept).since(2, 4),
    row(Transfer, "enforce_destination_policy", "true", Tuned, Kept).since(2, 4),
    row(Transfer, "config_path", "'/srv/empty.d'", Tuned, Kept),
    row(
        Transfer,
        "unpack_config",
        "[{platform = 'linux', snapshotter = 'native'}]",
        Handler,
        Changed,
    ),
    row(Verifier, "bin_dir", "'/srv/verifiers'", Tuned, Kept)
        .since(2, 1)
        .shows("policy: enforced"),
    row(Verifier, "bin_dir", "'/srv/verifiers'", Discarding, Kept).since(2, 1),
    row(Verifier, "max_verifiers", "2", Tuned, Kept).since(2, 1),
    row(Verifier, "per_verifier_timeout", "'1m0s'", Tuned, Kept).since(2, 1),
    row(Overlayfs, "mount_options", "['nosuid', 'volatile']", Tuned, Kept).shows("nosuid"),
    row(Overlayfs, "upperdir_label", "true", Tuned, Kept).shows("upperdir label: true"),
    row(Overlayfs, "sync_remove", "true", Tuned, Kept),
    row(Overlayfs, "slow_chown", "true", Older, Noted).since(2, 0),
    row(Overlayfs, "root_path", "'/srv/other-disk'", Older, Noted),
    row(
        Runtime,
        "containerd.runtimes.guarded.snapshotter",
        "'native'",
        Handler,
        Kept,
    )
    .shows("handler: native"),
];

impl Row {
    const fn since(self, major: u32, minor: u32) -> Self {
        Self {
            since: (major, minor),
            ..self
        }
    }

    const fn shows(self, effect: &'static str) -> Self {
        Self {
            effect: Some(effect),
            ..self
        }
    }

    /// Returns its place below `plugins`.
    pub(super) fn path(&self, version: Version) -> Vec<&'static str> {
        let is_nested = version.0 == 1
            && ["snapshotter", "disable_snapshot_annotations", "discard_unpacked_layers"].contains(&self.key);
        [self.section.plugin(version)]
            .into_iter()
            .chain(is_nested.then_some("containerd"))
            .chain(self.key.split('.'))
            .collect()
    }
}

impl Section {
    pub(super) fn plugin(self, version: Version) -> &'static str {
        match self {
            Images | Runtime if version.0 == 1 => "io.containerd.grpc.v1.cri",
            Images => "io.containerd.cri.v1.images",
            Runtime => "io.containerd.cri.v1.runtime",
            Transfer => "io.containerd.transfer.v1.local",
            Verifier => "io.containerd.image-verifier.v1.bindir",
            Overlayfs => "io.containerd.snapshotter.v1.overlayfs",
        }
    }
}

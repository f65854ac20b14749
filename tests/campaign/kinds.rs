//! The kinds of faults and their properties.

use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    RegistryGone,
    RegistryKilled,
    RegistryWedged,
    StoreSilent,
    ServerErrors,
    TooManyRequests,
    CutBodies,
    ShortBodies,
    SlowBodies,
    WrongLengths,
    WrongBytes,
    WrongBytesFromMirror,
    TokensRevoked,
    TokensShort,
    MirrorKilled,
    MirrorWedged,
    AllSourcesGone,
    NydusdKilled,
    HolderKilled,
    NydusdAndSnapshotterKilled,
    NydusdReplaced,
    NydusdAndReadersKilled,
    NydusdKilledDuringMounts,
    NydusdTerminated,
    NydusdFilesRemoved,
    ReadersSignalled,
    SnapshotterKilled,
    ContainerdKilled,
    CacheFull,
    ImageCollected,
    CacheCut,
    CacheHoles,
    CacheDamaged,
}

impl Kind {
    pub(crate) const ALL: &'static [Self] = &[
        Self::RegistryGone,
        Self::RegistryKilled,
        Self::RegistryWedged,
        Self::StoreSilent,
        Self::ServerErrors,
        Self::TooManyRequests,
        Self::CutBodies,
        Self::ShortBodies,
        Self::SlowBodies,
        Self::WrongLengths,
        Self::WrongBytes,
        Self::WrongBytesFromMirror,
        Self::TokensRevoked,
        Self::TokensShort,
        Self::MirrorKilled,
        Self::MirrorWedged,
        Self::AllSourcesGone,
        Self::NydusdKilled,
        Self::HolderKilled,
        Self::NydusdAndSnapshotterKilled,
        Self::NydusdReplaced,
        Self::NydusdAndReadersKilled,
        Self::NydusdKilledDuringMounts,
        Self::NydusdTerminated,
        Self::NydusdFilesRemoved,
        Self::ReadersSignalled,
        Self::SnapshotterKilled,
        Self::ContainerdKilled,
        Self::CacheFull,
        Self::ImageCollected,
        Self::CacheCut,
        Self::CacheHoles,
        Self::CacheDamaged,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RegistryGone => "registry refuses connections",
            Self::RegistryKilled => "registry killed behind its proxy",
            Self::RegistryWedged => "registry wedged (SIGSTOP)",
            Self::StoreSilent => "blob store silent",
            Self::ServerErrors => "5xx",
            Self::TooManyRequests => "429 with Retry-After",
            Self::CutBodies => "bodies truncated",
            Self::ShortBodies => "bodies without a length end early",
            Self::SlowBodies => "bodies slow",
            Self::WrongLengths => "wrong lengths",
            Self::WrongBytes => "wrong bytes from all sources",
            Self::WrongBytesFromMirror => "wrong bytes from the mirror",
            Self::TokensRevoked => "tokens revoked",
            Self::TokensShort => "tokens of one second",
            Self::MirrorKilled => "mirror killed",
            Self::MirrorWedged => "mirror wedged (SIGSTOP)",
            Self::AllSourcesGone => "mirror and registry gone",
            Self::NydusdKilled => "nydusd killed repeatedly",
            Self::HolderKilled => "holder of nydusd killed",
            Self::NydusdAndSnapshotterKilled => "nydusd and snapshotter killed",
            Self::NydusdReplaced => "nydusd replaced",
            Self::NydusdAndReadersKilled => "nydusd and readers killed",
            Self::NydusdKilledDuringMounts => "nydusd killed during mounts and unmounts",
            Self::NydusdTerminated => "SIGTERM to nydusd and holder",
            Self::NydusdFilesRemoved => "files of nydusd removed",
            Self::ReadersSignalled => "readers of nydusd signalled",
            Self::SnapshotterKilled => "snapshotter killed",
            Self::ContainerdKilled => "containerd killed",
            Self::CacheFull => "cache disk full",
            Self::ImageCollected => "image deleted and collected, on a full disk",
            Self::CacheCut => "cache files truncated",
            Self::CacheHoles => "holes in cache files",
            Self::CacheDamaged => "cache damaged under a dead nydusd",
        }
    }

    /// Returns the minimum and maximum duration.
    pub(crate) fn duration(self) -> (Duration, Duration) {
        let (shortest, longest) = match self {
            // More than half of nydusd's deadline, which is the limit of a read through the page cache.
            Self::AllSourcesGone => (11_000, 12_000),
            // Several rounds of nydusd's evictor.
            Self::ImageCollected => (4_000, 5_000),
            // More than nydusd's timeout for a silent mirror.
            Self::MirrorWedged => (6_000, 7_000),
            _ if self.kills_nydusd() => (200, 600),
            Self::ReadersSignalled | Self::CacheDamaged | Self::CacheHoles => (200, 600),
            _ => (1_500, 3_000),
        };
        (Duration::from_millis(shortest), Duration::from_millis(longest))
    }

    /// Whether reads may fail during the fault. The other faults leave a working source, or need none.
    pub(crate) fn allows_errors(self) -> bool {
        !self.kills_nydusd()
            && !matches!(
                self,
                Self::WrongBytesFromMirror
                    | Self::TokensRevoked
                    | Self::TokensShort
                    | Self::MirrorKilled
                    | Self::MirrorWedged
                    | Self::ReadersSignalled
                    | Self::SnapshotterKilled
                    | Self::ContainerdKilled
                    | Self::CacheFull
                    | Self::ImageCollected
                    | Self::CacheCut
                    | Self::CacheHoles
            )
    }

    /// Whether it kills nydusd while the sources are healthy.
    pub(crate) fn kills_nydusd(self) -> bool {
        matches!(
            self,
            Self::NydusdKilled
                | Self::HolderKilled
                | Self::NydusdAndSnapshotterKilled
                | Self::NydusdReplaced
                | Self::NydusdAndReadersKilled
                | Self::NydusdKilledDuringMounts
                | Self::NydusdTerminated
                | Self::NydusdFilesRemoved
        )
    }

    /// Whether checking the recovery needs a new container.
    pub(crate) fn needs_container(self) -> bool {
        matches!(
            self,
            Self::NydusdAndSnapshotterKilled | Self::SnapshotterKilled | Self::ContainerdKilled | Self::CacheDamaged
        )
    }
}

//! Flags that several commands share.

use clap::Args;
use nydus_convert::nydusify::fetch::PlatformFilter;
use nydus_convert::oci::Platform;

/// TLS verification of the source and target registries.
#[derive(Debug, Args)]
pub(crate) struct Insecure {
    /// Do not check the certificate of the source's registry; plain HTTP is tried as well
    #[arg(id = "source_insecure", long = "source-insecure", env = "SOURCE_INSECURE")]
    pub(crate) source: bool,
    /// Do not check the certificate of the target's registry; plain HTTP is tried as well
    #[arg(id = "target_insecure", long = "target-insecure", env = "TARGET_INSECURE")]
    pub(crate) target: bool,
}

/// Platform selection for commands that handle several platforms.
#[derive(Debug, Args)]
pub(crate) struct Platforms {
    /// Select these platforms of an index, for example linux/amd64,linux/arm64 [default: this machine's]
    #[arg(long, value_delimiter = ',', conflicts_with = "all_platforms")]
    platform: Vec<Platform>,
    /// Select all platforms of an index
    #[arg(long)]
    all_platforms: bool,
}

impl Platforms {
    pub(crate) fn wanted(&self) -> PlatformFilter {
        PlatformFilter::of(self.all_platforms, &self.platform)
    }
}

/// Platform selection for commands that handle one platform.
#[derive(Debug, Args)]
pub(crate) struct OnePlatform {
    /// Select this platform of an index [default: this machine's]
    #[arg(long)]
    platform: Vec<Platform>,
}

impl OnePlatform {
    pub(crate) fn wanted(&self) -> PlatformFilter {
        PlatformFilter::of(false, &self.platform)
    }
}

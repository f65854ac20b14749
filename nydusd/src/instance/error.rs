//! Why an image cannot be opened.

use std::path::PathBuf;

use nydus_rafs::FormatError;
use nydus_rafs::blob::section::SectionError;
use nydus_registry::SourceError;
use nydusd_api::config::ConfigError;

use crate::cache::CacheError;

/// A failed mount. The messages begin like upstream's, which tools may match.
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    /// The configuration is not usable.
    #[error("RAFS failed to handle request, Failed to load config: {0}")]
    Config(#[from] ConfigError),
    /// The bootstrap cannot be read.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    ReadBootstrap {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The file is too large for a bootstrap.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {} is {size} bytes long", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// Its size.
        size: u64,
    },
    /// The bootstrap is invalid.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    Bootstrap {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: FormatError,
    },
    /// The blob does not hold a bootstrap.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {source} ({})", path.display())]
    Inlined {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: Box<SectionError>,
    },
    /// The bootstrap takes its blob's id from the file name, which is not a valid id.
    #[error("RAFS failed to handle request, Failed to fill superBlock: {} does not name a blob", path.display())]
    Unnamed {
        /// The file.
        path: PathBuf,
    },
    /// The cache cannot be used.
    #[error("RAFS failed to handle request, Failed to configure device: {0}")]
    Store(#[from] CacheError),
    /// The backend cannot be used.
    #[error("RAFS failed to handle request, Failed to configure device: {0}")]
    Backend(Box<SourceError>),
    /// A path to prefetch is not absolute.
    #[error("RAFS failed to handle request, prefetch file path `{0}` is not absolute")]
    PrefetchPath(String),
}

//! Why the configuration cannot be loaded or used.

use std::path::PathBuf;

use nydus_host::text::report;
use nydus_registry::registry::RegistryError;

/// Why a configuration was refused; completes "could not load the configuration".
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {source}; check the path given with --config and its permissions", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The file is not TOML, or a key is unknown or of the wrong type.
    #[error(
        "{}: {}; correct or remove that line; config/nydus-p2p.toml explains every key",
        path.display(),
        report(&**error)
    )]
    Parse {
        /// The file.
        path: PathBuf,
        /// The place and the reason.
        error: Box<toml::de::Error>,
    },
    /// A key has an invalid value.
    #[error("`{key}`: {reason}")]
    Value {
        /// The key.
        key: String,
        /// The cause and the fix.
        reason: String,
    },
}

pub(super) fn invalid_value<T>(key: &str, reason: String) -> Result<T, ConfigError> {
    Err(ConfigError::Value {
        key: key.into(),
        reason,
    })
}

/// Why an upstream cannot be set up from the configuration.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The password file of an account cannot be used.
    #[error("password_file of {of}: {}: {source}", path.display())]
    Password {
        /// The entry.
        of: String,
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The client cannot be built: invalid certificates or host name.
    #[error("{of}: {source}")]
    Client {
        /// The entry.
        of: String,
        /// The cause.
        source: RegistryError,
    },
}

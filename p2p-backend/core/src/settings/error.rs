//! Why the configuration cannot be loaded or used.

use std::io;
use std::path::{Path, PathBuf};

use nydus_host::input;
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
        source: io::Error,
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
    Err(ConfigError::value(key, reason))
}

impl ConfigError {
    pub fn value(key: impl Into<String>, reason: String) -> Self {
        Self::Value {
            key: key.into(),
            reason,
        }
    }
}

/// Reads a configuration file.
pub(super) fn read_config(path: &Path) -> Result<String, ConfigError> {
    input::read_text(path, input::MAX_CONFIG).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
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
        source: io::Error,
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

/// Hands the first line of a secret's file to `parse`. `of` is the entry that names the file.
pub fn read_secret<T>(of: &str, path: &Path, parse: impl FnOnce(&str) -> io::Result<T>) -> Result<T, PrepareError> {
    let text = input::read_text(path, input::MAX_CONFIG);
    let parsed = text.and_then(|text| parse(text.lines().next().unwrap_or_default()));
    parsed.map_err(|source| PrepareError::Password {
        of: of.into(),
        path: path.into(),
        source,
    })
}

/// Returns the password in the first line of its file.
pub fn password_in(line: &str) -> io::Result<&str> {
    match line.trim() {
        "" => Err(io::Error::other("its first line is empty")),
        password => Ok(password),
    }
}

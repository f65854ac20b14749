//! The sections `[timeouts]` and `[rights]`.

use std::time::Duration;

use nydus_host::units::duration;
use nydus_registry::registry::WHOLE_BLOB;
use serde::Deserialize;

use super::Settings;
use super::error::{ConfigError, invalid_value};

/// The `[timeouts]` section.
#[derive(Debug, Clone, Deserialize, smart_default::SmartDefault)]
#[serde(default, deny_unknown_fields)]
pub struct Timeouts {
    /// For establishing a connection.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(3))]
    pub connect: Duration,
    /// For an upstream mirror's response headers.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(5))]
    pub(crate) first_byte_mirror: Duration,
    /// For a registry's response headers.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(10))]
    pub(crate) first_byte_registry: Duration,
    /// Between two bytes of a body.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(10))]
    pub stall: Duration,
    /// Until headers are sent to a caller even though the first bytes have not arrived.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(4))]
    pub headers: Duration,
    /// For open requests at shutdown.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(10))]
    pub drain: Duration,
    /// For the first byte of a request for a whole blob.
    #[serde(deserialize_with = "duration")]
    #[default(WHOLE_BLOB)]
    pub whole_blob: Duration,
}

/// Lifetimes in the authorization cache.
#[derive(Debug, Clone, Copy, Deserialize, smart_default::SmartDefault)]
#[serde(default, deny_unknown_fields)]
pub struct AuthTtl {
    /// Of one caller's grant for a blob.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(300))]
    pub grant: Duration,
    /// Of a public grant.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(3600))]
    pub public: Duration,
    /// Extension of both while the registry is unreachable.
    #[serde(deserialize_with = "duration")]
    #[default(Duration::from_secs(3600))]
    pub grace: Duration,
}

impl Settings {
    pub(super) fn check_durations(&self) -> Result<(), ConfigError> {
        for (key, duration) in [
            ("timeouts.connect", self.timeouts.connect),
            ("timeouts.first_byte_mirror", self.timeouts.first_byte_mirror),
            ("timeouts.first_byte_registry", self.timeouts.first_byte_registry),
            ("timeouts.stall", self.timeouts.stall),
            ("timeouts.headers", self.timeouts.headers),
        ] {
            if duration < Duration::from_millis(10) || duration > Duration::from_secs(600) {
                return invalid_value(key, format!("{duration:?} is out of range; give 10ms to 600s"));
            }
        }
        for (key, duration, least) in [
            ("rights.grant", self.rights.grant, 1),
            ("rights.public", self.rights.public, 1),
            ("rights.grace", self.rights.grace, 0),
        ] {
            if duration < Duration::from_secs(least) || duration > Duration::from_secs(24 * 3600) {
                return invalid_value(key, format!("{duration:?} is out of range; give {least}s to 1440m"));
            }
        }
        Ok(())
    }
}

//! The `[handoff]` section.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use nydus_host::units::duration;
use serde::Deserialize;

use super::error::{invalid_value, read_secret};
use super::{ConfigError, PrepareError};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Characters of a token. Any pod can try tokens as fast as the mirror answers.
const MIN_TOKEN: usize = 16;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HandoffConfig {
    token_file: PathBuf,
    #[serde(default = "default_lifetime", deserialize_with = "duration")]
    pub lifetime: Duration,
}

fn default_lifetime() -> Duration {
    DAY
}

impl HandoffConfig {
    pub fn check(&self) -> Result<(), ConfigError> {
        if (Duration::from_secs(1)..=365 * DAY).contains(&self.lifetime) {
            return Ok(());
        }
        let reason = format!("{:?} is out of range; give 1s to 365d", self.lifetime);
        invalid_value("handoff.lifetime", reason)
    }

    /// Returns the hash of the token, which compares in constant time. Blocks.
    pub fn token(&self) -> Result<blake3::Hash, PrepareError> {
        read_secret("[handoff] (token_file)", &self.token_file, |line| {
            let token = line.trim();
            if token.len() < MIN_TOKEN {
                let fix = "make one with `openssl rand -hex 32`";
                return Err(io::Error::other(format!(
                    "its first line has fewer than {MIN_TOKEN} characters; {fix}"
                )));
            }
            Ok(blake3::hash(token.as_bytes()))
        })
    }
}

//! Reproducible random times for kill tests.

use std::time::Duration;

use anyhow::{Context, Result};

/// A seeded generator of durations.
#[derive(Debug)]
pub struct KillTimes(u64);

impl KillTimes {
    /// Takes the seed from `SHOAL_SEED` or the clock, and prints it.
    pub fn from_env() -> Result<Self> {
        let seed = match std::env::var("SHOAL_SEED") {
            Ok(text) => text.parse().context("SHOAL_SEED is a number")?,
            Err(_) => u64::from(std::time::UNIX_EPOCH.elapsed()?.subsec_nanos()),
        };
        println!("reproduce with SHOAL_SEED={seed}");
        Ok(Self(seed))
    }

    /// Returns a random duration below `whole`.
    pub fn within(&mut self, whole: Duration) -> Duration {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        whole.mul_f64((self.0 >> 33) as f64 / f64::from(1_u32 << 31))
    }
}

/// Returns the number of kills: `SHOAL_ROUNDS`, or `default`.
pub fn rounds(default: usize) -> Result<usize> {
    std::env::var("SHOAL_ROUNDS").map_or(Ok(default), |text| text.parse().context("SHOAL_ROUNDS is a number"))
}

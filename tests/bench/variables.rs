//! Options from environment variables.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

pub(crate) fn env_dir(variable: &str) -> Result<Option<PathBuf>> {
    std::env::var_os(variable)
        .map(std::path::absolute)
        .transpose()
        .with_context(|| format!("reading `{variable}`"))
}

/// Returns a number from 1 to 4096.
pub(crate) fn env_number(variable: &str, default: usize) -> Result<usize> {
    let number = std::env::var(variable).map_or(Some(default), |text| text.parse().ok());
    number
        .filter(|number| (1..=4096).contains(number))
        .with_context(|| format!("`{variable}` must be 1 to 4096"))
}

/// Returns any number, 0 included.
pub(crate) fn env_amount(variable: &str, default: u64) -> Result<u64> {
    std::env::var(variable)
        .map_or(Ok(default), |text| text.parse())
        .with_context(|| format!("`{variable}` is not a number"))
}

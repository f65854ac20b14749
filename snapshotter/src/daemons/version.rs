//! Identifies a build of nydusd.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nydus_host::input;
use nydusd::api::types::BuildInfo;

use crate::blocking;

#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{} ({}, {})", self.release, self.commit, self.built)]
pub(super) struct Version {
    release: String,
    commit: String,
    built: String,
}

impl Version {
    pub(super) fn of(info: &BuildInfo) -> Self {
        Self {
            release: info.package_ver.clone(),
            commit: info.git_commit.clone(),
            built: info.build_time.clone(),
        }
    }

    /// Parses the output of `nydusd --version`.
    fn parse(text: &str) -> Option<Self> {
        let field = |name: &str| {
            text.lines()
                .find_map(|line| line.split_once(name))
                .map(|(_, value)| value.trim().to_owned())
        };
        Some(Self {
            release: field("Version:")?,
            commit: field("Git Commit:")?,
            built: field("Build Time:")?,
        })
    }
}

pub(super) async fn version(program: &Path) -> Result<Version, String> {
    const TIMEOUT: Duration = Duration::from_secs(10);
    let mut command = Command::new(program);
    let output = blocking::spawn(move || input::run(command.arg("--version"), &[], TIMEOUT)).await;
    let output = output.unwrap_or_else(|error| Err(error.into()));
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Version::parse(&text).ok_or_else(|| {
        format!(
            "unexpected output of {} --version: {:?}",
            program.display(),
            text.trim()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_output_matches_api() {
        let output = Version::parse(&format!("nydusd {}", nydusd::build::VERSION)).expect("it has all three");
        assert_eq!(output, Version::of(&nydusd::build::info()));
        assert_eq!(Version::parse("Version: v1"), None);
    }
}

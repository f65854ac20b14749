//! The Python clients that `tests/setup.sh clients` installs, cut off from the machine's settings and from real hosts.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use super::server::{Response, Server};

/// Returns whether the clients are installed, and otherwise [skips](crate::needs::skip).
pub fn installed() -> bool {
    let found = program("versions").is_file();
    if !found {
        crate::needs::skip("the Python clients of `tests/setup.sh clients`");
    }
    found
}

/// Returns the path of a program, such as `current/bin/hf` or `old/bin/python`.
pub fn program(name: &str) -> PathBuf {
    let home = || Path::new(&std::env::var_os("HOME").unwrap_or_default()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(home, PathBuf::from)
        .join("shoal-clients")
        .join(name)
}

/// A user with an empty home, which is also the working directory.
#[derive(Debug)]
pub struct User {
    /// The home.
    pub home: TempDir,
    /// The proxy for HTTPS. It refuses everything: the mocks speak plain HTTP, and real hosts do not.
    tripwire: Server,
}

impl User {
    /// Creates one.
    pub fn new() -> Result<Self> {
        let tripwire = Server::start(Ipv4Addr::LOCALHOST.into(), |_| Response::new(403))?;
        Ok(Self {
            home: tempfile::tempdir()?,
            tripwire,
        })
    }

    /// Runs a [`program`] and its arguments with only these variables; returns its output and its error output.
    ///
    /// Fails if the program does, or if it tries to reach a real host.
    pub fn run(&self, words: &[&str], variables: &[(&str, &str)]) -> Result<(String, String)> {
        let home = self.home.path();
        let mut command = Command::new(program(words[0]));
        command
            .args(&words[1..])
            .current_dir(home)
            .env_clear()
            .env("PATH", "/usr/bin:/bin");
        command
            .env("HOME", home)
            .env("XDG_CONFIG_DIRS", home)
            .env("HTTPS_PROXY", self.tripwire.url());
        command
            .env("PIP_CONFIG_FILE", "/dev/null")
            .env("UV_PYTHON", program("current/bin/python"));
        let switches = [
            "HF_HUB_DISABLE_TELEMETRY",
            "HF_HUB_DISABLE_UPDATE_CHECK",
            "HF_HUB_DISABLE_PROGRESS_BARS",
        ];
        command.envs(
            switches
                .into_iter()
                .chain(["PIP_DISABLE_PIP_VERSION_CHECK", "PIP_NO_INPUT"])
                .map(|name| (name, "1")),
        );
        let output = command
            .envs(variables.iter().copied())
            .output()
            .with_context(|| format!("starting {}", words[0]))?;
        let [printed, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        let escaped: Vec<_> = self
            .tripwire
            .take_requests()
            .into_iter()
            .map(|request| request.target)
            .collect();
        assert!(escaped.is_empty(), "{words:?} tried to reach {escaped:?}:\n{errors}");
        ensure!(output.status.success(), "{words:?} failed:\n{printed}\n{errors}");
        Ok((printed, errors))
    }
}

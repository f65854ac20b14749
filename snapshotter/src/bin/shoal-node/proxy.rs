//! Whether containerd reaches registries through an HTTP proxy that the snapshotter does not know.

use std::fs;
use std::io::ErrorKind;

use anyhow::{Context, Result};

use crate::install::SNAPSHOTTER_UNIT;
use crate::service::{self, Service};

/// Returns the problem and its fix. They leave out the proxy's URL, which may have a password.
pub(crate) fn missing(containerd: &Service) -> Result<Option<(&'static str, &'static str)>> {
    let Some(pid) = containerd.pid.filter(|_| service::has_systemd()) else { return Ok(None) };
    let is_missing = has_proxy(&pid.to_string())? == Some(true)
        && has_proxy(&service::property(SNAPSHOTTER_UNIT, "MainPID")?)? == Some(false);
    Ok(is_missing.then_some((
        "containerd has HTTPS_PROXY, but lazy images would be read without it",
        "set it and NO_PROXY with `systemctl edit nydus-snapshotter nydus-p2p` (the chart's mirror takes mirror.env), and restart them",
    )))
}

/// Returns `None` if the process does not exist.
fn has_proxy(pid: &str) -> Result<Option<bool>> {
    match fs::read(format!("/proc/{pid}/environ")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => {
            let variables = other.with_context(|| format!("inspecting process {pid}"))?.to_ascii_uppercase();
            let mut values = variables.split(|byte| *byte == 0).filter_map(|pair| pair.strip_prefix(b"HTTPS_PROXY="));
            Ok(Some(values.any(|value| !value.is_empty())))
        }
    }
}

//! Whether containerd reaches registries through a proxy that the snapshotter and the mirror cannot take over.

use std::io::ErrorKind;

use anyhow::{Context, Result};
use nydus_host::processes::Process;
use nydus_registry::http::ProxyVariables;

use crate::node::SNAPSHOTTER_UNIT;
use crate::service::{self, Service};

/// Returns the problem and its fix. They leave out the proxy's URL, which may have a password.
pub(crate) fn missing(containerd: &Service) -> Result<Option<(&'static str, &'static str)>> {
    let Some(pid) = containerd.pid.filter(|_| service::has_systemd()) else {
        return Ok(None);
    };
    if !variables(pid)?.has_foreign_kind() {
        return Ok(None);
    }
    let own = service::property(SNAPSHOTTER_UNIT, "MainPID")?
        .parse()
        .context("asking systemd for the snapshotter's process")?;
    Ok((variables(own)? == ProxyVariables::default()).then_some((
        "containerd's proxy is no HTTP proxy, so lazy images would be read without it",
        "set HTTPS_PROXY and NO_PROXY with `systemctl edit nydus-snapshotter nydus-p2p` (the chart's mirror takes \
         mirror.env), and restart them",
    )))
}

/// A process that does not exist has none.
fn variables(pid: i32) -> Result<ProxyVariables> {
    match Process::of(pid).and_then(|process| process.variables()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(ProxyVariables::default()),
        other => other
            .map(ProxyVariables::among)
            .with_context(|| format!("inspecting process {pid}")),
    }
}

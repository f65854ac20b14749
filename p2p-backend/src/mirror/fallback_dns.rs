//! The node's name servers, for a mirror whose pod has those of the cluster.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use futures::FutureExt as _;
use hickory_resolver::TokioResolver;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::system_conf::parse_resolv_conf;
use nydus_host::input;

/// No key, because the chart must also work with the image of an earlier release.
const VARIABLE: &str = "NYDUS_P2P_FALLBACK_RESOLV_CONF";

pub(super) fn enable() {
    if let Some(path) = std::env::var_os(VARIABLE).filter(|path| !path.is_empty()) {
        nydus_registry::http::add_fallback_resolver(move |name| resolve(path.clone().into(), name).boxed());
    }
}

/// Reads the file each time, because the installer renews it.
async fn resolve(path: PathBuf, name: String) -> io::Result<Vec<IpAddr>> {
    let build = move || {
        let (config, options) = parse_resolv_conf(input::read(&path, input::MAX_CONFIG)?).map_err(io::Error::other)?;
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        builder.with_options(options).build().map_err(io::Error::other)
    };
    let resolver = tokio::task::spawn_blocking(build).await??;
    Ok(resolver
        .lookup_ip(name)
        .await
        .map_err(io::Error::other)?
        .iter()
        .collect())
}

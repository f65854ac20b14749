//! `sources`: makes pip, uv and hf on this node download through the mirror, and undoes that. The chart's installer
//! does the same.
//!
//! Each address goes where its client gives it the lowest priority, so the settings of an operator or a user win. Only
//! uv has no such place: it ranks every setting above the index in a requirements file, so it is opt-in.
//! The files themselves record what to undo, so that a removal needs no journal.

mod files;

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nydus_control::mirror_config::{MirrorConfig, Source};
use nydus_control::socket::unshared::has_chart;
use serde::Deserialize;

use self::files::Plan;
use crate::files::{Change, NO_CHANGE, remove_if_empty, replace};
use crate::http;
use crate::node::Node;
use crate::pulls::port;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Restore the clients' files
    #[arg(long)]
    off: bool,
    /// Configure uv too, which then ignores `--index-url` in requirements files
    #[arg(long)]
    uv: bool,
    /// Print the changes as a diff, and make none
    #[arg(long)]
    dry_run: bool,
}

/// The URLs that the clients get. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Addresses {
    /// For pip.
    index: Option<String>,
    /// For uv.
    uv: Option<String>,
    /// For huggingface_hub.
    hub: Option<String>,
}

impl Addresses {
    /// Takes the first source of each kind. With a second index, pip would take a package from whichever has the
    /// higher version.
    fn of(config: &MirrorConfig) -> Result<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        for Source { name, .. } in &config.source {
            // A name becomes part of a script that every login runs.
            ensure!(
                name.bytes().all(is_plain),
                "the source name {name:?} is invalid: run `nydus-p2p --check-config`"
            );
        }
        let mirror = config.address();
        let first = |kind: &str| config.source.iter().find(|source| source.kind == kind);
        let index = first("pypi").map(|source| format!("http://{mirror}/pypi/{}/simple/", source.name));
        Ok(Self {
            uv: index.clone(),
            index,
            hub: first("huggingface").map(|source| format!("http://{mirror}/hf/{}", source.name)),
        })
    }
}

/// Whether a client's file has the mirror's address.
pub(crate) fn is_any_routed() -> Result<bool> {
    Ok(!Plan::new(Path::new("/"), &Addresses::default())?.changes.is_empty())
}

/// Runs `shoal-node sources`.
pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    let mut addresses = if options.off {
        Addresses::default()
    } else {
        configured(&node.mirror_config()).await?
    };
    let is_uv_left_out = addresses.uv.take_if(|_| !options.uv).is_some();
    if options.dry_run {
        let plan = Plan::new(Path::new("/"), &addresses)?;
        let diffs: String = plan.changes.iter().map(Change::diff).collect();
        say!("{}", if diffs.is_empty() { NO_CHANGE } else { diffs.trim_end() });
        return Ok(());
    }
    ensure!(nix::unistd::geteuid().is_root(), "run this as root");
    set(&addresses)?;
    if is_uv_left_out {
        say!("uv keeps its own index; add --uv unless your requirements files name a private one");
    }
    Ok(())
}

/// Returns the addresses of the sources in the mirror's configuration, if clients can use them.
async fn configured(path: &Path) -> Result<Addresses> {
    ensure!(
        !has_chart(),
        "the chart manages this node: set its value `clients.nodes`"
    );
    let name = path.display();
    let mirror =
        MirrorConfig::load(path)?.with_context(|| format!("{name} does not exist: install Shoal's package first"))?;
    let addresses = Addresses::of(&mirror)?;
    ensure!(
        addresses.index.is_some() || addresses.hub.is_some(),
        "{name} has no [[source]] of the kind pypi or huggingface: add one and restart nydus-p2p, or pass --off"
    );

    let address = mirror.address();
    ensure!(
        address.ip().is_loopback(),
        "pip accepts plain HTTP only on loopback, and the mirror listens on {address}: change `listen` in {name}"
    );
    ensure_not_proxied(address)?;
    port::ensure_not_taken(address)?;
    ensure_served(address, &addresses).await?;
    Ok(addresses)
}

/// Fails unless the running mirror has the sources.
async fn ensure_served(mirror: SocketAddr, addresses: &Addresses) -> Result<()> {
    // The mirror lists its sources when it refuses a request for none.
    let refusal = http::get_tcp(&mirror.to_string(), "/hf/").await;
    let refusal = refusal.unwrap_or_else(|error| format!("{error:#}"));
    for url in addresses.index.iter().chain(&addresses.hub) {
        let route = url
            .trim_start_matches(&format!("http://{mirror}"))
            .trim_end_matches('/');
        ensure!(
            refusal.contains(&format!(" {route}/")),
            "the mirror does not serve {url} yet: run `systemctl reload nydus-p2p`, and then this command again"
        );
    }
    Ok(())
}

/// Fails if the clients would send their requests for the mirror to a proxy, as far as this environment shows that.
fn ensure_not_proxied(mirror: SocketAddr) -> Result<()> {
    let variable = |name: &str| {
        let value = std::env::var(name).or_else(|_| std::env::var(name.to_uppercase()));
        value.ok().filter(|value| !value.is_empty())
    };
    let has_proxy = variable("http_proxy").or(variable("all_proxy")).is_some();
    let host = mirror.ip().to_string();
    let covers_mirror = |entry: &str| entry == "*" || entry == host || entry.starts_with("127.0.0.0/");
    let exceptions = variable("no_proxy").unwrap_or_default();
    ensure!(
        !has_proxy || exceptions.split(',').map(str::trim).any(covers_mirror),
        "the clients would ask your proxy for the mirror's address: add {host} to no_proxy first"
    );
    Ok(())
}

/// Gives the clients exactly these addresses, and says what each will use.
pub(crate) fn set(addresses: &Addresses) -> Result<()> {
    let plan = Plan::new(Path::new("/"), addresses)?;
    apply(&plan.changes)?;
    for outcome in plan.outcomes {
        say!("{outcome}");
    }
    Ok(())
}

fn apply(changes: &[Change]) -> Result<()> {
    for Change { path, after, .. } in changes {
        replace(path, after.as_deref(), 0o644)?;
        say!("changed {}", path.display());

        let is_removable = |directory: &&Path| after.is_none() && files::is_client_directory(directory);
        for directory in path.ancestors().skip(1).take_while(is_removable) {
            remove_if_empty(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

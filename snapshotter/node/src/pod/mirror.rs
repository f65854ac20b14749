//! The mirror's pod: its directory on the node, and its configuration.
//!
//! The directory is root's, so that the mirror cannot put a link where the installer writes. Only `data` in it is the
//! mirror's.

use std::fs::{self, File, Permissions};
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use nydus_control::client::Client;
use nydus_control::socket::status::{Cluster, REPOSITORY};
use nydus_host::input::if_exists;
use nydus_host::{kubelet, private};
use nydus_node::auth::lending;
use serde_json::Value;

use super::host::Directories;
use super::settings::Settings;
use super::{api, files, host, key, settings};
use crate::providers::ProviderPaths;

/// The user and group of the mirror's pod.
const USER: u32 = 65532;
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
const DIRECTORIES: Directories = Directories("mirror-directories");
const MOUNTED_KEY: &str = "/etc/shoal-key/cluster.key";
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Where Debian and Alpine, Red Hat, and SUSE keep the trusted CAs.
const CA_BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[arg(long, env = "NODE_NAME")]
    node: String,
    /// The node's address, which decides between IPv4 and IPv6
    #[arg(long, env = "NODE_ADDRESS")]
    address: IpAddr,
    /// The label of the node that names its zone
    #[arg(long)]
    zone_label: Option<String>,
    /// The name of the mirrors' objects, if their pods make the cluster key
    #[arg(long, env = "SHOAL_MAKE_KEY")]
    make_key: Option<String>,
    #[arg(long)]
    output: PathBuf,
}

/// Makes the directory, with the node's CAs, name servers and disk thresholds. Runs on the node.
pub(super) fn prepare(directory: &Path) -> Result<()> {
    DIRECTORIES.add(directory)?;
    let bundle = CA_BUNDLES.iter().map(Path::new).find(|path| path.exists());
    let bundle = bundle.map(|path| fs::read(path).with_context(|| format!("reading {}", path.display())));
    let bundle = bundle.transpose()?.unwrap_or_default();
    files::write(&directory.join("node-ca.crt"), &bundle, 0o644)?;

    let servers = if_exists(fs::read(RESOLV_CONF)).with_context(|| format!("reading {RESOLV_CONF}"))?;
    files::write(&directory.join("node-resolv.conf"), &servers.unwrap_or_default(), 0o644)?;

    if let Some(kubelet) = kubelet::current() {
        let kubelet = serde_json::to_vec(&*kubelet)?;
        files::write(&directory.join("node-kubelet.json"), &kubelet, 0o644)?;
    }
    let data = directory.join("data");
    fs::set_permissions(directory, Permissions::from_mode(0o755))
        .and_then(|()| private::create_dir(&data))
        .and_then(|()| chown(&data, Some(USER), Some(USER)))
        .with_context(|| format!("making {}", data.display()))
}

/// Returns the mirror's `data_dir` as the installer's pod reaches it.
pub(super) async fn data_dir(settings: &Settings) -> Result<PathBuf> {
    let data_dir = settings.mirror_directory.join("data");
    host::enter(move || host::from_pod(&data_dir)).await
}

/// Runs kubelet's credential providers for the mirror, on a node that has no snapshotter to do it. Never returns.
pub(super) async fn lend_providers(data_dir: PathBuf) {
    let issue = |image: String| {
        host::enter(move || ProviderPaths::find().map_or(Ok(None), |paths| paths.providers().issue(&image)))
    };
    lending::serve(data_dir, issue).await;
}

/// Deletes the directories once no mirror uses them. Runs on the node.
pub(super) fn remove() -> Result<()> {
    for directory in DIRECTORIES.list()? {
        let path = directory.join("data/lock");
        if path.is_file() {
            say!("waiting for the mirror's pod to end");
            File::open(&path)
                .and_then(|file| file.lock())
                .with_context(|| format!("locking {}", path.display()))?;
        }
        files::remove(&directory)?;
    }
    Ok(())
}

/// Completes the chart's configuration with what differs between nodes.
pub(super) async fn configure(options: &Options) -> Result<()> {
    let mut config: Value = settings::read("mirror.json")?;
    let data = PathBuf::from(config["data_dir"].as_str().context("mirror.json has no data_dir")?);
    let is_prepared = || data.metadata().is_ok_and(|found| found.uid() == USER);
    if !is_prepared() {
        say!("waiting for the installer's pod to make {}", data.display());
        while !is_prepared() {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
    let zone = match &options.zone_label {
        Some(label) => api::label(&options.node, label).await?,
        None => None,
    };
    let api_server = std::env::var("KUBERNETES_SERVICE_HOST").ok();
    complete(&mut config, needs_ipv6(options.address, api_server.as_deref()), zone)?;

    // A chart that was rendered without access to the cluster has an empty Secret, so the pods make the key.
    let key_file = &mut config["swarm"]["cluster_key_file"];
    if let Some(mirrors) = &options.make_key
        && *key_file == MOUNTED_KEY
        && !Path::new(MOUNTED_KEY).exists()
    {
        // kubelet may take a minute to bring a changed Secret into the volume.
        let copy = options.output.with_file_name("cluster.key");
        files::write(&copy, &key::obtain(api::client()?, mirrors).await?, 0o600)?;
        *key_file = copy.to_string_lossy().into();
    }
    let text = toml::to_string(&config).context("making the mirror's configuration from the values")?;
    files::write(&options.output, text.as_bytes(), 0o600)
}

/// The seeds come from a Service, which has the family of the API server's. A node with both may list the other first.
fn needs_ipv6(node: IpAddr, api_server: Option<&str>) -> bool {
    node.is_ipv6() || api_server.is_some_and(|host| host.parse::<Ipv6Addr>().is_ok())
}

fn complete(config: &mut Value, needs_ipv6: bool, zone: Option<String>) -> Result<()> {
    let swarm = config
        .get_mut("swarm")
        .and_then(Value::as_object_mut)
        .context("mirror.json has no swarm")?;
    if let Some(zone) = zone {
        swarm.insert("zone".into(), zone.into());
    }
    if needs_ipv6 {
        swarm.entry("listen").or_insert("[::]:4011".into());
        for key in ["metrics_listen", "pod_listen"] {
            if let Some(port) = config[key]
                .as_str()
                .and_then(|address| address.strip_prefix("0.0.0.0:"))
            {
                config[key] = format!("[::]:{port}").into();
            }
        }
    }
    Ok(())
}

/// Returns the number of ready members that this node's mirror knows.
pub(super) async fn members() -> Result<i32> {
    let metrics = format!("127.0.0.1:{}", Settings::load()?.first_port + 1);
    let ask = async {
        let response = Client::tcp(&metrics)
            .with_timeout(METRICS_TIMEOUT)
            .get("/metrics")
            .await?;
        let count = response
            .lines()
            .find_map(|line| line.strip_prefix("nydus_p2p_swarm_members "));
        anyhow::Ok(count.context("it reports no members")?.parse()?)
    };
    ask.await.with_context(|| format!("asking the mirror at {metrics}"))
}

/// Fails unless the cluster's indexer runs, and can use its repository.
pub(super) async fn check_indexer(settings: &Settings) -> Result<()> {
    let metrics = format!("127.0.0.1:{}", settings.first_port + 1);
    let status = Client::tcp(&metrics).get("/status.json").await;
    let status: Cluster = serde_json::from_str(&status.with_context(|| format!("asking the mirror at {metrics}"))?)?;
    let trouble = match status.indexer {
        Some(mut troubles) => troubles.remove(REPOSITORY),
        // It may run on a node that is not asked.
        None => (status.unasked == 0).then(|| "the indexer does not run: see its pod".to_owned()),
    };
    trouble.map_or(Ok(()), |trouble| Err(anyhow::Error::msg(trouble)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ipv6_node_or_service_listens_on_both_families() {
        let completed = |address: &str, api_server: &str| {
            let mut config = json!({"metrics_listen": "0.0.0.0:4002", "swarm": {}});
            let is_ipv6 = needs_ipv6(address.parse().unwrap(), Some(api_server));
            complete(&mut config, is_ipv6, Some("a".into())).unwrap();
            config
        };
        assert_eq!(
            completed("10.0.0.1", "10.96.0.1"),
            json!({"metrics_listen": "0.0.0.0:4002", "swarm": {"zone": "a"}})
        );
        let both = json!({"metrics_listen": "[::]:4002", "swarm": {"listen": "[::]:4011", "zone": "a"}});
        assert_eq!(completed("fd00::1", "api.example"), both);
        assert_eq!(completed("10.0.0.1", "fd96::1"), both);
    }
}

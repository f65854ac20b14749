//! Optional use of the Kubernetes API: pull Secrets in, Events out. Nothing waits for it.

use std::path::{Path, PathBuf};

use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};

pub(crate) mod events;
pub(crate) mod secrets;

/// What the snapshotter does with the API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) kubeconfig: PathBuf,
    pub(crate) watches_secrets: bool,
    /// The Node that gets Events; `None` creates none.
    pub(crate) event_node: Option<String>,
}

/// Reads the kubeconfig anew, so that a replaced token applies. Opens no connection.
async fn client(kubeconfig: &Path) -> anyhow::Result<Client> {
    let file = Kubeconfig::read_from(kubeconfig).map_err(|error| match error {
        KubeconfigError::ReadConfig(error, _) => anyhow::anyhow!("cannot read {}: {error}", kubeconfig.display()),
        // The parser's message may quote the token.
        _ => anyhow::anyhow!("{} is not a valid kubeconfig", kubeconfig.display()),
    })?;
    let mut config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
    // HTTPS_PROXY is meant for registries.
    config.proxy_url = None;
    Ok(Client::try_from(config)?)
}

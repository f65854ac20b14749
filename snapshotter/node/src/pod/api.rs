//! The pod's access to the Kubernetes API, and what it does with its Node.

use std::path::Path;

use anyhow::{Context, Result};
use base64::Engine as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::{GetParams, Patch, PatchParams};
use kube::{Api, Client, Config};
use nydus_host::input;
use serde_json::json;

const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

pub(super) fn client() -> Result<Client> {
    Client::try_from(config()?).context("creating the client of the Kubernetes API")
}

fn config() -> Result<Config> {
    Config::incluster().context("reading the pod's service account")
}

/// Returns a kubeconfig with the pod's current token, which kubelet renews.
pub(super) fn kubeconfig() -> Result<String> {
    let read = |name| {
        let path = Path::new(ACCOUNT).join(name);
        input::read_text(&path, input::MAX_CONFIG).with_context(|| format!("reading {}", path.display()))
    };
    let authority = base64::engine::general_purpose::STANDARD.encode(read("ca.crt")?);
    let cluster = json!({"server": config()?.cluster_url.to_string(), "certificate-authority-data": authority});
    let document = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "shoal",
        "contexts": [{"name": "shoal", "context": {"cluster": "shoal", "user": "shoal"}}],
        "clusters": [{"name": "shoal", "cluster": cluster}],
        "users": [{"name": "shoal", "user": {"token": read("token")?.trim()}}],
    });
    Ok(format!("{document:#}\n"))
}

pub(super) async fn label(node: &str, label: &str) -> Result<Option<String>> {
    let found = Api::<Node>::all(client()?)
        .get_metadata(node)
        .await
        .with_context(|| format!("reading node {node}"))?;
    Ok(found.metadata.labels.unwrap_or_default().remove(label))
}

/// Removes the taints with this key. Fails if another controller changes the node meanwhile.
pub(super) async fn lift_taint(node: &str, key: &str) -> Result<()> {
    let nodes = Api::<Node>::all(client()?);
    let context = || format!("lifting the taint {key} of node {node}");
    // From the API server's cache, because every node keeps asking.
    let found = nodes.get_with(node, &GetParams::any()).await.with_context(context)?;
    let mut taints = found.spec.and_then(|spec| spec.taints).unwrap_or_default();
    if taints.iter().any(|taint| taint.key == key) {
        taints.retain(|taint| taint.key != key);
        let patch =
            json!({"metadata": {"resourceVersion": found.metadata.resource_version}, "spec": {"taints": taints}});
        nodes
            .patch(node, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .with_context(context)?;
        say!("lifted the taint {key}");
    }
    Ok(())
}

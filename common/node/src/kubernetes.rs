//! Optional use of the Kubernetes API: pull Secrets in, Events out. Nothing waits for it.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config};
use nydus_host::text;

const API_TIMEOUT: Duration = Duration::from_secs(10);
/// Characters of a message; the API accepts 1 KiB.
const MAX_MESSAGE: usize = 900;

/// Reads the kubeconfig anew, so that a replaced token applies. Opens no connection.
pub async fn client(kubeconfig: &Path) -> anyhow::Result<Client> {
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

/// A pod, as kubelet has named it to the runtime.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

impl Pod {
    /// Reads the labels of a container or a sandbox.
    pub fn of(labels: &HashMap<String, String>) -> Option<Self> {
        let label = |name: &str| labels.get(&format!("io.kubernetes.pod.{name}")).cloned();
        Some(Self {
            namespace: label("namespace")?,
            name: label("name")?,
            uid: label("uid")?,
        })
    }
}

/// The type of an Event.
#[derive(Debug, Clone, Copy)]
pub enum Severity {
    Normal,
    Warning,
}

/// Creates an Event on a pod of the Node, or without one on the Node.
pub async fn create_event(
    kubeconfig: &Path,
    node: &str,
    pod: Option<&Pod>,
    severity: Severity,
    reason: &str,
    message: &str,
) -> anyhow::Result<()> {
    let now = Some(Time(Timestamp::now()));
    let named = |text: &str| Some(text.to_owned());
    let (kind, name, uid) = match pod {
        Some(pod) => ("Pod", &*pod.name, &*pod.uid),
        // kubelet too uses the name as UID, and `kubectl describe node` looks for it.
        None => ("Node", node, node),
    };
    let namespace = pod.map(|pod| &*pod.namespace);
    let event = Event {
        metadata: ObjectMeta {
            generate_name: Some(format!("{name}-")),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            kind: named(kind),
            namespace: namespace.and_then(named),
            name: named(name),
            uid: named(uid),
            ..ObjectReference::default()
        },
        type_: Some(format!("{severity:?}")),
        reason: named(reason),
        message: Some(text::printable(message).chars().take(MAX_MESSAGE).collect()),
        source: Some(EventSource {
            component: named("nydus-snapshotter"),
            host: named(node),
        }),
        count: Some(1),
        first_timestamp: now.clone(),
        last_timestamp: now,
        ..Event::default()
    };
    let create = async {
        let events = Api::namespaced(client(kubeconfig).await?, namespace.unwrap_or("default"));
        events.create(&PostParams::default(), &event).await?;
        Ok(())
    };
    tokio::time::timeout(API_TIMEOUT, create).await?
}

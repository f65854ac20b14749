//! A container, through containerd's API.
//!
//! The messages name only the fields that are used, with the numbers of the published API, which are the same from 1.6 to 2.x.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use nydus_registry::registry::Reference;
use prost::Message;
use tokio::net::UnixStream;
use tonic::codec::ProstCodec;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

use super::changes::Upper;

/// Freezing a container waits for its system calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// containerd's limit for a message, in bytes.
const MAX_MESSAGE: usize = 16 << 20;

/// The request of every call: one or two names. For a list of containers, the first is a filter.
#[derive(Clone, PartialEq, Message)]
struct Names {
    #[prost(string, tag = "1")]
    first: String,
    #[prost(string, tag = "2")]
    second: String,
}

/// The response of every call: any number of encoded messages.
#[derive(Clone, PartialEq, Message)]
struct Items {
    #[prost(bytes, repeated, tag = "1")]
    items: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct ContainerRecord {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "3")]
    image: String,
    #[prost(string, tag = "6")]
    snapshotter: String,
    #[prost(string, tag = "7")]
    snapshot_key: String,
}

#[derive(Clone, PartialEq, Message)]
struct ImageRecord {
    #[prost(message, optional, tag = "3")]
    target: Option<Descriptor>,
}

#[derive(Clone, PartialEq, Message)]
struct Descriptor {
    #[prost(string, tag = "2")]
    digest: String,
}

#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(string, tag = "2")]
    parent: String,
    #[prost(map = "string, string", tag = "6")]
    labels: HashMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct Mount {
    #[prost(string, repeated, tag = "4")]
    options: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Process {
    #[prost(uint32, tag = "3")]
    pid: u32,
    #[prost(int32, tag = "4")]
    status: i32,
}

/// The state of a task whose process exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskState {
    Running,
    Paused,
}

/// A container whose root is an overlay.
#[derive(Debug)]
pub struct Container {
    client: Client,
    id: String,
    image: Reference,
    /// The digest that the image's name has on this node.
    pub(super) digest: Option<String>,
    /// The chain ID of the image.
    pub(super) parent: String,
    pub(super) upper: Upper,
}

impl Container {
    /// Finds a container by its ID, or by a unique start of it.
    ///
    /// # Errors
    ///
    /// If containerd does not answer, no single container matches, or it cannot be committed.
    pub async fn find(socket: &Path, namespace: &str, id: &str) -> anyhow::Result<Self> {
        let is_valid = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        ensure!(is_valid, "`{id}` is not the ID of a container; check --container");
        let client = Client::connect(socket, namespace).await?;
        let mut found: Vec<ContainerRecord> =
            client.call("containers.v1.Containers/List", &format!("id~=\"^{id}\""), "").await?;
        let is_exact = found.iter().any(|record| record.id == id);
        found.retain(|record| if is_exact { record.id == id } else { record.id.starts_with(id) });
        let ContainerRecord { id, image, snapshotter, snapshot_key: key } = match <[_; 1]>::try_from(found) {
            Ok([record]) => record,
            Err(none) if none.is_empty() => {
                bail!("containerd's namespace `{namespace}` has no container {id}; Kubernetes uses --namespace k8s.io")
            }
            Err(several) => bail!("the IDs of {} containers begin with {id}; give more of it", several.len()),
        };
        ensure!(
            !key.is_empty(),
            "container {id} has no snapshot in containerd; commit it with the program that created it"
        );
        let snapshots: Vec<Snapshot> = client.call("snapshots.v1.Snapshots/Stat", &snapshotter, &key).await?;
        let Snapshot { parent, labels } = snapshots.into_iter().next().context("containerd sent no snapshot")?;
        if labels.contains_key("containerd.io/snapshot/uidmapping") {
            bail!("container {id} has a user namespace, whose owners are not those of an image; run it without one");
        }
        let mounts: Vec<Mount> = client.call("snapshots.v1.Snapshots/Mounts", &snapshotter, &key).await?;
        let mut options = mounts.iter().flat_map(|mount| &mount.options);
        let dir = options.clone().find_map(|option| option.strip_prefix("upperdir=")).map(PathBuf::from);
        let dir = dir.with_context(|| {
            format!("the snapshotter {snapshotter} gives container {id} no writable overlay; run it with the snapshotter nydus")
        })?;
        let upper = Upper { dir, userxattr: options.any(|option| option == "userxattr") };
        let records: Vec<ImageRecord> =
            client.call("images.v1.Images/Get", &image, "").await.or_else(none_if_absent)?;
        let digest = records.into_iter().find_map(|record| Some(record.target?.digest));
        let name = image.parse().ok().filter(|_| !image.starts_with("sha256:"));
        let image = name.with_context(|| format!("the image `{image}` of container {id} has no name in a registry"))?;
        Ok(Self { client, id, image, digest, parent, upper })
    }

    /// Returns the name of its image.
    pub fn image(&self) -> &Reference {
        &self.image
    }

    /// Returns the process ID and state of its task; `None` if it has not started or has ended.
    pub(super) async fn task(&self) -> anyhow::Result<Option<(u32, TaskState)>> {
        let found: Vec<Process> = self.client.call("tasks.v1.Tasks/Get", &self.id, "").await.or_else(none_if_absent)?;
        Ok(found.first().and_then(|process| match process.status {
            2 => Some((process.pid, TaskState::Running)),
            4 | 5 => Some((process.pid, TaskState::Paused)),
            _ => None,
        }))
    }

    pub(super) async fn pause(&self) -> anyhow::Result<()> {
        self.client.call::<()>("tasks.v1.Tasks/Pause", &self.id, "").await.map(drop).context("pausing the container")
    }

    pub(super) async fn resume(&self) -> anyhow::Result<()> {
        let resumed = self.client.call::<()>("tasks.v1.Tasks/Resume", &self.id, "").await;
        resumed
            .map(drop)
            .with_context(|| format!("the container may still be paused; run `ctr tasks resume {}`", self.id))
    }
}

/// An error that containerd returned.
#[derive(Debug, thiserror::Error)]
#[error("containerd's {method} failed: {message}")]
struct CallError {
    method: &'static str,
    code: Code,
    message: String,
}

fn none_if_absent<T>(error: CallError) -> Result<Vec<T>, CallError> {
    if error.code == Code::NotFound { Ok(Vec::new()) } else { Err(error) }
}

#[derive(Debug)]
struct Client {
    channel: Channel,
    namespace: AsciiMetadataValue,
}

impl Client {
    async fn connect(socket: &Path, namespace: &str) -> anyhow::Result<Self> {
        let namespace =
            namespace.parse().map_err(|_| anyhow!("`{namespace}` is not a namespace; check --namespace"))?;
        UnixStream::connect(socket).await.with_context(|| {
            format!("connecting to containerd at {}, which needs root; check --containerd-address", socket.display())
        })?;
        let socket = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| UnixStream::connect(socket.clone()));
        let channel = Endpoint::from_static("http://containerd").connect_with_connector_lazy(connector);
        Ok(Self { channel, namespace })
    }

    async fn call<A: Message + Default>(
        &self,
        method: &'static str,
        first: &str,
        second: &str,
    ) -> Result<Vec<A>, CallError> {
        let mut request = tonic::Request::new(Names { first: first.to_owned(), second: second.to_owned() });
        request.metadata_mut().insert("containerd-namespace", self.namespace.clone());
        let call = async {
            let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE);
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let path = format!("/containerd.services.{method}").parse().expect("a method is a path");
            let Items { items } = client.unary(request, path, ProstCodec::default()).await?.into_inner();
            let items: Result<_, _> = items.iter().map(|item| A::decode(&item[..])).collect();
            items.map_err(|error| Status::internal(error.to_string()))
        };
        let answer = match tokio::time::timeout(CALL_TIMEOUT, call).await {
            Ok(answer) => answer,
            Err(_) => Err(Status::deadline_exceeded(format!("no answer in {} s", CALL_TIMEOUT.as_secs()))),
        };
        answer.map_err(|status| CallError { method, code: status.code(), message: status.message().to_owned() })
    }
}

//! A container, through containerd's API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nydus_containerd::messages::{
    self, Containers, Filters, Images, Mounts, Processes, Snapshot, SnapshotKey, Snapshots, named,
};
use nydus_containerd::{Code, Connection, Message, service};
use nydus_registry::registry::Reference;
use tokio::net::UnixStream;

use super::changes::Upper;

/// Freezing a container waits for its system calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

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
        let is_valid = !id.is_empty()
            && id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        ensure!(is_valid, "`{id}` is not the ID of a container; check --container");

        let client = Client::connect(socket, namespace).await?;
        let messages::Container {
            id,
            image,
            snapshotter,
            snapshot: key,
            ..
        } = Self::only_match(&client, namespace, id).await?;
        ensure!(
            !key.is_empty(),
            "container {id} has no snapshot in containerd; commit it with the program that created it"
        );

        let key = SnapshotKey {
            snapshotter: snapshotter.clone(),
            key,
        };
        let Snapshots { all: snapshots } = client.call("snapshots.v1.Snapshots/Stat", key.clone()).await?;
        let Snapshot { parent, labels } = snapshots.into_iter().next().context("containerd sent no snapshot")?;
        if labels.contains_key("containerd.io/snapshot/uidmapping") {
            bail!("container {id} has a user namespace, whose owners are not those of an image; run it without one");
        }

        // The container's changes are in the upper directory of its overlay.
        let Mounts { all: mounts } = client.call("snapshots.v1.Snapshots/Mounts", key).await?;
        let mut options = mounts.iter().flat_map(|mount| &mount.options);
        let dir = options
            .clone()
            .find_map(|option| option.strip_prefix("upperdir="))
            .map(PathBuf::from);
        let dir = dir.with_context(|| {
            format!(
                "the snapshotter {snapshotter} gives container {id} no writable overlay; run it with \
                 the snapshotter nydus"
            )
        })?;
        let upper = Upper {
            dir,
            userxattr: options.any(|option| option == "userxattr"),
        };

        let Images { all: records } = client
            .call("images.v1.Images/Get", named(&image))
            .await
            .or_else(none_if_absent)?;
        let digest = records.into_iter().find_map(|record| Some(record.target?.digest));
        let name = image.parse().ok().filter(|_| !image.starts_with("sha256:"));
        let image = name.with_context(|| format!("the image `{image}` of container {id} has no name in a registry"))?;
        Ok(Self {
            client,
            id,
            image,
            digest,
            parent,
            upper,
        })
    }

    /// Returns the record of the container `id`, or else of the only one whose ID begins with it.
    async fn only_match(client: &Client, namespace: &str, id: &str) -> anyhow::Result<messages::Container> {
        let filters = vec![format!("id~=\"^{id}\"")];
        let Containers { all: mut found } = client
            .call("containers.v1.Containers/List", Filters { filters })
            .await?;
        let is_exact = found.iter().any(|record| record.id == id);
        found.retain(|record| {
            if is_exact {
                record.id == id
            } else {
                record.id.starts_with(id)
            }
        });
        match <[_; 1]>::try_from(found) {
            Ok([record]) => Ok(record),
            Err(none) if none.is_empty() => {
                bail!("containerd's namespace `{namespace}` has no container {id}; Kubernetes uses --namespace k8s.io")
            }
            Err(several) => bail!(
                "the IDs of {} containers begin with {id}; give more of it",
                several.len()
            ),
        }
    }

    /// Returns the name of its image.
    pub fn image(&self) -> &Reference {
        &self.image
    }

    /// Returns the process ID and state of its task; `None` if it has not started or has ended.
    pub(super) async fn task(&self) -> anyhow::Result<Option<(u32, TaskState)>> {
        let Processes { all: found } = self
            .client
            .call("tasks.v1.Tasks/Get", named(&self.id))
            .await
            .or_else(none_if_absent)?;
        Ok(found.first().and_then(|process| match process.status {
            2 => Some((process.pid, TaskState::Running)),
            4 | 5 => Some((process.pid, TaskState::Paused)),
            _ => None,
        }))
    }

    pub(super) async fn pause(&self) -> anyhow::Result<()> {
        self.client
            .call::<()>("tasks.v1.Tasks/Pause", named(&self.id))
            .await
            .context("pausing the container")
    }

    pub(super) async fn resume(&self) -> anyhow::Result<()> {
        let resumed = self.client.call::<()>("tasks.v1.Tasks/Resume", named(&self.id)).await;
        resumed.with_context(|| format!("the container may still be paused; run `ctr tasks resume {}`", self.id))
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

fn none_if_absent<T: Default>(error: CallError) -> Result<T, CallError> {
    if error.code == Code::NotFound {
        Ok(T::default())
    } else {
        Err(error)
    }
}

#[derive(Debug)]
struct Client {
    connection: Connection,
    namespace: String,
}

impl Client {
    async fn connect(socket: &Path, namespace: &str) -> anyhow::Result<Self> {
        ensure!(
            !namespace.contains(char::is_control),
            "`{namespace}` is not a namespace; check --namespace"
        );
        UnixStream::connect(socket).await.with_context(|| {
            format!(
                "connecting to containerd at {}, which needs root; check --containerd-address",
                socket.display()
            )
        })?;
        Ok(Self {
            connection: Connection::to(socket, CALL_TIMEOUT),
            namespace: namespace.to_owned(),
        })
    }

    async fn call<A: Message + Default + 'static>(
        &self,
        method: &'static str,
        request: impl Message + 'static,
    ) -> Result<A, CallError> {
        let answer = self
            .connection
            .call(&service(method), Some(&self.namespace), request)
            .await;
        answer.map_err(|status| CallError {
            method,
            code: status.code(),
            message: status.message().to_owned(),
        })
    }
}

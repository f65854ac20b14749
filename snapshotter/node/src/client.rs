//! The calls of containerd's API and of CRI that managing a node needs.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use containerd_snapshots::api::snapshots::v1 as snapshots;
use containerd_snapshots::api::types::Mount;
pub(crate) use nydus_containerd::messages::Labels;
use nydus_containerd::messages::{
    Blob, Blobs, Container, Containers, CriContainers, Delete, DeleteResource, FileSystems, Image, Images, Lease, Mask,
    Names, Plugin, Plugins, Resources, Sandboxes, UpdateBlob, UpdateContainer, UpdateSnapshot, named,
};
use nydus_containerd::{Code, Connection, Message, Status, service};

/// The namespace of Kubernetes' images and containers.
pub(crate) const CRI_NAMESPACE: &str = "k8s.io";
/// A collection of garbage can hold containerd's database for long.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const LEASE: &str = "shoal-node";
/// The label of a lease that ends by itself.
pub(crate) const EXPIRY: &str = "containerd.io/gc.expire";

/// A failed call.
#[derive(Debug, thiserror::Error)]
#[error("{call} on {}: {message}", socket.display())]
struct CallError {
    call: String,
    socket: PathBuf,
    code: Code,
    message: String,
}

/// Returns the status of the call that caused `error`.
pub(crate) fn code(error: &anyhow::Error) -> Option<Code> {
    error.downcast_ref::<CallError>().map(|error| error.code)
}

/// Whether the server, or the snapshotter behind it, is away. containerd drops the code of a failed listing.
pub(crate) fn is_unavailable(error: &anyhow::Error) -> bool {
    let failed = error.downcast_ref::<CallError>();
    failed.is_some_and(|failed| {
        failed.code == Code::Unavailable || failed.call == "Snapshots/List" && failed.code == Code::Unknown
    })
}

/// Turns "not found" into `None`.
pub(crate) fn found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if code(&error) == Some(Code::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

/// A client of containerd or of the snapshotter.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    connection: Connection,
    pub(crate) socket: PathBuf,
    pub(crate) namespace: String,
}

impl Client {
    /// Connects at the first call, in CRI's namespace.
    pub(crate) fn at(socket: &Path) -> Self {
        Self {
            connection: Connection::to(socket, CALL_TIMEOUT),
            socket: socket.to_owned(),
            namespace: CRI_NAMESPACE.to_owned(),
        }
    }

    /// For calls that ask whether the server is alive.
    pub(crate) fn impatient(mut self) -> Self {
        self.connection.timeout = PROBE_TIMEOUT;
        self
    }

    /// Returns a client for each namespace.
    pub(crate) async fn namespaces(&self) -> Result<Vec<Self>> {
        let names: Names = self.own("namespaces.v1.Namespaces/List", ()).await?;
        Ok(names
            .all
            .into_iter()
            .map(|named| Self {
                namespace: named.name,
                ..self.clone()
            })
            .collect())
    }

    pub(crate) async fn plugins(&self) -> Result<Vec<Plugin>> {
        let plugins: Plugins = self.own("introspection.v1.Introspection/Plugins", ()).await?;
        Ok(plugins.all)
    }

    pub(crate) async fn has_snapshotter(&self, name: &str) -> Result<bool> {
        let is_it = |plugin: &Plugin| plugin.kind == "io.containerd.snapshotter.v1" && plugin.id == name;
        let plugins = self.plugins().await?;
        Ok(plugins.iter().any(|plugin| is_it(plugin) && plugin.error.is_none()))
    }

    pub(crate) async fn has_differ(&self) -> Result<bool> {
        Ok(self
            .plugins()
            .await?
            .iter()
            .any(|plugin| plugin.id == nydus_control::unpacking::DIFFER))
    }

    pub(crate) async fn images(&self) -> Result<Vec<Image>> {
        Ok(self.own::<Images>("images.v1.Images/List", ()).await?.all)
    }

    pub(crate) async fn remove_image(&self, name: &str) -> Result<()> {
        let request = Delete {
            name: name.to_owned(),
            sync: false,
        };
        self.unless_gone("images.v1.Images/Delete", request).await
    }

    /// Returns the labels of all blobs in the content store, by digest.
    pub(crate) async fn blobs(&self) -> Result<HashMap<String, Labels>> {
        let blobs: Blobs = self.own("content.v1.Content/List", ()).await?;
        Ok(blobs.all.into_iter().map(|blob| (blob.digest, blob.labels)).collect())
    }

    pub(crate) async fn read(&self, digest: &str) -> Result<Option<Vec<u8>>> {
        let read = self.connection.read(&self.namespace, digest, 0).await;
        found(read.map_err(|status| self.failed("Content/Read", &status)))
    }

    /// Sets a label of a blob, if that still exists. An empty value removes the label.
    pub(crate) async fn label(&self, digest: &str, key: &str, value: &str) -> Result<()> {
        let blob = Blob {
            digest: digest.to_owned(),
            labels: [(key.to_owned(), value.to_owned())].into(),
            ..Blob::default()
        };
        let request = UpdateBlob {
            blob: Some(blob),
            mask: mask(format!("labels.{key}")),
        };
        self.unless_gone("content.v1.Content/Update", request).await
    }

    pub(crate) async fn containers(&self) -> Result<Vec<Container>> {
        let containers: Containers = self.own("containers.v1.Containers/ListStream", ()).await?;
        Ok(containers.all)
    }

    /// Makes a container forget its snapshot, so that it can be deleted without the snapshotter.
    pub(crate) async fn detach(&self, id: &str) -> Result<()> {
        let container = Some(Container {
            id: id.to_owned(),
            ..Container::default()
        });
        let request = UpdateContainer {
            container,
            mask: mask("snapshotkey".to_owned()),
        };
        self.unless_gone("containers.v1.Containers/Update", request).await
    }

    /// Returns the parent of each snapshot, by name.
    pub(crate) async fn snapshots(&self, snapshotter: &str) -> Result<HashMap<String, String>> {
        let list: snapshots::ListSnapshotsResponse =
            self.own("snapshots.v1.Snapshots/List", named(snapshotter)).await?;
        Ok(list.info.into_iter().map(|info| (info.name, info.parent)).collect())
    }

    pub(crate) async fn snapshot(&self, snapshotter: &str, key: &str) -> Result<Option<snapshots::Info>> {
        let request = snapshots::StatSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
        };
        let response = self
            .own::<snapshots::StatSnapshotResponse>("snapshots.v1.Snapshots/Stat", request)
            .await;
        Ok(found(response)?.and_then(|response| response.info))
    }

    /// Removes the mark by which clients such as `ctr` exempt a snapshot from the collection of garbage.
    pub(crate) async fn unroot(&self, snapshotter: &str) -> Result<()> {
        const ROOT: &str = "containerd.io/gc.root";
        let list: snapshots::ListSnapshotsResponse =
            self.own("snapshots.v1.Snapshots/List", named(snapshotter)).await?;
        for info in list.info.iter().filter(|info| info.labels.contains_key(ROOT)) {
            let request = UpdateSnapshot {
                snapshotter: snapshotter.to_owned(),
                snapshot: Some(named(&info.name)),
                mask: mask(format!("labels.{ROOT}")),
            };
            self.unless_gone("snapshots.v1.Snapshots/Update", request).await?;
        }
        Ok(())
    }

    /// Succeeds if a snapshotter serves this socket.
    pub(crate) async fn ping_snapshotter(&self) -> Result<()> {
        self.snapshot("", LEASE).await.map(drop)
    }

    /// Calls `Prepare` or `View`, which have the same messages.
    pub(crate) async fn create(&self, method: &str, snapshotter: &str, key: &str, parent: &str) -> Result<Vec<Mount>> {
        let request = snapshots::PrepareSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
            parent: parent.to_owned(),
            labels: Labels::new(),
        };
        let method = format!("snapshots.v1.Snapshots/{method}");
        let response: snapshots::PrepareSnapshotResponse = self.own(&method, request).await?;
        Ok(response.mounts)
    }

    pub(crate) async fn commit(&self, snapshotter: &str, name: &str, key: &str, labels: Labels) -> Result<()> {
        let request = snapshots::CommitSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            name: name.to_owned(),
            key: key.to_owned(),
            labels,
        };
        self.own("snapshots.v1.Snapshots/Commit", request).await
    }

    pub(crate) async fn remove_snapshot(&self, snapshotter: &str, key: &str) -> Result<()> {
        let request = snapshots::RemoveSnapshotRequest {
            snapshotter: snapshotter.to_owned(),
            key: key.to_owned(),
        };
        self.unless_gone("snapshots.v1.Snapshots/Remove", request).await
    }

    /// Returns a client whose snapshots are not garbage until [`Client::release`], or for a day after a kill.
    pub(crate) async fn lease(&self) -> Result<Self> {
        self.release().await?;
        let expiry = humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_secs(86_400));
        let labels = [(EXPIRY.to_owned(), expiry.to_string())].into();
        let id = LEASE.to_owned();
        self.own::<()>("leases.v1.Leases/Create", Lease { id, labels }).await?;
        let mut leased = self.clone();
        leased.connection.lease = Some(LEASE);
        Ok(leased)
    }

    /// Deletes the lease, if there is one, and waits for a collection of garbage.
    pub(crate) async fn release(&self) -> Result<()> {
        let request = Delete {
            name: LEASE.to_owned(),
            sync: true,
        };
        self.unless_gone("leases.v1.Leases/Delete", request).await
    }

    /// Takes a snapshotter's snapshots, except those to `keep`, out of all leases.
    pub(crate) async fn unlease(&self, snapshotter: &str, keep: impl Fn(&str) -> bool) -> Result<()> {
        let kind = format!("snapshots/{snapshotter}");
        for lease in self.own::<Names>("leases.v1.Leases/List", ()).await?.all {
            let held: Option<Resources> = found(self.own("leases.v1.Leases/ListResources", lease.clone()).await)?;
            for resource in held.into_iter().flat_map(|held| held.all) {
                if resource.kind == kind && !keep(&resource.id) {
                    let request = DeleteResource {
                        lease: lease.name.clone(),
                        resource: Some(resource),
                    };
                    self.unless_gone("leases.v1.Leases/DeleteResource", request).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the directory of CRI's snapshotter. Fails until CRI is ready.
    pub(crate) async fn image_directory(&self) -> Result<PathBuf> {
        let found: FileSystems = self.call("/runtime.v1.ImageService/ImageFsInfo", ()).await?;
        let first = found.all.into_iter().find_map(|system| system.mountpoint);
        Ok(first.context("CRI reports no image file system")?.name.into())
    }

    /// Returns the containers and sandboxes that CRI knows, and that have not ended.
    pub(crate) async fn living_in_cri(&self) -> Result<HashSet<String>> {
        const CONTAINER_EXITED: i32 = 2;
        const SANDBOX_NOT_READY: i32 = 1;
        let containers: CriContainers = self.call("/runtime.v1.RuntimeService/ListContainers", ()).await?;
        let sandboxes: Sandboxes = self.call("/runtime.v1.RuntimeService/ListPodSandbox", ()).await?;
        let containers = containers.all.into_iter().filter(|one| one.state != CONTAINER_EXITED);
        let sandboxes = sandboxes.all.into_iter().filter(|one| one.state != SANDBOX_NOT_READY);
        let ids = containers.map(|one| one.id).chain(sandboxes.map(|one| one.id));
        Ok(ids.collect())
    }

    /// Changes or removes an object, which need not exist.
    async fn unless_gone(&self, method: &str, request: impl Message + 'static) -> Result<()> {
        found(self.own::<()>(method, request).await).map(drop)
    }

    async fn own<A: Message + Default + 'static>(&self, method: &str, request: impl Message + 'static) -> Result<A> {
        self.call(&service(method), request).await
    }

    pub(crate) async fn call<A: Message + Default + 'static>(
        &self,
        path: &str,
        request: impl Message + 'static,
    ) -> Result<A> {
        self.connection
            .call(path, Some(&self.namespace), request)
            .await
            .map_err(|status| self.failed(path, &status))
    }

    fn failed(&self, path: &str, status: &Status) -> anyhow::Error {
        let call = path.rsplit('.').next().unwrap_or(path).to_owned();
        CallError {
            call,
            socket: self.socket.clone(),
            code: status.code(),
            message: status.message().to_owned(),
        }
        .into()
    }
}

fn mask(path: String) -> Option<Mask> {
    Some(Mask { paths: vec![path] })
}

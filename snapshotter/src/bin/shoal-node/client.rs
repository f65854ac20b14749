//! The calls of containerd's API and of CRI that managing a node needs.
//!
//! The messages name only the fields that are used, with the numbers of the published API, which are the same from 1.6 to 2.x.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use containerd_snapshots::api::snapshots::v1 as snapshots;
use containerd_snapshots::api::types::Mount;
use prost::Message;
use tonic::codec::ProstCodec;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status};

pub(crate) type Labels = HashMap<String, String>;

/// The namespace of Kubernetes' images and containers.
pub(crate) const CRI_NAMESPACE: &str = "k8s.io";
/// A collection of garbage can hold containerd's database for long.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// containerd's limit for a message, in bytes.
const MAX_MESSAGE: usize = 16 << 20;
const LEASE: &str = "shoal-node";

macro_rules! messages {
    ($($name:ident { $($(#[$kind:meta])* $field:ident: $type:ty),* $(,)? })*) => {$(
        #[derive(Clone, PartialEq, Message)]
        pub(crate) struct $name { $($(#[$kind])* pub(crate) $field: $type),* }
    )*};
}

messages! {
    Named { #[prost(string, tag = "1")] name: String }
    Names { #[prost(message, repeated, tag = "1")] all: Vec<Named> }
    Mask { #[prost(string, repeated, tag = "1")] paths: Vec<String> }
    Delete { #[prost(string, tag = "1")] name: String, #[prost(bool, tag = "2")] sync: bool }

    Plugins { #[prost(message, repeated, tag = "1")] all: Vec<Plugin> }
    Plugin {
        #[prost(string, tag = "1")] kind: String,
        #[prost(string, tag = "2")] id: String,
        #[prost(message, optional, tag = "7")] error: Option<Failure>,
    }
    Failure { #[prost(string, tag = "2")] message: String }

    Images { #[prost(message, repeated, tag = "1")] all: Vec<Image> }
    Image { #[prost(string, tag = "1")] name: String, #[prost(message, optional, tag = "3")] target: Option<Target> }
    Target { #[prost(string, tag = "2")] digest: String }

    Blobs { #[prost(message, repeated, tag = "1")] all: Vec<Blob> }
    Blob { #[prost(string, tag = "1")] digest: String, #[prost(map = "string, string", tag = "5")] labels: Labels }
    UpdateBlob {
        #[prost(message, optional, tag = "1")] blob: Option<Blob>,
        #[prost(message, optional, tag = "2")] mask: Option<Mask>,
    }
    Data { #[prost(bytes, tag = "2")] data: Vec<u8> }

    UpdateSnapshot {
        #[prost(string, tag = "1")] snapshotter: String,
        #[prost(message, optional, tag = "2")] snapshot: Option<Named>,
        #[prost(message, optional, tag = "3")] mask: Option<Mask>,
    }

    Containers { #[prost(message, repeated, tag = "1")] all: Vec<Container> }
    Container {
        #[prost(string, tag = "1")] id: String,
        #[prost(map = "string, string", tag = "2")] labels: Labels,
        #[prost(string, tag = "6")] snapshotter: String,
        #[prost(string, tag = "7")] snapshot: String,
    }
    UpdateContainer {
        #[prost(message, optional, tag = "1")] container: Option<Container>,
        #[prost(message, optional, tag = "2")] mask: Option<Mask>,
    }

    Lease { #[prost(string, tag = "1")] id: String, #[prost(map = "string, string", tag = "3")] labels: Labels }
    Resources { #[prost(message, repeated, tag = "1")] all: Vec<Resource> }
    Resource { #[prost(string, tag = "1")] id: String, #[prost(string, tag = "2")] kind: String }
    DeleteResource {
        #[prost(string, tag = "1")] lease: String,
        #[prost(message, optional, tag = "2")] resource: Option<Resource>,
    }

    FileSystems { #[prost(message, repeated, tag = "1")] all: Vec<FileSystem> }
    FileSystem { #[prost(message, optional, tag = "2")] mountpoint: Option<Named> }
    CriContainers { #[prost(message, repeated, tag = "1")] all: Vec<CriContainer> }
    CriContainer { #[prost(string, tag = "1")] id: String, #[prost(int32, tag = "6")] state: i32 }
    Sandboxes { #[prost(message, repeated, tag = "1")] all: Vec<Sandbox> }
    Sandbox { #[prost(string, tag = "1")] id: String, #[prost(int32, tag = "3")] state: i32 }
}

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
    channel: Channel,
    socket: PathBuf,
    timeout: Duration,
    pub(crate) namespace: String,
    is_leased: bool,
}

impl Client {
    /// Connects at the first call, in CRI's namespace.
    pub(crate) fn at(socket: &Path) -> Self {
        let path = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| tokio::net::UnixStream::connect(path.clone()));
        let channel = Endpoint::from_static("http://containerd").connect_with_connector_lazy(connector);
        let namespace = CRI_NAMESPACE.to_owned();
        Self { channel, socket: socket.to_owned(), timeout: CALL_TIMEOUT, namespace, is_leased: false }
    }

    /// For calls that ask whether the server is alive.
    pub(crate) fn impatient(self) -> Self {
        Self { timeout: Duration::from_secs(10), ..self }
    }

    /// Returns a client for each namespace.
    pub(crate) async fn namespaces(&self) -> Result<Vec<Self>> {
        let names: Names = self.own("namespaces.v1.Namespaces/List", ()).await?;
        Ok(names.all.into_iter().map(|named| Self { namespace: named.name, ..self.clone() }).collect())
    }

    pub(crate) async fn plugins(&self) -> Result<Vec<Plugin>> {
        Ok(self.own::<Plugins>("introspection.v1.Introspection/Plugins", ()).await?.all)
    }

    pub(crate) async fn has_snapshotter(&self, name: &str) -> Result<bool> {
        let is_it = |plugin: &Plugin| plugin.kind == "io.containerd.snapshotter.v1" && plugin.id == name;
        Ok(self.plugins().await?.iter().any(|plugin| is_it(plugin) && plugin.error.is_none()))
    }

    pub(crate) async fn images(&self) -> Result<Vec<Image>> {
        Ok(self.own::<Images>("images.v1.Images/List", ()).await?.all)
    }

    pub(crate) async fn remove_image(&self, name: &str) -> Result<()> {
        let request = Delete { name: name.to_owned(), sync: false };
        found(self.own::<()>("images.v1.Images/Delete", request).await).map(drop)
    }

    /// Returns the labels of all blobs in the content store, by digest.
    pub(crate) async fn blobs(&self) -> Result<HashMap<String, Labels>> {
        let blobs: Blobs = self.own("content.v1.Content/List", ()).await?;
        Ok(blobs.all.into_iter().map(|blob| (blob.digest, blob.labels)).collect())
    }

    pub(crate) async fn read(&self, digest: &str) -> Result<Option<Vec<u8>>> {
        let parts = self.stream("/containerd.services.content.v1.Content/Read", named(digest)).await;
        Ok(found(parts)?.map(|parts: Vec<Data>| parts.into_iter().flat_map(|part| part.data).collect()))
    }

    /// Sets a label of a blob, if that still exists. An empty value removes the label.
    pub(crate) async fn label(&self, digest: &str, key: &str, value: &str) -> Result<()> {
        let blob = Blob { digest: digest.to_owned(), labels: [(key.to_owned(), value.to_owned())].into() };
        let request = UpdateBlob { blob: Some(blob), mask: Some(Mask { paths: vec![format!("labels.{key}")] }) };
        found(self.own::<()>("content.v1.Content/Update", request).await).map(drop)
    }

    pub(crate) async fn containers(&self) -> Result<Vec<Container>> {
        Ok(self.own::<Containers>("containers.v1.Containers/ListStream", ()).await?.all)
    }

    /// Makes a container forget its snapshot, so that it can be deleted without the snapshotter.
    pub(crate) async fn detach(&self, id: &str) -> Result<()> {
        let container = Some(Container { id: id.to_owned(), ..Container::default() });
        let request = UpdateContainer { container, mask: Some(Mask { paths: vec!["snapshotkey".to_owned()] }) };
        found(self.own::<()>("containers.v1.Containers/Update", request).await).map(drop)
    }

    /// Returns the parent of each snapshot, by name.
    pub(crate) async fn snapshots(&self, snapshotter: &str) -> Result<HashMap<String, String>> {
        let list: snapshots::ListSnapshotsResponse =
            self.own("snapshots.v1.Snapshots/List", named(snapshotter)).await?;
        Ok(list.info.into_iter().map(|info| (info.name, info.parent)).collect())
    }

    /// Removes the mark by which clients such as `ctr` exempt a snapshot from the collection of garbage.
    pub(crate) async fn unroot(&self, snapshotter: &str) -> Result<()> {
        const ROOT: &str = "containerd.io/gc.root";
        let list: snapshots::ListSnapshotsResponse =
            self.own("snapshots.v1.Snapshots/List", named(snapshotter)).await?;
        for info in list.info.iter().filter(|info| info.labels.contains_key(ROOT)) {
            let mask = Some(Mask { paths: vec![format!("labels.{ROOT}")] });
            let request =
                UpdateSnapshot { snapshotter: snapshotter.to_owned(), snapshot: Some(named(&info.name)), mask };
            found(self.own::<()>("snapshots.v1.Snapshots/Update", request).await)?;
        }
        Ok(())
    }

    /// Succeeds if a snapshotter serves this socket.
    pub(crate) async fn ping_snapshotter(&self) -> Result<()> {
        let request = snapshots::StatSnapshotRequest { snapshotter: String::new(), key: LEASE.to_owned() };
        found(self.own::<()>("snapshots.v1.Snapshots/Stat", request).await).map(drop)
    }

    /// Calls `Prepare` or `View`, which have the same messages.
    pub(crate) async fn create(&self, method: &str, snapshotter: &str, key: &str, parent: &str) -> Result<Vec<Mount>> {
        let (snapshotter, key, parent) = (snapshotter.to_owned(), key.to_owned(), parent.to_owned());
        let request = snapshots::PrepareSnapshotRequest { snapshotter, key, parent, labels: Labels::new() };
        let method = format!("snapshots.v1.Snapshots/{method}");
        Ok(self.own::<snapshots::PrepareSnapshotResponse>(&method, request).await?.mounts)
    }

    pub(crate) async fn commit(&self, snapshotter: &str, name: &str, key: &str, labels: Labels) -> Result<()> {
        let (snapshotter, name, key) = (snapshotter.to_owned(), name.to_owned(), key.to_owned());
        self.own("snapshots.v1.Snapshots/Commit", snapshots::CommitSnapshotRequest { snapshotter, name, key, labels })
            .await
    }

    pub(crate) async fn remove_snapshot(&self, snapshotter: &str, key: &str) -> Result<()> {
        let request = snapshots::RemoveSnapshotRequest { snapshotter: snapshotter.to_owned(), key: key.to_owned() };
        found(self.own::<()>("snapshots.v1.Snapshots/Remove", request).await).map(drop)
    }

    /// Returns a client whose snapshots are not garbage until [`Client::release`], or for a day after a kill.
    pub(crate) async fn lease(&self) -> Result<Self> {
        self.release().await?;
        let expiry = humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_secs(86_400));
        let labels = [("containerd.io/gc.expire".to_owned(), expiry.to_string())].into();
        self.own::<()>("leases.v1.Leases/Create", Lease { id: LEASE.to_owned(), labels }).await?;
        Ok(Self { is_leased: true, ..self.clone() })
    }

    /// Deletes the lease, if there is one, and waits for a collection of garbage.
    pub(crate) async fn release(&self) -> Result<()> {
        let request = Delete { name: LEASE.to_owned(), sync: true };
        found(self.own::<()>("leases.v1.Leases/Delete", request).await).map(drop)
    }

    /// Takes a snapshotter's snapshots, except those to `keep`, out of all leases.
    pub(crate) async fn unlease(&self, snapshotter: &str, keep: impl Fn(&str) -> bool) -> Result<()> {
        let kind = format!("snapshots/{snapshotter}");
        for lease in self.own::<Names>("leases.v1.Leases/List", ()).await?.all {
            let held: Option<Resources> = found(self.own("leases.v1.Leases/ListResources", lease.clone()).await)?;
            for resource in held.into_iter().flat_map(|held| held.all) {
                if resource.kind == kind && !keep(&resource.id) {
                    let request = DeleteResource { lease: lease.name.clone(), resource: Some(resource) };
                    found(self.own::<()>("leases.v1.Leases/DeleteResource", request).await)?;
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
        let containers = containers.all.into_iter().filter(|one| one.state != CONTAINER_EXITED).map(|one| one.id);
        let sandboxes = sandboxes.all.into_iter().filter(|one| one.state != SANDBOX_NOT_READY).map(|one| one.id);
        Ok(containers.chain(sandboxes).collect())
    }

    async fn own<A: Message + Default + 'static>(&self, method: &str, request: impl Message + 'static) -> Result<A> {
        self.call(&format!("/containerd.services.{method}"), request).await
    }

    /// Merges the messages of the response, which joins their lists.
    async fn call<A: Message + Default + 'static>(&self, path: &str, request: impl Message + 'static) -> Result<A> {
        let mut whole = A::default();
        for part in self.stream::<A>(path, request).await? {
            whole.merge(&*part.encode_to_vec())?;
        }
        Ok(whole)
    }

    async fn stream<A: Message + Default + 'static>(
        &self,
        path: &str,
        request: impl Message + 'static,
    ) -> Result<Vec<A>> {
        let mut request = Request::new(request);
        request.metadata_mut().insert("containerd-namespace", self.namespace.parse()?);
        if self.is_leased {
            request.metadata_mut().insert("containerd-lease", LEASE.parse()?);
        }
        let method = path.parse()?;
        let call = async {
            let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE);
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let mut stream = client.server_streaming(request, method, ProstCodec::default()).await?.into_inner();
            let mut parts = Vec::new();
            while let Some(part) = stream.message().await? {
                parts.push(part);
            }
            Ok(parts)
        };
        let timed_out = |_| Status::deadline_exceeded(format!("no answer in {} s", self.timeout.as_secs()));
        tokio::time::timeout(self.timeout, call).await.map_err(timed_out).flatten().map_err(|status| {
            let call = path.rsplit('.').next().unwrap_or(path).to_owned();
            let (socket, message) = (self.socket.clone(), status.message().to_owned());
            CallError { call, socket, code: status.code(), message }.into()
        })
    }
}

fn named(name: &str) -> Named {
    Named { name: name.to_owned() }
}

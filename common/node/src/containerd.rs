//! The snapshotter's calls to containerd: image records, their documents, events about them, and the unpacking of a
//! layer.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use containerd_snapshots::api::types::Mount;
use nydus_containerd::messages::{
    self, Blob, Blobs, Containers, Delete, DeleteResource, Filters, Images, Lease, Names, Plugins, Resource, WriteBlob,
    named,
};
use nydus_containerd::{Code, Connection, Status, service};
use nydus_control::timeouts::RUNTIME_REQUEST;
use prost::Message;
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub mod sockets;

pub const CRI_NAMESPACE: &str = "k8s.io";

/// containerd deletes a lease after this long, should the snapshotter be killed while it holds one.
const LEASE_LIFETIME: Duration = Duration::from_secs(6 * 3600);
/// With this type, containerd tells gzip, zstd and plain tars by their first bytes.
const ANY_LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// The bytes in each message that writes a blob.
const WRITE_SIZE: u64 = 1 << 20;
/// The values of containerd's `WriteAction`.
const WRITE: i32 = 1;
const COMMIT: i32 = 2;

/// An image record.
#[derive(Debug)]
pub struct Image {
    pub name: String,
    pub target: Target,
}

/// The index or manifest of an image record, as of the record's last change: a later pull may add another platform.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Target {
    pub namespace: String,
    pub digest: String,
    updated_at: Vec<u8>,
}

impl Target {
    /// Returns what all records of one image have in common.
    pub fn content(&self) -> (&str, &str) {
        (&self.namespace, &self.digest)
    }

    pub fn updated(&self) -> Option<SystemTime> {
        time_of(&self.updated_at)
    }
}

/// Decodes one of protobuf's timestamps.
pub(crate) fn time_of(encoded: &[u8]) -> Option<SystemTime> {
    let messages::Timestamp { seconds, nanos } = Message::decode(encoded).ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
}

#[derive(Clone, PartialEq, Message)]
pub struct Descriptor {
    #[prost(string, tag = "1")]
    pub media_type: String,
    #[prost(string, tag = "2")]
    pub digest: String,
    #[prost(uint64, tag = "3")]
    pub size: u64,
    #[prost(map = "string, string", tag = "5")]
    pub annotations: HashMap<String, String>,
}

/// The request of the diff service, and also its response, which has only the descriptor.
#[derive(Clone, PartialEq, Message)]
pub struct Apply {
    #[prost(message, optional, tag = "1")]
    pub layer: Option<Descriptor>,
    #[prost(message, repeated, tag = "2")]
    pub mounts: Vec<Mount>,
    /// The encoded values for stream processors, such as the keys of an encrypted layer.
    #[prost(map = "string, bytes", tag = "3")]
    pub payloads: HashMap<String, Vec<u8>>,
    #[prost(bool, tag = "4")]
    pub sync_fs: bool,
}

/// A client of one containerd. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Containerd(Connection);

impl Containerd {
    /// Connects at the first call.
    pub fn at(socket: &Path) -> Self {
        Self(Connection::to(socket, RUNTIME_REQUEST))
    }

    async fn call<A: Message + Default + 'static>(
        &self,
        method: &str,
        namespace: &str,
        request: impl Message + 'static,
    ) -> Result<A, Status> {
        self.0.call(&service(method), Some(namespace), request).await
    }

    /// Asks for one object by its name.
    async fn get<A: Message + Default + 'static>(
        &self,
        method: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<A>, Status> {
        unless_absent(self.call(method, namespace, named(name))).await
    }

    /// Returns the content store's directory of SHA-256 blobs, unless the store is a proxy plugin.
    pub async fn blob_directory(&self) -> Result<Option<PathBuf>, Status> {
        let filters = vec![r#"type=="io.containerd.content.v1""#.to_owned()];
        let method = service("introspection.v1.Introspection/Plugins");
        let found: Plugins = self.0.call(&method, None, Filters { filters }).await?;
        let root = found.all.iter().find_map(|plugin| plugin.exports.get("root"));
        Ok(root.map(|root| Path::new(root).join("blobs/sha256")))
    }

    /// Whether it has loaded a differ of this name.
    pub async fn has_differ(&self, name: &str) -> Result<bool, Status> {
        let filters = vec![format!(r#"type=="io.containerd.differ.v1",id=="{name}""#)];
        let method = service("introspection.v1.Introspection/Plugins");
        let found: Plugins = self.0.call(&method, None, Filters { filters }).await?;
        Ok(found.all.iter().any(|plugin| plugin.error.is_none()))
    }

    pub async fn namespaces(&self) -> Result<Vec<String>, Status> {
        let found: Names = self.0.call(&service("namespaces.v1.Namespaces/List"), None, ()).await?;
        Ok(found.all.into_iter().map(|named| named.name).collect())
    }

    /// Returns the images of all namespaces.
    pub async fn images(&self) -> Result<Vec<Image>, Status> {
        let mut images = Vec::new();
        for namespace in self.namespaces().await? {
            let found: Images = self.call("images.v1.Images/List", &namespace, ()).await?;
            images.extend(found.all.into_iter().filter_map(|record| {
                let target = Target {
                    namespace: namespace.clone(),
                    digest: record.target?.digest,
                    updated_at: record.updated_at,
                };
                let name = record.name;
                Some(Image { name, target })
            }));
        }
        Ok(images)
    }

    /// Returns the digest of the index or manifest that has this name.
    pub async fn target(&self, namespace: &str, name: &str) -> Result<Option<String>, Status> {
        let found: Option<Images> = self.get("images.v1.Images/Get", namespace, name).await?;
        Ok(found.and_then(|found| Some(found.all.into_iter().next()?.target?.digest)))
    }

    /// Returns the manifests in the content store, also those of pulls and imports that have not ended.
    pub async fn manifests(&self, namespace: &str) -> Result<Vec<Blob>, Status> {
        let filters = vec![r#"labels."containerd.io/gc.ref.content.config""#.to_owned()];
        let request = Filters { filters };
        let found: Blobs = self.call("content.v1.Content/List", namespace, request).await?;
        Ok(found.all)
    }

    /// Returns the labels of a blob; none if it is absent.
    pub async fn labels(&self, namespace: &str, digest: &str) -> Result<HashMap<String, String>, Status> {
        let blob = self.blob(namespace, digest).await?;
        Ok(blob.map(|blob| blob.labels).unwrap_or_default())
    }

    pub async fn blob(&self, namespace: &str, digest: &str) -> Result<Option<Blob>, Status> {
        let found: Option<Blobs> = self.get("content.v1.Content/Info", namespace, digest).await?;
        Ok(found.and_then(|mut found| found.all.pop()))
    }

    pub async fn has_container(&self, namespace: &str, id: &str) -> Result<bool, Status> {
        let found: Option<()> = self.get("containers.v1.Containers/Get", namespace, id).await?;
        Ok(found.is_some())
    }

    /// Returns the labels of a container or a sandbox; none if there is no such.
    pub async fn container_labels(&self, namespace: &str, id: &str) -> Result<HashMap<String, String>, Status> {
        let found: Option<Containers> = self.get("containers.v1.Containers/Get", namespace, id).await?;
        let containers = found.into_iter().flat_map(|found| found.all);
        Ok(containers.flat_map(|container| container.labels).collect())
    }

    pub async fn has_blob(&self, namespace: &str, digest: &str) -> Result<bool, Status> {
        let found: Option<()> = self.get("content.v1.Content/Info", namespace, digest).await?;
        Ok(found.is_some())
    }

    /// Adds a file to the content store, which checks its digest.
    pub async fn write_blob(&self, namespace: &str, digest: &str, mut file: File) -> Result<(), Status> {
        let (sender, requests) = mpsc::channel(1);
        let send = async move {
            let mut offset = 0;
            loop {
                let mut data = Vec::new();
                let length = (&mut file).take(WRITE_SIZE).read_to_end(&mut data).await?;
                let (action, expected) = if length == 0 {
                    (COMMIT, digest.to_owned())
                } else {
                    (WRITE, String::new())
                };
                let request = WriteBlob {
                    action,
                    name: format!("shoal-{digest}"),
                    expected,
                    offset,
                    data,
                };
                // If containerd has stopped listening, its response says why.
                if sender.send(request).await.is_err() || action == COMMIT {
                    return Ok::<_, Status>(());
                }
                offset += length as u64;
            }
        };
        let receive = async {
            let method = service("content.v1.Content/Write");
            let requests = ReceiverStream::new(requests);
            let mut responses = self.0.exchange::<_, ()>(&method, Some(namespace), requests).await?;
            while responses.message().await?.is_some() {}
            Ok(())
        };
        match tokio::try_join!(send, receive) {
            Err(status) if status.code() != Code::AlreadyExists => Err(status),
            _ => Ok(()),
        }
    }

    /// Keeps a blob in the content store while `work` runs.
    pub async fn holding<T>(&self, namespace: &str, digest: &str, work: impl Future<Output = T>) -> Result<T, Status> {
        let now = SystemTime::now();
        let id = format!("shoal-{digest}-{}", humantime::format_rfc3339_nanos(now));
        let expiry = humantime::format_rfc3339_seconds(now + LEASE_LIFETIME).to_string();
        let lease = Lease {
            id: id.clone(),
            labels: [("containerd.io/gc.expire".to_owned(), expiry)].into(),
        };
        self.call::<()>("leases.v1.Leases/Create", namespace, lease).await?;
        let resource = Resource {
            id: digest.to_owned(),
            kind: "content".to_owned(),
        };
        // The request that adds a resource has the same fields.
        let request = DeleteResource {
            lease: id.clone(),
            resource: Some(resource),
        };
        self.call::<()>("leases.v1.Leases/AddResource", namespace, request)
            .await?;
        let outcome = work.await;
        let request = Delete { name: id, sync: false };
        self.call::<()>("leases.v1.Leases/Delete", namespace, request).await?;
        Ok(outcome)
    }

    /// Unpacks a layer of the content store into `mount`, as a pull does, and returns its diff ID. There is no time
    /// limit.
    pub async fn unpack(&self, namespace: &str, digest: &str, size: u64, mount: Mount) -> Result<String, Status> {
        let layer = Descriptor {
            media_type: ANY_LAYER.to_owned(),
            digest: digest.to_owned(),
            size,
            ..Descriptor::default()
        };
        let request = Apply {
            layer: Some(layer),
            mounts: vec![mount],
            ..Apply::default()
        };
        Ok(self.apply(namespace, request).await?.digest)
    }

    /// Has the diff service apply a layer, and returns the descriptor of its tar.
    pub async fn apply(&self, namespace: &str, request: Apply) -> Result<Descriptor, Status> {
        let method = service("diff.v1.Diff/Apply");
        let mut response = self.0.open::<Apply>(&method, Some(namespace), request).await?;
        let applied = response.message().await?.and_then(|response| response.layer);
        applied.ok_or_else(|| Status::internal("containerd has not named the layer's diff ID"))
    }

    /// Returns an index, manifest or configuration, truncated to `limit` bytes; `None` if it is absent.
    pub async fn document(&self, namespace: &str, digest: &str, limit: i64) -> Result<Option<Vec<u8>>, Status> {
        unless_absent(self.0.read(namespace, digest, limit)).await
    }

    /// Calls `changed` whenever an image record is created or updated, until containerd ends the stream.
    pub async fn watch_images(&self, changed: impl Fn()) -> Result<(), Status> {
        let filters = ["create", "update"]
            .map(|verb| format!(r#"topic=="/images/{verb}""#))
            .into();
        let method = service("events.v1.Events/Subscribe");
        let mut events = self.0.open::<()>(&method, None, Filters { filters }).await?;
        while events.message().await?.is_some() {
            changed();
        }
        Ok(())
    }
}

async fn unless_absent<T>(call: impl Future<Output = Result<T, Status>>) -> Result<Option<T>, Status> {
    match call.await {
        // Manifests of other platforms are usually absent, and digests in documents are untrusted.
        Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the namespace of a snapshot's key; none if containerd is not the caller. Its keys are
/// `NAMESPACE/NUMBER/NAME`.
pub fn namespace_of(key: &str) -> Option<&str> {
    let (namespace, rest) = key.split_once('/')?;
    let (number, _) = rest.split_once('/')?;
    number.parse::<u64>().is_ok().then_some(namespace)
}

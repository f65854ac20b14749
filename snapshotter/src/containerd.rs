//! What the snapshotter reads from containerd: image records, their documents, and events about them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nydus_containerd::messages::{self, Blobs, Filters, Images, Named, Names, Plugins, WriteBlob, named};
use nydus_containerd::{Code, Connection, Status, service};
use tokio::fs::File;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) mod sockets;

pub(crate) const CRI_NAMESPACE: &str = "k8s.io";

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for an index, manifest or configuration, in bytes. Registries accept no larger manifests.
const MAX_DOCUMENT: i64 = 4 << 20;
/// The bytes in each message that writes a blob.
const WRITE_SIZE: u64 = 1 << 20;
/// The values of containerd's `WriteAction`.
const WRITE: i32 = 1;
const COMMIT: i32 = 2;

/// An image record.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) name: String,
    pub(crate) target: Target,
}

/// The index or manifest of an image record, as of the record's last change: a later pull may add another platform.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Target {
    pub(crate) namespace: String,
    pub(crate) digest: String,
    updated_at: Vec<u8>,
}

impl Target {
    /// Returns what all records of one image have in common.
    pub(crate) fn content(&self) -> (&str, &str) {
        (&self.namespace, &self.digest)
    }
}

/// A client of one containerd. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Containerd(Connection);

impl Containerd {
    /// Connects at the first call.
    pub(crate) fn at(socket: &Path) -> Self {
        Self(Connection::to(socket, CALL_TIMEOUT))
    }

    /// Returns the content store's directory of SHA-256 blobs, unless the store is a proxy plugin.
    pub(crate) async fn blob_directory(&self) -> Result<Option<PathBuf>, Status> {
        let filters = vec![r#"type=="io.containerd.content.v1""#.to_owned()];
        let found: Plugins =
            self.0.call(&service("introspection.v1.Introspection/Plugins"), None, Filters { filters }).await?;
        let root = found.all.iter().find_map(|plugin| plugin.exports.get("root"));
        Ok(root.map(|root| Path::new(root).join("blobs/sha256")))
    }

    /// Returns the images of all namespaces.
    pub(crate) async fn images(&self) -> Result<Vec<Image>, Status> {
        let found: Names = self.0.call(&service("namespaces.v1.Namespaces/List"), None, ()).await?;
        let mut images = Vec::new();
        for Named { name: namespace } in found.all {
            let found: Images = self.0.call(&service("images.v1.Images/List"), Some(&namespace), ()).await?;
            images.extend(found.all.into_iter().filter_map(|record| {
                let messages::Image { name, target, updated_at } = record;
                Some(Image {
                    name,
                    target: Target { namespace: namespace.clone(), digest: target?.digest, updated_at },
                })
            }));
        }
        Ok(images)
    }

    /// Returns the labels of a blob; none if it is absent.
    pub(crate) async fn labels(&self, namespace: &str, digest: &str) -> Result<HashMap<String, String>, Status> {
        let found: Option<Blobs> =
            unless_absent(self.0.call(&service("content.v1.Content/Info"), Some(namespace), named(digest))).await?;
        Ok(found.into_iter().flat_map(|found| found.all).flat_map(|blob| blob.labels).collect())
    }

    pub(crate) async fn has_container(&self, namespace: &str, id: &str) -> Result<bool, Status> {
        let method = service("containers.v1.Containers/Get");
        Ok(unless_absent(self.0.call::<()>(&method, Some(namespace), named(id))).await?.is_some())
    }

    pub(crate) async fn has_blob(&self, namespace: &str, digest: &str) -> Result<bool, Status> {
        let method = service("content.v1.Content/Info");
        Ok(unless_absent(self.0.call::<()>(&method, Some(namespace), named(digest))).await?.is_some())
    }

    /// Adds a file to the content store, which checks its digest.
    pub(crate) async fn write_blob(&self, namespace: &str, digest: &str, mut file: File) -> Result<(), Status> {
        let (sender, requests) = mpsc::channel(1);
        let send = async move {
            let mut offset = 0;
            loop {
                let mut data = Vec::new();
                let length = (&mut file).take(WRITE_SIZE).read_to_end(&mut data).await?;
                let (action, expected) = if length == 0 { (COMMIT, digest.to_owned()) } else { (WRITE, String::new()) };
                let request = WriteBlob { action, name: format!("shoal-{digest}"), expected, offset, data };
                // If containerd has stopped listening, its response says why.
                if sender.send(request).await.is_err() || action == COMMIT {
                    return Ok::<_, Status>(());
                }
                offset += length as u64;
            }
        };
        let receive = async {
            let method = service("content.v1.Content/Write");
            let mut responses =
                self.0.exchange::<_, ()>(&method, Some(namespace), ReceiverStream::new(requests)).await?;
            while responses.message().await?.is_some() {}
            Ok(())
        };
        match tokio::try_join!(send, receive) {
            Err(status) if status.code() != Code::AlreadyExists => Err(status),
            _ => Ok(()),
        }
    }

    /// Returns an index, manifest or configuration, truncated to [`MAX_DOCUMENT`]; `None` if it is absent.
    pub(crate) async fn document(&self, namespace: &str, digest: &str) -> Result<Option<Vec<u8>>, Status> {
        unless_absent(self.0.read(namespace, digest, MAX_DOCUMENT)).await
    }

    /// Calls `changed` whenever an image record is created or updated, until containerd ends the stream.
    pub(crate) async fn watch_images(&self, changed: impl Fn()) -> Result<(), Status> {
        let filters = ["create", "update"].map(|verb| format!(r#"topic=="/images/{verb}""#)).into();
        let mut events = self.0.open::<()>(&service("events.v1.Events/Subscribe"), None, Filters { filters }).await?;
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

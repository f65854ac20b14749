//! A read-only client of containerd's API: image records, their documents, and events about them.
//!
//! The messages name only the fields that are used, with the numbers of the published API, which are the same from 1.6 to 2.x.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use tonic::codec::{ProstCodec, Streaming};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status};

pub(crate) mod sockets;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// containerd's limit for a message, in bytes.
const MAX_MESSAGE: usize = 16 << 20;
/// The limit for an index, manifest or configuration, in bytes. Registries accept no larger manifests.
const MAX_DOCUMENT: i64 = 4 << 20;

#[derive(Clone, PartialEq, Message)]
struct Filters {
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct Plugins {
    #[prost(message, repeated, tag = "1")]
    plugins: Vec<Plugin>,
}

#[derive(Clone, PartialEq, Message)]
struct Plugin {
    #[prost(map = "string, string", tag = "5")]
    exports: HashMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct Namespaces {
    #[prost(message, repeated, tag = "1")]
    namespaces: Vec<Namespace>,
}

#[derive(Clone, PartialEq, Message)]
struct Namespace {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, PartialEq, Message)]
struct Images {
    #[prost(message, repeated, tag = "1")]
    images: Vec<ImageRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct ImageRecord {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "3")]
    target: Option<Descriptor>,
    #[prost(bytes, tag = "8")]
    updated_at: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct Descriptor {
    #[prost(string, tag = "2")]
    digest: String,
}

/// The request of Read, and of Info, which skips the size.
#[derive(Clone, PartialEq, Message)]
struct ContentRequest {
    #[prost(string, tag = "1")]
    digest: String,
    #[prost(int64, tag = "3")]
    size: i64,
}

#[derive(Clone, PartialEq, Message)]
struct InfoResponse {
    #[prost(message, optional, tag = "1")]
    info: Option<Info>,
}

#[derive(Clone, PartialEq, Message)]
struct Info {
    #[prost(map = "string, string", tag = "5")]
    labels: HashMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct ReadResponse {
    #[prost(bytes, tag = "2")]
    data: Vec<u8>,
}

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
pub(crate) struct Containerd(Channel);

impl Containerd {
    /// Connects at the first call.
    pub(crate) fn at(socket: &Path) -> Self {
        let socket = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| tokio::net::UnixStream::connect(socket.clone()));
        Self(Endpoint::from_static("http://containerd").connect_with_connector_lazy(connector))
    }

    /// Returns the content store's directory of SHA-256 blobs, unless the store is a proxy plugin.
    pub(crate) async fn blob_directory(&self) -> Result<Option<PathBuf>, Status> {
        let filters = vec![r#"type=="io.containerd.content.v1""#.to_owned()];
        let found: Vec<Plugins> =
            self.call("introspection.v1.Introspection/Plugins", None, Filters { filters }).await?;
        let root = found.iter().flat_map(|found| &found.plugins).find_map(|plugin| plugin.exports.get("root"));
        Ok(root.map(|root| Path::new(root).join("blobs/sha256")))
    }

    /// Returns the images of all namespaces.
    pub(crate) async fn images(&self) -> Result<Vec<Image>, Status> {
        let found: Vec<Namespaces> = self.call("namespaces.v1.Namespaces/List", None, ()).await?;
        let mut images = Vec::new();
        for Namespace { name: namespace } in found.into_iter().flat_map(|found| found.namespaces) {
            let found: Vec<Images> = self.call("images.v1.Images/List", Some(&namespace), ()).await?;
            images.extend(found.into_iter().flat_map(|found| found.images).filter_map(|record| {
                let ImageRecord { name, target, updated_at } = record;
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
        let found: Option<Vec<InfoResponse>> = self.content("Info", namespace, digest).await?;
        Ok(found.into_iter().flatten().filter_map(|found| found.info).flat_map(|info| info.labels).collect())
    }

    /// Returns an index, manifest or configuration, truncated to [`MAX_DOCUMENT`]; `None` if it is absent.
    pub(crate) async fn document(&self, namespace: &str, digest: &str) -> Result<Option<Vec<u8>>, Status> {
        let found: Option<Vec<ReadResponse>> = self.content("Read", namespace, digest).await?;
        Ok(found.map(|parts| parts.into_iter().map(|part| part.data).collect::<Vec<_>>().concat()))
    }

    /// Calls `changed` whenever an image record is created or updated, until containerd ends the stream.
    pub(crate) async fn watch_images(&self, changed: impl Fn()) -> Result<(), Status> {
        let filters = ["create", "update"].map(|verb| format!(r#"topic=="/images/{verb}""#)).into();
        let mut events: Streaming<()> = self.open("events.v1.Events/Subscribe", None, Filters { filters }).await?;
        while events.message().await?.is_some() {
            changed();
        }
        Ok(())
    }

    async fn content<A: Message + Default + 'static>(
        &self,
        method: &str,
        namespace: &str,
        digest: &str,
    ) -> Result<Option<Vec<A>>, Status> {
        let request = ContentRequest { digest: digest.to_owned(), size: MAX_DOCUMENT };
        match self.call(&format!("content.v1.Content/{method}"), Some(namespace), request).await {
            // Manifests of other platforms are usually absent, and digests in documents are untrusted.
            Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns all messages of the response; a unary call has one.
    async fn call<Q, A>(&self, method: &str, namespace: Option<&str>, request: Q) -> Result<Vec<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let call = async {
            let (mut stream, mut messages) = (self.open(method, namespace, request).await?, Vec::new());
            while let Some(message) = stream.message().await? {
                messages.push(message);
            }
            Ok(messages)
        };
        let timed_out = |_| Status::deadline_exceeded(format!("{method} timed out after {} s", CALL_TIMEOUT.as_secs()));
        tokio::time::timeout(CALL_TIMEOUT, call).await.map_err(timed_out)?
    }

    async fn open<Q, A>(&self, method: &str, namespace: Option<&str>, request: Q) -> Result<Streaming<A>, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut request = Request::new(request);
        if let Some(namespace) = namespace {
            let value = namespace.parse().map_err(|_| Status::internal(format!("invalid namespace {namespace:?}")))?;
            request.metadata_mut().insert("containerd-namespace", value);
        }
        let mut client = tonic::client::Grpc::new(self.0.clone()).max_decoding_message_size(MAX_MESSAGE);
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = format!("/containerd.services.{method}").parse().expect("a method is a path");
        Ok(client.server_streaming(request, path, ProstCodec::default()).await?.into_inner())
    }
}

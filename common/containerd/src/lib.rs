//! The client of containerd's API and of CRI. Each program chooses its time limit, and words its errors for its own
//! users.
#![forbid(unsafe_code)]

pub mod messages;

use std::path::Path;
use std::time::Duration;

use futures::{Stream, stream};
pub use prost::Message;
use tonic::codec::{ProstCodec, Streaming};
use tonic::transport::{Channel, Endpoint, Uri};
pub use tonic::{Code, Status};

/// containerd's limit for a message, in bytes.
const MAX_MESSAGE: usize = 16 << 20;

/// A connection to one socket. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Connection {
    channel: Channel,
    /// For a whole call.
    pub timeout: Duration,
    /// The lease that keeps what the calls create.
    pub lease: Option<&'static str>,
}

/// Returns the path of one of containerd's own methods, such as `images.v1.Images/List`.
pub fn service(method: &str) -> String {
    format!("/containerd.services.{method}")
}

impl Connection {
    /// Connects at the first call.
    pub fn to(socket: &Path, timeout: Duration) -> Self {
        let socket = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| tokio::net::UnixStream::connect(socket.clone()));
        let channel = Endpoint::from_static("http://containerd").connect_with_connector_lazy(connector);
        Self {
            channel,
            timeout,
            lease: None,
        }
    }

    /// Returns the response. If that is a stream, its messages are merged, which joins their lists.
    pub async fn call<A: Message + Default + 'static>(
        &self,
        path: &str,
        namespace: Option<&str>,
        request: impl Message + 'static,
    ) -> Result<A, Status> {
        let mut parts = self.collect::<A>(path, namespace, request).await?.into_iter();
        let mut whole = parts.next().unwrap_or_default();
        for part in parts {
            whole
                .merge(&*part.encode_to_vec())
                .map_err(|error| Status::internal(error.to_string()))?;
        }
        Ok(whole)
    }

    /// Returns a blob of the content store: at most `limit` bytes, or all for 0.
    pub async fn read(&self, namespace: &str, digest: &str, limit: i64) -> Result<Vec<u8>, Status> {
        let request = messages::ReadBlob {
            digest: digest.to_owned(),
            size: limit,
        };
        let parts: Vec<messages::Data> = self
            .collect(&service("content.v1.Content/Read"), Some(namespace), request)
            .await?;
        Ok(Vec::from_iter(parts.into_iter().map(|part| part.data)).concat())
    }

    async fn collect<A: Message + Default + 'static>(
        &self,
        path: &str,
        namespace: Option<&str>,
        request: impl Message + 'static,
    ) -> Result<Vec<A>, Status> {
        let call = async {
            let mut stream = self.open(path, namespace, request).await?;
            let mut parts = Vec::new();
            while let Some(part) = stream.message().await? {
                parts.push(part);
            }
            Ok(parts)
        };
        let timed_out = |_| Status::deadline_exceeded(format!("no answer in {} s", self.timeout.as_secs()));
        tokio::time::timeout(self.timeout, call).await.map_err(timed_out)?
    }

    /// Starts a call without a time limit. A unary response is a stream of one message.
    pub async fn open<A: Message + Default + 'static>(
        &self,
        path: &str,
        namespace: Option<&str>,
        request: impl Message + 'static,
    ) -> Result<Streaming<A>, Status> {
        self.exchange(path, namespace, stream::iter([request])).await
    }

    /// As [`Self::open`], with a stream of requests.
    pub async fn exchange<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        path: &str,
        namespace: Option<&str>,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, Status> {
        let mut request = tonic::Request::new(requests);
        for (key, value) in [("containerd-namespace", namespace), ("containerd-lease", self.lease)] {
            let Some(value) = value else { continue };
            let value = value
                .parse()
                .map_err(|_| Status::internal(format!("invalid {key} {value:?}")))?;
            request.metadata_mut().insert(key, value);
        }
        let path = path
            .parse()
            .map_err(|_| Status::internal(format!("invalid method {path:?}")))?;
        let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE);
        client
            .ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(client
            .streaming(request, path, ProstCodec::default())
            .await?
            .into_inner())
    }
}

//! Proxies the CRI image service to containerd, to capture kubelet's pull secrets and to correct the sizes of lazy
//! images.
//!
//! kubelet (`--image-service-endpoint`) and crictl connect to the snapshotter's socket. Requests are forwarded byte for
//! byte. The messages declare only the fields that are used, with the numbers of the published CRI.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::maybe_done;
use nydus_node::auth::keychain::{Keychain, Offer};
use nydus_node::kubernetes::Pod;
use nydus_node::labels::PullSecret;
use nydus_registry::registry::Reference;
use prost::Message;
use tonic::Status;
use tonic::body::BoxBody;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::codegen::{Body as _, BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;
use tonic::transport::{Body, Channel, Endpoint, Uri};

use super::image_sizes::{self, ImageSizes};
use super::pulls::Pulls;
use super::refusals::Refusals;
use crate::snapshots::Snapshots;
use crate::status::SnapshotError;

/// In bytes. A pull request has a few kilobytes.
const MAX_REQUEST: usize = 1 << 20;
/// The bytes before a gRPC message: the compression flag and the length.
const PREFIX: usize = 5;
/// How long a pull waits for the check of its secret. The check then goes on beside the pull, which needs more requests
/// before it unpacks.
const CHECK_HEAD_START: Duration = Duration::from_secs(4);
/// kubelet annotates each pod with the nanosecond at which it has first seen it.
const POD_SEEN: &str = "kubernetes.io/config.seen";

#[derive(Clone, PartialEq, Message)]
struct PullImage {
    #[prost(message, optional, tag = "1")]
    image: Option<ImageSpec>,
    #[prost(message, optional, tag = "2")]
    auth: Option<Auth>,
    #[prost(message, optional, tag = "3")]
    sandbox_config: Option<PodConfig>,
}

#[derive(Clone, PartialEq, Message)]
struct PodConfig {
    #[prost(message, optional, tag = "1")]
    metadata: Option<PodMetadata>,
}

#[derive(Clone, PartialEq, Message)]
struct PodMetadata {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    namespace: String,
}

#[derive(Clone, PartialEq, Message)]
struct ImageStatus {
    #[prost(message, optional, tag = "1")]
    image: Option<ImageSpec>,
}

#[derive(Clone, PartialEq, Message)]
struct ImageSpec {
    #[prost(string, tag = "1")]
    image: String,
    #[prost(map = "string, string", tag = "2")]
    annotations: HashMap<String, String>,
}

impl ImageSpec {
    /// Identifies the pod for which kubelet decides about a pull, or pulls.
    ///
    /// kubelet also asks for an image's user, and takes root if the image is absent then. That call names no pod.
    fn pod(&self) -> Option<String> {
        self.annotations.get(POD_SEEN).cloned()
    }
}

#[derive(Clone, PartialEq, Message)]
struct Auth {
    #[prost(string, tag = "1")]
    username: String,
    #[prost(string, tag = "2")]
    password: String,
    #[prost(string, tag = "3")]
    auth: String,
    #[prost(string, tag = "5")]
    identity_token: String,
    #[prost(string, tag = "6")]
    registry_token: String,
}

/// The image service of CRI v1, or of v1alpha2 if `ALPHA`. The fields used here are the same in both.
#[derive(Debug, Clone)]
pub(crate) struct ImageService {
    pub(crate) containerd: Channel,
    pub(crate) keychain: Keychain,
    pub(crate) snapshots: Snapshots,
    pub(crate) sizes: Arc<ImageSizes>,
    pub(crate) refusals: Arc<Refusals>,
    pub(crate) pulls: Arc<Pulls>,
}

/// The service under its name in CRI's `v1`, or in `v1alpha2`.
#[derive(Debug, Clone)]
pub(crate) struct Versioned<const ALPHA: bool>(pub(crate) ImageService);

impl NamedService for Versioned<false> {
    const NAME: &'static str = "runtime.v1.ImageService";
}

impl NamedService for Versioned<true> {
    const NAME: &'static str = "runtime.v1alpha2.ImageService";
}

/// Returns a channel to containerd's `socket`, which connects at the first call.
pub(crate) fn connect(socket: PathBuf) -> Channel {
    let connector = tower::service_fn(move |_: Uri| tokio::net::UnixStream::connect(socket.clone()));
    Endpoint::from_static("http://containerd").connect_with_connector_lazy(connector)
}

impl<const ALPHA: bool> Service<Request<Body>> for Versioned<ALPHA> {
    type Response = Response<BoxBody>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let own = self.0.clone();
        let call = async move {
            let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
            let response = forward(&own, request).await?;
            match method.as_str() {
                "ListImages" | "StreamImages" => {
                    own.sizes.refresh().await;
                    correct_sizes(response, &own.sizes).await
                }
                // Every start asks this, and only the lists decide what kubelet removes.
                "ImageStatus" => correct_sizes(response, &own.sizes).await,
                _ => Ok(response),
            }
        };
        Box::pin(async move { Ok(call.await.unwrap_or_else(|status| status.to_http())) })
    }
}

async fn correct_sizes(response: Response<BoxBody>, sizes: &ImageSizes) -> Result<Response<BoxBody>, Status> {
    if is_error(&response) {
        return Ok(response);
    }
    let (parts, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        bytes.extend_from_slice(&chunk?);
    }
    let trailers = body.trailers().await?.unwrap_or_default();
    let bytes = image_sizes::correct(&bytes, &sizes.last()).unwrap_or(bytes);
    Ok(Response::from_parts(parts, body_of(bytes, trailers)))
}

/// Only an error, which has no body, has its status among the headers.
fn is_error(response: &Response<BoxBody>) -> bool {
    response.headers().contains_key("grpc-status")
}

/// The status of an absent image is an empty message.
fn absent_image() -> Response<BoxBody> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let mut response = Response::new(body_of(vec![0; PREFIX], trailers));
    response
        .headers_mut()
        .insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}

fn body_of(bytes: Vec<u8>, trailers: HeaderMap) -> BoxBody {
    let (mut sender, body) = Body::channel();
    tokio::spawn(async move {
        let sent = sender.send_data(bytes.into()).await;
        if let Err(error) = sent.and(sender.send_trailers(trailers).await) {
            tracing::debug!(%error, "the caller of the image service is gone");
        }
    });
    boxed(body)
}

/// Passes a call of kubelet on to containerd, and offers the secret of a pull to the keychain.
async fn forward(service: &ImageService, request: Request<Body>) -> Result<Response<BoxBody>, Status> {
    let (parts, mut body) = request.into_parts();
    let bytes = read_request(&mut body).await?;
    let pulled = if parts.uri.path().ends_with("/PullImage") {
        pull_request(&bytes)
    } else {
        None
    };
    let is_status = parts.uri.path().ends_with("/ImageStatus");
    // A pull begins with the same field.
    let spec = decode::<ImageStatus>(&bytes).and_then(|request| request.image);
    let pod = spec.as_ref().and_then(ImageSpec::pod);
    let inspected = spec
        .filter(|_| is_status)
        .and_then(|spec| spec.image.parse::<Reference>().ok());
    let call = Call {
        channel: service.containerd.clone(),
        parts,
        message: bytes,
    };

    if let Some((image, secret, PodMetadata { name, uid, namespace })) = pulled {
        let began = SystemTime::now();
        let secret = secret.unwrap_or(PullSecret::ANONYMOUS);
        let offer = service.keychain.offer(&namespace, &image, secret);
        let response = pull(&service.snapshots, &image, offer, &call).await?;
        if !is_error(&response) {
            service.refusals.note_pull(pod.as_deref(), &image);
            let owner = Some(Pod { namespace, name, uid }).filter(|pod| !pod.name.is_empty());
            service.pulls.clone().note(image, owner, began);
        }
        return Ok(response);
    }
    let response = call.send().await?;
    let Some(image) = inspected else {
        return Ok(response);
    };

    // An image with an unfinished download or a refused secret is reported as absent, so that kubelet pulls it again.
    let unfinished = service.snapshots.downloads().unfinished();
    if unfinished.is_marked(&image).await.map_err(failure)? {
        return Ok(absent_image());
    }
    if let Some(pod) = pod
        && service.refusals.must_pull(&pod, &image).await
    {
        return Ok(absent_image());
    }
    Ok(response)
}

async fn read_request(body: &mut Body) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(chunk) = body.data().await {
        bytes.extend_from_slice(&chunk.map_err(|error| Status::cancelled(error.to_string()))?);
        if bytes.len() > MAX_REQUEST {
            let message = format!("request exceeds {MAX_REQUEST} bytes");
            return Err(Status::resource_exhausted(message));
        }
    }
    Ok(bytes)
}

/// Forwards a pull, and confirms its secret if it succeeds. Before it answers, it fills the placeholders that the image
/// needs, and downloads an image whose credential cannot be renewed.
async fn pull(
    snapshots: &Snapshots,
    image: &Reference,
    offer: Offer,
    call: &Call,
) -> Result<Response<BoxBody>, Status> {
    // Another pull of the image runs with a different secret. containerd does not say for which pull it unpacks, so the
    // registry is asked whether this secret is valid.
    let mut check = pin!(maybe_done(check_if_contested(snapshots, image, &offer)));
    if tokio::time::timeout(CHECK_HEAD_START, &mut check).await.is_err() {
        tracing::info!(%image, "a pull begins while its secret is still being checked");
    }

    let downloads = snapshots.downloads();
    // An image is at risk if its password may be one that only kubelet can renew.
    // Such an image is reported to kubelet as absent from here on, so that an interrupted pull is repeated.
    let is_at_risk = downloads.begin_pull(image).await.map_err(failure)?;
    let began = SystemTime::now();

    // A placeholder is the empty snapshot of a layer that was taken for Nydus data. A Prepare that needs its files
    // fails after a brief wait, so the pull is repeated here once they have arrived.
    let mut awaited = snapshots.placeholders().await_pull(image);
    let mut sent = pin!(call.send());
    let mut response = tokio::select! {
        response = &mut sent => response?,
        () = check => sent.await?,
    };
    while is_error(&response) {
        if !awaited.wait_for_fill().await.map_err(failure)? {
            return Ok(response);
        }
        response = call.send().await?;
    }

    // This stores the secret, and is true if the repository's latest secret has changed.
    if offer.confirm() {
        // The scan that containerd's event has started may have missed the secret.
        snapshots.repositories().rescan();
    }
    snapshots.placeholders().fill_pulled(image).await.map_err(failure)?;
    if is_at_risk {
        downloads
            .download_unless_renewable(image, began)
            .await
            .map_err(failure)?;
    }

    // The image is no longer reported to kubelet as absent.
    downloads.unfinished().unmark(image).await.map_err(failure)?;
    Ok(response)
}

/// Accepts a contested secret if the registry does.
async fn check_if_contested(snapshots: &Snapshots, image: &Reference, offer: &Offer) {
    if !offer.is_contested() {
        return;
    }
    match snapshots.routes().check_secret(image, offer.secret()).await {
        Ok(()) => offer.accept(),
        // containerd decides about the pull, and words its error.
        Err(error) => tracing::info!(
            %image,
            error = format!("{error:#}"),
            "the secret of a concurrent pull is not confirmed"
        ),
    }
}

fn failure(error: SnapshotError) -> Status {
    let error = error.full_text();
    tracing::warn!(error, "a call of the image service has failed");
    Status::unknown(error)
}

/// A request to containerd.
struct Call {
    channel: Channel,
    parts: Parts,
    message: Vec<u8>,
}

impl Call {
    async fn send(&self) -> Result<Response<BoxBody>, Status> {
        let mut request = Request::new(boxed(Body::from(self.message.clone())));
        *request.method_mut() = self.parts.method.clone();
        *request.uri_mut() = self.parts.uri.clone();
        *request.version_mut() = self.parts.version;
        *request.headers_mut() = self.parts.headers.clone();
        let mut channel = self.channel.clone();
        let failed = |error: tonic::transport::Error| {
            let cause = std::error::Error::source(&error).map_or_else(String::new, |cause| format!(": {cause}"));
            let key = "remote.auth.image_service_address";
            Status::unavailable(format!(
                "containerd's image service ({key}) is unreachable: {error}{cause}"
            ))
        };
        futures::future::poll_fn(|context| channel.poll_ready(context))
            .await
            .map_err(failed)?;
        Ok(channel.call(request).await.map_err(failed)?.map(boxed))
    }
}

fn boxed(body: Body) -> BoxBody {
    body.map_err(|error| Status::from_error(Box::new(error))).boxed_unsync()
}

fn decode<M: Message + Default>(frame: &[u8]) -> Option<M> {
    let Some(([0, ..], message)) = frame.split_at_checked(PREFIX) else {
        return None;
    };
    M::decode(message).ok()
}

/// Returns the image and the credential of a pull, and its pod.
fn pull_request(frame: &[u8]) -> Option<(Reference, Option<PullSecret>, PodMetadata)> {
    let request: PullImage = decode(frame)?;
    let reference = request.image?.image.parse().ok()?;
    let secret = request.auth.and_then(secret);
    if secret.is_some() {
        tracing::debug!(image = %reference, "pull secret received from kubelet");
    }
    let pod = request.sandbox_config.and_then(|config| config.metadata);
    Some((reference, secret, pod.unwrap_or_default()))
}

fn secret(auth: Auth) -> Option<PullSecret> {
    if !auth.username.is_empty() {
        return Some(PullSecret {
            user: auth.username,
            secret: auth.password,
        });
    }
    if !auth.auth.is_empty() {
        let text = String::from_utf8(STANDARD.decode(auth.auth.trim()).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        return Some(PullSecret {
            user: user.to_owned(),
            secret: password.trim_end_matches('\0').to_owned(),
        });
    }
    if !auth.identity_token.is_empty() {
        tracing::warn!("kubelet pulls with an identity token, which nydusd cannot use");
    }
    (!auth.registry_token.is_empty()).then_some(PullSecret {
        user: String::new(),
        secret: auth.registry_token,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(auth: Auth) -> Option<PullSecret> {
        let image = ImageSpec {
            image: "r.example/a:1".to_owned(),
            ..ImageSpec::default()
        };
        let message = PullImage {
            image: Some(image),
            auth: Some(auth),
            sandbox_config: None,
        }
        .encode_to_vec();
        let mut frame = vec![0];
        frame.extend(u32::try_from(message.len()).expect("short").to_be_bytes());
        frame.extend(message);
        pull_request(&frame).expect("a pull").1
    }

    #[test]
    fn pull_secret_forms_are_captured() {
        let kept = |user: &str, secret: &str| {
            Some(PullSecret {
                user: user.to_owned(),
                secret: secret.to_owned(),
            })
        };
        let text = str::to_owned;
        let named = Auth {
            username: text("u"),
            password: text("p:q"),
            ..Auth::default()
        };
        assert_eq!(found(named), kept("u", "p:q"));
        assert_eq!(
            found(Auth {
                auth: text("dTpwOnE="),
                ..Auth::default()
            }),
            kept("u", "p:q")
        );
        assert_eq!(
            found(Auth {
                registry_token: text("t"),
                ..Auth::default()
            }),
            kept("", "t")
        );
        assert_eq!(
            found(Auth {
                identity_token: text("t"),
                ..Auth::default()
            }),
            None
        );
        assert_eq!(
            found(Auth {
                auth: text("*"),
                ..Auth::default()
            }),
            None
        );
        assert_eq!(found(Auth::default()), None);
    }

    #[test]
    fn namespace_is_read_from_the_pod() {
        let frame = b"\0\0\0\0\x10\x0a\x03\x0a\x01a\x1a\x09\x0a\x07\x0a\x01p\x1a\x02ns";
        assert_eq!(pull_request(frame).expect("a pull").2.namespace, "ns");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_request_never_panics(frame in proptest::collection::vec(proptest::num::u8::ANY, 0..80)) {
            pull_request(&frame);
        }
    }
}

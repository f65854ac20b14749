//! `differ`: the proxy differ through which containerd asks the snapshotter for the layers that it has unpacked.
//!
//! containerd's transfer service has no second differ to fall back on. So this service passes every layer that the
//! snapshotter does not take to containerd's diff service, and needs no other part of Shoal for that.

pub(crate) mod unit;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_control::client::Client;
use nydus_control::unpacking::{self, Applied, DIFFER};
use nydus_host::{activation, text};
use nydus_node::containerd::{Apply, Containerd, Descriptor, sockets};
use nydus_node::layout::Layout;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::codec::ProstCodec;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService};
use tonic::transport::server::UdsConnectInfo;
use tonic::transport::{Body, Server};
use tonic::{Request, Response, Status};

const TAR: &str = "application/vnd.oci.image.layer.v1.tar";
/// containerd sets no limit for an Apply, and ends the call when its pull is cancelled.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Listen here [default: on the socket that systemd passes]
    #[arg(long, value_name = "SOCKET")]
    listen: Option<PathBuf>,
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    let listener = match &options.listen {
        Some(path) => UnixListener::bind(path).with_context(|| format!("listening on {}", path.display()))?,
        None => {
            let passed = activation::sockets()?.pop().context("systemd has passed no socket")?;
            passed.set_nonblocking(true)?;
            UnixListener::from_std(passed)?
        }
    };
    let server = Server::builder().add_service(Differ);
    Ok(server.serve_with_incoming(UnixListenerStream::new(listener)).await?)
}

#[derive(Debug, Clone)]
struct Differ;

impl NamedService for Differ {
    const NAME: &str = "containerd.services.diff.v1.Diff";
}

impl Service<http::Request<Body>> for Differ {
    type Response = http::Response<tonic::body::BoxBody>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async {
            if !request.uri().path().ends_with("/Apply") {
                return Ok(Status::unimplemented("Shoal's differ only applies layers").to_http());
            }
            Ok(Grpc::new(ProstCodec::default())
                .unary(tower_04::service_fn(apply), request)
                .await)
        })
    }
}

/// `Unimplemented` makes the diff service try the next differ of its list.
async fn apply(request: Request<Apply>) -> Result<Response<Apply>, Status> {
    let Some((layout, wanted)) = for_snapshotter(request.get_ref()) else {
        return Err(Status::unimplemented("the snapshot is not for Shoal's differ"));
    };
    let tar = match ask_snapshotter(&layout, &wanted).await {
        Ok(Some(Applied { diff_id, size })) => Descriptor {
            media_type: TAR.to_owned(),
            digest: diff_id,
            size,
            ..Descriptor::default()
        },
        Ok(None) => pass_to_containerd(request).await?,
        Err(error) => {
            say!(
                "passing {} to containerd, because of the snapshotter: {}",
                wanted.digest,
                text::report(&*error)
            );
            pass_to_containerd(request).await?
        }
    };
    Ok(Response::new(Apply {
        layer: Some(tar),
        ..Apply::default()
    }))
}

/// Returns the snapshotter that a request is for, and the request in its terms. There is none for the mounts of another
/// snapshotter, or for a request that this service has passed on.
fn for_snapshotter(request: &Apply) -> Option<(Layout, unpacking::Apply)> {
    let [mount] = &request.mounts[..] else { return None };
    let option = |name: &str| mount.options.iter().find_map(|option| option.strip_prefix(name));
    let upper = Path::new(option("upperdir=").unwrap_or(&mount.source));
    let snapshot = upper.parent()?.file_name()?.to_str()?.parse().ok()?;
    let layout = Layout::new(upper.ancestors().nth(3)?);
    if request.payloads.contains_key(DIFFER) || layout.upper(snapshot) != upper || !layout.records().exists() {
        return None;
    }
    let layer = request.layer.clone()?;
    let lowers = option("lowerdir=").into_iter().flat_map(|lowers| lowers.split(':'));
    let wanted = unpacking::Apply {
        snapshot,
        media_type: layer.media_type,
        mount_type: mount.r#type.clone(),
        digest: layer.digest,
        size: layer.size,
        lowers: lowers.map(PathBuf::from).collect(),
        sync: request.sync_fs,
    };
    Some((layout, wanted))
}

async fn ask_snapshotter(layout: &Layout, wanted: &unpacking::Apply) -> Result<Option<Applied>> {
    let client = Client::unix(layout.own_socket()).with_timeout(TIMEOUT);
    let body = serde_json::to_vec(wanted)?.into();
    let (_, answer) = client.call("POST".parse()?, unpacking::ROUTE, body).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// Has the containerd that calls apply the layer with its own differs.
async fn pass_to_containerd(request: Request<Apply>) -> Result<Descriptor, Status> {
    let caller = request
        .extensions()
        .get::<UdsConnectInfo>()
        .and_then(|it| it.peer_cred?.pid());
    let socket = caller
        .map(sockets::of_process)
        .transpose()?
        .and_then(|all| all.into_iter().next());
    let socket = socket.ok_or_else(|| Status::unimplemented("Shoal's differ cannot find containerd's socket"))?;
    let containerd = Containerd::at(&socket);
    let stated = request.metadata().get("containerd-namespace");
    let namespace = match stated.and_then(|it| it.to_str().ok()) {
        Some(namespace) => namespace.to_owned(),
        None => namespace_with(&containerd, request.get_ref()).await?,
    };

    // The diff service may have this differ in its list, which then recognizes the request by this payload.
    let mut request = request.into_inner();
    request.payloads.insert(DIFFER.to_owned(), Vec::new());
    containerd.apply(&namespace, request).await
}

/// Returns a namespace that has the request's layer. Debian's containerd 1.7 names none for a client's request.
async fn namespace_with(containerd: &Containerd, request: &Apply) -> Result<String, Status> {
    let digest = request.layer.as_ref().map_or("", |layer| &layer.digest);
    for namespace in containerd.namespaces().await? {
        if containerd.has_blob(&namespace, digest).await? {
            return Ok(namespace);
        }
    }
    Err(Status::not_found(format!("no namespace has the layer {digest}")))
}

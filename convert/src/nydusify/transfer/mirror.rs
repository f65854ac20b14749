//! Reads blobs through the node's mirror, so that a layer leaves its registry once for the indexer and the nodes together.
//! What the mirror does not serve is read from the registry.

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use axum::body::{Body, BodyDataStream};
use axum::http::header::{AUTHORIZATION, RANGE};
use axum::http::{Method, Request, StatusCode};
use bytes::Bytes;
use futures::TryStreamExt as _;
use nydus_control::client::{Client, full};
use nydus_registry::registry::{Access, Call, Reference};
use tokio::time::timeout;

use super::location::{Location, count_read};

/// For the mirror's answer, and for each of its next bytes.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The way to one registry through the mirror.
#[derive(Debug, Clone)]
pub(crate) struct ThroughMirror {
    client: Client,
    registry: String,
}

/// A blob that the mirror sends.
#[derive(Debug)]
pub(crate) struct MirrorBody(BodyDataStream);

impl ThroughMirror {
    /// `data_dir` is the mirror's.
    pub(crate) fn to(image: &Reference, data_dir: &Path) -> Self {
        Self {
            client: Client::mirror(data_dir),
            registry: image.registry().to_owned(),
        }
    }

    /// Opens a blob of `location`, or a range of it, with the token and the headers that its client has.
    pub(crate) async fn open(
        &self,
        location: &Location,
        digest: &str,
        range: Option<Range<u64>>,
    ) -> anyhow::Result<MirrorBody> {
        let Location::Repository { client, name } = location else {
            anyhow::bail!("{location} is a file");
        };
        let path = format!("v2/{name}/blobs/{digest}");
        let call = Call::new(Method::GET, client.url(&path).await?, name, Access::Pull);
        let mut request = Request::get(format!("/{path}")).header("x-dragonfly-registry", &self.registry);
        if let Some(headers) = request.headers_mut() {
            headers.extend(client.headers().clone());
        }
        if let Some(token) = client.authorization(&call).await? {
            request = request.header(AUTHORIZATION, token);
        }
        if let Some(Range { start, end }) = range {
            request = request.header(RANGE, format!("bytes={start}-{}", end.saturating_sub(1)));
        }
        let answer = timeout(TIMEOUT, self.client.send(request, full(""))).await??;
        ensure!(
            range.is_some() == (answer.status() == StatusCode::PARTIAL_CONTENT),
            "it has sent another range"
        );
        Ok(MirrorBody(Body::new(answer.into_body()).into_data_stream()))
    }

    pub(crate) async fn read(&self, location: &Location, digest: &str, range: Range<u64>) -> anyhow::Result<Bytes> {
        let mut body = self.open(location, digest, Some(range.clone())).await?;
        let mut bytes = Vec::new();
        while (bytes.len() as u64) < range.end - range.start {
            bytes.extend_from_slice(&body.next().await?.context("it has sent too few bytes")?);
        }
        Ok(bytes.into())
    }
}

impl MirrorBody {
    /// Returns the next bytes, or `None` at the end.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        Ok(timeout(TIMEOUT, self.0.try_next()).await??.inspect(count_read))
    }
}

/// Logs why the registry is read in place of the mirror.
pub(crate) fn pass_by(digest: &str, error: &anyhow::Error) {
    tracing::info!(digest, "reading a blob past this node's mirror: {error:#}");
}

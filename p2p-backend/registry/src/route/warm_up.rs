//! Token, redirect and connection, obtained before a reader waits for them.

use futures::future::join_all;
use nydus_rafs::BlobId;

use super::source::SourceRequest;
use super::{Avoid, Backend, Route};

/// Maximum number of blobs whose redirect targets are resolved, each over its own connection.
const MAX_BLOBS: usize = 8;

impl Route {
    /// Prepares the first reads of `blobs`, given with their stored sizes. It tries once, and a failure counts against no source.
    pub async fn warm_up(&self, mut blobs: Vec<(BlobId, u64)>) {
        let Backend::Remote(sources) = &self.0.backend else { return };
        let Some(source) = sources.choose(Avoid::Nothing).into_iter().next() else { return };
        if let Some(alternatives) = &self.0.alternatives {
            for (blob, size) in std::mem::take(&mut blobs) {
                if !alternatives.start_locally(&blob).await {
                    blobs.push((blob, size));
                }
            }
        }
        blobs.sort_by_key(|(_, size)| *size);
        let (request, blobs) = if source.is_mirror() {
            // One byte would make a mirror fetch a piece. The size is free, unless the registry states none and the blob must be read.
            (SourceRequest::Size, &blobs[..blobs.len().min(1)])
        } else {
            // Redirect targets are signed for GET.
            (SourceRequest::byte(0), &blobs[blobs.len().saturating_sub(MAX_BLOBS)..])
        };
        let answers = join_all(blobs.iter().map(|(blob, _)| source.send(&sources.repository, blob, &request))).await;
        if let Some(error) = answers.into_iter().find_map(Result::err) {
            tracing::debug!(source = %source.name(), %error, "warm-up failed; the first read connects by itself");
        }
    }
}

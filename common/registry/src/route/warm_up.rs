//! Gets the registry's token, follows its redirects and opens connections in advance, so that the first read of a blob
//! does not wait for them.

use futures::future::join_all;
use nydus_rafs::BlobId;

use super::source::SourceRequest;
use super::{Avoid, Route};
use crate::registry::lending::{self, LentToken};

/// A warm-up follows the registry's redirects for at most this many blobs, the largest ones, because each takes a
/// connection of its own.
const MAX_BLOBS: usize = 8;

impl Route {
    /// Takes those of the snapshotter's `tokens` that are for this route's repository, hosts and credential.
    pub fn borrow_tokens(&self, tokens: &[LentToken]) {
        let Some(sources) = self.remote() else { return };
        for source in sources.all() {
            lending::borrow(&source.client, &sources.repository, tokens);
        }
    }

    /// Prepares the first reads of `blobs`, which are given with their sizes in the registry.
    /// It tries once, and a failure does not mark the mirror or registry as unhealthy.
    pub async fn warm_up(&self, mut blobs: Vec<(BlobId, u64)>) {
        let Some(sources) = self.remote() else { return };
        let Some(source) = sources.choose(Avoid::Nothing).into_iter().next() else {
            return;
        };

        // Blobs that are read from a local directory need no connection.
        if let Some(alternatives) = &self.0.alternatives {
            for (blob, size) in std::mem::take(&mut blobs) {
                if !alternatives.start_locally(&blob).await {
                    blobs.push((blob, size));
                }
            }
        }

        blobs.sort_by_key(|(_, size)| *size);
        let (request, blobs) = if source.is_mirror() {
            // A mirror is asked for a size, because a read of one byte would make it fetch a whole piece. The smallest
            // blob is chosen, because the mirror has to download the blob to learn its size if the registry does not
            // state it.
            (SourceRequest::Size, &blobs[..blobs.len().min(1)])
        } else {
            // A registry is asked for one byte, because the URL to which it redirects is signed for one method, and
            // later reads need the one for GET.
            (SourceRequest::byte(0), &blobs[blobs.len().saturating_sub(MAX_BLOBS)..])
        };
        let answers = join_all(
            blobs
                .iter()
                .map(|(blob, _)| source.send(&sources.repository, blob, &request)),
        )
        .await;
        if let Some(error) = answers.into_iter().find_map(Result::err) {
            tracing::debug!(source = %source.name(), %error, "warm-up failed; the first read connects by itself");
        }
    }
}

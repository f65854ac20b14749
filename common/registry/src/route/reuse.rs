//! These requests serve nydusd's cache, which copies chunks from one version of an image to another instead of fetching
//! them.
//!
//! The cache asks which repository a blob belongs to, and has the mirrors fetch the ranges that it has copied, so that
//! other nodes find them in the cluster (*seeding*). A failure of either request does not mark a mirror or registry as
//! unhealthy.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderName, HeaderValue, StatusCode};
use nydus_host::backoff::doubling;
use nydus_host::sync::lock;
use nydus_rafs::BlobId;
use tokio::time::{Instant, sleep, timeout};

use super::ask::Proof;
use super::source::{Kind, RouteSource};
use super::sources::Sources;
use super::{Avoid, Route};
use crate::registry::RegistryError;
use crate::registry::head::{MAX_RANGES, SEED, SEED_PENDING, format_ranges};

/// The longest wait for one source to confirm a blob, and for a new credential.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The mirror is polled until it has fetched the ranges to seed. The pause between two polls doubles from the start of
/// this range to its end.
const SEED_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Ranges to seed that are less than this many bytes apart are merged. A mirror fetches whole pieces of this size, so
/// it would fetch the gap anyway.
const MIN_GAP: u64 = 1 << 20;

impl Route {
    /// Returns a name that all versions of the image share, and that no image with other access rights has.
    ///
    /// Returns `None` if the image is not from a registry.
    pub fn repository(&self) -> Option<String> {
        let sources = self.registry()?;
        let name = if sources.is_made_by_mirror() {
            without_commit(&sources.repository)
        } else {
            &sources.repository
        };
        Some(format!("{} {name}", sources.host))
    }

    /// Returns whether the image's own repository has served `blob` to this route, or confirms now that it would.
    /// Other locations of the image do not count.
    pub async fn serves(&self, blob: &BlobId) -> bool {
        let Some(sources) = self.registry() else { return false };
        let has_served = || lock(&sources.served).contains(blob);
        if has_served() {
            return true;
        }
        let chosen = sources.choose(Avoid::Nothing);
        let limit = chosen.iter().map(|_| TIMEOUT).sum();
        // A concurrent read may get the blob from the repository meanwhile. That answers the question, so no further
        // source is asked after an error.
        let unless_served = |_: &Arc<RouteSource>, _| {
            if has_served() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        match timeout(limit, sources.ask(chosen, blob, Proof::Offer, TIMEOUT, unless_served)).await {
            Ok(true) => sources.note_served(blob),
            Ok(false) => {}
            Err(_) => tracing::debug!(%blob, "blob not confirmed in time"),
        }
        has_served()
    }

    /// Asks the first mirror to fetch the byte ranges `stored` of `blob` into its cluster. Returns when the cluster has
    /// them or never will.
    ///
    /// nydusd calls this for a blob whose chunks it has copied from another image, so that other nodes can get them
    /// while the registry is down. The ranges are offsets in the blob as the registry stores it.
    ///
    /// Failures other than a 404 are retried without limit.
    pub async fn seed(&self, blob: &BlobId, stored: Vec<Range<u64>>) {
        let Some(sources) = self.registry() else { return };
        for ranges in coarsen(stored).chunks(MAX_RANGES) {
            let mut backoff = doubling(SEED_PAUSE);
            loop {
                let credentials = sources.credentials_seen();
                // The request is repeated as a poll, which also gives the mirror a current token for a long fetch.
                match is_seeding(sources, blob, ranges).await {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        tracing::debug!(%blob, %error, "the mirror does not seed a blob");
                        match error.status() {
                            Some(StatusCode::NOT_FOUND) => return,
                            Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
                                // This renews the credential for the next attempt, if there is a newer one.
                                sources
                                    .has_newer_credential(credentials, Instant::now() + TIMEOUT)
                                    .await;
                            }
                            _ => {}
                        }
                    }
                }
                sleep(backoff.delay()).await;
            }
        }
    }
}

/// Asks the first mirror to fetch `ranges`, and returns whether it is still fetching.
/// Each call also gives the mirror a current registry token, which it needs if the fetch outlasts the previous one.
async fn is_seeding(sources: &Sources, blob: &BlobId, ranges: &[Range<u64>]) -> Result<bool, RegistryError> {
    let Some(mirror) = sources.all().into_iter().find(|source| source.kind == Kind::Mirror) else {
        return Ok(false);
    };
    let ranges = HeaderValue::try_from(format_ranges(ranges.to_vec())).expect("numbers are visible ASCII");
    let digest = format!("sha256:{blob}");
    let answer = mirror
        .client
        .ask_mirror_about(&sources.repository, &digest, HeaderName::from_static(SEED), ranges)
        .await?;
    Ok(answer.is_some_and(|state| state == SEED_PENDING))
}

fn coarsen(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let is_near = next.start.saturating_sub(last.end) < MIN_GAP;
        if is_near {
            last.end = last.end.max(next.end);
        }
        is_near
    });
    ranges.shrink_to_fit();
    ranges
}

/// Removes the commit from a repository name of the form `hf/HUB/[KIND/]ORG/NAME[/COMMIT]`, which a mirror gives to a
/// model's image.
fn without_commit(repository: &str) -> &str {
    let commit = match repository.split('/').collect::<Vec<_>>()[..] {
        ["hf", _, "datasets" | "spaces" | "kernels", _, _] => return repository,
        ["hf", _, "datasets" | "spaces" | "kernels", _, _, commit] | ["hf", _, _, _, commit] => commit,
        _ => return repository,
    };
    &repository[..repository.len() - commit.len() - 1]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::route::RouteOptions;

    #[tokio::test]
    async fn only_commits_of_one_model_share_a_repository() {
        let name = |host: &str, repo: &str| {
            let config = json!({"type": "registry", "config": {"host": host, "repo": repo, "mirrors": [{"host": "http://127.0.0.1:1"}]}});
            Route::open(&serde_json::from_value(config).unwrap(), RouteOptions::default())
                .unwrap()
                .repository()
        };
        for (host, one, other, is_same) in [
            ("127.0.0.1:1", "hf/hub/org/a/1", "hf/hub/org/a", true),
            (
                "127.0.0.1:1",
                "hf/hub/datasets/org/a/1",
                "hf/hub/datasets/org/a/2",
                true,
            ),
            ("127.0.0.1:1", "hf/hub/org/a", "hf/hub/org/b", false),
            ("127.0.0.1:1", "hf/hub/datasets/org/a", "hf/hub/datasets/org/b", false),
            ("127.0.0.1:1", "model/registry/org/a/1", "model/registry/org/a/2", false),
            ("registry.example", "hf/hub/org/a/1", "hf/hub/org/a/2", false),
        ] {
            assert_eq!(name(host, one) == name(host, other), is_same, "{host} {one} {other}");
        }
    }

    #[test]
    fn ranges_keep_only_gaps_of_whole_pieces() {
        assert_eq!(
            coarsen(vec![MIN_GAP + 9..MIN_GAP + 10, 5..9, 0..1, 6..7]),
            [0..9, MIN_GAP + 9..MIN_GAP + 10]
        );
    }
}

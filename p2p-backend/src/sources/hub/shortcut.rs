//! Finds where a file is read without asking the hub, whose rate limit counts that request.
//!
//! A small file is requested at once. A large one is read by many nodes, so one of them asks for its signed address,
//! and tells the others. They use it only if it names the file's hash on a CDN to which the hub itself has sent them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use nydus_backend_core::cluster::PeerRoute;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::origin::{Credential, Origin};
use nydus_backend_core::settings::source::Kind;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_registry::registry::head::{content_range, length};
use nydus_scheduler::grid::PIECE;
use nydus_scheduler::{Object, Peer};
use url::Url;

use super::listed::{self, Entry};
use super::route::Route;
use super::{ERROR_CODE, GATED, WHOLE, consent, deliveries, gate, object_of, tree};
use crate::sources::source::Source;
use crate::sources::source::reading::FileRead;

/// The object, then its origin. The answer is a URL.
pub(crate) const LOCATE: PeerRoute = PeerRoute::LOCATE;

/// For the peer's answer, which includes the hub's.
const TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CDNS: usize = 64;

/// The places to which the hub has redirected this node.
#[derive(Default)]
pub(super) struct Cdns(Mutex<Lru<(url::Origin, String), (), MAX_CDNS>>);

impl Cdns {
    /// The first folder may be a bucket, on a host that has those of others too.
    fn place(url: &Url) -> (url::Origin, String) {
        let (folder, _) = url.path().trim_start_matches('/').split_once('/').unwrap_or_default();
        (url.origin(), folder.to_owned())
    }

    pub(super) fn note(&self, url: &Url) {
        lock(&self.0).insert(Self::place(url), ());
    }

    fn serves(&self, url: &Url, file: &Entry) -> bool {
        let name = url.path().rsplit('/').next();
        let is_plain = !url.path().contains(['%', ';']) && url.username().is_empty() && url.password().is_none();
        is_plain
            && file.xet.iter().chain([&file.hash]).any(|hash| name == Some(hash))
            && lock(&self.0).contains_key(&Self::place(url))
    }
}

/// Fails if the hub's gate has just refused the same credential. `size` may be a peer's claim.
pub(in crate::sources) async fn find(read: FileRead<'_>, size: Option<u64>) -> Result<Option<Url>, UpstreamError> {
    let FileRead { source, credential, .. } = read;
    let (Kind::HuggingFace, Route::File(place)) = (source.kind, Route::of(read.locator)) else {
        return Ok(None);
    };
    match gate::verdict(source, place, credential).await {
        Some(refusal) if refusal.header(ERROR_CODE) == Some(GATED) && consent::protects(place.path) => {
            return Err(read.refused(refusal.status()));
        }
        Some(verdict) if !verdict.head.is_refusal => {}
        _ => return Ok(None),
    }
    let shares =
        size.is_some_and(tree::is_large) && source.caller(credential).is_none() && !source.shared.peers.wants_proof();
    let asker = source
        .shared
        .peers
        .home(read.object, 0)
        .filter(|_| shares)
        .map(|home| home.peer());
    Ok(match (listed::find(source, place, credential).await, asker) {
        (Some(file), _) if object_of(&file.hash) != Some(read.object) => None,
        (Some(file), _) if file.size <= PIECE => Some(source.url(read.locator, None)),
        (Some(file), Some(asker)) => ask(read, asker).await.filter(|url| source.hub.cdns.serves(url, &file)),
        (None, Some(_)) => {
            // The grant shows that this is not the first file of the commit, so more will follow.
            source.look_up_later(tree::about(source, place.root_at(place.revision), WHOLE, credential));
            None
        }
        (_, None) => None,
    })
}

/// Takes the successful answer from an address that [`find`] has returned. A peer has recorded its own.
pub(in crate::sources) async fn note_answer(read: FileRead<'_>, url: &Url, headers: &http::HeaderMap) {
    let Route::File(place) = Route::of(read.locator) else {
        return;
    };
    let size = content_range(headers).map_or_else(|| length(headers), |(_, total)| total);
    // A hub may send the pointer, or a page, in place of a file that it lacks.
    let is_file = listed::find(read.source, place, read.credential)
        .await
        .is_some_and(|file| Some(file.size) == size);
    if is_file && *url == read.source.url(read.locator, None) {
        deliveries::note(read.source, place, read.object, deliveries::HubAnswer::Delivered).await;
    }
}

async fn ask(read: FileRead<'_>, peer: Peer) -> Option<Url> {
    let origin = read.source.origin(read.locator);
    let request = [&read.object.0.0, origin.as_bytes()].concat();
    let answer = read
        .source
        .shared
        .peers
        .ask(peer, LOCATE, request.into(), TIMEOUT)
        .await?;
    std::str::from_utf8(&answer).ok()?.parse().ok()
}

/// Answers [`LOCATE`] with an address that anyone could get from the hub.
pub(crate) async fn answer_peer(sources: Arc<[Arc<Source>]>, _: Peer, body: Bytes) -> Option<Bytes> {
    let (object, origin) = body.split_first_chunk()?;
    let Origin::Source { name, locator } = Origin::parse(std::str::from_utf8(origin).ok()?) else {
        return None;
    };
    let source = sources
        .iter()
        .find(|source| source.client.name == name && source.kind == Kind::HuggingFace)?;
    let read = FileRead {
        source,
        object: Object(Digest(*object)),
        locator,
        credential: &Credential::default(),
    };
    let target = match read.target() {
        Some(target) => target,
        // After a failure the peer asks the hub itself.
        None => read.locate().await.ok()?,
    };
    Some(String::from(target.url).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_can_name_only_the_same_file_on_a_known_cdn() {
        let cdns = Cdns::default();
        cdns.note(&"https://cdn.example/bucket/repo/other?Signature=1".parse().unwrap());
        let file = Entry {
            hash: "sha".into(),
            size: 1,
            xet: Some("xet".into()),
        };
        for (url, expected) in [
            ("https://cdn.example/bucket/repo/sha?Signature=2", true),
            ("https://cdn.example/bucket/fork/xet", true),
            ("https://cdn.example/bucket/repo/other?sha", false),
            ("https://cdn.example/theirs/repo/sha", false),
            ("https://cdn.example/bucket/..%2Ftheirs/sha", false),
            ("http://cdn.example/bucket/repo/sha", false),
            ("https://cdn.example:8443/bucket/repo/sha", false),
            ("https://elsewhere.example/bucket/repo/sha", false),
        ] {
            assert_eq!(cdns.serves(&url.parse().unwrap(), &file), expected, "{url}");
        }
    }
}

//! Which revision a digest belongs to: requests for manifests and blobs name none.
//!
//! Each repository has one document, with a line for each image: its revision, and the beginnings of its parts'
//! digests. It is only a hint: the origin lists the revision for the caller, and the image must have the digest.

use std::sync::{Arc, Mutex};

use nydus_backend_core::documents::{Documents, among_members, derived_key, is_due};
use nydus_backend_core::services::Services;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::address::Address;

/// Images of one repository; the oldest go.
const MAX_LINES: usize = 256;
/// The number of repositories whose documents stay in memory.
const MAX_REPOSITORIES: usize = 256;

fn key_of(address: &Address) -> Digest {
    let repository = address.image_repository().unwrap_or_default();
    derived_key("the images of a repository", repository)
}

fn short(digest: &Digest) -> String {
    hex::encode(&digest.0[..8])
}

/// Returns the revision of the line that has a digest.
pub(crate) fn revision_of<'a>(lines: &'a [String], digest: &Digest) -> Option<&'a str> {
    let short = short(digest);
    lines
        .iter()
        .filter_map(|line| line.split_once('\t'))
        .find(|(_, parts)| parts.contains(&short))
        .map(|(revision, _)| revision)
}

/// The images that this node and the cluster have made of each repository.
#[derive(Debug)]
pub(crate) struct Revisions {
    documents: Arc<Documents>,
    /// The documents' bodies, for a node without room for documents.
    bodies: Mutex<Lru<Digest, String, MAX_REPOSITORIES>>,
}

impl Revisions {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            documents: services.documents.clone(),
            bodies: Mutex::default(),
        })
    }

    /// Returns this node's lines and, unless those have `digest`, the cluster's.
    pub(crate) async fn lines(&self, address: &Address, digest: Option<&Digest>) -> Vec<String> {
        let key = key_of(address);
        let mut lines = Vec::<String>::new();
        let add = |lines: &mut Vec<String>, text: &[u8]| {
            for line in String::from_utf8_lossy(text).lines().take(MAX_LINES) {
                lines.extend((!lines.iter().any(|known| known == line)).then(|| line.to_owned()));
            }
        };
        add(&mut lines, lock(&self.bodies).get(&key).map_or(&[], String::as_bytes));
        add(&mut lines, &self.documents.get(key).await.unwrap_or_default().body);
        if digest.is_none_or(|digest| revision_of(&lines, digest).is_none()) {
            add(
                &mut lines,
                &self.documents.hint_of_peers(key).await.unwrap_or_default().body,
            );
        }
        lines
    }

    /// Returns the address of the image that has a digest, as far as it is known.
    pub(crate) async fn with_digest(&self, address: Address, digest: &Digest) -> Address {
        let lines = if address.is_default() {
            self.lines(&address, Some(digest)).await
        } else {
            Vec::new()
        };
        revision_of(&lines, digest).map_or_else(|| address.clone(), |revision| address.at(revision))
    }

    /// Records an image for this node and the cluster.
    pub(crate) async fn note_image(&self, address: &Address, parts: &[Digest]) {
        let parts: Vec<String> = parts.iter().map(short).collect();
        let key = key_of(address);
        let line = format!("{}\t{}", address.revision(), parts.join(" "));
        let before = self.documents.get(key).await;
        if before
            .as_ref()
            .is_some_and(|own| !is_due(own) && String::from_utf8_lossy(&own.body).lines().any(|known| known == line))
        {
            return;
        }
        let mut lines = self.lines(address, None).await;
        lines.retain(|known| *known != line);
        lines.insert(0, line);
        lines.truncate(MAX_LINES);
        let body = lines.join("\n");
        lock(&self.bodies).insert(key, body.clone());
        self.documents
            .keep(key, &among_members(body.into()), before.as_ref())
            .await;
    }
}

//! What is known of a commit while the hub fails. Some documents follow from others, because each client asks
//! differently.

use std::sync::Arc;

use nydus_backend_core::cache::document::{Document, Head};
use nydus_backend_core::origin::Credential;

use crate::sources::hub::consent::About;
use crate::sources::hub::listed::Entry;
use crate::sources::hub::refusals::Refusals;
use crate::sources::hub::route::Place;
use crate::sources::hub::{COMMIT, ERROR_CODE, NO_ENTRY, WHOLE, commit_of, gate, name, tree};
use crate::sources::source::question::Validation;
use crate::sources::source::{Source, file_name};

/// The copies that a caller may get: its own, and public ones of this node or a peer.
#[derive(Clone, Copy)]
pub(super) struct Copies<'c> {
    pub(super) source: &'c Arc<Source>,
    pub(super) credential: &'c Credential,
}

impl Copies<'_> {
    async fn get(self, place: Place<'_>, about: About<'_>, name: &str) -> Option<Document> {
        let refusals = Refusals::of(self.source, place, self.credential).await;
        let holds = |copy: &Document| refusals.leave_valid(about, copy);
        if self.source.caller(self.credential).is_some()
            && let Some(own) = self
                .source
                .copy(name, self.credential, Validation::Recent)
                .await
                .filter(holds)
        {
            return Some(own);
        }
        self.source
            .copy(name, &Credential::default(), Validation::Recent)
            .await
            .filter(holds)
    }

    /// The answer without a query has the fields that clients load a model by. An earlier release stores it only under
    /// its branch.
    pub(super) async fn revision(self, asked: Place<'_>, commit: &str, query: Option<&str>) -> Option<Document> {
        let mut candidates = vec![
            (commit, query),
            (commit, None),
            (asked.revision, query),
            ("main", query),
        ];
        candidates.dedup();
        for (revision, query) in candidates {
            let copy = self
                .get(
                    asked,
                    About::Listing,
                    &name(&asked.root_at(revision).api("revision"), query),
                )
                .await;
            if copy.as_ref().and_then(commit_of) == Some(commit) {
                return copy;
            }
        }
        None
    }

    /// Returns the documents of the tree with all files of a commit.
    pub(super) async fn tree(self, place: Place<'_>) -> Option<Vec<Document>> {
        let route = place.root_at(place.revision).api("tree");
        let mut pages = Vec::new();
        let mut next = Some(WHOLE.to_owned());
        while let Some(query) = next {
            let page = self.get(place, About::Listing, &name(&route, Some(&query))).await;
            let page = page.filter(|page| page.status().is_success() && pages.len() < tree::MAX_DOCUMENTS)?;
            next = page.header(tree::NEXT).map(str::to_owned);
            pages.push(page);
        }
        Some(pages)
    }

    /// Returns a file's metadata during an outage: the cached answer, or else one derived from the commit's tree.
    pub(super) async fn file(self, place: Place<'_>) -> Option<Document> {
        let name = file_name(&place.locator());
        if let Some(file) = self.get(place, About::File(place.path), &name).await {
            return Some(file);
        }

        let tree = self.tree(place).await?;
        let Some(row) = tree.iter().find_map(|page| page.row(place.path)) else {
            return Some(no_entry(&tree, place.revision));
        };

        // Anyone may list a gated repository, so the caller also needs a grant. A masked tree has no usable hashes.
        let grant = self
            .get(place, About::File(""), &gate::name(place))
            .await
            .filter(|_| !tree.iter().any(tree::is_masked))?;

        // A refusal of this very file overrides the grant for its commit.
        let holder = if grant.head.is_public {
            &Credential::default()
        } else {
            self.credential
        };
        let is_refused = self
            .source
            .stored(&name, holder)
            .await
            .is_some_and(|file| file.head.is_refusal);
        Entry::of(row.first()?, row.get(1)?)
            .filter(|_| !is_refused)
            .map(|entry| entry.describe(place, grant))
    }
}

/// Returns a JSON document that follows from these.
pub(super) fn derived(from: &[Document], body: impl Into<bytes::Bytes>) -> Document {
    let is_public = from.iter().all(|document| document.head.is_public);
    let headers = vec![("content-type".to_owned(), "application/json".to_owned())];
    Document {
        head: Head {
            status: 200,
            is_public,
            headers,
            ..Head::default()
        },
        body: body.into(),
        ..Document::default()
    }
}

/// Returns the hub's answer for a path that a whole tree lacks.
pub(super) fn no_entry(tree: &[Document], commit: &str) -> Document {
    let headers = [(ERROR_CODE, NO_ENTRY), (COMMIT, commit)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    Document::from(Head {
        status: 404,
        headers,
        ..derived(tree, "").head
    })
}

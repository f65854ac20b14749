//! The one commit that a branch or tag has on this node: the one that the hub has last stated, in any answer and to any
//! caller.
//!
//! Its document has the commit as its body, which is empty if the branch is gone. It grants nothing.

use std::time::Instant;

use nydus_backend_core::cache::document::Document;
use nydus_backend_core::documents::among_members;
use nydus_backend_core::newest::{Answer, Newest};
use nydus_backend_core::origin::Credential;
use nydus_rafs::Digest;
use tokio::sync::Mutex;

use super::commit_of;
use super::route::{Place, is_commit};
use crate::sources::source::Source;

/// Locked while a document is written, so that the disk has the same order.
pub(super) type Statements = Mutex<Newest<Statement>>;

pub(super) struct Statement {
    state: State,
    asked: Instant,
}

impl Answer for Statement {
    fn asked(&self) -> Instant {
        self.asked
    }

    fn agrees_with(&self, other: &Self) -> bool {
        self.state == other.state
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum State {
    At(String),
    Gone,
}

impl State {
    fn of(text: &[u8]) -> Self {
        std::str::from_utf8(text)
            .ok()
            .filter(|text| is_commit(text))
            .map_or(Self::Gone, |it| Self::At(it.to_owned()))
    }

    pub(crate) fn commit(self) -> Option<String> {
        if let Self::At(commit) = self {
            Some(commit)
        } else {
            None
        }
    }
}

/// Whether the record of a branch's commit is offered to peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visibility {
    Public,
    Private,
}

/// A revision of a repository. A commit counts as a branch that never moves.
pub(crate) struct Branch<'b> {
    source: &'b Source,
    fixed: Option<&'b str>,
    pub(crate) key: Digest,
}

impl<'b> Branch<'b> {
    pub(crate) fn of(source: &'b Source, place: Place<'b>) -> Self {
        let revision = place.revision;
        let short = revision.strip_prefix("refs%2Fheads%2F").unwrap_or(revision);
        // The hub ignores the case of a repository's name.
        let name = format!("branch {}/{}@{short}", place.kind, place.repo.to_ascii_lowercase());
        Self {
            source,
            fixed: Some(revision).filter(|it| is_commit(it)),
            key: source.key(&name, &Credential::default()),
        }
    }

    /// Records the hub's answer to a request that was sent at `asked`.
    pub(crate) async fn note(&self, commit: Option<&str>, credential: &Credential, asked: Instant) {
        if self.fixed.is_some() {
            return;
        }
        let commit = commit.unwrap_or_default();
        let mut statements = self.source.hub.branches.lock().await;
        let state = State::of(commit.as_bytes());
        if statements.note(self.key.0, Statement { state, asked }) {
            let is_anonymous = self.source.caller(credential).is_none();
            let visibility = if is_anonymous {
                Visibility::Public
            } else {
                Visibility::Private
            };
            self.store(commit, visibility).await;
        }
    }

    async fn store(&self, commit: &str, visibility: Visibility) {
        let documents = &self.source.shared.documents;
        let before = documents.get(self.key).await;
        let mut document = among_members(commit.to_owned().into());
        document.head.is_public =
            visibility == Visibility::Public || before.as_ref().is_some_and(|before| before.head.is_public);
        // Peers have not been offered a private one.
        documents
            .keep(
                self.key,
                &document,
                before.as_ref().filter(|before| before.head.is_public),
            )
            .await;
    }

    /// Returns what the hub has last told this node, however long ago.
    pub(crate) async fn known(&self) -> Option<State> {
        if let Some(commit) = self.fixed {
            return Some(State::At(commit.to_owned()));
        }
        let remembered = self
            .source
            .hub
            .branches
            .lock()
            .await
            .get(&self.key.0)
            .map(|it| it.state.clone());
        match remembered {
            None => Some(State::of(&self.source.shared.documents.get(self.key).await?.body)),
            state => state,
        }
    }

    /// Returns the commit of this branch while the hub is unavailable, if the operator wants an earlier answer.
    pub(crate) async fn in_outage(&self, names: &[String], credential: &Credential) -> Option<String> {
        let commit = self.last_known(names, credential).await?;
        let documents = &self.source.shared.documents;
        let record = match documents.get(self.key).await {
            None => documents.held_copy(self.key).await,
            own => own,
        };
        let is_kept = record.is_some_and(|record| self.source.keeps_name(self.key, &record));
        (self.fixed.is_some() || is_kept).then_some(commit)
    }

    /// Returns the commit in this node's record of the branch, or else in a peer's.
    ///
    /// Earlier releases kept no such record. The newest of the cached answers with these `names` then supplies the
    /// commit.
    async fn last_known(&self, names: &[String], credential: &Credential) -> Option<String> {
        if let Some(state) = self.known().await {
            return state.commit();
        }

        let documents = &self.source.shared.documents;
        let anonymous = &Credential::default();
        let mut answers: Vec<Document> = Vec::new();
        for name in names {
            answers.extend(self.source.stored(name, anonymous).await);
            answers.extend(self.source.stored(name, credential).await);
        }
        if answers.iter().all(|answer| commit_of(answer).is_none()) {
            if let Some(theirs) = documents.of_peers(self.key).await {
                return State::of(&theirs.body).commit();
            }
            for name in names {
                answers.extend(documents.of_peers(self.source.key(name, anonymous)).await);
            }
        }

        let stated = answers
            .iter()
            .filter_map(|answer| Some((answer.head.fetched, commit_of(answer)?)));
        let (_, commit) = stated.max_by_key(|(fetched, _)| *fetched)?;
        // The commit is recorded so that all callers get the same one, unless another was recorded meanwhile.
        let statements = self.source.hub.branches.lock().await;
        if documents.get(self.key).await.is_none() {
            // Only what an anonymous caller was told is public, and this commit may come from an answer to
            // `credential`.
            self.store(commit, Visibility::Private).await;
        }
        drop(statements);
        self.known().await?.commit()
    }
}

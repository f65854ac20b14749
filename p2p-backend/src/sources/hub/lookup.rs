//! Finds a hub's documents for one request. Whatever is said about a branch comes from the one commit that it has on this node.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::api::about_revision;
use super::outage::Copies;
use crate::cache::document::Document;
use crate::origin::Credential;
use crate::sources::request::Request;
use crate::upstream::hub::branches::{Branch, State};
use crate::upstream::hub::refusals::Refusals;
use crate::upstream::hub::route::{Place, is_commit};
use crate::upstream::hub::{commit_of, listed, name, tree};
use crate::upstream::source::Source;
use crate::upstream::source::question::{Outcome, Question};

/// A document that states its commit.
#[derive(Clone, Copy)]
pub(super) enum Subject<'s> {
    File,
    Revision { query: Option<&'s str> },
}

#[derive(Clone, Copy)]
pub(super) struct Lookup<'l> {
    pub(super) source: &'l Arc<Source>,
    pub(super) request: &'l Request,
}

impl<'l> Lookup<'l> {
    pub(super) fn copies(self) -> Copies<'l> {
        Copies { source: self.source, credential: &self.request.credential }
    }

    fn has_account(self) -> bool {
        self.source.caller(&self.request.credential).is_some()
    }

    /// Returns the credential with which the file of a document is read.
    pub(super) fn reader_of(self, document: &Document) -> Credential {
        Credential { is_reserve: document.head.is_public && self.has_account(), ..self.request.credential.clone() }
    }

    /// Returns the anonymous answer if that will do, and else the caller's. An earlier answer, and at last `derived`, serves only
    /// if the hub fails for both: an account has a rate limit of its own.
    pub(super) async fn ask(
        self,
        question: impl Fn(&Credential) -> Question,
        derived: BoxFuture<'_, Option<Document>>,
    ) -> Outcome {
        let Self { source, request } = self;
        let own = question(&request.credential).revalidated(request.revalidates);
        if !self.has_account() {
            return source.document_or(own, derived).await;
        }
        let anonymous = &Credential::default();
        let public = || question(anonymous).revalidated(request.revalidates);
        let suffices = |document: &Document| !document.head.is_refusal && !tree::is_masked(document);
        let before = source.stored(&own.name, anonymous).await;
        let private = source.stored(&own.name, &request.credential).await.filter(|own| !own.head.is_refusal);
        if let Some(fresh) = source.reuse(&own, private.as_ref()) {
            return Ok(fresh);
        }
        let is_known_private = private.is_some() && before.is_some_and(|before| !suffices(&before));
        if !is_known_private && let Some(document) = source.current(public()).await.filter(suffices) {
            return Ok(document);
        }
        let public = public();
        let earlier = async {
            let is_refused = source.stored(&public.name, anonymous).await.is_some_and(|it| it.head.is_refusal);
            match source.copy(&public.name, anonymous).await.filter(|copy| suffices(copy) && public.accepts(copy)) {
                None => derived.await.filter(|derived| !(derived.head.is_public && is_refused)),
                copy => copy,
            }
        };
        source.document_or(own, earlier).await
    }

    fn question(self, subject: Subject<'_>, place: Place<'_>, credential: &Credential) -> Question {
        let question = match subject {
            Subject::File => self.source.about_file(&place.locator(), credential),
            Subject::Revision { query } => about_revision(self.source, self.request, place, query, credential),
        };
        if is_commit(place.revision) {
            return question;
        }
        // The branch may have moved since. The same answer is stored under its commit.
        question.without_peers().accepting(|copy| copy.head.is_refusal || commit_of(copy).is_none())
    }

    /// Returns the commit of a revision if the hub need not be asked.
    pub(super) async fn fresh_commit(self, place: Place<'_>) -> Option<String> {
        Branch::of(self.source, place).fresh().await.filter(|_| is_commit(place.revision) || !self.request.revalidates)
    }

    /// Returns a document for which the hub need not be asked.
    async fn held(self, subject: Subject<'_>, place: Place<'_>, credential: &Credential) -> Option<Document> {
        let source = self.source;
        let commit = self.fresh_commit(place).await?;
        let is_refusal = |stored: &Option<Document>| stored.as_ref().is_some_and(|it| it.head.is_refusal);
        if commit != place.revision
            && is_refusal(&source.stored(&self.question(subject, place, credential).name, credential).await)
        {
            return None;
        }
        let place = Place { revision: &commit, ..place };
        let question = self.question(subject, place, credential);
        let stored = source.stored(&question.name, credential).await;
        if is_refusal(&stored) {
            return None;
        }
        match (source.reuse(&question, stored.as_ref()), subject) {
            (None, Subject::File) => listed::describe(source, place, credential, stored.as_ref()).await,
            (fresh, _) => fresh,
        }
    }

    /// Returns the document of a file or a revision, or the hub's refusal.
    pub(super) fn about(self, subject: Subject<'l>, place: Place<'l>) -> BoxFuture<'l, Outcome> {
        async move {
            let credential = &self.request.credential;
            let refusals = match subject {
                Subject::File => Refusals::of(self.source, place, credential).await,
                Subject::Revision { .. } => Refusals::default(),
            };
            let holds = move |copy: &Document| refusals.spare(copy);
            if let Some(public) = self.held(subject, place, &Credential::default()).await.filter(holds) {
                return Ok(public);
            }
            if self.has_account()
                && let Some(own) = self.held(subject, place, credential).await.filter(holds)
            {
                return Ok(own);
            }
            let branch = Branch::of(self.source, place);
            let derived = async {
                let names = [
                    name(&place.root_at(place.revision).api("revision"), None),
                    self.question(subject, place, credential).name,
                ];
                let commit = branch.in_outage(&names, credential).await?;
                match subject {
                    Subject::File => self.copies().file(Place { revision: &commit, ..place }).await,
                    Subject::Revision { query } => self.copies().revision(place, &commit, query).await,
                }
            };
            let question = |credential: &Credential| self.question(subject, place, credential).accepting(holds);
            let derived = derived.boxed();
            let document = if refusals.need_account() {
                self.source.document_or(question(credential).revalidated(self.request.revalidates), derived).await?
            } else {
                self.ask(question, derived).await?
            };
            match (branch.known().await, commit_of(&document)) {
                // A later request was answered first.
                (Some(State::At(newer)), Some(stated)) if newer != stated && !is_commit(place.revision) => {
                    self.about(subject, Place { revision: &newer, ..place }).await
                }
                _ => Ok(document),
            }
        }
        .boxed()
    }
}

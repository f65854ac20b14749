//! Finds a hub's documents for one request. Whatever is said about a branch comes from the one commit that it has on
//! this node.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;

use super::api::about_revision;
use super::outage::Copies;
use crate::sources::hub::branches::{Branch, State};
use crate::sources::hub::consent::{self, About, Servable};
use crate::sources::hub::refusals::Refusals;
use crate::sources::hub::route::{Place, is_commit};
use crate::sources::hub::{ERROR_CODE, NO_ENTRY, commit_of, deliveries, gate, listed, name, tree};
use crate::sources::request::{Named, Request};
use crate::sources::source::Source;
use crate::sources::source::question::{Outcome, Question, Validation};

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
        Copies {
            source: self.source,
            credential: &self.request.credential,
        }
    }

    pub(super) fn validation(self, place: Place<'_>) -> Validation {
        let named = if is_commit(place.revision) {
            Named::ByContent
        } else {
            Named::ByName
        };
        self.request.validation(named)
    }

    fn has_account(self) -> bool {
        self.source.caller(&self.request.credential).is_some()
    }

    /// Returns the credential with which the file of a document is read.
    pub(super) fn reader_of(self, document: &Document) -> Credential {
        Credential {
            is_reserve: document.head.is_public && self.has_account(),
            ..self.request.credential.clone()
        }
    }

    /// Returns the anonymous answer if that will do, and else the caller's. An earlier answer, and at last `derived`,
    /// serves only if the hub fails for both: an account has a rate limit of its own.
    pub(super) async fn ask(
        self,
        place: Place<'_>,
        validation: Validation,
        question: impl Fn(&Credential) -> Question,
        derived: BoxFuture<'_, Option<Document>>,
    ) -> Outcome {
        let Self { source, request } = self;

        // A cached answer no longer counts once the hub has refused its caller in this repository.
        let refusals = Refusals::of(source, place, &request.credential).await;
        let question =
            |credential| question(credential).accepting(move |copy| refusals.leave_valid(About::Listing, copy));
        let own = question(&request.credential).validated(validation);
        if !self.has_account() {
            return source.document_or(own, derived).await;
        }

        // Clients send their token for public repositories too, but only an anonymous answer can be shared. It will not
        // do if it is a refusal, or a tree whose hashes the hub has masked.
        let anonymous = &Credential::default();
        let public = || question(anonymous).validated(validation);
        let suffices = |document: &Document| !document.head.is_refusal && !tree::is_masked(document);
        let before = source.stored(&own.name, anonymous).await;
        let private = source
            .stored(&own.name, &request.credential)
            .await
            .filter(|own| !own.head.is_refusal);
        if let Some(fresh) = source.reuse(&own, private.as_ref()) {
            return Ok(fresh);
        }

        // The anonymous request is skipped if only the account got a full answer last time.
        let is_known_private = private.is_some() && before.is_some_and(|before| !suffices(&before));
        if !is_known_private && let Some(document) = source.current(public()).await.filter(suffices) {
            return Ok(document);
        }

        // In an outage, no answer is derived from public data once the hub has refused the anonymous request.
        let public = public();
        let earlier = async {
            let is_refused = source
                .stored(&public.name, anonymous)
                .await
                .is_some_and(|it| it.head.is_refusal);
            match source
                .copy(&public.name, anonymous, validation)
                .await
                .filter(|copy| suffices(copy) && public.accepts(copy))
            {
                None => derived.await.filter(|derived| !(derived.head.is_public && is_refused)),
                copy => copy,
            }
        };
        source.document_or(own, earlier).await
    }

    /// The same for a file, of which a refusal ends more, and which is not asked for anonymously just after one.
    async fn ask_for_file(
        self,
        place: Place<'_>,
        question: impl Fn(&Credential) -> Question,
        derived: BoxFuture<'_, Option<Document>>,
    ) -> Outcome {
        let Self { source, request } = self;
        let refusals = Refusals::of(source, place, &request.credential).await;
        let question = |credential: &Credential| {
            let path = place.path.to_owned();
            question(credential)
                .accepting(move |copy| refusals.leave_valid(About::File(&path), copy) && !listed::is_guessed(copy))
        };
        let validation = self.validation(place);
        if refusals.need_account(place.path) {
            source
                .document_or(question(&request.credential).validated(validation), derived)
                .await
        } else {
            self.ask(place, validation, question, derived).await
        }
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
        question
            .without_peers()
            .accepting(|copy| copy.head.is_refusal || commit_of(copy).is_none())
    }

    /// Returns the metadata of a file or a revision of a commit from recent cache entries; none if the hub must be asked.
    async fn fresh_metadata(self, subject: Subject<'_>, place: Place<'_>, credential: &Credential) -> Option<Document> {
        let source = self.source;
        let question = self.question(subject, place, credential);
        let stored = source.stored(&question.name, credential).await;
        // A stored refusal overrides whatever else is cached.
        if stored.as_ref().is_some_and(|it| it.head.is_refusal) {
            return None;
        }

        match (source.reuse(&question, stored.as_ref()), subject) {
            // The commit's tree has the file's hash and size, which saves a request.
            (None, Subject::File) => listed::describe(source, place, credential, stored.as_ref()).await,
            (fresh, _) => fresh,
        }
    }

    /// Returns the public one, or else the caller's, unless a refusal has ended it.
    async fn held_for_caller(self, subject: Subject<'_>, place: Place<'_>) -> Option<Document> {
        let credential = &self.request.credential;
        let refusals = Refusals::of(self.source, place, credential).await;
        let about = if let Subject::File = subject {
            About::File(place.path)
        } else {
            About::Listing
        };
        let holds = |copy: &Document| refusals.leave_valid(about, copy);
        match self
            .fresh_metadata(subject, place, &Credential::default())
            .await
            .filter(holds)
        {
            None if self.has_account() => self.fresh_metadata(subject, place, credential).await.filter(holds),
            public => public,
        }
    }

    /// Asks the hub about one file in a way that proves the caller's right to all files of its commit, which then need
    /// no request each. Returns none unless the hub was asked for the file.
    async fn prepare_proof(self, place: Place<'_>) -> Option<()> {
        let Self { source, request } = self;
        let credential = &request.credential;
        let anonymous = &Credential::default();

        // A file that a gated repository shows to anyone, such as its README, proves nothing.
        if !consent::protects(place.path) {
            return None;
        }

        // The proof helps only if a cached tree lists the file, and the hub's verdict is not known yet.
        listed::find(source, place, credential).await?;
        if gate::verdict(source, place, credential).await.is_some() {
            return None;
        }

        // The description of the commit says whether the repository is gated, and whether it is public.
        for asker in [anonymous, credential] {
            if gate::revision(source, place, credential).await.is_none() {
                // This fetches the description into the cache, where the calls below find it.
                source
                    .current(about_revision(
                        source,
                        request,
                        place.root_at(place.revision),
                        None,
                        asker,
                    ))
                    .await;
            }
        }
        let askers: &[&Credential] = match gate::has_gate(source, place, credential).await? {
            false if gate::revision(source, place, credential).await?.head.is_public => &[anonymous],
            false => &[credential],
            // Only a file that the gate refuses to others shows that the caller has passed it.
            true if self.has_account() => &[anonymous, credential],
            true => return None,
        };

        // Cached copies are rejected, because only the hub's own answer gives a grant.
        let steps = Vec::from_iter(
            askers
                .iter()
                .map(|it| source.about_file(&place.locator(), it).accepting(|_| false)),
        );

        // The steps run as one request named after the commit, so the caller's requests for other files wait for it.
        let own = source.clone();
        let passing = Question::new(
            format!("passing {}", gate::name(place)),
            askers.last()?,
            move |_| async move {
                for step in steps {
                    own.current(step).await;
                }
                Ok(Document::default())
            },
        );
        source.current(passing.accepting(|_| false)).await.map(drop)
    }

    /// Returns the document of a file whose bytes the caller may get, or the hub's refusal. `file` is from
    /// [`Self::about`].
    pub(super) async fn delivered(self, place: Place<'_>, file: Document) -> Outcome {
        let source = self.source;
        let Some(object) = deliveries::in_doubt(&file) else {
            return Ok(file);
        };
        let servable = deliveries::servable(source, place, object).await;
        if servable == Servable::Now {
            return Ok(file);
        }
        let question = |credential: &Credential| {
            source
                .about_file(&place.locator(), credential)
                .accepting(|copy| deliveries::in_doubt(copy).is_none())
        };
        let earlier = async move { (servable == Servable::InOutage).then_some(file) };
        let answer = self.ask_for_file(place, question, earlier.boxed()).await?;
        if answer.header(ERROR_CODE) == Some(NO_ENTRY) {
            deliveries::note(source, place, object, deliveries::HubAnswer::Missing).await;
        }
        Ok(answer)
    }

    /// Returns the metadata of a file or a revision of a commit, if a recent grant covers it.
    async fn recent(self, subject: Subject<'_>, place: Place<'_>) -> Option<Document> {
        match (self.held_for_caller(subject, place).await, subject) {
            // Once one file has proved the caller's right to the commit, the cached tree answers for all files.
            (None, Subject::File) => {
                self.prepare_proof(place).boxed().await?;
                self.held_for_caller(subject, place).await
            }
            (held, _) => held,
        }
    }

    /// Returns the metadata of a file or a revision, or the hub's refusal.
    pub(super) fn about(self, subject: Subject<'l>, place: Place<'l>) -> BoxFuture<'l, Outcome> {
        async move {
            let credential = &self.request.credential;
            let validation = self.validation(place);
            if validation == Validation::Recent
                && let Some(recent) = self.recent(subject, place).await
            {
                return Ok(recent);
            }

            let branch = Branch::of(self.source, place);
            // During an outage, the answer is derived from what is cached about the branch's last known commit.
            let derived = async {
                let names = [
                    name(&place.root_at(place.revision).api("revision"), None),
                    self.question(subject, place, credential).name,
                ];
                let commit = branch.in_outage(&names, credential).await?;
                match subject {
                    Subject::File => self.copies().file(place.at(&commit)).await,
                    Subject::Revision { query } => self.copies().revision(place, &commit, query).await,
                }
            };
            let question = |credential: &Credential| self.question(subject, place, credential);
            let document = match subject {
                Subject::File => self.ask_for_file(place, question, derived.boxed()).await?,
                Subject::Revision { .. } => self.ask(place, validation, question, derived.boxed()).await?,
            };

            match (branch.known().await, commit_of(&document)) {
                // A later request was answered first and has seen the branch move, so this answer is outdated.
                (Some(State::At(newer)), Some(stated)) if newer != stated && !is_commit(place.revision) => {
                    self.about(subject, place.at(&newer)).await
                }
                _ => Ok(document),
            }
        }
        .boxed()
    }
}

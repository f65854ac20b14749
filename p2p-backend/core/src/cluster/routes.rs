//! The peer requests that have one small body each way. The cluster carries them, and knows nothing of their meaning.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;

use super::PeerHandler;
use super::peer::Peer;

pub(crate) const OFFER: &str = "/swarm/1/offer";
pub(super) const DOCUMENT: &str = "/swarm/1/document";
pub(crate) const KEEP: &str = "/swarm/1/keep";
pub(super) const PREHEAT: &str = "/swarm/1/preheat";
pub(crate) const DEMAND: &str = "/swarm/1/demand";
pub(crate) const LOCATE: &str = "/swarm/1/locate";
pub(crate) const LEFTOVERS: &str = "/swarm/1/leftovers";
pub(crate) const SUMMARY: &str = "/swarm/1/summary";

/// The path of such a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerRoute(pub(crate) &'static str);

impl PeerRoute {
    pub const LOCATE: Self = Self(LOCATE);
    pub const LEFTOVERS: Self = Self(LEFTOVERS);
}

/// The body of a response, or none for 404.
type Reply = BoxFuture<'static, Option<Bytes>>;
type Handler = Box<dyn Fn(Peer, Bytes) -> Reply + Send + Sync>;

/// The routes that a node serves. They are fixed before it joins.
#[derive(derive_more::Debug, Default)]
#[debug("PeerRoutes(..)")]
pub struct PeerRoutes(HashMap<&'static str, Handler>);

impl PeerRoutes {
    /// Has `owner` answer the requests of `route`.
    pub fn with<T, F>(
        mut self,
        route: PeerRoute,
        owner: &Arc<T>,
        answer: impl Fn(Arc<T>, Peer, Bytes) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: ?Sized + Send + Sync + 'static,
        F: Future<Output = Option<Bytes>> + Send + 'static,
    {
        let owner = owner.clone();
        self.0.insert(
            route.0,
            Box::new(move |from, body| answer(owner.clone(), from, body).boxed()),
        );
        self
    }

    /// Returns the routes of a program that answers through [`PeerHandler::asked_about_document`].
    pub(super) fn of_handler(handler: &Arc<dyn PeerHandler>) -> Self {
        DocumentRequest::ALL
            .into_iter()
            .fold(Self::default(), |routes, request| {
                routes.with(request.route(), handler, move |handler, from, body| {
                    handler.asked_about_document(from, request, body)
                })
            })
    }

    /// None if no route has this path.
    pub fn answer(&self, path: &str, from: Peer, body: Bytes) -> Option<Reply> {
        self.0.get(path).map(|answer| answer(from, body))
    }
}

/// A request about a document: a small answer of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DocumentRequest {
    /// The sender has a new one, of which the receiver should keep a copy.
    Offer,
    /// The sender wants one.
    Get,
    /// The receiver is to hold the files that one lists, or to drop them.
    Keep,
    /// The receiver is to fetch the pieces that one lists.
    Preheat,
    /// One byte each way: whether the receiver's readers wait for pieces. It answers when that changes.
    Demand,
    /// The sender wants the receiver's account of itself.
    Summary,
}

// The enum is public and cannot grow. A further request is a `PeerRoute` beside the code that answers it.
impl DocumentRequest {
    const ALL: [Self; 6] = [
        Self::Offer,
        Self::Get,
        Self::Keep,
        Self::Preheat,
        Self::Demand,
        Self::Summary,
    ];

    pub const fn route(self) -> PeerRoute {
        PeerRoute(match self {
            Self::Offer => OFFER,
            Self::Get => DOCUMENT,
            Self::Keep => KEEP,
            Self::Preheat => PREHEAT,
            Self::Demand => DEMAND,
            Self::Summary => SUMMARY,
        })
    }
}

//! Ends a response whose credential the origin has stopped accepting.
//!
//! The scheduler would look for another credential among the peers for seconds, while the caller can renew its own at
//! once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::StatusCode;
use nydus_host::sync::lock;
use nydus_scheduler::{Access, Authorization, PieceState};
use tokio::sync::watch;

use super::Driver;
use super::context::FetchContext;
use crate::cache::narrow;
use crate::origin::error::UpstreamError;

/// After a refusal, a piece has this long to begin, and is then looked at with this interval.
const GRACE: Duration = Duration::from_millis(100);

type Refusal = Option<Arc<UpstreamError>>;

/// The accesses of the open responses whose callers have a credential.
#[derive(Debug, Default)]
pub(super) struct Expiries(Mutex<BTreeMap<Access, watch::Sender<Refusal>>>);

impl Expiries {
    /// Takes the error of a read of the origin. A 404 does not concern the credential, and peers may still have the
    /// blob.
    pub(crate) fn note(&self, access: &Access, error: &Arc<UpstreamError>) {
        if (error.is_refused_with(StatusCode::UNAUTHORIZED) || error.is_refused_with(StatusCode::FORBIDDEN))
            && let Some(responses) = lock(&self.0).remove(access)
        {
            responses.send_replace(Some(error.clone()));
        }
    }
}

/// Watches the credential of one response.
#[derive(Debug, Clone)]
pub(super) struct Expiry {
    driver: Arc<Driver>,
    context: Arc<FetchContext>,
    refusal: watch::Receiver<Refusal>,
}

impl Expiry {
    /// None for a caller without a credential.
    pub(crate) fn watch(driver: &Arc<Driver>, context: &Arc<FetchContext>) -> Option<Self> {
        context.access.caller?;
        let mut all = lock(&driver.expiries.0);
        all.retain(|_, responses| !responses.is_closed());
        let refusal = all.entry(context.access.clone()).or_default().subscribe();
        Some(Self {
            driver: driver.clone(),
            context: context.clone(),
            refusal,
        })
    }

    /// Returns the refusal once it holds up this piece. Bytes that are on their way still reach the caller.
    pub(crate) async fn blocks(mut self, piece: u64) -> Refusal {
        let refusal = self.refusal.wait_for(Option::is_some).await.ok()?.clone();
        let access = &self.context.access;
        loop {
            tokio::time::sleep(GRACE).await;
            let state = self
                .driver
                .state()
                .scheduler
                .piece_state(&access.object, narrow(piece)?);
            let is_coming = matches!(
                state,
                None | Some(PieceState::Receiving | PieceState::ReadingMirror | PieceState::ReadingRegistry)
            );
            // The blob may have turned out to be public.
            let is_granted = matches!(
                self.driver.auth_cache(|cache, now| cache.lookup(access, now)),
                Authorization::Fresh(_)
            );
            if !is_coming && !is_granted {
                return refusal;
            }
        }
    }
}

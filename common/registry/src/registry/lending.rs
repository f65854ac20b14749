//! Lets nydusd begin with the token that the snapshotter has just got for the same credential and repository. That saves
//! a start the challenge, the login, and the mirror's check of a new token.
//!
//! The tokens stay in memory, and travel with the request for the mount. A borrowed token is treated like any other, so
//! nydusd logs in itself when the token is refused or runs out.

use std::sync::Mutex;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::call::AuthScheme;
use super::token::TokenKey;
use super::{Access, Call, Client, is_redirect};

/// An older token is not lent, so that a later mount meets the rights of its own time.
const MAX_AGE: Duration = Duration::from_secs(60);
const MAX_KEPT: usize = 256;

/// Each with the time at which its token arrived.
static KEPT: Mutex<Option<Lru<Holder, (LentToken, Instant), MAX_KEPT>>> = Mutex::new(None);

/// The only client that may use a token.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Holder {
    /// The mirror or registry that has accepted it.
    host: String,
    registry: String,
    repository: String,
    /// The hash of the credential; none for an anonymous caller.
    mark: Option<String>,
}

impl Holder {
    fn of(client: &Client, repository: &str) -> Self {
        let identity = &client.0.identity;
        Self {
            host: client.0.host.clone(),
            registry: identity.host.clone(),
            repository: repository.to_owned(),
            mark: identity.credential().mark(),
        }
    }
}

/// A token for pulls, with the challenge that it answers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("LentToken(..)")]
pub struct LentToken {
    holder: Holder,
    key: TokenKey,
    challenger: Option<String>,
    text: String,
    age: Duration,
    lifetime: Duration,
}

/// Has this process keep the tokens that registries accept, for [`recent`].
pub fn keep_tokens() {
    lock(&KEPT).get_or_insert_default();
}

/// Returns the young tokens for repositories of this name.
pub fn recent(repository: &str) -> Vec<LentToken> {
    let kept = lock(&KEPT);
    let aged = kept
        .iter()
        .flat_map(|kept| kept.iter())
        .map(|(_, (token, since))| LentToken {
            age: since.elapsed(),
            ..token.clone()
        });
    aged.filter(|token| token.holder.repository == repository && token.age < MAX_AGE.min(token.lifetime))
        .collect()
}

/// Takes the answer of the client's own host to a call with the token `text`.
pub(super) fn note_answer(
    client: &Client,
    call: &Call<'_>,
    key: &TokenKey,
    text: &str,
    challenger: Option<&HeaderValue>,
    status: StatusCode,
) {
    let mut kept = lock(&KEPT);
    let Some(kept) = kept.as_mut().filter(|_| call.access == Access::Pull) else {
        return;
    };
    let holder = Holder::of(client, call.repository);
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        kept.remove(&holder);
    }
    let is_accepted = status.is_success() || is_redirect(status);
    let Some(valid) = client.0.identity.validity(key, text).filter(|_| is_accepted) else {
        return;
    };
    let token = LentToken {
        holder: holder.clone(),
        key: key.clone(),
        challenger: challenger.and_then(|name| name.to_str().ok()).map(str::to_owned),
        text: text.to_owned(),
        age: Duration::ZERO,
        lifetime: valid.end - valid.start,
    };
    kept.insert(holder, (token, valid.start));
}

/// Gives a client that has sent no request yet the one of `tokens` that is meant for it.
pub(crate) fn borrow(client: &Client, repository: &str, tokens: &[LentToken]) {
    let holder = Holder::of(client, repository);
    let Some(token) = tokens.iter().find(|token| token.holder == holder) else {
        return;
    };
    let Some(since) = Instant::now().checked_sub(token.age) else {
        return;
    };
    let challenger = token.challenger.as_ref().and_then(|name| name.parse().ok());
    let identity = &client.0.identity;
    identity.adopt(token.key.clone(), token.text.clone(), since, token.lifetime);
    lock(&client.0.wanted).insert(
        (holder.repository, Access::Pull),
        AuthScheme::Token(token.key.clone(), challenger),
    );
}

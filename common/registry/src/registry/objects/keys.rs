//! Keeps the access key of the credential chain, and renews it.
//!
//! Renewal begins in the background after half of the key's lifetime, so a request waits only if there is no valid key.
//! A failure leaves the old key in use until it expires.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use nydus_host::sync::lock;
use tokio::sync::OwnedMutexGuard;

use super::AccessKey;
use super::chain::Chain;
use crate::registry::RegistryError;

/// A key without an expiry, or the absence of one, is looked up again after this long.
const RECHECK: Duration = Duration::from_secs(5 * 60);
/// The minimum interval between lookups that a failure, a refusal or an expired key causes.
const INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between lookups in the background.
const BACKGROUND_INTERVAL: Duration = Duration::from_secs(10);

/// `None` means that the chain has no key, and requests are anonymous.
type Key = Option<Arc<AccessKey>>;

/// The source of a store's access key.
#[derive(Clone)]
pub(super) enum Keys {
    Fixed(Arc<AccessKey>),
    Chain(Arc<Renewed>),
}

/// The identity of this process at S3, by the credential chain. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Role(..)")]
pub struct Role(Keys);

impl Role {
    /// Looks nothing up yet. STS is asked in `region`, unless the environment names another.
    pub fn of_process(region: &str) -> Self {
        Self(Keys::chain(region))
    }

    /// Returns the key to sign with; `None` if the process has no identity.
    pub async fn key(&self) -> Result<Option<Arc<AccessKey>>, RegistryError> {
        self.0.current().await
    }

    /// Returns another key after the store has rejected `used`, if there is one.
    pub async fn replace(&self, used: &Arc<AccessKey>) -> Result<Option<Arc<AccessKey>>, RegistryError> {
        Ok(self
            .0
            .after_refusal(&Some(used.clone()))
            .await?
            .filter(|key| key != used))
    }
}

pub(super) struct Renewed {
    chain: Chain,
    state: Mutex<State>,
    /// Held during a lookup.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct State {
    key: Key,
    /// When the key is due for renewal; `None` before the first answer.
    due: Option<SystemTime>,
    /// When the last lookup ended, and its error.
    last: Option<(Instant, Option<RegistryError>)>,
    /// When a refusal last caused a lookup.
    refused: Option<Instant>,
}

impl State {
    fn is_valid(&self) -> bool {
        let expires = self.key.as_ref().and_then(|key| key.expires);
        self.due.is_some() && expires.is_none_or(|expires| SystemTime::now() < expires)
    }

    fn has_looked_within(&self, interval: Duration) -> bool {
        self.last.as_ref().is_some_and(|(at, _)| at.elapsed() < interval)
    }

    /// Returns the outcome of the last lookup.
    fn outcome(&self) -> Result<Key, RegistryError> {
        self.last
            .as_ref()
            .and_then(|(_, error)| error.clone())
            .map_or_else(|| Ok(self.key.clone()), Err)
    }
}

impl Keys {
    /// Returns the chain of this process for a region; all images share its key.
    pub(super) fn chain(region: &str) -> Self {
        static ALL: Mutex<BTreeMap<String, Weak<Renewed>>> = Mutex::new(BTreeMap::new());
        let mut all = lock(&ALL);
        let renewed = all
            .get(region)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Renewed::new(Chain::of_process(region)));
        all.insert(region.to_owned(), Arc::downgrade(&renewed));
        Self::Chain(renewed)
    }

    /// Returns the key to sign with.
    pub(super) async fn current(&self) -> Result<Key, RegistryError> {
        let renewed = match self {
            Self::Fixed(key) => return Ok(Some(key.clone())),
            Self::Chain(renewed) => renewed,
        };
        {
            let state = lock(&renewed.state);
            if state.is_valid() {
                let is_due = state.due.is_some_and(|due| due <= SystemTime::now());
                if is_due
                    && !state.has_looked_within(BACKGROUND_INTERVAL)
                    && let Ok(turn) = renewed.turn.clone().try_lock_owned()
                {
                    tokio::spawn(renewed.clone().look_up(turn));
                }
                return Ok(state.key.clone());
            }
        }
        renewed
            .wait_for(|state| !state.is_valid() && !state.has_looked_within(INTERVAL))
            .await
    }

    /// Returns the key to sign with after the store has rejected `used`; it may be the same.
    pub(super) async fn after_refusal(&self, used: &Key) -> Result<Key, RegistryError> {
        let Self::Chain(renewed) = self else {
            return Ok(used.clone());
        };
        let is_needed = |state: &mut State| {
            let is_needed = state.key == *used && state.refused.is_none_or(|at| at.elapsed() >= INTERVAL);
            if is_needed {
                state.refused = Some(Instant::now());
            }
            is_needed
        };
        renewed.wait_for(is_needed).await
    }
}

impl Renewed {
    fn new(chain: Chain) -> Arc<Self> {
        Arc::new(Self {
            chain,
            state: Mutex::default(),
            turn: Arc::default(),
        })
    }

    /// Waits for a lookup in flight, and makes another if it `is_needed` then.
    async fn wait_for(self: &Arc<Self>, is_needed: impl FnOnce(&mut State) -> bool) -> Result<Key, RegistryError> {
        let turn = self.turn.clone().lock_owned().await;
        if is_needed(&mut lock(&self.state)) {
            // A task, so that the deadline of one read does not cancel what the others wait for.
            let ended = tokio::spawn(self.clone().look_up(turn)).await;
            ended.map_err(|error| crate::http::HttpError::Client(format!("the credential lookup ended: {error}")))?;
        }
        lock(&self.state).outcome()
    }

    /// Asks the provider chain for the access key, and stores the result. `_turn` keeps other lookups out meanwhile.
    async fn look_up(self: Arc<Self>, _turn: OwnedMutexGuard<()>) {
        let had_key = lock(&self.state).key.is_some();
        let found = self.chain.key(had_key).await;
        let mut state = lock(&self.state);
        let now = SystemTime::now();
        state.last = Some((Instant::now(), found.as_ref().err().cloned()));
        match found {
            Ok(found) => {
                let key = found.as_ref().map(|(key, _)| Arc::new(key.clone()));
                if key != state.key || state.due.is_none() {
                    let provider = found.map_or("none: requests are anonymous", |(_, provider)| provider);
                    tracing::info!(provider, "looked up the access key for S3");
                }

                // A temporary key is renewed after half of its remaining lifetime.
                let lifetime = key
                    .as_ref()
                    .and_then(|key| key.expires)
                    .map(|end| end.duration_since(now));
                state.due = Some(now + lifetime.map_or(RECHECK, |left| left.unwrap_or_default() / 2));
                state.key = key;
            }
            // The error is logged only while the old key is valid. After that, the waiting requests report it.
            Err(error) if state.is_valid() => tracing::warn!(%error, "cannot renew the access key for S3"),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn due_key_is_used_while_it_is_renewed() {
        // Without its secret, the lookup fails.
        for (secret, then) in [("s", "new"), ("", "old")] {
            let variables = [
                ("AWS_ACCESS_KEY_ID", "new"),
                ("AWS_SECRET_ACCESS_KEY", secret),
                ("AWS_EC2_METADATA_DISABLED", "true"),
            ];
            let renewed = Renewed::new(Chain::new(
                variables.map(|(name, value)| (name.into(), value.into())).into(),
                "r",
            ));
            let old = AccessKey {
                expires: Some(SystemTime::now() + RECHECK),
                ..AccessKey::new("old", "s", "t")
            };
            *lock(&renewed.state) = State {
                key: Some(old.into()),
                due: Some(SystemTime::UNIX_EPOCH),
                ..State::default()
            };
            let keys = Keys::Chain(renewed.clone());
            assert_eq!(keys.current().await.unwrap().unwrap().id, "old");
            drop(renewed.turn.lock().await);
            assert!(lock(&renewed.state).last.is_some());
            assert_eq!(keys.current().await.unwrap().unwrap().id, then);
        }
    }
}

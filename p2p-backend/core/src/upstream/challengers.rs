//! Knows for which host a caller's token is.
//!
//! A token does not say so, and a caller gets new ones from the realm of a challenge that may be days old. So the
//! challenges of only one host are relayed for each repository. That choice is saved, and lasts until the registry has
//! other hosts. From then on even a sole host gets no token before it has challenged a caller. Our own clients also say
//! whose challenge they answer, which the proxy checks.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock};

use http::HeaderValue;
use nydus_host::lru::Lru;
use nydus_host::sync::{lock, read_lock, write_lock};
use nydus_host::{input, private};
use serde::{Deserialize, Serialize};

use super::Call;

const FILE: &str = "challengers.json";
/// No choice may be forgotten, so further repositories have the last host.
const MAX_REPOSITORIES: usize = 16_384;
/// Callers can name any number of them, if `*` is listed.
const MAX_REGISTRIES: usize = 1024;
/// The number of tokens whose server is remembered.
const MAX_TOKENS: usize = 16_384;
/// The repository of `/v2/`. Docker answers its challenge with tokens for any repository.
const PING: &str = "";

/// The host whose challenges are relayed, for each repository.
#[derive(Debug)]
pub(super) struct Challengers {
    path: PathBuf,
    registries: RwLock<BTreeMap<String, Choices>>,
    /// Held while the file is written.
    saving: Mutex<()>,
    /// The server that each token was for when it was first seen, if that was known. By a hash of registry and token.
    tokens: Mutex<Lru<u64, Option<String>, MAX_TOKENS>>,
    hasher: RandomState,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Choices {
    hosts: Vec<String>,
    /// An index into `hosts`. Empty for a sole host that has had no predecessor.
    repositories: BTreeMap<String, usize>,
}

impl Challengers {
    /// Blocks.
    pub(crate) fn open(data_dir: &Path) -> Arc<Self> {
        let path = data_dir.join(FILE);
        let saved = input::read(&path, input::MAX_STATE).and_then(|saved| Ok(serde_json::from_slice(&saved)?));
        if let Err(error) = &saved
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                path = %path.display(),
                %error,
                "callers of registries with several hosts have to log in anew"
            );
        }
        Arc::new(Self {
            path,
            registries: RwLock::new(saved.unwrap_or_default()),
            saving: Mutex::default(),
            tokens: Mutex::default(),
            hasher: RandomState::new(),
        })
    }

    /// Returns which of `hosts` challenges the callers of a repository; none if that is still open.
    pub(crate) fn of(&self, call: &Call<'_>, hosts: &[String]) -> Option<usize> {
        chosen(&read_lock(&self.registries), call, hosts)
    }

    /// Returns whether the authentication challenge of the host at `index` may be relayed to callers, and chooses that
    /// host if the repository has none yet. A token does not say which host it is for, so only one may challenge.
    pub(crate) async fn choose(self: &Arc<Self>, call: &Call<'_>, hosts: &[String], index: usize) -> bool {
        {
            let mut registries = write_lock(&self.registries);
            let is_new = !registries.contains_key(call.registry) && registries.len() < MAX_REGISTRIES;
            let chosen = chosen(&registries, call, hosts);
            // A sole host needs no choice, and is saved so that its successor is noticed.
            if chosen.is_some() && !(is_new && hosts.len() == 1) {
                return chosen == Some(index);
            }

            // The choices are indices, and become void when the list of hosts changes.
            let choices = registries.entry(call.registry.to_owned()).or_default();
            if choices.hosts != hosts {
                *choices = Choices {
                    hosts: hosts.to_vec(),
                    repositories: BTreeMap::new(),
                };
            }
            // Docker answers the challenge of `/v2/` with tokens for any repository, so all must have the same host.
            if call.repo == PING && choices.repositories.values().any(|other| *other != index) {
                return false;
            }
            if chosen.is_none() {
                choices.repositories.insert(call.repo.to_owned(), index);
            }
        }

        // Callers go on answering an old challenge for days, so the choice has to survive a restart.
        let own = self.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || own.save())
            .await
            .unwrap_or_else(|join| Err(join.into()))
        {
            tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot save; callers have to log in anew after a restart"
            );
        }
        true
    }

    /// Returns the caller's `Authorization` if it is for `server`, which now challenges the callers of its repository.
    pub(crate) fn authorization<'c>(&self, call: &Call<'c>, server: Option<&str>) -> Option<&'c HeaderValue> {
        let given = call.authorization?;
        // A caller answers every challenge with the same password.
        let is_password = given.as_bytes().starts_with(b"Basic ");
        let fits = is_password || self.bind(self.hasher.hash_one((call.registry, given.as_bytes())), server);
        if server.is_some() && fits { Some(given) } else { None }
    }

    /// Binds a new token to `server`, and returns whether the token is bound to it.
    fn bind(&self, token: u64, server: Option<&str>) -> bool {
        let mut tokens = lock(&self.tokens);
        if let Some(bound) = tokens.get(&token) {
            return bound.as_deref() == server;
        }
        tokens.insert(token, server.map(str::to_owned));
        true
    }

    fn save(&self) -> io::Result<()> {
        let _saving = lock(&self.saving);
        let content = serde_json::to_vec(&*read_lock(&self.registries))?;
        private::replace(&self.path, content)
    }
}

fn chosen(registries: &BTreeMap<String, Choices>, call: &Call<'_>, hosts: &[String]) -> Option<usize> {
    let last = hosts.len().checked_sub(1)?;
    let known = registries.get(call.registry);
    if last == 0 && known.is_none_or(|choices| choices.hosts == hosts && choices.repositories.is_empty()) {
        return Some(0);
    }
    let choices = known.filter(|choices| choices.hosts == hosts);
    let saved = choices.and_then(|choices| choices.repositories.get(call.repo).or(choices.repositories.get(PING)));
    let is_full = || {
        registries
            .values()
            .map(|choices| choices.repositories.len())
            .sum::<usize>()
            >= MAX_REPOSITORIES
    };
    saved
        .copied()
        .or_else(|| (call.repo != PING && is_full()).then_some(last))
}

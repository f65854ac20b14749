//! Runs kubelet's credential providers, the plugins that fetch registry credentials from a cloud.
//!
//! Like kubelet, the snapshotter runs the providers whose `matchImages` match an image. It needs them when kubelet does not pull: after a
//! reboot, or when a password has expired. A response is cached for the duration that it specifies.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nydus_host::{input, text};
use serde::Deserialize;

use crate::auth::credentials::ResolvedCredential;

/// The limit for one provider, which calls a cloud API while a read waits.
const RUN_TIMEOUT: Duration = Duration::from_secs(10);
const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

/// The providers cannot be loaded. The message completes "reading kubelet's credential providers".
#[derive(Debug, thiserror::Error)]
pub enum ProvidersError {
    /// The configuration cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The configuration is invalid.
    #[error("{}: {why}", path.display())]
    Odd {
        /// The file.
        path: PathBuf,
        /// The problem.
        why: String,
    },
}

/// `CredentialProviderConfig`, the file of kubelet's `--image-credential-provider-config`.
#[derive(Debug, Deserialize)]
struct ProviderConfig {
    #[serde(default)]
    providers: Vec<Provider>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Provider {
    name: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    #[serde(default)]
    args: Option<Vec<String>>,
    #[serde(default)]
    env: Option<Vec<Variable>>,
}

#[derive(Debug, Clone, Deserialize)]
struct Variable {
    name: String,
    value: String,
}

/// `CredentialProviderResponse`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProviderResponse {
    #[serde(default)]
    cache_key_type: String,
    #[serde(default)]
    cache_duration: Option<String>,
    #[serde(default)]
    auth: Option<BTreeMap<String, AuthConfig>>,
}

#[derive(Clone, Deserialize)]
struct AuthConfig {
    username: String,
    password: String,
}

struct CacheEntry {
    accounts: BTreeMap<String, AuthConfig>,
    expires: Instant,
}

/// The providers of this node.
pub struct Providers {
    all: Vec<Provider>,
    programs: PathBuf,
    cache: Mutex<HashMap<(usize, String), CacheEntry>>,
}

impl std::fmt::Debug for Providers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Providers").field("all", &self.all).field("programs", &self.programs).finish_non_exhaustive()
    }
}

impl Providers {
    /// Reads kubelet's YAML or JSON configuration. `programs` is the directory of the providers.
    pub fn load(file: &Path, programs: &Path) -> Result<Self, ProvidersError> {
        let invalid = |why: String| ProvidersError::Odd { path: file.to_owned(), why };
        let text = input::read_text(file, input::MAX_CONFIG)
            .map_err(|source| ProvidersError::Read { path: file.to_owned(), source })?;
        let read: ProviderConfig = serde_saphyr::from_str(&text).map_err(|error| invalid(without_content(&error)))?;
        if read.providers.is_empty() {
            return Err(invalid("`providers` is empty".to_owned()));
        }
        for provider in &read.providers {
            let Provider { name, api_version, match_images, default_cache_duration, .. } = provider;
            if name.is_empty() || name == "." || name == ".." || name.contains([' ', '/', '\\']) {
                return Err(invalid(format!("invalid provider name `{name}`: use a file name without a path")));
            }
            if api_version != API_VERSION {
                return Err(invalid(format!("provider {name} uses `{api_version}`: only {API_VERSION} is supported")));
            }
            if match_images.is_empty() || match_images.iter().any(String::is_empty) {
                return Err(invalid(format!("`matchImages` of provider {name} is empty")));
            }
            parse_duration("defaultCacheDuration", default_cache_duration)
                .map_err(|why| invalid(format!("provider {name}: {why}")))?;
        }
        Ok(Self { all: read.providers, programs: programs.to_owned(), cache: Mutex::default() })
    }

    /// Returns the credential for an image, `host/repository` with an optional suffix. Blocks while providers run.
    pub fn find(&self, image: &str) -> Option<ResolvedCredential> {
        let mut accounts = BTreeMap::new();
        for (index, provider) in self.all.iter().enumerate() {
            if provider.match_images.iter().any(|pattern| matches_image(pattern, image)) {
                // For the same pattern, the first provider wins.
                for (pattern, account) in self.accounts(index, provider, image) {
                    accounts.entry(pattern).or_insert(account);
                }
            }
        }
        // In reverse order, a longer and more specific pattern comes first.
        let best = accounts.into_iter().rev().find(|(pattern, _)| matches_image(pattern, image));
        best.map(|(_, AuthConfig { username, password })| ResolvedCredential::Basic { user: username, password })
    }

    fn cache(&self) -> MutexGuard<'_, HashMap<(usize, String), CacheEntry>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn accounts(&self, index: usize, provider: &Provider, image: &str) -> BTreeMap<String, AuthConfig> {
        let registry = image.split('/').next().unwrap_or_default();
        {
            let mut cache = self.cache();
            cache.retain(|_, cache| Instant::now() < cache.expires);
            for key in [image, registry, ""] {
                if let Some(cache) = cache.get(&(index, key.to_owned())) {
                    return cache.accounts.clone();
                }
            }
        }
        let response = match run(provider, &self.programs.join(&provider.name), image) {
            Ok(response) => response,
            Err(why) => {
                tracing::warn!(provider = provider.name, image, why, "kubelet credential provider failed");
                return BTreeMap::new();
            }
        };
        let accounts = response.auth.unwrap_or_default();
        let ttl = response.cache_duration.and_then(|text| {
            parse_duration("cacheDuration", &text)
                .inspect_err(|why| {
                    tracing::warn!(provider = provider.name, why, "using the provider's defaultCacheDuration");
                })
                .ok()
        });
        let ttl = ttl
            .or_else(|| parse_duration("defaultCacheDuration", &provider.default_cache_duration).ok())
            .unwrap_or_default();
        let key = match response.cache_key_type.as_str() {
            "Image" => image,
            "Registry" => registry,
            "Global" => "",
            _ => return accounts,
        };
        if !accounts.is_empty()
            && !ttl.is_zero()
            && let Some(expires) = Instant::now().checked_add(ttl)
        {
            let cache = CacheEntry { accounts: accounts.clone(), expires };
            self.cache().insert((index, key.to_owned()), cache);
        }
        accounts
    }
}

/// Runs a provider for an image.
fn run(provider: &Provider, program: &Path, image: &str) -> Result<ProviderResponse, String> {
    let mut command = Command::new(program);
    command.args(provider.args.iter().flatten());
    command.envs(provider.env.iter().flatten().map(|Variable { name, value }| (name, value)));
    let request = serde_json::json!({ "apiVersion": API_VERSION, "kind": "CredentialProviderRequest", "image": image });
    let output = input::run(&mut command, request.to_string().as_bytes(), RUN_TIMEOUT);
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    if !output.status.success() {
        return Err(format!("it exited with {}", output.status));
    }
    text::from_json(&output.stdout).map_err(|error| format!("invalid response: {error}"))
}

/// Describes a YAML error by its position only. The parser quotes lines and values, and `env` and `args` hold secrets.
fn without_content(error: &serde_saphyr::Error) -> String {
    let message = error.without_snippet().to_string();
    let missing = message.strip_prefix("missing field `").and_then(|rest| rest.split_once('`'));
    let what = missing
        .map_or("invalid YAML, or a value of the wrong type".to_owned(), |(key, _)| format!("missing field `{key}`"));
    match error.location() {
        Some(at) => format!("{what} at line {}, column {}", at.line(), at.column()),
        None => what,
    }
}

/// Whether a pattern matches an image: `*` matches within one label of the host, the port must be equal, and the path is a prefix.
pub(crate) fn matches_image(pattern: &str, image: &str) -> bool {
    let split = |text: &str| -> (String, Option<String>, String) {
        let text = text.split_once("://").map_or(text, |(_, rest)| rest);
        let (authority, path) = text.split_once('/').unwrap_or((text, ""));
        let (host, port) =
            authority.split_once(':').map_or((authority, None), |(host, port)| (host, Some(port.to_owned())));
        (host.to_ascii_lowercase(), port, path.to_owned())
    };
    let ((host, port, path), (wanted, at, repository)) = (split(pattern), split(image));
    let (parts, words): (Vec<&str>, Vec<&str>) = (host.split('.').collect(), wanted.split('.').collect());
    parts.len() == words.len()
        && parts.iter().zip(words).all(|(part, word)| glob(part, word))
        && port == at
        && repository.starts_with(&path)
}

fn glob(pattern: &str, word: &str) -> bool {
    let Some((before, after)) = pattern.split_once('*') else { return pattern == word };
    let Some(rest) = word.strip_prefix(before) else { return false };
    (0..=rest.len()).filter(|at| rest.is_char_boundary(*at)).any(|at| glob(after, &rest[at..]))
}

/// Parses the value of `key`, a duration in Go's format.
fn parse_duration(key: &str, text: &str) -> Result<Duration, String> {
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    // humantime rejects some of Go's fractions: `.5s`, `1.s`, and inexact ones such as `0.001h`. So it parses the units, and
    // each number scales its unit.
    let sum = || {
        let (mut rest, mut seconds) = (text.trim(), None);
        if rest == "0" {
            return Some(Duration::ZERO);
        }
        while !rest.is_empty() {
            let (number, after) = rest.split_at(rest.find(|character| !is_number(character))?);
            let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
            let unit = humantime::parse_duration(&format!("1{unit}")).ok()?;
            *seconds.get_or_insert(0.0) += number.parse::<f64>().ok()? * unit.as_secs_f64();
            rest = after;
        }
        Duration::try_from_secs_f64(seconds?).ok()
    };
    sum().ok_or_else(|| format!("invalid `{key}` {text:?}: use a duration such as 12h, 1h30m or 0s"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn patterns_match_like_kubelet() {
        for (pattern, image, covers) in [
            ("*.dkr.ecr.*.amazonaws.com", "1234.dkr.ecr.eu-west-1.amazonaws.com/app:1", true),
            ("*.dkr.ecr.*.amazonaws.com", "1234.dkr.ecr.amazonaws.com/app:1", false),
            ("gcr.io", "gcr.io/project/app", true),
            ("*.gcr.io", "gcr.io/project/app", false),
            ("eu*.pkg.dev", "europe.pkg.dev/x", true),
            ("r.example:5000/team", "r.example:5000/team/app", true),
            ("r.example/team", "r.example/other/app", false),
            ("r.example", "r.example:5000/app", false),
        ] {
            assert_eq!(matches_image(pattern, image), covers, "{pattern} {image}");
        }
    }

    #[test]
    fn go_durations_parse() {
        let whole =
            [("12h", 43_200_000), ("1h", 3_600_000), ("1h30m", 5_400_000), ("500ms", 500), (" 0s ", 0), ("0", 0)];
        let fractions = [("1.5h", 5_400_000), ("1.5s", 1500), (".5s", 500), ("1.s", 1000), ("0.001h", 3600)];
        for (text, millis) in whole.into_iter().chain(fractions) {
            assert_eq!(parse_duration("key", text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["100us", "100µs", "100000ns"] {
            assert_eq!(parse_duration("key", text), Ok(Duration::from_micros(100)), "{text}");
        }
        for bad in ["", "12", "h", "1h30", "5 eons", "-1s", "1..5s", "99999999999999999999h"] {
            let error = parse_duration("key", bad).expect_err(bad);
            assert!(error.contains("`key`") && error.contains("1h30m"), "{error}");
        }
    }

    #[test]
    fn provider_runs_and_response_is_cached() {
        let dir = tempfile::tempdir().expect("a directory");
        let (file, program) = (dir.path().join("config.yaml"), dir.path().join("cloud"));
        let text = "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n  # The cloud's.\n  - name: cloud\n    matchImages: [\"*.cloud.example\"]\n    defaultCacheDuration: \"12h\"\n    apiVersion: credentialprovider.kubelet.k8s.io/v1\n    args:\n      - get\n    env:\n      - {name: WHO, value: me}\n";
        std::fs::write(&file, text).expect("written");
        let script = format!(
            "#!/bin/sh\necho >> {0}/asked\ngrep -q '\"image\":\"r.cloud.example/app\"' || exit 1\n\
             echo '{{\"kind\":\"CredentialProviderResponse\",\"cacheKeyType\":\"Registry\",\"auth\":{{\"r.cloud.example\":{{\"username\":\"'$1-$WHO'\",\"password\":\"p\"}},\"*.cloud.example\":{{\"username\":\"x\",\"password\":\"y\"}}}}}}'\n",
            dir.path().display()
        );
        std::fs::write(&program, script).expect("written");
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("made executable");
        let providers = Providers::load(&file, dir.path()).expect("good");
        let wanted = Some(ResolvedCredential::Basic { user: "get-me".into(), password: "p".into() });
        assert_eq!(providers.find("r.cloud.example/app"), wanted);
        assert_eq!(providers.find("r.cloud.example/other"), wanted);
        assert_eq!(providers.find("else.example/app"), None);
        assert_eq!(std::fs::read(dir.path().join("asked")).expect("it ran").len(), 1);
        assert!(!format!("{providers:?}").contains("get-me"));
        // The provider fails for this image.
        assert_eq!(providers.find("s.cloud.example/app"), None);

        for (from, to, named) in [
            ("name: cloud", "name: ../cloud", "../cloud"),
            ("io/v1\n    args", "io/v1beta1\n    args", "v1beta1"),
            ("12h", "long", "defaultCacheDuration"),
            ("providers:", "others:", "providers"),
            ("- name: cloud", "- title: cloud", "missing field `name`"),
            ("value: me}", "value: hunter2", "line 1"),
            ("{name: WHO, value: me}", "WHO=hunter2", "line 12"),
        ] {
            std::fs::write(&file, text.replace(from, to)).expect("written");
            let error = Providers::load(&file, dir.path()).expect_err("it is wrong").to_string();
            assert!(error.contains(named) && error.contains("config.yaml") && !error.contains("hunter2"), "{error}");
        }
    }
}

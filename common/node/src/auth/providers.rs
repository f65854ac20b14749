//! Runs kubelet's credential providers, the plugins that fetch registry credentials from a cloud.
//!
//! Like kubelet, the snapshotter runs the providers whose `matchImages` match an image. It needs them when kubelet does
//! not pull: after a reboot, or when a password has expired. A response is cached for the duration that it specifies.
//!
//! The configuration is read for each lookup, because a cloud's agent may write it after the snapshotter has started.

mod config;
mod environment;

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_host::{input, text};
use nydus_registry::credentials::pattern::{matches_image, matching};
use nydus_registry::registry::Reference;
use serde::Deserialize;

use crate::auth::credentials::ResolvedCredential;
use crate::auth::lookups::{Answer, Outlook};
use config::{Configuration, Provider, Variable};
use environment::Environment;

/// The limit for one provider, as in kubelet.
pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// So many bytes from the end of a failed provider's standard error are logged.
const MAX_COMPLAINT: usize = 1024;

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

/// `CredentialProviderResponse`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProviderResponse {
    #[serde(default)]
    cache_key_type: String,
    #[serde(default)]
    cache_duration: Option<String>,
    #[serde(default)]
    auth: Option<Accounts>,
}

#[derive(Clone, Deserialize)]
struct AuthConfig {
    username: Option<String>,
    password: Option<String>,
}

/// By the pattern of their images.
type Accounts = BTreeMap<String, AuthConfig>;

struct CacheEntry {
    accounts: Accounts,
    expires: Instant,
}

/// The images whose provider takes a pod's service account token. Only kubelet may request one, so their passwords
/// cannot be renewed.
#[derive(Debug, Default)]
pub struct Unrenewable {
    patterns: Vec<String>,
}

impl Unrenewable {
    pub fn contains(&self, image: &Reference) -> bool {
        let name = image.name();
        self.patterns.iter().any(|pattern| matches_image(pattern, &name))
    }
}

/// The providers of this node.
#[derive(derive_more::Debug)]
#[debug("Providers(config: {config:?}, programs: {programs:?})")]
pub struct Providers {
    config: PathBuf,
    programs: PathBuf,
    /// By provider, and by image, registry or nothing.
    cache: Mutex<HashMap<(String, String), CacheEntry>>,
    logged_problems: Mutex<Vec<String>>,
    environment: Environment,
}

impl Providers {
    /// Takes kubelet's configuration, which need not exist yet, and the directory of the providers.
    pub fn new(config: &Path, programs: &Path) -> Self {
        Self {
            config: config.to_owned(),
            programs: programs.to_owned(),
            cache: Mutex::default(),
            logged_problems: Mutex::default(),
            environment: Environment::default(),
        }
    }

    /// Whether a provider of `image` takes a service account's token.
    pub fn takes_token(&self, image: &Reference) -> bool {
        self.unrenewable().contains(image)
    }

    /// Describes each provider, or says why it cannot run.
    pub fn check(&self) -> Vec<Result<String, ProvidersError>> {
        let Configuration { providers, problems } = Configuration::read(&self.config);
        let describe = |provider: Provider| {
            let name = provider.name;
            let path = self.programs.join(&name);
            match path.metadata() {
                Err(source) => Err(ProvidersError::Read { path, source }),
                Ok(file) if !file.is_file() || file.permissions().mode() & 0o111 == 0 => Err(ProvidersError::Odd {
                    path,
                    why: "it is not executable".to_owned(),
                }),
                Ok(_) if provider.token_attributes.is_some() => Ok(format!(
                    "{name} (takes a service account's token, so its images may be downloaded whole)"
                )),
                Ok(_) => Ok(name),
            }
        };
        let problems = problems.into_iter().map(Err);
        providers.into_iter().map(describe).chain(problems).collect()
    }

    /// Returns the credential for an image, `host/repository` with an optional suffix. Blocks while providers run.
    pub fn find(&self, image: &str) -> Option<ResolvedCredential> {
        let accounts = |provider: Provider| {
            self.cached(&provider, image)
                .or_else(|| self.ask(&provider, image))
                .unwrap_or_default()
        };
        credentials(self.matching(image).into_iter().flat_map(accounts), image)
            .into_iter()
            .next()
    }

    /// Like [`Self::find`], but runs the providers even if their responses are cached.
    ///
    /// # Errors
    /// If none has a credential, and one has failed that needs no service account's token.
    pub fn issue(&self, image: &str) -> anyhow::Result<Option<ResolvedCredential>> {
        let mut failed = None;
        for provider in self.matching(image) {
            let Answer { found, outlook } = self.renew(&provider, image);
            if let Some(first) = found.into_iter().next() {
                return Ok(Some(first));
            }
            if outlook == Outlook::Failing && provider.token_attributes.is_none() {
                failed = Some(provider.name);
            }
        }
        failed.map_or(Ok(None), |name| Err(anyhow::anyhow!("the provider {name} has failed")))
    }

    /// Blocks.
    pub fn unrenewable(&self) -> Unrenewable {
        let mut providers = Configuration::read(&self.config).providers;
        providers.retain(|provider| provider.token_attributes.is_some());
        let patterns = providers.into_iter().flat_map(|it| it.match_images).collect();
        Unrenewable { patterns }
    }

    /// Returns the providers of an image.
    pub(super) fn matching(&self, image: &str) -> Vec<Provider> {
        let mut configuration = Configuration::read(&self.config);
        let problems: Vec<String> = configuration.problems.iter().map(ToString::to_string).collect();
        let logged = std::mem::replace(&mut *lock(&self.logged_problems), problems.clone());
        for why in problems.iter().filter(|why| !logged.contains(why)) {
            tracing::warn!(why, "skipping a kubelet credential provider");
        }
        let is_match = |pattern: &String| matches_image(pattern, image);
        configuration
            .providers
            .retain(|it| it.match_images.iter().any(is_match));
        configuration.providers
    }

    /// Runs a provider although its last response is cached: a password may end before that does.
    pub(super) fn renew(&self, provider: &Provider, image: &str) -> Answer {
        match self.ask(provider, image) {
            Some(accounts) => Answer::issued(credentials(accounts, image)),
            None => {
                let cached = self.cached(provider, image).unwrap_or_default();
                Answer {
                    found: credentials(cached, image),
                    outlook: Outlook::Failing,
                }
            }
        }
    }

    fn cached(&self, provider: &Provider, image: &str) -> Option<Accounts> {
        let mut cache = lock(&self.cache);
        cache.retain(|_, cache| Instant::now() < cache.expires);
        let entry = |key: &str| cache.get(&(provider.name.clone(), key.to_owned()));
        [image, registry_of(image), ""]
            .into_iter()
            .find_map(entry)
            .map(|entry| entry.accounts.clone())
    }

    /// Runs a provider, and caches its response. A failure is logged.
    fn ask(&self, provider: &Provider, image: &str) -> Option<Accounts> {
        let response = match run(provider, &self.programs.join(&provider.name), &self.environment, image) {
            Ok(response) => response,
            Err(why) => {
                tracing::warn!(
                    provider = provider.name,
                    image,
                    why,
                    "kubelet credential provider failed"
                );
                return None;
            }
        };
        let accounts = response.auth.unwrap_or_default();
        let ttl = cache_duration(provider, response.cache_duration.as_deref());
        let key = match response.cache_key_type.as_str() {
            "Image" => image,
            "Registry" => registry_of(image),
            "Global" => "",
            _ => return Some(accounts),
        };
        if !accounts.is_empty()
            && !ttl.is_zero()
            && let Some(expires) = Instant::now().checked_add(ttl)
        {
            let cache = CacheEntry {
                accounts: accounts.clone(),
                expires,
            };
            lock(&self.cache).insert((provider.name.clone(), key.to_owned()), cache);
        }
        Some(accounts)
    }
}

/// Returns how long a response may be cached: as `stated` in it, or else by the provider's default.
fn cache_duration(provider: &Provider, stated: Option<&str>) -> Duration {
    if let Some(text) = stated {
        match parse_duration("cacheDuration", text) {
            Ok(duration) => return duration,
            Err(why) => tracing::warn!(
                provider = provider.name,
                why,
                "using the provider's defaultCacheDuration"
            ),
        }
    }
    parse_duration("defaultCacheDuration", &provider.default_cache_duration).unwrap_or_default()
}

fn registry_of(image: &str) -> &str {
    image.split('/').next().unwrap_or_default()
}

/// Returns the accounts that match an image, in the order in which kubelet tries them.
fn credentials(accounts: impl IntoIterator<Item = (String, AuthConfig)>, image: &str) -> Vec<ResolvedCredential> {
    let credential = |(_, AuthConfig { username, password })| {
        let user = username.unwrap_or_default();
        let password = password.unwrap_or_default();
        // An empty account stands for anonymous access.
        (!user.is_empty() || !password.is_empty()).then_some(ResolvedCredential::Basic { user, password })
    };
    matching(accounts, image).into_iter().filter_map(credential).collect()
}

/// Runs a provider for an image.
fn run(
    provider: &Provider,
    program: &Path,
    environment: &Environment,
    image: &str,
) -> Result<ProviderResponse, String> {
    let mut command = Command::new(program);
    command.args(provider.args.iter().flatten());
    command.envs(environment.of_kubelet());
    for Variable { name, value } in provider.env.iter().flatten() {
        command.env(name, value.as_deref().unwrap_or_default());
    }
    let request =
        serde_json::json!({ "apiVersion": provider.api_version, "kind": "CredentialProviderRequest", "image": image });
    let output = input::run(&mut command, request.to_string().as_bytes(), RUN_TIMEOUT);
    let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
    if !output.status.success() {
        let hint = provider.token_attributes.map_or(
            "",
            |_| "; it gets no service account's token, so let the node's own identity read the image",
        );
        let complaint = String::from_utf8_lossy(&output.stderr[output.stderr.len().saturating_sub(MAX_COMPLAINT)..]);
        return Err(format!("it exited with {}: {}{hint}", output.status, complaint.trim()));
    }
    text::from_json(&output.stdout).map_err(|error| format!("invalid response: {error}"))
}

/// Parses the value of `key`, a duration in Go's format.
fn parse_duration(key: &str, text: &str) -> Result<Duration, String> {
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    // humantime rejects some of Go's fractions: `.5s`, `1.s`, and inexact ones such as `0.001h`. So it parses the
    // units, and each number scales its unit.
    let sum = || {
        let mut rest = text.trim().trim_start_matches('+');
        let mut seconds = None;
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
    use super::*;

    #[test]
    fn patterns_match_like_kubelet() {
        for (pattern, image, covers) in [
            (
                "*.dkr.ecr.*.amazonaws.com",
                "1234.dkr.ecr.eu-west-1.amazonaws.com/app:1",
                true,
            ),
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
    fn failure_has_the_end_of_standard_error() {
        let args = ["-c", "seq 9999 >&2; echo throttled >&2; exit 1"].map(String::from);
        let provider = Provider {
            args: Some(args.into()),
            ..Provider::default()
        };
        let why = run(&provider, Path::new("/bin/sh"), &Environment::default(), "app")
            .err()
            .expect("it fails");
        assert!(why.ends_with("throttled") && why.len() < 2 * MAX_COMPLAINT, "{why}");
    }

    #[test]
    fn go_durations_parse() {
        let whole = [
            ("12h", 43_200_000),
            ("1h", 3_600_000),
            ("1h30m", 5_400_000),
            ("500ms", 500),
            (" 0s ", 0),
            ("0", 0),
        ];
        let fractions = [
            ("1.5h", 5_400_000),
            ("1.5s", 1500),
            (".5s", 500),
            ("1.s", 1000),
            ("0.001h", 3600),
        ];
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
    fn directory_with_bad_providers_keeps_the_others() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = dir.path().join("config");
        let providers = Providers::new(&config, Path::new("/bin"));
        assert_eq!(providers.find("docker.io/v1beta1"), None);

        // It answers only a request of its own version.
        let provider = |name: &str, version: &str| {
            let auth =
                serde_json::json!({"auth": {"https://index.docker.io/v1/": {"username": version}, "docker.io/v": {}}});
            serde_json::json!({
                "name": name, "matchImages": [format!("docker.io/{version}")], "defaultCacheDuration": "+1m",
                "apiVersion": format!("credentialprovider.kubelet.k8s.io/{version}"), "env": [{"name": "EMPTY"}],
                "args": ["-c", format!("grep -q 'k8s.io/{version}\"' && echo '{auth}'")],
                "tokenAttributes": {"requireServiceAccount": false},
            })
        };
        let bad = [
            provider("sh", "v9"),
            provider("no-such-provider", "v1"),
            provider("false", "v1"),
        ];
        std::fs::create_dir_all(config.join("nested.yaml")).expect("made");
        for (name, content) in [
            ("1.yaml", "[".to_owned()),
            (
                "2.json",
                format!(
                    "{{\n\t\"providers\": [{}, {}, {}, {}]}}",
                    bad[0],
                    bad[1],
                    bad[2],
                    provider("sh", "v1beta1")
                ),
            ),
            (
                "3.yml",
                format!("---\nproviders:\n- {}\n---\n", provider("sh", "v1alpha1")),
            ),
            ("4.yaml.orig", "[".to_owned()),
        ] {
            std::fs::write(config.join(name), content).expect("written");
        }
        for version in ["v1beta1", "v1alpha1"] {
            let wanted = ResolvedCredential::Basic {
                user: version.into(),
                password: String::new(),
            };
            assert_eq!(providers.find(&format!("docker.io/{version}")), Some(wanted));
        }
        assert_eq!(providers.check().iter().filter(|provider| provider.is_err()).count(), 3);
    }

    #[test]
    fn provider_runs_and_response_is_cached() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("config.yaml");
        let program = dir.path().join("cloud");
        let text = "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\nproviders:\n  # The cloud's.\n  - name: cloud\n    matchImages: [\"*.cloud.example\"]\n    defaultCacheDuration: \"12h\"\n    apiVersion: credentialprovider.kubelet.k8s.io/v1\n    args:\n      - get\n    env:\n      - {name: WHO, value: me}\n";
        std::fs::write(&file, text).expect("written");
        let script = format!(
            "#!/bin/sh\necho >> {0}/asked\ngrep -q '\"image\":\"r.cloud.example/app\"' || exit 1\n\
             echo '{{\"kind\":\"CredentialProviderResponse\",\"cacheKeyType\":\"Registry\",\"auth\":{{\"r.cloud.example\":{{\"username\":\"'$1-$WHO'\",\"password\":\"p\"}},\"*.cloud.example\":{{\"username\":\"x\",\"password\":\"y\"}}}}}}'\n",
            dir.path().display()
        );
        std::fs::write(&program, script).expect("written");
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("made executable");
        let providers = Providers::new(&file, dir.path());
        let wanted = Some(ResolvedCredential::Basic {
            user: "get-me".into(),
            password: "p".into(),
        });
        assert_eq!(providers.find("r.cloud.example/app"), wanted);
        assert_eq!(providers.find("r.cloud.example/other"), wanted);
        assert_eq!(providers.find("else.example/app"), None);
        assert_eq!(std::fs::read(dir.path().join("asked")).expect("it ran").len(), 1);
        assert!(!format!("{providers:?}").contains("get-me"));
        // The provider fails for this image.
        assert_eq!(providers.find("s.cloud.example/app"), None);

        for (from, to, named) in [
            ("name: cloud", "name: ../cloud", "../cloud"),
            ("io/v1\n    args", "io/v9\n    args", "v9"),
            ("12h", "long", "defaultCacheDuration"),
            ("providers:", "others:", "providers"),
            ("- name: cloud", "- title: cloud", "`name`"),
            ("value: me}", "value: hunter2", "line 1"),
            ("{name: WHO, value: me}", "WHO=hunter2", "line 12"),
        ] {
            std::fs::write(&file, text.replace(from, to)).expect("written");
            let error = Configuration::read(&file).problems[0].to_string();
            assert!(
                error.contains(named) && error.contains("config.yaml") && !error.contains("hunter2"),
                "{error}"
            );
        }
    }
}

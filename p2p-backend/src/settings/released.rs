//! The public types of the configuration. Programs build them with struct literals, so they cannot gain fields.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nydus_host::input;
use nydus_host::text::{from_toml, report, without_userinfo};
use nydus_registry::credentials::Credential;
use nydus_registry::http::Reach;
use nydus_registry::registry::RegistryError;
use serde::{Deserialize, Deserializer};
use url::Url;

use super::{ANY_REGISTRY, Settings, TimeLimits, remove_repeated};
use crate::cluster;
use crate::quantity::duration;

/// Where the daemon looks when no `--config` is given; a missing file there means the defaults.
pub const DEFAULT_PATH: &str = "/etc/nydus/nydus-p2p.toml";

/// Why a configuration was refused; completes "could not load the configuration".
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {source}; check the path given with --config and its permissions", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The file is not TOML, or a key is unknown or of the wrong type.
    #[error(
        "{}: {}; correct or remove that line; config/nydus-p2p.toml explains every key",
        path.display(),
        report(&**error)
    )]
    Parse {
        /// The file.
        path: PathBuf,
        /// The place and the reason.
        error: Box<toml::de::Error>,
    },
    /// A key has an invalid value.
    #[error("`{key}`: {reason}")]
    Value {
        /// The key.
        key: String,
        /// The cause and the fix.
        reason: String,
    },
}

/// The mirror's configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Settings")]
pub struct Config {
    /// The address for registry requests.
    pub listen: SocketAddr,
    /// The address for `/healthy`.
    pub health_listen: SocketAddr,
    /// The address for `/metrics`.
    pub metrics_listen: SocketAddr,
    /// The directory of the piece cache; one daemon at a time.
    pub data_dir: PathBuf,
    /// Allocated bytes of `data_dir` before pieces are evicted; 0 caches nothing.
    pub quota: u64,
    /// The registry of requests that name none; empty: the host at the start of their path, or else Docker Hub.
    pub default_registry: String,
    /// Whether a ranged request starts a background fetch of the whole blob.
    pub prefetch: bool,
    /// A `tracing` filter: `error`, `warn`, `info`, `debug`, `trace`.
    pub log_level: String,
    /// The `[timeouts]` section.
    pub timeouts: Timeouts,
    /// Lifetimes in the authorization cache.
    pub rights: AuthTtl,
    /// Other mirrors, tried in order before the registry.
    pub mirrors: Vec<Mirror>,
    /// The registries that callers may name.
    pub registries: Vec<Registry>,
    /// The cluster settings; `None` for a standalone node.
    pub swarm: Option<cluster::Config>,
}

/// The `[timeouts]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "TimeLimits")]
pub struct Timeouts {
    /// For establishing a connection.
    pub connect: Duration,
    /// For an upstream mirror's response headers.
    pub first_byte_mirror: Duration,
    /// For a registry's response headers.
    pub first_byte_registry: Duration,
    /// Between two bytes of a body.
    pub stall: Duration,
    /// Until headers are sent to a caller even though the first bytes have not arrived.
    pub headers: Duration,
    /// For open requests at shutdown.
    pub drain: Duration,
}

/// Lifetimes in the authorization cache.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthTtl {
    /// Of one caller's grant for a blob.
    #[serde(deserialize_with = "duration")]
    pub grant: Duration,
    /// Of a public grant.
    #[serde(deserialize_with = "duration")]
    pub public: Duration,
    /// Extension of both while the registry is unreachable.
    #[serde(deserialize_with = "duration")]
    pub grace: Duration,
}

/// Another `nydus-p2p`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirror {
    /// Its scheme, host and port.
    #[serde(deserialize_with = "url")]
    pub url: Url,
    /// Whether it is sent the callers' Authorization, and its answers about tags and access are trusted.
    #[serde(default)]
    pub trusted: bool,
    /// Disables certificate verification.
    #[serde(default)]
    pub skip_verify: bool,
    /// PEM files with additional CAs.
    #[serde(default)]
    pub ca_files: Vec<PathBuf>,
}

/// A registry that callers may name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registry {
    /// `host[:port]` as callers name it, or `*` for all others that have HTTPS and a public address.
    pub name: String,
    /// Its URL; empty: `https://` and the name.
    #[serde(default, deserialize_with = "some_url")]
    pub url: Option<Url>,
    /// Disables certificate verification.
    #[serde(default)]
    pub skip_verify: bool,
    /// PEM files with additional CAs.
    #[serde(default)]
    pub ca_files: Vec<PathBuf>,
    /// The account used for requests without an Authorization header.
    #[serde(default)]
    pub lend: Option<Account>,
}

/// A user of a registry.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Account {
    /// The user's name.
    pub username: String,
    /// A file whose first line is the password or token.
    pub password_file: PathBuf,
}

impl Account {
    pub(crate) fn credential(&self) -> std::io::Result<Credential> {
        let text = input::read_text(&self.password_file, input::MAX_CONFIG)?;
        let password = text.lines().next().unwrap_or_default().to_owned();
        Ok(Credential::Basic {
            user: self.username.clone(),
            password,
        })
    }
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Account")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

impl Default for Config {
    fn default() -> Self {
        Settings::default().into()
    }
}

impl From<Settings> for Config {
    fn from(file: Settings) -> Self {
        Self {
            listen: file.listen,
            health_listen: file.health_listen,
            metrics_listen: file.metrics_listen,
            data_dir: file.data_dir,
            quota: file.quota.unwrap_or(crate::cache::quota::LEAST),
            default_registry: file.default_registry,
            prefetch: file.prefetch,
            log_level: file.log_level,
            timeouts: file.timeouts.into(),
            rights: file.rights,
            mirrors: file.mirrors,
            registries: file.registries,
            swarm: file.swarm,
        }
    }
}

impl From<TimeLimits> for Timeouts {
    fn from(written: TimeLimits) -> Self {
        let TimeLimits {
            connect,
            first_byte_mirror,
            first_byte_registry,
            stall,
            headers,
            drain,
            ..
        } = written;
        Self {
            connect,
            first_byte_mirror,
            first_byte_registry,
            stall,
            headers,
            drain,
        }
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(3),
            first_byte_mirror: Duration::from_secs(5),
            first_byte_registry: Duration::from_secs(10),
            stall: Duration::from_secs(10),
            headers: Duration::from_secs(4),
            drain: Duration::from_secs(10),
        }
    }
}

impl Default for AuthTtl {
    fn default() -> Self {
        let hour = Duration::from_secs(3600);
        Self {
            grant: Duration::from_secs(300),
            public: hour,
            grace: hour,
        }
    }
}

impl Config {
    /// Reads `path` and checks it.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = input::read_text(path, input::MAX_CONFIG).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    /// Reads `text`, which came from `path`.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        from_toml(text).map_err(|error| ConfigError::Parse {
            path: path.to_owned(),
            error: Box::new(error),
        })
    }

    /// Validates the values, and adds Docker Hub where it is not configured.
    pub fn checked(mut self) -> Result<Self, ConfigError> {
        if self.data_dir.as_os_str().is_empty() || !self.data_dir.is_absolute() {
            return invalid_value(
                "data_dir",
                format!("`{}` is not an absolute path", self.data_dir.display()),
            );
        }
        self.check_durations()?;
        remove_repeated(&mut self.mirrors);
        for mirror in &self.mirrors {
            usable(&mirror.url, "mirror.url")?;
        }
        self.add_docker_hub();
        self.check_registries()?;
        if let Some(Err((key, reason))) = self.swarm.as_ref().map(cluster::Config::check) {
            return invalid_value(key, reason);
        }
        tracing_subscriber::EnvFilter::try_new(&self.log_level).map_err(|source| ConfigError::Value {
            key: "log_level".into(),
            reason: format!("`{}`: {source}; give error, warn, info, debug or trace", self.log_level),
        })?;
        self.log_level = crate::compat::log_targets::with_moved_targets(&self.log_level);
        Ok(self)
    }

    fn check_durations(&self) -> Result<(), ConfigError> {
        for (key, duration) in [
            ("timeouts.connect", self.timeouts.connect),
            ("timeouts.first_byte_mirror", self.timeouts.first_byte_mirror),
            ("timeouts.first_byte_registry", self.timeouts.first_byte_registry),
            ("timeouts.stall", self.timeouts.stall),
            ("timeouts.headers", self.timeouts.headers),
        ] {
            if duration < Duration::from_millis(10) || duration > Duration::from_secs(600) {
                return invalid_value(key, format!("{duration:?} is out of range; give 10ms to 600s"));
            }
        }
        for (key, duration, least) in [
            ("rights.grant", self.rights.grant, 1),
            ("rights.public", self.rights.public, 1),
            ("rights.grace", self.rights.grace, 0),
        ] {
            if duration < Duration::from_secs(least) || duration > Duration::from_secs(24 * 3600) {
                return invalid_value(key, format!("{duration:?} is out of range; give {least}s to 1440m"));
            }
        }
        Ok(())
    }

    fn add_docker_hub(&mut self) {
        if !self
            .registries
            .iter()
            .any(|registry| canonical(&registry.name) == "docker.io")
        {
            self.registries.push(Registry {
                name: "docker.io".into(),
                url: None,
                skip_verify: false,
                ca_files: Vec::new(),
                lend: None,
            });
        }
    }

    /// Validates the registries, makes their names canonical, and fills in their default URLs.
    fn check_registries(&mut self) -> Result<(), ConfigError> {
        for registry in &mut self.registries {
            registry.name = canonical(&registry.name);
        }
        remove_repeated(&mut self.registries);

        let mut names = BTreeSet::new();
        for registry in &mut self.registries {
            if registry.name.is_empty() || registry.name.contains(['/', '@', ' ', '?', '#']) {
                return invalid_value(
                    "registry.name",
                    format!("`{}` is not host[:port]", without_userinfo(&registry.name)),
                );
            }
            if !names.insert(registry.name.clone()) {
                return invalid_value(
                    "registry.name",
                    format!(
                        "`{}` is configured twice, with different settings; remove one",
                        registry.name
                    ),
                );
            }
            if registry.name == ANY_REGISTRY {
                if registry.url.is_some() || registry.skip_verify || registry.lend.is_some() {
                    return invalid_value(
                        "registry.name",
                        "`*` takes only ca_files; list the registry by its name".into(),
                    );
                }
            } else if registry.url.is_none() {
                let host = if registry.name == "docker.io" {
                    "registry-1.docker.io"
                } else {
                    &registry.name
                };
                let url = Url::parse(&format!("https://{host}")).map_err(|source| ConfigError::Value {
                    key: "registry.name".into(),
                    reason: format!("`{}` is not host[:port]: {source}", registry.name),
                })?;
                registry.url = Some(url);
            }
            if let Some(url) = &registry.url {
                usable(url, "registry.url")?;
            }
        }
        self.default_registry = canonical(&self.default_registry);
        names.remove(ANY_REGISTRY);
        if !self.default_registry.is_empty() && !names.contains(&self.default_registry) {
            let reason = format!("`{}` has no [[registry]] entry; add one", self.default_registry);
            return invalid_value("default_registry", reason);
        }
        Ok(())
    }

    /// Returns `log_level` as the filter to install.
    ///
    /// The gossip libraries warn of what any restart of a peer causes, so they log only from `debug` on, or by name.
    /// A filter takes an unknown word such as `warning` for the name of a module, and would then drop every line.
    /// So warnings and errors are logged unless `log_level` has a level of its own.
    pub fn log_filter(&self) -> String {
        let verbose = self
            .log_level
            .split(',')
            .any(|directive| matches!(directive.trim(), "debug" | "trace"));
        let libraries = if verbose {
            "libp2p_swarm=warn"
        } else {
            "libp2p=off,yamux=off,multistream_select=off"
        };
        format!("warn,{libraries},{}", self.log_level)
    }
}

fn invalid_value<T>(key: &str, reason: String) -> Result<T, ConfigError> {
    Err(ConfigError::Value {
        key: key.into(),
        reason,
    })
}

/// The keys of the same file that [`Config`] lacks.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// Timeout for the first byte of a whole-blob request.
    pub whole_blob: Duration,
    /// Whether [`Config::quota`], unless it was changed, grows with the file system. That is so for a file without the
    /// key.
    pub quota_follows_disk: bool,
    /// Boxed, because callers keep copies of this in their futures.
    pub(crate) file: Box<Settings>,
}

impl Default for ExtraConfig {
    fn default() -> Self {
        let mut extra = Self::of(Settings::default());
        // The `Config` beside it may come from a file that sets a quota.
        extra.quota_follows_disk = false;
        extra
    }
}

impl ExtraConfig {
    fn of(file: Settings) -> Self {
        Self {
            whole_blob: file.timeouts.whole_blob,
            quota_follows_disk: file.quota.is_none(),
            file: Box::new(file),
        }
    }

    /// Reads `path`, which must be a valid [`Config`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = input::read_text(path, input::MAX_CONFIG).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        Self::parse(&text, path)
    }

    /// Fails if two listeners of this and `config` have one address.
    #[doc(hidden)]
    pub fn check_listeners(&self, config: &Config) -> Result<(), ConfigError> {
        Settings::new(config.clone(), self.clone()).check_listeners()
    }

    pub(crate) fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        Settings::parse(text, path).map(Self::of)
    }
}

/// Validates the URL of an upstream. Errors name the setting `key`.
fn usable(url: &Url, key: &str) -> Result<(), ConfigError> {
    let value = |reason: String| {
        Err(ConfigError::Value {
            key: key.into(),
            reason,
        })
    };
    if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none() {
        return value(format!(
            "`{}` is not http://host[:port] or https://host[:port]",
            without_userinfo(url.as_str())
        ));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return value("credentials do not belong into a URL; use [registry.lend]".into());
    }
    if url.fragment().is_some() || url.query().is_some() {
        return value(format!(
            "`{url}` has a query or fragment; give scheme, host, port and path only"
        ));
    }
    if !Reach::NotLinkLocal.covers_url(url) {
        return value(format!("`{url}` is a link-local address, which is never asked"));
    }
    Ok(())
}

/// Returns the canonical form of a registry's name: Docker Hub has three hosts, hosts have no case.
pub fn canonical(name: &str) -> String {
    let name = name.trim().to_ascii_lowercase();
    match name.as_str() {
        "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com" => "docker.io".into(),
        _ => name,
    }
}

fn url<'de, D: Deserializer<'de>>(from: D) -> Result<Url, D::Error> {
    let text = String::deserialize(from)?;
    let shown = without_userinfo(&text);
    let wrong = |error| {
        serde::de::Error::custom(format!(
            "`{shown}` is not http://host[:port] or https://host[:port]: {error}"
        ))
    };
    Url::parse(&text).map_err(wrong)
}

fn some_url<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Url>, D::Error> {
    url(from).map(Some)
}

/// Why an upstream cannot be set up from the configuration.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// The password file of an account cannot be used.
    #[error("password_file of {of}: {}: {source}", path.display())]
    Password {
        /// The entry.
        of: String,
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The client cannot be built: invalid certificates or host name.
    #[error("{of}: {source}")]
    Client {
        /// The entry.
        of: String,
        /// The cause.
        source: RegistryError,
    },
}

#[cfg(test)]
mod tests {
    use nydus_host::space::Limits;
    use nydus_registry::registry::WHOLE_BLOB;

    use super::*;

    fn parse(text: &str) -> Result<Config, ConfigError> {
        Config::parse(text, Path::new("/etc/x.toml"))?.checked()
    }

    #[test]
    fn sample_matches_defaults_and_lists_every_key() {
        let text = include_str!("../../../config/nydus-p2p.toml");
        let sample = parse(text).unwrap();
        assert_eq!(
            format!("{sample:?}"),
            format!("{:?}", Config::default().checked().unwrap())
        );
        // The commented examples must load too.
        let all: String = text
            .lines()
            .map(|line| line.strip_prefix("#: ").unwrap_or(line))
            .fold(String::new(), |all, line| all + line + "\n");
        assert_eq!(ExtraConfig::parse(&all, Path::new("x")).unwrap().file.sources.len(), 3);
        let all = parse(&all).unwrap();
        assert_eq!(all.mirrors.len(), 1);
        assert_eq!(all.registries.len(), 2);
        assert!(all.registries.iter().any(|registry| registry.lend.is_some()));
        assert_eq!(
            format!("{:?}", all.swarm.unwrap()),
            format!("{:?}", cluster::Config::default())
        );
        let keys = "listen health_listen metrics_listen data_dir quota keep_free min_free default_registry prefetch log_level connect
            first_byte_mirror first_byte_registry stall headers whole_blob drain grant public grace url
            trusted skip_verify ca_files name username password_file advertise gossip_listen cluster_key_file
            seeds mdns zone tls most_members window node_window backlog uploads_per_piece waiters_per_piece
            uploads queue prefetch_window prefetch_reads prefetch_rate upload_rate download_rate source_rate
            trust hedge peer_timeout keepalive_interval deadline lease report registry_fallback_after
            registry_fallback_jitter peer_retry_after quarantine eviction_notice summary pod_listen kind offline s3_region pods
            show_private_names regex use_tls redirect filtered_query_params direct token_file lifetime";
        for key in keys.split_whitespace() {
            assert!(
                text.lines()
                    .any(|line| line.trim_start_matches("#: ").starts_with(&format!("{key} = "))),
                "{key} is not in the sample"
            );
        }
    }

    #[test]
    fn equal_entries_are_one() {
        let entries = "[[registry]]\nname = 'r.example'\n[[mirror]]\nurl = 'http://m.example'\n\
                       [[source]]\nname = 'a'\nkind = 'files'\nurl = 'http://f.example'\n";
        let twice = format!("{entries}{}", entries.replace("r.example", "R.example"));
        let extra = ExtraConfig::parse(&twice, Path::new("x")).unwrap();
        let settings = Settings::new(parse(&twice).unwrap(), extra);
        let names = Vec::from_iter(settings.registries.iter().map(|registry| &*registry.name));
        assert_eq!(names, ["r.example", "docker.io"]);
        assert_eq!((settings.mirrors.len(), settings.sources.len()), (1, 1));

        let differing = parse(&format!(
            "{entries}[[registry]]\nname = 'r.example'\nskip_verify = true"
        ));
        assert!(differing.unwrap_err().to_string().contains("different settings"));
    }

    #[test]
    fn two_listeners_cannot_have_one_address() {
        for (text, refused) in [
            ("metrics_listen = '127.0.0.1:4001'", Some("`metrics_listen`")),
            ("pod_listen = '0.0.0.0:4003'", Some("`pod_listen`")),
            ("pod_listen = '[::]:4001'", Some("`pod_listen`")),
            ("listen = '127.0.0.1:4012'\n[swarm]", Some("`swarm.gossip_listen`")),
            ("listen = '127.0.0.1:4012'", None),
            ("metrics_listen = '127.0.0.2:4001'", None),
            ("listen = '127.0.0.1:0'\nmetrics_listen = '127.0.0.1:0'", None),
        ] {
            let extra = ExtraConfig::parse(text, Path::new("x")).unwrap();
            let error = extra.check_listeners(&parse(text).unwrap()).err();
            let error = error.map(|error| error.to_string());
            assert_eq!(error.as_deref().and_then(|it| it.split(':').next()), refused, "{text}");
        }
    }

    #[test]
    fn only_a_quota_that_nobody_has_set_follows_the_disk() {
        let extra = |text: &str| ExtraConfig::parse(text, Path::new("x")).unwrap();
        let quota = |config: Config, extra: ExtraConfig| Settings::new(config, extra).quota;
        let set = "quota = '20GiB'";
        assert_eq!(quota(parse("").unwrap(), extra("")), None);
        assert_eq!(quota(parse(set).unwrap(), extra(set)), Some(20 << 30));
        assert_eq!(quota(parse(set).unwrap(), ExtraConfig::default()), Some(20 << 30));
        assert_eq!(
            quota(
                Config {
                    quota: 0,
                    ..Config::default()
                },
                extra("")
            ),
            Some(0)
        );
    }

    #[test]
    fn errors_name_file_key_and_fix() {
        let error_of = |text: &str| parse(text).unwrap_err().to_string();
        let unknown = error_of("quotta = \"1GiB\"");
        assert!(
            unknown.contains("/etc/x.toml") && unknown.contains("quotta") && unknown.contains("quota"),
            "{unknown}"
        );
        assert!(error_of("quota = \"much\"").contains("20GiB"));
        assert_eq!(
            ["0", "\"0\"", "\"2kB\""].map(|size| parse(&format!("quota = {size}")).unwrap().quota),
            [0, 0, 2000]
        );
        assert!(error_of("quota = -5").contains("quota"));
        assert!(error_of("keep_free = 20").contains("keep_free"));
        let limits = |text| ExtraConfig::parse(text, Path::new("x")).map(|extra| extra.file.limits);
        assert_eq!(limits("keep_free = \"0%\"").unwrap(), Limits::NONE);
        assert!(
            limits("min_free = \"30%\"")
                .unwrap_err()
                .to_string()
                .starts_with("`min_free`: 30% is more than")
        );
        assert!(error_of("data_dir = \"x\"").contains("data_dir"));
        let malformed = error_of("[timeouts]\nstall = \"soon\"");
        assert!(
            malformed.contains("timeouts.stall") && malformed.contains("500ms"),
            "{malformed}"
        );
        assert!(error_of("[timeouts]\nstall = \"1h\"").contains("`timeouts.stall`: 3600s is out of range"));
        assert_eq!(
            parse("[rights]\ngrace = \"1h30m\"").unwrap().rights.grace,
            Duration::from_secs(5400)
        );
        assert!(error_of("[timeouts]\nstall = \"0s\"").contains("timeouts.stall"));
        let extra = |text| ExtraConfig::parse(text, Path::new("x")).map(|extra| extra.whole_blob);
        assert_eq!(
            extra("[timeouts]\nwhole_blob = \"5m\"").unwrap(),
            Duration::from_secs(300)
        );
        assert_eq!(extra("quota = \"1GiB\"").unwrap(), WHOLE_BLOB);
        assert!(
            extra("[timeouts]\nwhole_blob = \"0s\"")
                .unwrap_err()
                .to_string()
                .contains("timeouts.whole_blob")
        );
        assert!(error_of("[rights]\ngrace = \"9999m\"").contains("rights.grace"));
        assert!(error_of("[[mirror]]\nurl = \"ftp://x\"").contains("mirror.url"));
        assert!(error_of("[[registry]]\nname = \"x\"\nurl = \"http://169.254.169.254\"").contains("link-local"));
        assert!(error_of("[[registry]]\nname = \"x\"\nurl = \"http://u:p@x\"").contains("registry.lend"));
        assert!(error_of("[[registry]]\nname = \"a/b\"").contains("host[:port]"));
        assert!(
            error_of("[[registry]]\nname = \"x\"\n[[registry]]\nname = \"X\"\nskip_verify = true").contains("twice")
        );
        assert!(error_of("default_registry = \"quay.io\"").contains("[[registry]]"));
        for key in [
            "url = 'http://x'",
            "skip_verify = true",
            "lend = { username = 'u', password_file = '/p' }",
        ] {
            assert!(error_of(&format!("[[registry]]\nname = '*'\n{key}")).contains("only ca_files"));
        }
        assert!(error_of("default_registry = '*'\n[[registry]]\nname = '*'").contains("default_registry"));
        assert!(error_of("log_level = \"nydus=loud\"").contains("log_level"));
        for (line, key) in [
            ("cluster_key_file = \"key\"", "swarm.cluster_key_file"),
            ("advertise = \"0.0.0.0:4011\"", "swarm.advertise"),
            ("advertise = \"node\"", "10.0.0.3:4011"),
            ("seeds = [\"http://x\"]", "swarm.seeds"),
            ("most_members = 5", "swarm.most_members"),
            ("window = 0", "swarm.window"),
            ("hedge = \"2s\"", "swarm.hedge"),
            ("silence = \"11m\"", "swarm.peer_timeout"),
            ("pending = \"250ms\"", "swarm.peer_timeout"),
            ("lease = \"100ms\"", "swarm.keepalive_interval"),
            ("deadline = \"20ms\"", "swarm.deadline"),
            ("report = \"0s\"", "swarm.report"),
            ("prefetch_reads = 0", "swarm.prefetch_reads"),
            ("queue = 100000", "swarm.queue"),
            ("quarantine = \"8\"", "quarantine"),
            ("zone = \"a b\"", "swarm.zone"),
            ("upload_rate = \"1KiB\"", "swarm.upload_rate"),
            ("trust = \"nobody\"", "proof"),
            ("hedgee = \"2s\"", "hedge"),
        ] {
            let text = error_of(&format!("[swarm]\n{line}"));
            assert!(text.contains(key), "{line}: {text}");
        }
    }

    #[test]
    fn released_swarm_keys_still_work() {
        let swarm = |keys: &str| {
            let lines = keys
                .split(' ')
                .zip(1..)
                .map(|(key, at)| format!("{key} = \"{}ms\"\n", 200 - at));
            format!(
                "{:?}",
                parse(&format!("[swarm]\n{}", lines.collect::<String>())).unwrap()
            )
        };
        let new = "registry_fallback_after registry_fallback_jitter peer_timeout peer_retry_after keepalive_interval eviction_notice";
        assert_eq!(swarm("alone alone_spread silence dead pending withdrawn"), swarm(new));
    }

    #[test]
    fn docker_hub_is_built_in_and_canonical() {
        let config = parse("").unwrap();
        assert_eq!(config.registries.len(), 1);
        assert_eq!(
            config.registries[0].url.as_ref().unwrap().as_str(),
            "https://registry-1.docker.io/"
        );
        for name in ["index.docker.io", "registry-1.docker.io", "Docker.IO"] {
            assert_eq!(canonical(name), "docker.io");
        }
    }

    #[test]
    fn rates_may_be_plain_numbers() {
        let config = parse("[swarm]\nupload_rate = 0\ndownload_rate = 1048576").unwrap();
        let swarm = config.swarm.unwrap();
        assert_eq!((swarm.upload_rate, swarm.download_rate), (0, 1 << 20));
        let negative = parse("[swarm]\nupload_rate = -1").unwrap_err();
        assert!(format!("{negative:?}").contains("is not a size"));
    }

    #[test]
    fn only_a_level_silences_warnings() {
        use tracing_subscriber::layer::SubscriberExt as _;
        for (level, logs) in [("warning", true), ("loud", true), ("error", false), ("off", false)] {
            let filter = parse(&format!("log_level = '{level}'")).unwrap().log_filter();
            let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
            let warns = || tracing::enabled!(tracing::Level::WARN);
            assert_eq!(tracing::subscriber::with_default(subscriber, warns), logs, "{level}");
        }
    }

    #[test]
    fn gossip_libraries_log_only_on_request() {
        use tracing_subscriber::layer::SubscriberExt as _;
        for (level, logs) in [
            ("info", false),
            ("debug", true),
            ("info,libp2p_gossipsub=warn", true),
            ("libp2p=warn", true),
        ] {
            let filter = Config {
                log_level: level.into(),
                ..Config::default()
            }
            .log_filter();
            let subscriber = tracing_subscriber::registry().with(tracing_subscriber::EnvFilter::new(filter));
            let warns = || tracing::enabled!(target: "libp2p_gossipsub::behaviour", tracing::Level::WARN);
            assert_eq!(tracing::subscriber::with_default(subscriber, warns), logs, "{level}");
        }
    }
}

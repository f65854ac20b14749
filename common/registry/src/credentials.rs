//! Registry credentials: a user and password, or a token.
//!
//! They come from nydusd's configuration (`auth`, `registry_token`), from Docker's `config.json` and its credential
//! helpers, from podman's `auth.json`, or from the caller at run time. They never appear in `Debug` output.

pub mod pattern;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use nydus_host::{input, text};
use ring::hmac;

/// Timeout for a credential helper: on a cold machine, one that starts an interpreter and calls a cloud API takes many
/// seconds.
const HELPER_TIMEOUT: Duration = Duration::from_secs(60);

/// The user name that marks the password as a refresh token.
pub const IDENTITY: &str = "<token>";

/// A credential for one registry.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub enum Credential {
    /// No credential.
    #[default]
    Anonymous,
    /// A user and a password, sent to the registry or to its token service.
    #[debug("Basic(..)")]
    Basic {
        /// The user.
        user: String,
        /// The password.
        password: String,
    },
    /// A refresh token, for the token service only.
    #[debug("Identity(..)")]
    Identity(String),
    /// An access token, sent to the registry until it is rejected.
    #[debug("Bearer(..)")]
    Bearer(String),
}

/// Why credentials could not be used.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CredentialError {
    /// The `auth` value is malformed. The error does not quote it, since it is secret.
    #[error("`auth` is not the base64 form of `user:password`")]
    Malformed,
    /// Docker's configuration exists, but the lookup failed.
    #[error("could not load the credential for {registry} from {}: {reason}", path.display())]
    Docker {
        /// The registry.
        registry: String,
        /// The configuration file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

impl Credential {
    /// Decodes the `auth` value of nydusd's and Docker's configurations: base64 of `user:password`. An empty value is
    /// anonymous; with the user `<token>` the password is a refresh token.
    pub fn from_auth(auth: &str) -> Result<Self, CredentialError> {
        let auth = auth.trim();
        if auth.is_empty() {
            return Ok(Self::Anonymous);
        }
        // Some programs wrap it into lines.
        let auth: String = auth.split_ascii_whitespace().collect();
        let bytes = STANDARD
            .decode(&auth)
            .or_else(|_| STANDARD_NO_PAD.decode(&auth))
            .map_err(|_| CredentialError::Malformed)?;
        let text = String::from_utf8(bytes).map_err(|_| CredentialError::Malformed)?;
        let (user, password) = text.split_once(':').ok_or(CredentialError::Malformed)?;
        let password = password.trim_matches('\0');
        match user {
            // The convention of Docker's credential helpers.
            IDENTITY => Ok(Self::Identity(password.to_owned())),
            _ => Ok(Self::Basic {
                user: user.to_owned(),
                password: password.to_owned(),
            }),
        }
    }

    /// Returns the value of an `Authorization: Basic` header, if this is a user and password.
    pub fn basic_header(&self) -> Option<String> {
        match self {
            Self::Basic { user, password } => Some(format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))),
            _ => None,
        }
    }

    /// Returns a hash that identifies a long-lived credential. Mirrors store grants by it, so its input never changes.
    pub fn mark(&self) -> Option<String> {
        let text = match self {
            Self::Basic { user, password } => format!("{}:{user}:{password}", user.len()),
            Self::Identity(token) => token.clone(),
            Self::Anonymous | Self::Bearer(_) => return None,
        };
        let key = hmac::Key::new(hmac::HMAC_SHA256, b"shoal: a caller's mark for mirrors");
        Some(hex::encode(hmac::sign(&key, text.as_bytes())))
    }

    /// Looks up `registry` in `DOCKER_AUTH_CONFIG`, which has the format of the file, and then in Docker's
    /// configuration (`$DOCKER_CONFIG/config.json`, else `~/.docker/config.json`) and its credential helpers, and last
    /// in the `auth.json` of podman and skopeo. Without a file or an entry the result is anonymous.
    ///
    /// `registry` is a host as in an image name, with the repository if that is known. The entry is the one that kubelet
    /// would try first, or else any of that host. Blocks for up to a minute while a helper runs, and fails if the file
    /// is unreadable or a helper fails.
    pub fn from_docker_config(registry: &str) -> Result<Self, CredentialError> {
        let text = std::env::var("DOCKER_AUTH_CONFIG").unwrap_or_default();
        if !text.trim().is_empty() {
            let place = PathBuf::from("DOCKER_AUTH_CONFIG");
            let found =
                docker_config::File::parse(text.as_bytes()).map_err(|reason| refuse(registry, &place, reason))?;
            let found = found
                .credential(registry)
                .map_err(|reason| refuse(registry, &place, reason))?;
            if found != Self::Anonymous {
                return Ok(found);
            }
        }

        // A broken file is reported only if no other has a credential.
        let mut first_error = None;
        for path in docker_config::paths() {
            match Self::from_docker_config_at(path, registry) {
                Ok(Self::Anonymous) => {}
                Ok(found) => return Ok(found),
                Err(error) => drop(first_error.get_or_insert(error)),
            }
        }
        first_error.map_or(Ok(Self::Anonymous), Err)
    }

    /// Like [`Credential::from_docker_config`], but reads the file at `path`.
    pub fn from_docker_config_at(path: PathBuf, registry: &str) -> Result<Self, CredentialError> {
        let found = docker_config::File::read(&path).and_then(|file| file.credential(registry));
        found.map_err(|reason| refuse(registry, &path, reason))
    }

    /// Returns the accounts of a pull Secret's file that kubelet would try for `REGISTRY/REPOSITORY`, in its order.
    pub fn from_pull_secret(path: &Path, image: &str) -> Result<Vec<Self>, CredentialError> {
        let found = docker_config::File::read(path).and_then(|file| file.accounts(image));
        found.map_err(|reason| refuse(image, path, reason))
    }
}

fn refuse(registry: &str, path: &Path, reason: String) -> CredentialError {
    CredentialError::Docker {
        registry: registry.to_owned(),
        path: path.to_owned(),
        reason,
    }
}

/// Gets the credential for `server` from a credential helper.
fn run_helper(helper: &str, server: &str) -> Result<Credential, String> {
    #[derive(serde::Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct HelperResponse {
        username: String,
        secret: String,
    }

    let program = format!("docker-credential-{helper}");
    let output = input::run(Command::new(&program).arg("get"), server.as_bytes(), HELPER_TIMEOUT);
    let output = output.map_err(|error| match error.kind() {
        std::io::ErrorKind::TimedOut => {
            format!(
                "the helper {helper} did not answer within {} s",
                HELPER_TIMEOUT.as_secs()
            )
        }
        _ => format!("the helper {program}: {error}"),
    })?;
    if !output.status.success() {
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        // Helpers print this when they have no credential for the server; it is not a failure.
        if stdout.contains("credentials not found") || stderr.contains("credentials not found") {
            return Ok(Credential::Anonymous);
        }
        return Err(format!("{program} failed: {:.500}", stderr.trim()));
    }

    let HelperResponse { username, secret } =
        text::from_json(&output.stdout).map_err(|error| format!("the helper {program}: invalid response: {error}"))?;
    // The user name `IDENTITY` marks the secret as a refresh token.
    Ok(match username.as_str() {
        IDENTITY if secret.is_empty() => Credential::Anonymous,
        IDENTITY => Credential::Identity(secret),
        _ => Credential::Basic {
            user: username,
            password: secret,
        },
    })
}

/// Locates Docker's configuration file and selects its entry for a registry.
pub mod docker_config {
    pub mod helpers;

    use std::collections::BTreeMap;
    use std::os::unix::fs::MetadataExt as _;
    use std::path::{Path, PathBuf};

    use serde::Deserialize;

    use super::{Credential, pattern, run_helper};
    use nydus_host::input;
    use nydus_host::text::from_json;

    /// The name by which credential helpers know Docker Hub.
    const HUB: &str = "https://index.docker.io/v1/";

    /// Returns the current user's file.
    pub fn path() -> Option<PathBuf> {
        let dir = match std::env::var_os("DOCKER_CONFIG") {
            Some(dir) if !dir.is_empty() => PathBuf::from(dir),
            _ => PathBuf::from(std::env::var_os("HOME")?).join(".docker"),
        };
        Some(dir.join("config.json"))
    }

    /// Returns the current user's file, and then those of podman and skopeo that exist. All have one format.
    pub fn paths() -> Vec<PathBuf> {
        let variable = |name: &str| Some(PathBuf::from(std::env::var_os(name).filter(|value| !value.is_empty())?));
        let user = std::fs::metadata("/proc/self").map_or(0, |process| process.uid());
        // A service has no runtime directory, but a login session of its user has.
        let runtime = variable("XDG_RUNTIME_DIR").unwrap_or_else(|| format!("/run/user/{user}").into());
        let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
        let of_podman = [
            variable("REGISTRY_AUTH_FILE"),
            Some(runtime.join("containers/auth.json")),
            Some(format!("/run/containers/{user}/auth.json").into()),
            config.map(|directory| directory.join("containers/auth.json")),
        ];
        let existing = of_podman.into_iter().flatten().filter(|path| path.exists());
        path().into_iter().chain(existing).collect()
    }

    /// The credential sections of the file. Other programs add unknown keys and null values.
    #[derive(Debug, Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    pub(super) struct File {
        auths: Option<BTreeMap<String, Option<Entry>>>,
        cred_helpers: Option<BTreeMap<String, String>>,
        creds_store: Option<String>,
    }

    #[derive(Default, Deserialize, derive_more::Debug)]
    #[debug("Entry {{ .. }}")]
    #[serde(default)]
    struct Entry {
        auth: Option<String>,
        username: Option<String>,
        password: Option<String>,
        identitytoken: Option<String>,
        registrytoken: Option<String>,
    }

    impl Entry {
        fn credential(&self) -> Result<Credential, String> {
            let text = |field: &Option<String>| field.clone().filter(|text| !text.trim().is_empty());
            if let Some(token) = text(&self.identitytoken) {
                return Ok(Credential::Identity(token));
            }
            if let Some(token) = text(&self.registrytoken) {
                return Ok(Credential::Bearer(token));
            }
            let apart = text(&self.username).zip(text(&self.password));
            match (text(&self.auth).map(|auth| Credential::from_auth(&auth)), apart) {
                (Some(Ok(credential)), _) => Ok(credential),
                (_, Some((user, password))) => Ok(Credential::Basic { user, password }),
                (Some(Err(error)), None) => Err(error.to_string()),
                (None, None) => Ok(Credential::Anonymous),
            }
        }
    }

    /// Returns the entry of the host of `registry`; among several, the one with the shortest path.
    fn entry<'m, T>(map: &'m Option<BTreeMap<String, T>>, registry: &str) -> Option<(&'m String, &'m T)> {
        let (host, _) = pattern::split(registry);
        let all = map.iter().flatten().filter(|(name, _)| pattern::split(name).0 == host);
        all.min_by_key(|(name, _)| (name.trim_end_matches('/').matches('/').count(), name.len()))
    }

    impl File {
        /// A missing file is an empty one.
        pub(super) fn read(path: &Path) -> Result<Self, String> {
            let text = input::if_exists(input::read_named(path, input::MAX_LIST)).map_err(|error| error.to_string())?;
            Self::parse(&text.unwrap_or_default())
        }

        /// Returns the entries that match an image and are not empty, the most specific first.
        fn matching(&self, image: &str) -> Vec<(&String, &Entry)> {
            let all = self.auths.iter().flatten();
            let all = all.filter_map(|(name, entry)| Some((name, entry.as_ref()?)));
            pattern::matching(
                all.filter(|(_, entry)| entry.credential() != Ok(Credential::Anonymous)),
                image,
            )
        }

        pub(super) fn accounts(&self, image: &str) -> Result<Vec<Credential>, String> {
            self.matching(image)
                .iter()
                .map(|(_, entry)| entry.credential())
                .collect()
        }

        /// Returns the most specific entry for an image, or else any of its host.
        fn stored(&self, image: &str) -> Option<(&String, Option<&Entry>)> {
            match self.matching(image).first() {
                Some((name, entry)) => Some((name, Some(entry))),
                None => entry(&self.auths, image).map(|(name, entry)| (name, entry.as_ref())),
            }
        }

        pub(super) fn parse(text: &[u8]) -> Result<Self, String> {
            let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
            if text.trim_ascii().is_empty() {
                return Ok(Self::default());
            }
            from_json(text).map_err(|error| format!("it is not valid JSON of the expected form: {error}"))
        }

        /// Tries the registry's credential helper, then the default one, then the file itself.
        pub(super) fn credential(&self, registry: &str) -> Result<Credential, String> {
            let helper = entry(&self.cred_helpers, registry).map(|(name, helper)| (helper, name.as_str()));
            let (host, _) = pattern::split(registry);
            let server = if host == "docker.io" { HUB } else { &host };
            let store = self.creds_store.as_ref().map(|store| (store, server));
            let mut first_error = None;
            for (helper, server) in helper.into_iter().chain(store).filter(|(helper, _)| !helper.is_empty()) {
                match run_helper(helper, server) {
                    Ok(Credential::Anonymous) => {}
                    Ok(found) => return Ok(found),
                    Err(reason) => drop(first_error.get_or_insert(reason)),
                }
            }

            // A helper's failure is reported only if the file has no credential either.
            let stored = self.stored(registry).and_then(|(_, entry)| entry);
            match (
                stored.map_or(Ok(Credential::Anonymous), Entry::credential)?,
                first_error,
            ) {
                (Credential::Anonymous, Some(reason)) => Err(reason),
                (found, _) => Ok(found),
            }
        }
    }

    /// The origin of a registry's credential, for messages.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub enum Account {
        /// There is no file.
        Nowhere,
        /// The file has no entry for the registry.
        Unknown(PathBuf),
        /// This entry of the file, or the helper that it names.
        Entry(String, PathBuf),
    }

    /// Returns where the credential for `registry` comes from.
    pub fn account(registry: &str) -> Account {
        if let Ok(text) = std::env::var("DOCKER_AUTH_CONFIG")
            && let Ok(file) = File::parse(text.as_bytes())
            && let Some((name, _)) = file.stored(registry)
        {
            return Account::Entry(name.clone(), "DOCKER_AUTH_CONFIG".into());
        }

        // Docker's default helper may know nothing of the registry, so an entry in a later file is named first.
        let mut fallback = Account::Nowhere;
        for path in paths() {
            let Ok(text) = input::read_named(&path, input::MAX_LIST) else {
                continue;
            };
            let file = File::parse(&text).unwrap_or_default();
            if let Some((name, helper)) = entry(&file.cred_helpers, registry) {
                return Account::Entry(format!("credHelpers {name}: {helper}"), path);
            }
            if let Some((name, _)) = file.stored(registry) {
                return Account::Entry(name.clone(), path);
            }
            if fallback == Account::Nowhere {
                fallback = match file.creds_store {
                    Some(store) => Account::Entry(format!("credsStore: {store}"), path),
                    None => Account::Unknown(path),
                };
            }
        }
        fallback
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn auth_decodes_user_and_password() {
        let expected = Credential::Basic {
            user: "u".into(),
            password: "p:q".into(),
        };
        assert_eq!(Credential::from_auth(" dTpwOnE=\n").unwrap(), expected);
        assert_eq!(Credential::from_auth("dTpwOnE").unwrap(), expected);
        assert_eq!(expected.basic_header().unwrap(), "Basic dTpwOnE=");
        assert_eq!(Credential::from_auth("").unwrap(), Credential::Anonymous);
        for bad in ["dXA=", "***", "/w=="] {
            let error = Credential::from_auth(bad).unwrap_err().to_string();
            assert!(!error.contains(bad), "{error}");
        }
    }

    #[test]
    fn debug_never_prints_secrets() {
        for secret in [
            Credential::Basic {
                user: "hidden".into(),
                password: "hidden".into(),
            },
            Credential::Identity("hidden".into()),
            Credential::Bearer("hidden".into()),
        ] {
            assert!(!format!("{secret:?}").contains("hidden"));
        }
    }

    #[test]
    fn docker_config_matches_registry_aliases() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.json");
        std::fs::write(
            &path,
            r#"{"auths":{"https://index.docker.io/v1/":{"auth":"aHViOnB3"},"127.0.0.1:5000":{"auth":"dTpw"},
                "tok.example":{"auth":"dTpw","identitytoken":"refresh"}}}"#,
        )
        .unwrap();
        let find = |registry: &str| Credential::from_docker_config_at(path.clone(), registry).unwrap();
        let basic = |user: &str, password: &str| Credential::Basic {
            user: user.into(),
            password: password.into(),
        };
        assert_eq!(find("docker.io"), basic("hub", "pw"));
        assert_eq!(find("registry-1.docker.io"), basic("hub", "pw"));
        assert_eq!(find("127.0.0.1:5000"), basic("u", "p"));
        assert_eq!(find("tok.example"), Credential::Identity("refresh".into()));
        assert_eq!(find("elsewhere.example"), Credential::Anonymous);
        assert_eq!(
            Credential::from_docker_config_at(dir.path().join("absent"), "docker.io").unwrap(),
            Credential::Anonymous
        );
        std::fs::write(&path, "{").unwrap();
        assert!(Credential::from_docker_config_at(path.clone(), "docker.io").is_err());
    }

    #[test]
    fn accounts_are_chosen_as_by_kubelet() {
        let servers = [
            "r.example",
            "https://r.example/v2/team/",
            "r.example/team/app",
            "*.example",
            "r.example:5000/only",
            "https://index.docker.io/v1/",
            "docker.io/org",
        ];
        let auths = BTreeMap::from(servers.map(|name| (name, json!({"username": name, "password": "p"}))));
        let file = docker_config::File::parse(json!({"auths": auths}).to_string().as_bytes()).unwrap();
        let position = |credential| match credential {
            Credential::Basic { user, .. } => servers.iter().position(|name| *name == user),
            _ => None,
        };
        for (image, of_secret, of_file) in [
            ("r.example/team/app", &[2, 1, 0, 3][..], Some(2)),
            ("r.example/team/other", &[1, 0, 3], Some(1)),
            ("r.example/other", &[0, 3], Some(0)),
            ("s.example/team/app", &[3], Some(3)),
            ("a.s.example/app", &[], None),
            ("r.example:5000/other", &[], Some(4)),
            ("docker.io/org/app", &[6, 5], Some(6)),
            ("docker.io/library/app", &[5], Some(5)),
        ] {
            let found = Vec::from_iter(file.accounts(image).unwrap().into_iter().filter_map(position));
            assert_eq!(found, of_secret, "{image}");
            assert_eq!(position(file.credential(image).unwrap()), of_file, "{image}");
        }
    }

    #[test]
    fn docker_config_accepts_third_party_variants() {
        let file = |text: &str| docker_config::File::parse(text.as_bytes()).unwrap();
        let basic = Ok(Credential::Basic {
            user: "u".into(),
            password: "pw".into(),
        });
        let wrapped = format!("{}\\n{}", &STANDARD.encode("u:pw")[..3], &STANDARD.encode("u:pw")[3..]);
        for (name, entry) in [
            ("r.example", r#"{"auth":"dTpwdw=="}"#.to_owned()),
            (
                "https://r.example/",
                r#"{"auth":"dTpwdw==","email":"a@b","username":"other"}"#.to_owned(),
            ),
            ("https://R.example/v1/", format!(r#"{{"auth":"{wrapped}"}}"#)),
            (
                "r.example/team",
                r#"{"auth":"","username":"u","password":"pw"}"#.to_owned(),
            ),
            (
                "r.example",
                r#"{"auth":null,"username":"u","password":"pw","identitytoken":""}"#.to_owned(),
            ),
            (
                "r.example",
                r#"{"auth":"***","username":"u","password":"pw"}"#.to_owned(),
            ),
        ] {
            let text =
                format!(r#"{{"auths":{{"{name}":{entry},"r.example.other":{{"auth":"eDp5"}}}},"HttpHeaders":{{}}}}"#);
            assert_eq!(file(&text).credential("r.example"), basic, "{text}");
            assert_eq!(file(&text).credential("else.example"), Ok(Credential::Anonymous));
        }
        let azure = r#"{"auths":{"x.azurecr.io":{"auth":"MDAwMDo=","identitytoken":"refresh"}}}"#;
        assert_eq!(
            file(azure).credential("x.azurecr.io"),
            Ok(Credential::Identity("refresh".into()))
        );
        let several =
            r#"{"auths":{"r.example/a/b":{"auth":"eDp5"},"r.example":{"auth":"dTpwdw=="},"r.example/a":null}}"#;
        assert_eq!(file(several).credential("r.example"), basic);
        for empty in [
            "",
            " \n",
            "{}",
            r#"{"auths":{"r.example":{}}}"#,
            r#"{"auths":null}"#,
            "\u{feff}{}",
        ] {
            assert_eq!(
                file(empty).credential("r.example"),
                Ok(Credential::Anonymous),
                "{empty:?}"
            );
        }
        assert_eq!(
            Credential::from_auth(&STANDARD.encode("<token>:t")).unwrap(),
            Credential::Identity("t".into())
        );
    }
}

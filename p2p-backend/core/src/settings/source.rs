//! The `[[source]]` entries.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use nydus_host::text::without_userinfo;
use nydus_host::units::duration;
use nydus_registry::http::Reach;
use serde::Deserialize;
use url::Url;

use super::ConfigError;

/// A name is part of every origin, whose length is limited.
const MAX_NAME: usize = 40;

/// The protocol of a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    HuggingFace,
    PyPi,
    Files,
}

/// A hub, index or file server that callers may name.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceConfig {
    pub name: String,
    pub kind: Kind,
    url: String,
    #[serde(default)]
    pub(crate) skip_verify: bool,
    #[serde(default)]
    pub(crate) ca_files: Vec<PathBuf>,
    /// How long a name keeps its last meaning during an outage.
    #[serde(default, deserialize_with = "duration")]
    pub offline: Duration,
    pub lend: Option<Lend>,
    /// The first of these patterns that matches a weight file of a model selects its weight files.
    #[serde(default)]
    pub weights: Vec<String>,
}

/// The account for callers without a credential.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lend {
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
    pub s3_region: Option<String>,
    /// The account is the mirror's own AWS role, in place of a user name and a password.
    #[serde(default)]
    role: bool,
    /// Also on `pod_listen`.
    #[serde(default)]
    pub pods: bool,
}

impl SourceConfig {
    /// Returns its URL, which ends with a slash.
    pub fn url(&self) -> Result<Url, ConfigError> {
        let wrong = |why: &str| self.error("url", &format!("`{}` {why}", without_userinfo(&self.url)));
        let url = Url::parse(self.url.trim())
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = url.ok_or_else(|| wrong("is not http://host[:port][/path] or https://host[:port][/path]"))?;
        if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
            return Err(self.error(
                "url",
                "give no user, query or fragment; an account belongs into [source.lend]",
            ));
        }
        if !Reach::NotLinkLocal.covers_url(&url) {
            return Err(wrong("is a link-local address, which is never asked"));
        }
        let is_bare_index = self.kind == Kind::PyPi && url.path() == "/" && !self.url.ends_with("/.");
        let path = if is_bare_index {
            "/simple"
        } else {
            url.path().trim_end_matches('/')
        };
        url.set_path(&format!("{path}/"));
        Ok(url)
    }

    fn error(&self, key: &str, reason: &str) -> ConfigError {
        ConfigError::value(format!("source.{key}"), format!("of source {:?}: {reason}", self.name))
    }
}

pub fn check(sources: &[SourceConfig]) -> Result<(), ConfigError> {
    let mut names = BTreeSet::new();
    for source @ SourceConfig { name, .. } in sources {
        let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let is_word = name.bytes().all(|byte| is_plain(byte) || b"._-".contains(&byte));
        if !is_word || !name.bytes().next().is_some_and(is_plain) || name.len() > MAX_NAME {
            let fix = format!("give up to {MAX_NAME} of a-z, 0-9, `.`, `_` and `-`, beginning with a letter or digit");
            return Err(source.error("name", &fix));
        }
        if !names.insert(name) {
            return Err(source.error("name", "it is configured twice, with different settings; rename one"));
        }
        source.url()?;
        if !source.weights.is_empty() && source.kind != Kind::HuggingFace {
            return Err(source.error("weights", "it needs kind = \"huggingface\""));
        }
        source.lend.iter().try_for_each(|lend| check_lend(source, lend))?;
    }
    Ok(())
}

fn check_lend(source: &SourceConfig, lend: &Lend) -> Result<(), ConfigError> {
    let is_for_s3 = lend.s3_region.is_some() && source.kind == Kind::Files;
    if lend.role {
        if !is_for_s3 || lend.username.is_some() || lend.password_file.is_some() {
            let fix = "it needs kind = \"files\" and `s3_region`, and takes no `username` or `password_file`";
            return Err(source.error("lend.role", fix));
        }
    } else if lend.password_file.is_none() {
        return Err(source.error("lend.password_file", "it is missing; give it, or for S3 `role = true`"));
    } else if lend.s3_region.is_some() && !(is_for_s3 && lend.username.is_some()) {
        return Err(source.error(
            "lend.s3_region",
            "it needs kind = \"files\", and the access key id as `username`",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::settings::Settings;

    fn url_of(name: &str, kind: &str, url: &str, more: &str) -> Result<String, String> {
        let text = format!("[[source]]\nname = {name:?}\nkind = {kind:?}\nurl = {url:?}\n{more}");
        let settings = Settings::parse(&text, Path::new("x")).map_err(|error| error.to_string())?;
        Ok(settings.sources[0].url().unwrap().into())
    }

    #[test]
    fn urls_end_with_slash_and_bare_index_is_simple() {
        for (kind, written, meant) in [
            ("huggingface", "https://hub.example", "https://hub.example/"),
            ("files", "http://h:81/a/b", "http://h:81/a/b/"),
            ("pypi", "https://index.example/", "https://index.example/simple/"),
            ("pypi", "https://index.example/.", "https://index.example/"),
            (
                "pypi",
                "https://index.example/whl/cpu",
                "https://index.example/whl/cpu/",
            ),
        ] {
            assert_eq!(url_of("a", kind, written, "").unwrap(), meant);
        }
    }

    #[test]
    fn errors_name_key_and_hide_secrets() {
        let twice = "[[source]]\nname = \"a\"\nkind = \"files\"\nurl = \"http://other\"";
        for (name, kind, url, more, expected) in [
            ("A b", "files", "http://h", "", "source.name"),
            ("..", "files", "http://h", "", "source.name"),
            ("a", "files", "http://h", twice, "twice"),
            ("a", "npm", "http://h", "", "huggingface"),
            ("a", "files", "s3://bucket", "", "https://host"),
            ("a", "files", "http://u:secret@h", "", "[source.lend]"),
            ("a", "files", "http://h/?secret", "", "[source.lend]"),
            ("a", "files", "http://169.254.0.1", "", "link-local"),
            (
                "a",
                "files",
                "http://h",
                "[source.lend]\npassword_file = \"p\"\ns3_region = \"r\"",
                "access key id",
            ),
            (
                "a",
                "files",
                "http://h",
                "[source.lend]\ns3_region = \"r\"",
                "role = true",
            ),
            ("a", "files", "http://h", "[source.lend]\nrole = true", "s3_region"),
            (
                "a",
                "pypi",
                "http://h",
                "[source.lend]\nrole = true\ns3_region = \"r\"",
                "lend.role",
            ),
        ] {
            let error = url_of(name, kind, url, more).unwrap_err();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}

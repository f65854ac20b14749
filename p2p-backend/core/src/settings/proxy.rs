//! The `[proxy]` section: the listeners' password, and Dragonfly's rules for clients with `http_proxy`.

use std::path::PathBuf;
use std::sync::Arc;

use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Deserializer};
use url::Url;

use super::ConfigError;
use super::error::invalid_value;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxyConfig {
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
    #[serde(rename = "rule", alias = "rules")]
    pub rules: Vec<Rule>,
}

/// Dragonfly's spellings of the keys work too.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    #[serde(deserialize_with = "regex")]
    regex: Regex,
    #[serde(default, alias = "useTLS")]
    use_tls: bool,
    /// `host[:port]`, or with a slash what replaces the match.
    #[serde(default)]
    redirect: String,
    /// The parameters that do not select the content; none: those of signed URLs.
    #[serde(default, alias = "filteredQueryParams")]
    pub filtered_query_params: Option<Arc<[String]>>,
    /// What matches is passed through, whatever later rules say.
    #[serde(default)]
    pub direct: bool,
}

fn regex<'de, D: Deserializer<'de>>(from: D) -> Result<Regex, D::Error> {
    let text = String::deserialize(from)?;
    let built = RegexBuilder::new(&text).size_limit(1 << 20).build();
    built.map_err(|error| serde::de::Error::custom(format!("`{text}` is not a regular expression: {error}")))
}

impl ProxyConfig {
    /// Validates the account and the redirects of the `[proxy]` section.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key: &str, reason: String| invalid_value(&format!("proxy.{key}"), reason);
        if self.username.is_some() != self.password_file.is_some() {
            return value(
                "username",
                "give both `username` and `password_file`, or neither".into(),
            );
        }
        if self.username.as_ref().is_some_and(|name| name.contains(':')) {
            return value("username", "basic authentication allows no colon in it".into());
        }

        let has_account = |rule: &&Rule| Url::parse(&rule.redirect).is_ok_and(|url| url.authority().contains('@'));
        if let Some(rule) = self.rules.iter().find(has_account) {
            return value(
                "rule.redirect",
                format!(
                    "that of `{}` has an account, which belongs into [source.lend]",
                    rule.regex
                ),
            );
        }

        // A redirect without a slash replaces only host and port, so any URL serves to test it.
        let example = Url::parse("http://example/").expect("a URL");
        match self
            .rules
            .iter()
            .find(|rule| !rule.redirect.contains('/') && rule.rewrite(&example).is_none())
        {
            Some(rule) => value(
                "rule.redirect",
                format!("that of `{}` is neither host[:port] nor a URL", rule.regex),
            ),
            None => Ok(()),
        }
    }
}

impl Rule {
    pub fn matches(&self, url: &Url) -> bool {
        self.regex.is_match(url.as_str())
    }

    /// Returns where a matching URL is read; none if the result is no URL.
    pub fn rewrite(&self, url: &Url) -> Option<Url> {
        let rest = &url[url::Position::BeforePath..];
        let mut url = match Url::parse(&self.redirect) {
            _ if self.redirect.is_empty() => url.clone(),
            _ if !self.redirect.contains('/') => {
                let host = Some(&self.redirect).filter(|host| !host.contains(['?', '#', '@']))?;
                Url::parse(&format!("{}://{host}{rest}", url.scheme())).ok()?
            }
            Ok(base) if base.path() == "/" && base.query().is_none() && !self.redirect.contains('$') => {
                Url::parse(&format!("{}{rest}", base.origin().ascii_serialization())).ok()?
            }
            _ => Url::parse(&self.regex.replace(url.as_str(), &self.redirect)).ok()?,
        };
        if self.use_tls {
            url.set_scheme("https").ok()?;
        }
        Some(url)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::settings::Settings;

    fn rewritten(rule: &str) -> Result<Option<String>, String> {
        let settings = Settings::parse(&format!("[[proxy.rule]]\n{rule}"), Path::new("x"));
        let settings = settings.map_err(|error| error.to_string())?;
        let url = "http://a.example/b/c?d=1".parse().unwrap();
        Ok(settings
            .proxy
            .rules
            .iter()
            .find(|rule| rule.matches(&url))
            .and_then(|it| it.rewrite(&url))
            .map(String::from))
    }

    #[test]
    fn rules_rewrite_scheme_and_host() {
        for (rule, expected) in [
            ("regex = 'b/c'", Some("http://a.example/b/c?d=1")),
            ("regex = '^b/c'", None),
            ("regex = 'a.example/'\nuseTLS = true", Some("https://a.example/b/c?d=1")),
            (
                "regex = 'a'\nredirect = 'z:8443'\nuse_tls = true",
                Some("https://z:8443/b/c?d=1"),
            ),
            ("regex = 'a'\nredirect = 'https://z/'", Some("https://z/b/c?d=1")),
            (
                "regex = '^http://a.example/b/(.*)'\nredirect = 'http://z/y/$1'",
                Some("http://z/y/c?d=1"),
            ),
        ] {
            assert_eq!(rewritten(rule).unwrap().as_deref(), expected, "{rule}");
        }
    }

    #[test]
    fn errors_name_the_key() {
        for (rule, expected) in [
            ("regex = '('", "not a regular expression"),
            ("regex = 'a{1000}{1000}{1000}'", "not a regular expression"),
            ("regex = 'a'\nredirect = 'a b'", "proxy.rule.redirect"),
            ("regex = 'a'\nredirect = 'u@h'", "proxy.rule.redirect"),
            ("regx = 'a'", "regx"),
            ("regex = 'a'\n[proxy]\nusername = 'u'", "password_file"),
        ] {
            let error = rewritten(rule).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

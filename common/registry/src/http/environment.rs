//! Selects proxies from the environment as Go's `net/http` does: a node has one `NO_PROXY` for containerd and for these
//! programs.
//!
//! Unlike in Go, `ALL_PROXY` replaces a missing variable, and names under `localhost` are loopback.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use url::{Host, Url};

use super::is_loopback;

/// The proxy variables of another process: containerd's.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Debug)]
#[debug("{:?}", _0.keys())]
pub struct ProxyVariables(BTreeMap<String, String>);

impl ProxyVariables {
    /// Takes those that Go reads from the content of `/proc/PID/environ`.
    pub fn among(mut variables: BTreeMap<String, String>) -> Self {
        variables.retain(|name, _| ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"].contains(&&*name.to_uppercase()));
        let found = Self(variables);
        if found.environment().has_proxy() {
            found
        } else {
            Self::default()
        }
    }

    /// Whether they name a kind of proxy that cannot be inherited, such as SOCKS.
    pub fn has_foreign_kind(&self) -> bool {
        let Environment { http, https, .. } = self.environment();
        http.iter().chain(&https).any(|proxy| !is_http(proxy))
    }

    fn environment(&self) -> Environment {
        Environment::read(|name| self.0.get(name).cloned())
    }
}

/// The values may hold a password.
#[derive(Clone, Default)]
pub(super) struct Environment {
    http: Option<Url>,
    https: Option<Url>,
    exemptions: Vec<Exemption>,
}

/// An entry of `NO_PROXY`.
#[derive(Clone)]
struct Exemption {
    hosts: Hosts,
    /// Compared as text, so that an invalid one matches nothing.
    port: Option<String>,
}

#[derive(Clone)]
enum Hosts {
    All,
    Network(IpNet),
    /// A domain and its subdomains.
    Domain(String),
    /// Only the subdomains.
    Subdomains(String),
}

impl Environment {
    pub(super) fn of_process() -> Self {
        Self::read(|name| std::env::var(name).ok())
    }

    /// Takes the proxies of `other`, unless this has one itself. The exemptions of both apply.
    pub(super) fn inheriting(mut self, other: &ProxyVariables) -> Self {
        if !self.has_proxy() {
            let other = other.environment();
            self.http = other.http.filter(is_http);
            self.https = other.https.filter(is_http);
            self.exemptions.extend(other.exemptions);
        }
        self
    }

    fn has_proxy(&self) -> bool {
        self.http.is_some() || self.https.is_some()
    }

    fn read(variable: impl Fn(&str) -> Option<String>) -> Self {
        let value = |name: &str| {
            [name.to_owned(), name.to_lowercase()]
                .iter()
                .find_map(|name| variable(name).filter(|text| !text.is_empty()))
        };
        let proxy = |name| value(name).as_deref().and_then(proxy_url);
        Self {
            http: proxy("HTTP_PROXY").or_else(|| proxy("ALL_PROXY")),
            https: proxy("HTTPS_PROXY").or_else(|| proxy("ALL_PROXY")),
            exemptions: value("NO_PROXY")
                .unwrap_or_default()
                .split(',')
                .filter_map(Exemption::parse)
                .collect(),
        }
    }

    /// Returns the proxy of a request. Its URL may hold a password.
    pub(super) fn proxy_for(&self, url: &Url) -> Option<&Url> {
        let proxy = if url.scheme() == "https" {
            &self.https
        } else {
            &self.http
        };
        proxy
            .as_ref()
            .filter(|_| !is_loopback(url) && !self.exemptions.iter().any(|exemption| exemption.covers(url)))
    }
}

fn is_http(proxy: &Url) -> bool {
    matches!(proxy.scheme(), "http" | "https")
}

fn proxy_url(text: &str) -> Option<Url> {
    let url = if text.contains("://") {
        Url::parse(text)
    } else {
        Url::parse(&format!("http://{text}"))
    };
    url.ok().filter(Url::has_host)
}

impl Exemption {
    /// Parses one entry of `NO_PROXY`: `*`, a CIDR network, or an address or domain with an optional port.
    fn parse(entry: &str) -> Option<Self> {
        let entry = entry.trim().to_lowercase();
        let network = entry.parse().ok().map(Hosts::Network);
        if let Some(hosts) = (entry == "*").then_some(Hosts::All).or(network) {
            return Some(Self { hosts, port: None });
        }

        // An IPv6 address has colons of its own, so it has a port only in the form `[address]:port`.
        let (host, port) = match entry.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') => (host, port),
            _ => entry
                .strip_prefix('[')
                .and_then(|rest| rest.split_once("]:"))
                .unwrap_or((&entry, "")),
        };

        let ascii = |name: &str| match Host::parse(name) {
            Ok(Host::Domain(name)) => Some(name),
            _ => None,
        };
        let hosts = if let Ok(address) = host.parse::<IpAddr>() {
            Hosts::Network(address.to_canonical().into())
        } else if let Some(name) = host.strip_prefix("*.").or(host.strip_prefix('.')) {
            Hosts::Subdomains(ascii(name)?)
        } else {
            Hosts::Domain(ascii(host)?)
        };
        Some(Self {
            hosts,
            port: (!port.is_empty()).then(|| port.to_owned()),
        })
    }

    fn covers(&self, url: &Url) -> bool {
        let is_under = |name: &str, domain: &str| name.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
        let has_host = match (&self.hosts, url.host()) {
            (Hosts::All, _) => true,
            (Hosts::Network(network), Some(Host::Ipv4(address))) => network.contains(&IpAddr::from(address)),
            (Hosts::Network(network), Some(Host::Ipv6(address))) => network.contains(&address.to_canonical()),
            (Hosts::Domain(domain), Some(Host::Domain(name))) => name == domain || is_under(name, domain),
            (Hosts::Subdomains(domain), Some(Host::Domain(name))) => is_under(name, domain),
            _ => false,
        };
        has_host && (self.port.is_none() || self.port == url.port_or_known_default().map(|port| port.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn among(words: &str) -> ProxyVariables {
        let pairs = words.split(' ').filter_map(|word| word.split_once('='));
        ProxyVariables::among(pairs.map(|(name, value)| (name.into(), value.into())).collect())
    }

    fn proxy(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| (*value).to_owned())
        };
        Environment::read(variable)
            .proxy_for(&url.parse().unwrap())
            .map(Url::to_string)
    }

    #[test]
    fn no_proxy_matches_like_go() {
        for (no_proxy, url, is_direct) in [
            ("", "https://a.test", false),
            ("b.test, *", "https://10.1.2.3", true),
            ("a.test", "https://a.test:5000", true),
            ("a.test", "https://x.a.test", true),
            ("a.test", "https://xa.test", false),
            (" b.test ,, A.Test ", "https://a.TEST", true),
            ("b.test a.test", "https://a.test", false),
            (".a.test", "https://a.test", false),
            (".a.test", "https://x.a.test", true),
            ("*.a.test", "https://a.test", false),
            ("*.a.test:443", "https://y.x.a.test", true),
            ("*a.test", "https://xa.test", false),
            ("a.test:5000", "https://a.test:5000", true),
            ("a.test:5000", "https://a.test", false),
            ("a.test:443", "https://a.test", true),
            ("a.test:443", "http://a.test", false),
            ("a.test:", "https://a.test", true),
            ("a.test:x", "https://a.test", false),
            (":443", "https://a.test", false),
            ("https://a.test", "https://a.test", false),
            ("bücher.test", "https://xn--bcher-kva.test", true),
            ("10.1.2.3", "https://10.1.2.3:5000", true),
            ("10.1.2.3:5000", "https://10.1.2.3:5000", true),
            ("10.1.2.3:5000", "https://10.1.2.3", false),
            ("10.1.2.3/8", "https://10.9.9.9", true),
            ("10.0.0.0/8", "https://[::ffff:10.1.2.3]", true),
            ("10.0.0.0/8", "https://11.1.2.3", false),
            (".2.3", "https://10.1.2.3", false),
            ("2001:db8::1", "https://[2001:db8:0::1]:5000", true),
            ("[2001:db8::1]:5000", "https://[2001:db8::1]:5000", true),
            ("[2001:db8::1]:5000", "https://[2001:db8::1]", false),
            ("2001:db8::/32", "https://[2001:db8::1]", true),
            ("", "https://[::ffff:127.0.0.1]", true),
        ] {
            let variables = [
                ("HTTP_PROXY", "proxy"),
                ("HTTPS_PROXY", "proxy"),
                ("NO_PROXY", no_proxy),
            ];
            assert_eq!(proxy(&variables, url).is_none(), is_direct, "{url} with `{no_proxy}`");
        }
    }

    #[test]
    fn own_proxy_wins_over_an_inherited_one() {
        let theirs = among("PATH=/bin https_proxy=http://u:secret@theirs NO_PROXY=near.test");
        let host = |own: Option<(&str, &str)>, url: &str| {
            let own = Environment::read(|name| own.filter(|own| own.0 == name).map(|own| own.1.to_owned()));
            own.inheriting(&theirs)
                .proxy_for(&url.parse().unwrap())
                .map(|proxy| proxy.host().unwrap().to_string())
        };
        assert_eq!(host(None, "https://far.test").unwrap(), "theirs");
        assert_eq!(host(None, "https://near.test"), None);
        assert_eq!(host(Some(("NO_PROXY", "far.test")), "https://far.test"), None);
        assert_eq!(
            host(Some(("HTTPS_PROXY", "ours")), "https://near.test").unwrap(),
            "ours"
        );
        assert!(!format!("{theirs:?}").contains("secret"));
        assert_eq!(among("NO_PROXY=near.test ALL_PROXY=x"), ProxyVariables::default());
    }

    #[test]
    fn empty_variable_falls_back_to_lowercase() {
        let variables = [
            ("HTTPS_PROXY", ""),
            ("https_proxy", "one:3128"),
            ("ALL_PROXY", "https://other"),
        ];
        assert_eq!(proxy(&variables, "https://a.test").unwrap(), "http://one:3128/");
        assert_eq!(proxy(&variables, "http://a.test").unwrap(), "https://other/");
        assert_eq!(
            proxy(
                &[variables[1], ("NO_PROXY", ""), ("no_proxy", "a.test")],
                "https://a.test"
            ),
            None
        );
    }
}

//! Translates the configuration of Dragonfly's dfdaemon, the client in Rust or the older one in Go.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;

use nydus_host::space::Size;
use nydus_registry::http::authority;
use serde_json::Value;
use toml::Table;
use url::Url;

use super::error::read_config;
use super::{ConfigError, Settings, canonical};

const PASSWORD_FILE: &str = "/etc/nydus/proxy.password";
const SECTIONS: [&str; 6] = ["proxy", "download", "upload", "storage", "host", "gc"];
/// Why the keys that begin so have no equivalent.
const REASONS: [(&[&str], &str); 6] = [
    (
        &["manager", "scheduler", "dynconfig", "seedPeer"],
        "there are no servers and no seed peers",
    ),
    (&["proxy.server.ca", "proxy.hijackHTTPS"], "TLS is not intercepted"),
    (
        &["proxy.whiteList"],
        "only configured registries and sources are reached",
    ),
    (
        &["gc", "storage.taskExpireTime"],
        "the cache evicts by `quota` and `keep_free`, not by age",
    ),
    (
        &["storage.dir", "dataDir"],
        "the caches differ, so data_dir is a directory of its own",
    ),
    (
        &["upload.server", "upload.tcpListen", "security"],
        "peers use swarm.listen and the cluster key",
    ),
];

/// Returns the text of a `nydus-p2p.toml` for a `dfdaemon.yaml`. Its comments name the keys that have no equivalent.
pub fn from_dragonfly(path: &Path) -> Result<String, ConfigError> {
    translate(&read_config(path)?, path)
}

/// Translates the YAML of Dragonfly's dfdaemon, which came from `path`, into the text of a `nydus-p2p.toml`.
pub fn translate(text: &str, path: &Path) -> Result<String, ConfigError> {
    let wrong = |reason: String| ConfigError::value(path.display().to_string(), reason);
    // The parser's message quotes lines, which may hold a password.
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).map_err(|error| {
        let place = error
            .location()
            .map(|at| format!(" in line {}, column {}", at.line(), at.column()));
        wrong(format!(
            "it is not valid YAML{}; give dfdaemon's configuration file",
            place.unwrap_or_default()
        ))
    })?;
    let is_dfdaemons = |document: &Value| SECTIONS.iter().any(|section| document.get(section).is_some());
    let Some(yaml) = documents.into_iter().find(is_dfdaemons) else {
        let fix = "give dfdaemon's own file; of a ConfigMap or a chart's values, the part with `proxy` and `download`";
        return Err(wrong(format!("it has none of dfdaemon's sections; {fix}")));
    };

    let mut translation = Translation {
        left: yaml,
        out: Table::new(),
        notes: Vec::new(),
    };
    translation.listeners()?;
    translation.limits()?;
    translation.registry()?;
    translation.rules()?;
    let text = translation.print();

    // Parsing the result makes sure that the mirror accepts it.
    let result = Path::new("its translation");
    Settings::parse(&text, result)?.checked()?;
    Ok(text)
}

struct Translation {
    /// The keys that were not translated yet.
    left: Value,
    out: Table,
    /// What the operator has to do.
    notes: Vec<String>,
}

fn invalid(key: &str, expected: &str) -> ConfigError {
    ConfigError::value(key, format!("give {expected}"))
}

fn remove(value: &mut Value, key: &str) -> Option<Value> {
    let (parent, last) = key
        .rsplit_once('.')
        .map_or((String::new(), key), |(it, last)| (format!(".{it}"), last));
    value
        .pointer_mut(&parent.replace('.', "/"))?
        .as_object_mut()?
        .remove(last)
        .filter(|it| !it.is_null() && it != "")
}

fn scalar(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Collects the names of all values that are set.
fn leaves(value: &Value, name: &str, all: &mut Vec<String>) {
    match value {
        Value::Object(keys) => {
            for (key, value) in keys {
                leaves(value, &format!("{name}.{key}"), all);
            }
        }
        Value::Null => {}
        _ => all.push(name.trim_start_matches('.').to_owned()),
    }
}

/// Returns the scheme and host that a regular expression begins with, if they are literal.
fn literal_origin(regex: &str) -> Option<Url> {
    let plain = regex
        .trim_start_matches('^')
        .replace("\\.", ".")
        .replace("\\/", "/")
        .replace("https?", "http");
    let (host, _) = plain.strip_prefix("http://").unwrap_or(&plain).split_once('/')?;
    let is_host = host.contains(['.', ':']) || plain.starts_with("http://");
    let is_literal = host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-:".contains(&byte));
    Url::parse(&format!("http://{host}"))
        .ok()
        .filter(|_| is_host && is_literal)
}

impl Translation {
    /// Takes the first of several spellings.
    fn take<'k>(&mut self, keys: &[&'k str]) -> Option<(&'k str, Value)> {
        keys.iter().find_map(|key| Some((*key, remove(&mut self.left, key)?)))
    }

    fn section(&mut self, name: &str) -> &mut Table {
        self.out
            .entry(name)
            .or_insert_with(|| Table::new().into())
            .as_table_mut()
            .expect("sections are tables")
    }

    fn set(&mut self, key: &str, value: impl Into<toml::Value>) {
        match key.split_once('.') {
            Some((section, key)) => self.section(section).insert(key.into(), value.into()),
            None => self.out.insert(key.into(), value.into()),
        };
    }

    /// Translates dfdaemon's listen addresses, proxy account, log level and cluster membership.
    fn listeners(&mut self) -> Result<(), ConfigError> {
        for (own, default, ips, ports) in [
            (
                "listen",
                4001,
                &["proxy.server.ip", "proxy.tcpListen.listen"][..],
                &["proxy.server.port", "proxy.tcpListen.port"][..],
            ),
            ("metrics_listen", 4002, &["metrics.server.ip"], &["metrics.server.port"]),
            ("health_listen", 4003, &["health.server.ip"], &["health.server.port"]),
        ] {
            let ip = self
                .take(ips)
                .map(|(key, ip)| scalar(&ip).parse().map_err(|_| invalid(key, "an IP address")));
            let port = self.take(ports).map(|(key, port)| {
                scalar(port.get("start").unwrap_or(&port))
                    .parse()
                    .map_err(|_| invalid(key, "a port number"))
            });
            if ip.is_none() && own == "listen" {
                self.notes.push(
                    "dfdaemon listens on all addresses by default, and this on loopback: see `listen` and `pod_listen`"
                        .into(),
                );
            }
            let ip = ip.transpose()?.unwrap_or(IpAddr::from([127, 0, 0, 1]));
            self.set(
                own,
                std::net::SocketAddr::new(ip, port.transpose()?.unwrap_or(default)).to_string(),
            );
        }

        // The older client has one text for address and port.
        if let Some(address) = self.left["metrics"]
            .as_str()
            .filter(|address| !address.is_empty())
            .map(str::to_owned)
        {
            self.take(&["metrics"]);
            self.set(
                "metrics_listen",
                address
                    .strip_prefix(':')
                    .map_or(address.clone(), |port| format!("127.0.0.1:{port}")),
            );
        }

        self.proxy_account();
        if let Some((_, level)) = self.take(&["log.level", "logLevel"]) {
            self.set("log_level", scalar(&level).to_lowercase());
        }
        self.cluster_membership()
    }

    fn proxy_account(&mut self) {
        if let Some((_, user)) = self.take(&["proxy.server.basicAuth.username", "proxy.basicAuth.username"]) {
            self.take(&["proxy.server.basicAuth.password", "proxy.basicAuth.password"]);
            self.set("proxy.username", scalar(&user));
            self.set("proxy.password_file", PASSWORD_FILE);
            self.notes
                .push(format!("write the password of basicAuth into {PASSWORD_FILE}"));
        }
    }

    /// Translates the node's zone and advertised address.
    fn cluster_membership(&mut self) -> Result<(), ConfigError> {
        self.section("swarm")
            .insert("seeds".into(), toml::Value::Array(Vec::new()));
        self.notes
            .push("list some nodes in swarm.seeds, and give all the same /etc/nydus/cluster.key".into());
        if let Some((_, zone)) = self.take(&["host.idc"]) {
            self.set(
                "swarm.zone",
                scalar(&zone).replace(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c), "-"),
            );
        }
        if let Some((key, ip)) = self.take(&["host.ip", "host.advertiseIP"]) {
            let ip: IpAddr = scalar(&ip).parse().map_err(|_| invalid(key, "an IP address"))?;
            if !ip.is_unspecified() {
                self.set("swarm.advertise", std::net::SocketAddr::new(ip, 4011).to_string());
            }
        }
        Ok(())
    }

    /// Translates dfdaemon's rate limits, disk limits and prefetch switch, each of which has several spellings.
    fn limits(&mut self) -> Result<(), ConfigError> {
        for (own, keys) in [
            (
                "swarm.download_rate",
                &[
                    "download.rateLimit",
                    "download.bandwidthLimit",
                    "download.totalRateLimit",
                ][..],
            ),
            ("swarm.upload_rate", &["upload.rateLimit", "upload.bandwidthLimit"]),
            (
                "swarm.source_rate",
                &["download.backToSourceBandwidthLimit", "download.backToSourceRateLimit"],
            ),
            (
                "swarm.prefetch_rate",
                &["proxy.prefetchRateLimit", "proxy.prefetchBandwidthLimit"],
            ),
            (
                "quota",
                &[
                    "gc.policy.distThreshold",
                    "gc.policy.diskThreshold",
                    "storage.diskGCThreshold",
                ],
            ),
        ] {
            if let Some((key, size)) = self.take(keys) {
                let Size(bytes) = scalar(&size)
                    .parse()
                    .map_err(|_| invalid(key, "a size such as 10GiB"))?;
                // For dfdaemon 0 is no limit.
                if bytes > 0 {
                    self.set(own, scalar(&size));
                }
            }
        }

        // dfdaemon limits the used share of the disk, and `keep_free` is the rest.
        let used = [
            "gc.policy.distHighThresholdPercent",
            "gc.policy.diskHighThresholdPercent",
            "storage.diskGCThresholdPercent",
        ];
        if let Some((key, used)) = self.take(&used) {
            let free = scalar(&used).parse().ok().and_then(|used: u8| 100_u8.checked_sub(used));
            self.set(
                "keep_free",
                format!("{}%", free.ok_or_else(|| invalid(key, "a number from 0 to 100"))?),
            );
        }
        if let Some((key, prefetch)) = self.take(&["proxy.prefetch", "download.prefetch"]) {
            self.set(
                "prefetch",
                prefetch.as_bool().ok_or_else(|| invalid(key, "true or false"))?,
            );
        }
        Ok(())
    }

    /// Translates dfdaemon's `registryMirror` into the default registry and its entry.
    fn registry(&mut self) -> Result<(), ConfigError> {
        self.notes
            .push("add a [[registry]] for each further registry that callers name".into());
        let Some((key, address)) = self.take(&["proxy.registryMirror.addr", "proxy.registryMirror.url"]) else {
            self.set("default_registry", "docker.io");
            return Ok(());
        };
        let url = Url::parse(&scalar(&address))
            .ok()
            .filter(Url::has_host)
            .ok_or_else(|| invalid(key, "a URL"))?;
        let name = canonical(&authority(&url));
        let mut entry = Table::new();
        self.set("default_registry", name.clone());
        if name != "docker.io" {
            entry.insert("url".into(), url.origin().ascii_serialization().into());
        }
        if let Some((_, files)) = self.take(&["proxy.registryMirror.cert", "proxy.registryMirror.certs"]) {
            let files: Vec<String> = files
                .as_array()
                .map_or_else(|| vec![scalar(&files)], |all| all.iter().map(scalar).collect());
            entry.insert("ca_files".into(), files.into());
        }
        if self
            .take(&["proxy.registryMirror.insecure"])
            .is_some_and(|(_, insecure)| insecure == true)
        {
            entry.insert("skip_verify".into(), true.into());
        }
        entry.insert("name".into(), name.into());
        self.set("registry", vec![entry]);
        Ok(())
    }

    /// Translates dfdaemon's proxy rules, and adds a source for each host that they name.
    fn rules(&mut self) -> Result<(), ConfigError> {
        let Some((key, all)) = self.take(&["proxy.rules", "proxy.proxies"]) else {
            return Ok(());
        };
        let list = |value: Value| match value {
            Value::Array(names) => names.iter().map(scalar).collect::<Vec<_>>(),
            joined => scalar(&joined).split('&').map(str::to_owned).collect(),
        };
        let default_filter = self.take(&["proxy.defaultFilter"]).map(|(_, names)| list(names));
        let mut rules = Vec::new();
        let mut origins = BTreeSet::new();
        let mut left = serde_json::Map::new();
        let all = all.as_array().ok_or_else(|| invalid(key, "a list"))?;
        for (at, mut theirs) in all.iter().cloned().enumerate() {
            let mut take = |keys: &[&str]| keys.iter().find_map(|key| remove(&mut theirs, key));
            let regex = take(&["regex", "regx"]).ok_or_else(|| invalid(key, "each rule a `regex`"))?;
            let regex = scalar(&regex);
            let redirect = take(&["redirect"]).map(|it| scalar(&it));
            let [use_tls, direct] =
                [&["useTLS", "useHTTPS"][..], &["direct"]].map(|keys| take(keys) == Some(true.into()));
            let filter = take(&["filteredQueryParams"])
                .map(list)
                .or_else(|| default_filter.clone());
            if let Err(error) = regex_lite::Regex::new(&regex) {
                self.notes.push(format!(
                    "the rule {regex:?} is left out; rewrite its expression: {error}"
                ));
                continue;
            }

            let mut rule = Table::from_iter([("regex".to_owned(), regex.clone().into())]);
            for (name, is_set) in [("use_tls", use_tls), ("direct", direct)] {
                if is_set {
                    rule.insert(name.into(), true.into());
                }
            }
            if let Some(to) = &redirect {
                rule.insert("redirect".into(), to.clone().into());
            }
            if let Some(names) = filter {
                rule.insert("filtered_query_params".into(), names.into());
            }

            // The mirror is no open proxy, so a rule works only if its host is configured as a source.
            let origin = match redirect {
                Some(to) if to.contains("://") => Url::parse(&to).ok().filter(|url| !authority(url).contains('$')),
                Some(host) => Url::parse(&format!("http://{host}")).ok(),
                None => literal_origin(&regex),
            };
            match origin {
                Some(url) => {
                    let scheme = if use_tls {
                        "https".into()
                    } else {
                        url.scheme().to_owned()
                    };
                    origins.insert((authority(&url), scheme));
                }
                // A rule for image blobs concerns registries, which need no source.
                None if regex.contains("blobs/sha256") => {}
                None => self.notes.push(format!(
                    "the rule {regex:?} applies only to configured hosts: add a \
                    [[source]] with kind = \"files\" for each"
                )),
            }
            rules.push(rule);
            left.insert(at.to_string(), theirs);
        }

        // The keys that remain are reported as having no equivalent.
        self.left[key] = left.into();
        self.set("proxy.rule", rules);
        self.file_sources(origins);
        Ok(())
    }

    /// Adds a source of files for each host and scheme.
    fn file_sources(&mut self, origins: BTreeSet<(String, String)>) {
        let source = |(at, (host, scheme)): (usize, (String, String))| {
            let fields = [
                ("name", format!("files-{}", at + 1)),
                ("kind", "files".into()),
                ("url", format!("{scheme}://{host}")),
            ];
            Table::from_iter(fields.map(|(key, value)| (key.to_owned(), value.into())))
        };
        if !origins.is_empty() {
            self.set(
                "source",
                origins.into_iter().enumerate().map(source).collect::<Vec<_>>(),
            );
        }
    }

    fn print(self) -> String {
        let mut text = String::new();
        let mut keys = Vec::new();
        leaves(&self.left, "", &mut keys);
        let reason = |key: &str| {
            REASONS
                .iter()
                .find(|(starts, _)| starts.iter().any(|start| key.starts_with(start)))
        };
        let lines = self.notes.iter().map(|note| format!("to do: {note}"));
        let missing = keys.iter().map(|key| match reason(key) {
            Some((_, why)) => format!("no equivalent: {key} ({why})"),
            None => format!("no equivalent: {key}"),
        });
        for line in lines.chain(missing) {
            let _ = writeln!(text, "# {}", line.replace(char::is_control, " "));
        }
        format!("{text}\n{}", self.out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(yaml: &str) -> (Table, Vec<String>) {
        let text = translate(yaml, Path::new("d.yaml")).unwrap();
        let missing = text
            .lines()
            .filter_map(|line| line.strip_prefix("# no equivalent: ")?.split(' ').next());
        assert!(!text.contains("secret"), "{text}");
        (text.parse().unwrap(), missing.map(str::to_owned).collect())
    }

    #[test]
    fn each_key_is_translated_or_named() {
        let (found, missing) = translated(
            r#"
            host: {idc: "west 1", hostname: n1}
            manager: {addr: "http://m:65003"}
            upload: {rateLimit: 10GiB}
            gc: {policy: {taskTTL: 6h, distHighThresholdPercent: 90, distThreshold: 0}}
            proxy:
              prefetch: true
              server: {ip: "::", port: 4100, caCert: /ca, basicAuth: {username: u, password: secret}}
              registryMirror: {addr: "http://r.example:5000", cert: /r.pem}
              rules:
                - regex: blobs/sha256.*
                - {regex: 'data\.example/.*', useTLS: true, filteredQueryParams: [t], "odd\nkey": 1}
            "#,
        );
        let expected = toml::toml! {
            listen = "[::]:4100"
            metrics_listen = "127.0.0.1:4002"
            health_listen = "127.0.0.1:4003"
            keep_free = "10%"
            prefetch = true
            default_registry = "r.example:5000"
            registry = [{ name = "r.example:5000", url = "http://r.example:5000", ca_files = ["/r.pem"] }]
            source = [{ name = "files-1", kind = "files", url = "https://data.example" }]
            swarm = { seeds = [], zone = "west-1", upload_rate = "10GiB" }
            [proxy]
            username = "u"
            password_file = "/etc/nydus/proxy.password"
            rule = [{ regex = "blobs/sha256.*" }, { regex = "data\\.example/.*", use_tls = true, filtered_query_params = ["t"] }]
        };
        assert_eq!(found, expected);
        let named = [
            "gc.policy.taskTTL",
            "host.hostname",
            "manager.addr",
            "proxy.server.caCert",
            "proxy.rules.1.odd",
        ];
        assert_eq!(BTreeSet::from_iter(missing), named.map(String::from).into());
    }

    #[test]
    fn older_client_has_other_spellings() {
        let (found, missing) = translated(
            "proxy:\r\n  defaultFilter: a&b\r\n  tcpListen: {port: {start: 65001, end: 65009}}\r\n  proxies:\r\n  \
             - {regx: '^http://a/(.*)', redirect: 'http://b/$1'}\r\n  - {regx: c, direct: true}\r\n  - {regx: '('}\r\nstorage: {diskGCThreshold: 50Gi}\r\nupload: {rateLimit: 1.5Gi}\r\nmetrics: ':8000'\r\n---\r\n",
        );
        let rules = &found["proxy"]["rule"];
        assert_eq!(rules[0]["filtered_query_params"], vec!["a", "b"].into());
        assert_eq!(
            [&rules[1]["direct"], &found["source"][0]["url"]],
            [&true.into(), &"http://b".into()]
        );
        assert_eq!(
            [&found["listen"], &found["quota"]],
            [&"127.0.0.1:65001".into(), &"50Gi".into()]
        );
        assert_eq!(found["metrics_listen"], "127.0.0.1:8000".into());
        assert!(missing.is_empty() && rules.get(2).is_none());
    }

    #[test]
    fn errors_name_the_place_without_quoting_it() {
        for (yaml, expected) in [
            ("a: 1\npassword: \"secret\n b: [", "line"),
            ("- secret", "none of"),
            ("", "none of"),
            ("kind: ConfigMap", "none of"),
            (
                "proxy: {rules: [{regex: a, redirect: 'http://u:secret@h/'}]}",
                "source.lend",
            ),
            ("proxy: {server: {port: secret}}", "proxy.server.port"),
            ("proxy: {rules: [{useTLS: true}]}", "regex"),
        ] {
            let error = translate(yaml, Path::new("d.yaml")).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        }
    }
}

//! Validates the values of a registry's table.
//!
//! Empty values are checked at mount time: a template has no host and no repository yet.

use nydus_host::text::without_userinfo;
use nydus_registry::config::{MirrorEntry, Registry};

use super::ConfigError;

/// Checks the syntax of a registry backend's schemes, hosts, repository and mirrors. Empty values pass.
/// `at` is the table's path, for errors.
pub(super) fn check(registry: &Registry, at: &str) -> Result<(), ConfigError> {
    let wrong = |key: &str, value: &str, wanted: &str| {
        Err(ConfigError::key(
            format!("{at}.{key}"),
            format!("`{value}` is not {wanted}"),
        ))
    };

    for (key, scheme) in [
        ("scheme", &registry.scheme),
        ("blob_url_scheme", &registry.blob_url_scheme),
    ] {
        if !matches!(scheme.as_str(), "" | "http" | "https") {
            return wrong(key, scheme, "a supported scheme: use `http` or `https`");
        }
    }

    for (key, host) in [
        ("host", &registry.host),
        ("blob_redirected_host", &registry.blob_redirected_host),
    ] {
        if !host.is_empty() && !is_host(host) {
            return wrong(
                key,
                &without_userinfo(host),
                "a host: write `name` or `name:port`, without scheme and path",
            );
        }
    }

    if !registry.repo.is_empty() && !is_repository(&registry.repo) {
        return wrong(
            "repo",
            &registry.repo,
            "a repository: write `namespace/name`, without tag and digest",
        );
    }
    check_mirrors(&registry.mirrors, at)
}

pub(super) fn check_mirrors(mirrors: &[MirrorEntry], at: &str) -> Result<(), ConfigError> {
    for (index, mirror) in mirrors.iter().enumerate() {
        let key = |key: &str| format!("{at}.mirrors[{index}].{key}");
        mirror.url().map_err(|why| ConfigError::key(key("host"), why))?;
        mirror.ping().map_err(|why| ConfigError::key(key("ping_url"), why))?;
    }
    Ok(())
}

fn is_host(text: &str) -> bool {
    let (name, port) = match text.rsplit_once(':') {
        // A colon inside brackets belongs to an IPv6 address.
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (text, None),
    };
    let name = name
        .strip_prefix('[')
        .and_then(|name| name.strip_suffix(']'))
        .unwrap_or(name);
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:%".contains(&byte);
    !name.is_empty() && name.bytes().all(good) && port.is_none_or(|port| port.parse::<u16>().is_ok())
}

fn is_repository(text: &str) -> bool {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    text.split('/').all(|part| !part.is_empty() && part.bytes().all(good))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_value_error_names_key() {
        for (key, values) in [
            ("scheme", ["htps", "ftp", "https://"]),
            ("blob_url_scheme", ["ftp", "HTTP", "://"]),
            ("host", ["http://x", "x/y", "a b"]),
            ("blob_redirected_host", ["x:port", ":5000", "x:99999"]),
            ("repo", ["a/b:tag", "/a/b", "a@sha256:x"]),
        ] {
            for value in values {
                let table = serde_json::json!({ key: value });
                let registry: Registry = serde_json::from_value(table).unwrap();
                let error = check(&registry, "backend.registry").unwrap_err().to_string();
                assert!(
                    error.contains(&format!("`backend.registry.{key}`")) && error.contains(value),
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn invalid_mirror_is_rejected_early() {
        let validate_mirror = |mirror: serde_json::Value| {
            let table = serde_json::json!({ "mirrors": [{ "host": "http://good:1" }, mirror] });
            check(&serde_json::from_value(table).unwrap(), "backend.registry").map_err(|error| error.to_string())
        };
        for host in ["127.0.0.1:4001", "localhost:4001", "mirror", "https://mirror/"] {
            assert_eq!(validate_mirror(serde_json::json!({ "host": host })), Ok(()), "{host}");
        }
        for (key, value) in [
            ("host", "ftp://mirror"),
            ("host", ""),
            ("host", "http://"),
            ("ping_url", "http://"),
        ] {
            let error = validate_mirror(serde_json::json!({ "host": "mirror:1", key: value })).unwrap_err();
            assert!(
                error.contains(&format!("`backend.registry.mirrors[1].{key}`")),
                "{error}"
            );
        }
    }

    #[test]
    fn valid_hosts_are_accepted() {
        for host in [
            "",
            "localhost",
            "127.0.0.1:5000",
            "[::1]:5000",
            "[fe80::1%25eth0]",
            "ghcr.io",
            "my_reg.local:443",
        ] {
            let registry = Registry {
                host: host.into(),
                repo: "a.b/c-d/e__f".into(),
                scheme: "http".into(),
                ..Registry::default()
            };
            check(&registry, "at").unwrap();
        }
    }
}

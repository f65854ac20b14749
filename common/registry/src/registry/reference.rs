//! Image references, parsed as Docker parses them.
//!
//! `busybox` is `docker.io/library/busybox:latest`, and `docker.io` is reached at `registry-1.docker.io`. The grammar
//! is that of github.com/distribution/reference, parsed without its regular expression: compiling that would add 30 ms
//! to every conversion, mount and pull.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use crate::hosts::host_of;

/// Maximum length of a repository name.
const MAX_REPOSITORY_LEN: usize = 255;

/// The name of an image: registry, repository, and a tag or digest or both.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Reference {
    registry: String,
    repository: String,
    tag: Option<String>,
    digest: Option<String>,
}

/// An invalid image reference.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` does not name an image ({reason}); names look like `registry.example:5000/group/name:tag`")]
pub struct InvalidReference {
    text: String,
    reason: &'static str,
}

impl Reference {
    /// Parses the name of a repository, which has neither a tag nor a digest.
    pub fn of_repository(text: &str) -> Result<Self, InvalidReference> {
        let reference: Self = text.parse()?;
        if text.rsplit('/').next().is_some_and(|last| last.contains(':')) {
            return Err(InvalidReference {
                text: text.to_owned(),
                reason: "give only the repository here, without a tag or digest",
            });
        }
        Ok(reference)
    }

    /// Returns the registry as it is written in names, for example `docker.io`; credentials are filed under it.
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns the host (and port) to connect to.
    pub fn host(&self) -> &str {
        host_of(&self.registry)
    }

    /// Returns the repository, for example `library/busybox`.
    pub fn repository(&self) -> &str {
        &self.repository
    }

    /// Returns `REGISTRY/REPOSITORY`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.registry(), self.repository())
    }

    /// Returns the tag, if the name has one. A name with neither tag nor digest means the tag `latest`.
    pub fn tag(&self) -> Option<&str> {
        self.tag.as_deref()
    }

    /// Returns the digest, if the name has one.
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// Returns the digest if there is one, else the tag.
    pub fn target(&self) -> &str {
        self.digest().or(self.tag()).unwrap_or("latest")
    }
}

impl FromStr for Reference {
    type Err = InvalidReference;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        read(text).map_err(|reason| match text.split_once('@') {
            // `user:password@host/name`; a digest has no slash.
            Some((_, rest)) if rest.contains('/') => InvalidReference {
                text: format!("…@{}", rest.rsplit('@').next().unwrap_or_default()),
                reason: "it may not hold an account: use `docker login`",
            },
            _ => InvalidReference {
                text: text.to_owned(),
                reason,
            },
        })
    }
}

/// Parses `[registry/]repository[:tag][@digest]`, with Docker's defaults: `docker.io`, `library/` and `latest`.
fn read(text: &str) -> Result<Reference, &'static str> {
    let (text, digest) = match text.split_once('@') {
        Some((text, digest)) if is_digest(digest) => (text, Some(digest)),
        Some(_) => return Err("a digest is `sha256:` and 64 hexadecimal digits, or one of sha384 or sha512"),
        None => (text, None),
    };

    // A colon before the last slash is that of a port.
    let last = text.rfind('/').map_or(0, |slash| slash + 1);
    let (name, tag) = match text[last..].split_once(':') {
        Some((_, tag)) if is_tag(tag) => (&text[..text.len() - tag.len() - 1], Some(tag)),
        Some(_) => return Err("a tag has up to 128 letters, digits, `_`, `.` and `-`, and begins with no `.` or `-`"),
        None => (text, None),
    };

    let (registry, repository) = match name.split_once('/') {
        Some((registry, repository)) if is_registry(registry) => (registry, repository),
        _ => ("docker.io", name),
    };
    let registry = if registry == "index.docker.io" {
        "docker.io"
    } else {
        registry
    };

    if !repository.split('/').all(is_component) {
        return Err("a repository has lower-case letters and digits, and `.`, `_`, `__` or `-` between them");
    }
    let official = registry == "docker.io" && !repository.contains('/');
    let repository = if official {
        format!("library/{repository}")
    } else {
        repository.to_owned()
    };
    if repository.len() > MAX_REPOSITORY_LEN {
        return Err("a repository has 255 characters at most");
    }

    let latest = (tag.is_none() && digest.is_none()).then_some("latest");
    let tag = tag.or(latest).map(str::to_owned);
    let digest = digest.map(str::to_owned);
    Ok(Reference {
        registry: registry.to_owned(),
        repository,
        tag,
        digest,
    })
}

/// Returns whether the part before the first slash is a registry, and not a Docker Hub namespace.
fn is_registry(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let label = |label: &str| {
        // Underscores are invalid in host names, but occur in private networks.
        let inner = |c: u8| c.is_ascii_alphanumeric() || b"-_".contains(&c);
        !label.is_empty() && label.bytes().all(inner) && !label.starts_with(['-', '_']) && !label.ends_with(['-', '_'])
    };
    let address = |text: &str| text.strip_prefix('[')?.strip_suffix(']')?.parse::<Ipv6Addr>().ok();
    let named = text.contains(['.', ':']) || text == "localhost" || text.contains(|c: char| c.is_ascii_uppercase());
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|c| c.is_ascii_digit());
    named && port.is_none_or(is_port) && (host.split('.').all(label) || address(host).is_some())
}

/// Returns whether this is a valid path component of a repository.
fn is_component(text: &str) -> bool {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let mut separators = text.split(is_word).filter(|between| !between.is_empty());
    let apart = |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|c| c == b'-');
    text.starts_with(is_word) && text.ends_with(is_word) && separators.all(apart)
}

/// Whether a text is a valid tag.
pub fn is_tag(text: &str) -> bool {
    let inner = |c: u8| c.is_ascii_alphanumeric() || b"_.-".contains(&c);
    (1..=128).contains(&text.len()) && text.bytes().all(inner) && !text.starts_with(['.', '-'])
}

fn is_digest(text: &str) -> bool {
    let length = |kind| match kind {
        "sha256" => Some(64),
        "sha384" => Some(96),
        "sha512" => Some(128),
        _ => None,
    };
    let digits = |hex: &str| hex.bytes().all(|c| c.is_ascii_hexdigit());
    text.split_once(':')
        .is_some_and(|(kind, hex)| length(kind) == Some(hex.len()) && digits(hex))
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use oci_spec::distribution;
    use proptest::prelude::*;

    use super::*;

    /// Generates references, most of them valid.
    fn names() -> impl Strategy<Value = String> {
        let word = || {
            prop::sample::select(vec![
                "a",
                "r.example",
                "localhost",
                "x-1",
                "a__b",
                "a_.b",
                "a--b",
                "-",
                "",
                "b_c.d",
                "9",
            ])
        };
        let end = prop::sample::select(vec!["", ":1", ":v1.0-a_b", ":.x", ":", ":a:b", ":5000"]);
        let digest = prop::sample::select(vec![
            String::new(),
            format!("@sha256:{}", "a".repeat(64)),
            "@sha256:ab".into(),
            "@x".into(),
        ]);
        let port = prop::sample::select(vec!["", "", ":5000", ":x"]);
        (prop::collection::vec(word(), 1..4), port, end, digest).prop_map(|(words, port, end, digest)| {
            let (first, rest) = words.split_first().expect("one at least");
            let rest: String = rest.iter().map(|word| format!("/{word}")).collect();
            let port = if rest.is_empty() || first.contains('_') {
                ""
            } else {
                port
            };
            format!("{first}{port}{rest}{end}{digest}")
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]
        #[test]
        fn parser_agrees_with_reference_regex(text in names()) {
            let actual = text.parse::<Reference>().ok();
            let expected = text.parse::<distribution::Reference>().ok();
            prop_assert_eq!(actual.as_ref().map(ToString::to_string), expected.as_ref().map(ToString::to_string));
            let parts = |one: &Reference| (one.registry().to_owned(), one.repository().to_owned());
            let expected = expected.map(|one| (one.registry().to_owned(), one.repository().to_owned()));
            prop_assert_eq!(actual.as_ref().map(parts), expected);
        }
    }

    #[test]
    fn error_hides_userinfo() {
        let error = "me:hunter2@x@r.example/a:1"
            .parse::<Reference>()
            .expect_err("an account")
            .to_string();
        assert!(
            error.starts_with("`…@r.example/a:1`") && error.contains("docker login"),
            "{error}"
        );
    }

    #[test]
    fn defaults_match_docker() {
        let hex = "a".repeat(64);
        let digest = format!("sha256:{hex}");
        for (text, whole, host, target) in [
            (
                "busybox",
                "docker.io/library/busybox:latest",
                "registry-1.docker.io",
                "latest",
            ),
            (
                "index.docker.io/me/app:1",
                "docker.io/me/app:1",
                "registry-1.docker.io",
                "1",
            ),
            ("localhost/app", "localhost/app:latest", "localhost", "latest"),
            (
                "127.0.0.1:5000/a/b/c:x",
                "127.0.0.1:5000/a/b/c:x",
                "127.0.0.1:5000",
                "x",
            ),
            ("[::1]:5000/a", "[::1]:5000/a:latest", "[::1]:5000", "latest"),
            ("Host/a", "Host/a:latest", "Host", "latest"),
            (
                &format!("r.example/a:x@{digest}"),
                &format!("r.example/a:x@{digest}"),
                "r.example",
                &digest,
            ),
        ] {
            let reference: Reference = text.parse().unwrap();
            assert_eq!(
                (reference.to_string().as_str(), reference.host(), reference.target()),
                (whole, host, target)
            );
        }
    }

    #[test]
    fn invalid_reference_is_quoted_in_error() {
        for text in [
            "",
            "r.example/UPPER case",
            "a b",
            "r.example/a@sha256:12",
            "[::g]:1/a",
            "a/",
        ] {
            let error = text.parse::<Reference>().unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
    }
}

//! The URL of a collection, and its name as an image.
//!
//! | URL | repository of the image |
//! | --- | --- |
//! | `hf://[datasets/]ORG/NAME[@REVISION[--WORD]][/PATH][?source=HUB]` | `hf/HUB/[datasets/]ORG/NAME[/COMMIT[--WORD]]` |
//! | `oci://REGISTRY/REPOSITORY[:TAG\|@DIGEST]` | `model/REGISTRY/REPOSITORY` |
//! | `put://ID[/PATH]` | `put/ID` |
//! | `https://…`, `s3://BUCKET/KEY`, `pypi://INDEX/LOCATOR` | none |

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use nydus_backend_core::origin::parse_digest;
use nydus_backend_core::proxy::Proxy;
use nydus_backend_core::proxy::request::RequestParser;
use nydus_backend_core::settings::canonical;
use nydus_control::socket::preheat::image_of_manifest_url;
use nydus_host::text::without_userinfo;
use nydus_rafs::Digest;
use nydus_registry::registry::Reference;
use url::Url;

use super::put::PutId;
use super::{Caller, Error, spelling};
use crate::sources::Located;
use crate::sources::catalog::Catalog;
use crate::sources::hub::route::OTHER_KINDS;
use crate::sources::source::client::S3_SCHEME;
use crate::sources::source::path;

pub(crate) const NAMES: &str = "this mirror's own images are hf/HUB/ORG/MODEL, model/REGISTRY/REPOSITORY and put/ID, \
    with a configured hub or registry";
const MAIN: &str = "main";
const LATEST: &str = "latest";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    Hub {
        source: String,
        is_first: bool,
        repository: String,
        revision: String,
        path: String,
    },
    /// The revision is a tag or a digest.
    Artifact {
        registry: String,
        repository: String,
        revision: String,
    },
    Put {
        id: PutId,
        path: String,
    },
    File {
        source: String,
        locator: String,
        url: String,
    },
    Bucket {
        source: String,
        bucket: String,
        key: String,
    },
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let below = |path: &str| {
            if path.is_empty() {
                String::new()
            } else {
                format!("/{path}")
            }
        };
        match self {
            Self::Hub {
                source,
                is_first,
                repository,
                revision,
                path,
            } => {
                write!(f, "hf://{repository}@{}{}", revision.replace('/', "%2F"), below(path))?;
                // The first configured hub is the default, so its URLs need not name it.
                if *is_first {
                    Ok(())
                } else {
                    write!(f, "?source={source}")
                }
            }
            Self::Artifact {
                registry,
                repository,
                revision,
            } => {
                write!(
                    f,
                    "oci://{registry}/{repository}{}{revision}",
                    if revision.contains(':') { '@' } else { ':' }
                )
            }
            Self::Put { id, path } => write!(f, "put://{id}{}", below(path)),
            Self::File { url, .. } => f.write_str(url),
            Self::Bucket { bucket, key, .. } => write!(f, "s3://{bucket}/{key}"),
        }
    }
}

impl Address {
    pub(crate) fn revision(&self) -> &str {
        match self {
            Self::Hub { revision, .. } | Self::Artifact { revision, .. } => revision,
            _ => "",
        }
    }

    pub(crate) fn at(&self, other: &str) -> Self {
        let mut address = self.clone();
        if let Self::Hub { revision, .. } | Self::Artifact { revision, .. } = &mut address {
            other.clone_into(revision);
        }
        address
    }

    /// The same for an image's tag, which has `__` for a slash in a hub's revision.
    pub(crate) fn tagged(&self, tag: &str) -> Self {
        match self {
            _ if tag == LATEST => self.clone(),
            Self::Hub { .. } => self.at(&tag.replace("__", "/")),
            _ => self.at(tag),
        }
    }

    /// Whether its revision is the one that is meant when none is named.
    pub(crate) fn is_default(&self) -> bool {
        [MAIN, LATEST].contains(&self.revision())
    }

    /// Returns the repository of its image, without a revision; none if it cannot be one.
    pub(crate) fn image_repository(&self) -> Option<String> {
        match self {
            Self::Hub {
                source,
                repository,
                path,
                ..
            } if path.is_empty() && repository.contains('/') => Some(format!(
                "hf/{source}/{}",
                repository
                    .split('/')
                    .map(spelling::spelled)
                    .collect::<Vec<_>>()
                    .join("/")
            )),
            Self::Artifact {
                registry, repository, ..
            } => Some(format!("model/{}/{repository}", registry.replace(':', "-"))),
            Self::Put { id, path } if path.is_empty() => Some(format!("put/{id}")),
            _ => None,
        }
    }
}

/// Reads URLs and names of images by this mirror's configuration.
#[derive(Debug)]
pub(crate) struct Addresses {
    parser: Arc<RequestParser>,
    catalog: Arc<Catalog>,
    /// The address by which images are named.
    pub(crate) listen: SocketAddr,
}

impl Addresses {
    pub(crate) fn new(proxy: &Arc<Proxy>, catalog: &Arc<Catalog>, mut listen: SocketAddr) -> Arc<Self> {
        if listen.ip().is_unspecified() {
            listen.set_ip(std::net::Ipv4Addr::LOCALHOST.into());
        }
        Arc::new(Self {
            parser: proxy.parser.clone(),
            catalog: catalog.clone(),
            listen,
        })
    }

    /// Returns the address of `path` at the hub `name`, by default the first configured one.
    fn hub(&self, name: Option<&str>, repository: String, revision: &str, path: &str) -> Result<Address, Error> {
        let first = self.catalog.hubs().next();
        let found = self.catalog.hubs().find(|hub| name.is_none_or(|name| name == *hub));
        let source = found.ok_or_else(|| {
            let named = name.map(|name| format!(" {name:?}")).unwrap_or_default();
            let others = Vec::from_iter(self.catalog.hubs()).join(", ");
            let others = if others.is_empty() {
                others
            } else {
                format!(", or name one of: {others}")
            };
            Error::Invalid(format!(
                "no hub{named} is configured on this mirror; add a [[source]] with kind = \"huggingface\"{others}"
            ))
        })?;
        let revision = revision.to_owned();
        let path = path.trim_matches('/').to_owned();
        Ok(Address::Hub {
            source: source.to_owned(),
            is_first: found == first,
            repository,
            revision,
            path,
        })
    }

    /// Returns the address of one file of a source.
    pub(crate) fn of_locator(&self, source: &str, locator: &str) -> Option<Address> {
        let url = match self.catalog.locate(source, locator)? {
            Located::InRepository([repository, revision, path]) => {
                return self.hub(Some(source), repository, &revision, &path).ok();
            }
            Located::Package => format!("pypi://{source}/{locator}"),
            Located::File(url) => url.into(),
        };
        Some(Address::File {
            source: source.to_owned(),
            locator: locator.to_owned(),
            url,
        })
    }

    /// Parses the repository of one of this mirror's own images. Returns none if it is not that of a collection.
    pub(crate) fn of_image(&self, repository: &str) -> Option<Result<Address, Error>> {
        match repository.split('/').collect::<Vec<_>>()[..] {
            ["put", id] => Some(Ok(Address::Put {
                id: id.parse().ok()?,
                path: String::new(),
            })),
            ["model", named, ref rest @ ..] if !rest.is_empty() => {
                let mut registries = self.parser.registries.iter();
                // A repository name allows no colon, so a dash stands before the registry's port.
                let registry = registries.find(|registry| registry.replace(':', "-") == named)?.clone();
                Some(Ok(Address::Artifact {
                    registry,
                    repository: rest.join("/"),
                    revision: LATEST.into(),
                }))
            }
            ["hf", source, ref rest @ ..] if !rest.is_empty() && self.catalog.hubs().any(|hub| hub == source) => {
                // The name is `ORG/NAME`, or `datasets/ORG/NAME` and the like. One more part is the revision.
                let length = if OTHER_KINDS.contains(&rest[0]) { 3 } else { 2 };
                let parts = rest.split_at_checked(length).filter(|(_, revision)| revision.len() < 2);
                // An image name allows no capitals, so the parts are decoded to the hub's spelling.
                let plain = parts.and_then(|(name, revision)| {
                    let name = name
                        .iter()
                        .map(|part| spelling::plain(part))
                        .collect::<Option<Vec<_>>>()?;
                    Some(self.hub(
                        Some(source),
                        name.join("/"),
                        &spelling::plain_revision(revision.first().unwrap_or(&MAIN)),
                        "",
                    ))
                });
                let fix = "write hf/HUB/ORG/MODEL, with `--` and the positions of capitals after a part: \
                    qwen--1/qwen3-8b--1-8";
                Some(plain.unwrap_or_else(|| Err(Error::Invalid(format!("{repository} names no model; {fix}")))))
            }
            _ => None,
        }
    }

    /// Whether a registry's name stands for this mirror.
    pub(crate) fn is_own(&self, registry: &str) -> bool {
        let url = Url::parse(&format!("http://{}", registry.rsplit("://").next().unwrap_or_default()));
        url.is_ok_and(|url| url.port() == Some(self.listen.port()))
            && !self.parser.registries.contains(&canonical(registry))
    }

    /// Reads a URL. Its query becomes the caller's credential. Also returns the digest, if it names an image of this
    /// mirror by one.
    pub(crate) fn parse(&self, url: &str, caller: &mut Caller) -> Result<(Address, Option<Digest>), Error> {
        let parsed = self.read(url, caller)?;
        if let (Address::Hub { .. }, None) = (&parsed.0, &caller.credential.authorization) {
            caller.credential.authorization = caller.for_hubs.clone();
        }
        Ok(parsed)
    }

    /// Parses a URL by its scheme, and moves its query into the caller's credential. Also returns the digest if the URL
    /// names an image of this mirror by one.
    fn read(&self, url: &str, caller: &mut Caller) -> Result<(Address, Option<Digest>), Error> {
        // Errors omit the account and the query, which may be secrets.
        let shown = without_userinfo(url.split('?').next().unwrap_or_default()).into_owned();
        let invalid = |fix: &str| Error::Invalid(format!("{shown:?}: {fix}"));
        let unknown = || invalid("no source of this mirror has it; add a [[source]] whose url is a beginning of it");

        let (scheme, rest) = url.trim().split_once("://").unwrap_or_default();
        let (first, below) = rest.split_once('/').unwrap_or((rest, ""));
        let address = match &*scheme.to_ascii_lowercase() {
            "hf" => self.read_hf(rest, invalid)?,
            "oci" => {
                let reference: Reference = rest.parse().map_err(|error| Error::Invalid(format!("{error}")))?;
                // An image of this mirror stands for the collection from which it was made.
                if self.is_own(reference.registry()) {
                    let address = self.of_image(reference.repository()).ok_or_else(|| invalid(NAMES))??;
                    let digest = reference.digest().and_then(parse_digest);
                    return Ok((address.tagged(reference.tag().unwrap_or(LATEST)), digest));
                }
                let registry = canonical(reference.registry());
                if !self.parser.admits(&registry) {
                    return Err(Error::Invalid(
                        nydus_backend_core::proxy::request::Refused::Registry(registry).to_string(),
                    ));
                }
                Address::Artifact {
                    registry,
                    repository: reference.repository().into(),
                    revision: reference.target().into(),
                }
            }
            "put" => {
                let id = first
                    .parse()
                    .map_err(|()| invalid("give the whole name that `nydusctl put` has printed"))?;
                Address::Put {
                    id,
                    path: below.trim_matches('/').to_owned(),
                }
            }
            "pypi" => self.of_locator(first, below).ok_or_else(unknown)?,
            "s3" => {
                let fix =
                    "no source of this mirror has it; add a [[source]] with kind = \"files\" and the bucket's url";
                let (source, _) = self.catalog.source_of_key(first, below).ok_or_else(|| invalid(fix))?;
                use_account_as_s3_key(caller);
                Address::Bucket {
                    source: source.to_owned(),
                    bucket: first.to_owned(),
                    key: below.to_owned(),
                }
            }
            "http" | "https" => {
                let image = image_of_manifest_url(url.trim());
                let url = Url::parse(url).map_err(|error| invalid(&error.to_string()))?;
                if !url.username().is_empty() || url.password().is_some() {
                    return Err(invalid("give the account as a credential, and not in the URL"));
                }
                let Some((source, spelling)) = self.catalog.source_of(&url) else {
                    // A URL outside all sources may still be that of a manifest in a registry.
                    let image = image.ok_or_else(unknown)?;
                    return self.parse(&format!("oci://{image}"), caller);
                };
                let locator = path::canonical(&spelling).ok_or_else(unknown)?;
                let fix = "write a hub's repository as hf://ORG/MODEL, or name a file below /resolve/";
                let address = self.of_locator(source, &locator).ok_or_else(|| invalid(fix))?;
                // A presigned URL has its signature in the query, and that may cover the path as it was spelled.
                if let Address::File { .. } = address {
                    caller.credential.query = url.query().filter(|query| !query.is_empty()).map(Into::into);
                    caller.credential.spelling = Some(spelling.into());
                    if locator.is_empty() || locator.ends_with('/') {
                        return Err(invalid(
                            "HTTP cannot list a directory; name a file, or write a bucket as s3://BUCKET/PREFIX/",
                        ));
                    }
                }
                address
            }
            _ => {
                return Err(invalid(
                    "write a URL that begins with hf://, https://, http://, s3://, oci:// or put://",
                ));
            }
        };
        Ok((address, None))
    }

    /// Parses what follows `hf://`. `invalid` makes an error from a hint for the user.
    fn read_hf(&self, rest: &str, invalid: impl Fn(&str) -> Error) -> Result<Address, Error> {
        let (rest, source) = rest
            .rsplit_once("?source=")
            .map_or((rest, None), |(rest, name)| (rest, Some(name)));
        let rest = rest.trim_start_matches('/');
        let rest = rest.strip_prefix("models/").unwrap_or(rest);
        if rest.starts_with("buckets/") {
            return Err(invalid(
                "a hub's bucket has no commits, and is not shared; use `hf buckets cp`",
            ));
        }

        // A model is `ORG/NAME`. Other repositories begin with their kind, as in `datasets/ORG/NAME`.
        let length = if OTHER_KINDS.iter().any(|kind| rest.starts_with(&format!("{kind}/"))) {
            3
        } else {
            2
        };
        let parts: Vec<&str> = rest.splitn(length + 1, '/').collect();
        let name = parts
            .get(..length)
            .filter(|name| !name.contains(&""))
            .map(|name| name.join("/"));
        let name = name.ok_or_else(|| invalid("write hf://ORG/MODEL[@REVISION][/PATH]"))?;
        let (repository, revision) = name.split_once('@').unwrap_or((&name, MAIN));
        self.hub(
            source,
            repository.to_owned(),
            &path::decode(revision),
            parts.get(length).unwrap_or(&""),
        )
    }
}

/// Marks the caller's Basic account, if it has one, as an S3 access key.
fn use_account_as_s3_key(caller: &mut Caller) {
    let account = caller
        .credential
        .authorization
        .as_ref()
        .and_then(|value| value.as_bytes().strip_prefix(b"Basic "));
    if let Some(Ok(mut key)) =
        account.map(|account| http::HeaderValue::from_bytes(&[S3_SCHEME.as_bytes(), account].concat()))
    {
        key.set_sensitive(true);
        caller.credential.authorization = Some(key);
    }
}

//! Manifests, indexes and referrers.
//!
//! A manifest requested by digest must match it. For a tag the digest is computed here, ignoring
//! `Docker-Content-Digest`: registries omit it, and some proxies send a stale one.

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{HeaderValue, Method, StatusCode};
use ring::digest::{SHA256, SHA384, SHA512, digest};
use serde::Deserialize;

use super::{Access, Call, Client, RegistryError, name};
use crate::http::loggable;
use crate::image::Descriptor;

/// Maximum manifest size in bytes: twice the 4 MiB that the protocol requires registries to accept.
pub const MAX_MANIFEST: usize = 8 << 20;

/// The supported media types, in order of preference.
const ACCEPTED: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*;q=0.1";

/// A manifest or index as the registry holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The raw bytes, which the digest covers.
    pub bytes: Bytes,
    /// The media type from the response, else from the document.
    pub media_type: String,
    /// `sha256:` and the digest of `bytes`, or the requested digest if that uses another algorithm.
    pub digest: String,
}

impl Manifest {
    /// Parses `bytes`; `stated` is the media type that their source declares, if any.
    pub fn of(stated: &str, bytes: Bytes) -> Option<Self> {
        let media_type = media_type(stated, &bytes)?;
        let digest = format!("sha256:{}", hex::encode(digest(&SHA256, &bytes)));
        Some(Self {
            bytes,
            media_type,
            digest,
        })
    }

    /// Returns whether this is an index or manifest list.
    pub fn is_index(&self) -> bool {
        self.media_type.contains("image.index") || self.media_type.contains("manifest.list")
    }
}

const MAX_REFERRERS: usize = 10_000;
/// The most that ECR allows.
const TAGS_PER_PAGE: usize = 1000;
const MAX_TAG_PAGES: usize = 200;

/// Referrers, and the query of their next page.
type Page = (Vec<Descriptor>, Option<String>);

/// An index of referrers. A document without the list is none.
#[derive(Deserialize)]
struct Referrers {
    manifests: Vec<Descriptor>,
}

impl Client {
    /// Fetches a manifest or index by tag or digest. Fails if it does not match the digest or exceeds [`MAX_MANIFEST`].
    pub async fn manifest(&self, repository: &str, target: &str) -> Result<Manifest, RegistryError> {
        let call = self.manifest_call(Method::GET, repository, target).await?;
        let response = self.call_and_follow(&call).await?;
        let response = self.expect(&call.method, response, &[StatusCode::OK]).await?;
        let url = loggable(response.url());
        let stated = super::head::text(response.headers(), CONTENT_TYPE).to_owned();
        let bytes = self.document(&url, response).await?;
        let digest = checked_digest(&url, target, &bytes)?;
        let media_type = media_type(&stated, &bytes)
            .ok_or_else(|| RegistryError::form(url, "with a body that contains no manifest"))?;
        Ok(Manifest {
            bytes,
            media_type,
            digest,
        })
    }

    /// The same, with `None` if there is no such tag or digest.
    pub async fn find_manifest(&self, repository: &str, target: &str) -> Result<Option<Manifest>, RegistryError> {
        match self.manifest(repository, target).await {
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Checks whether a manifest exists; returns its digest if the response has one.
    pub async fn has_manifest(&self, repository: &str, target: &str) -> Result<Option<Option<String>>, RegistryError> {
        let call = self.manifest_call(Method::HEAD, repository, target).await?;
        let response = self.call_and_follow(&call).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let response = self.expect(&call.method, response, &[StatusCode::OK]).await?;
        let digest = response
            .headers()
            .get("docker-content-digest")
            .and_then(|value| value.to_str().ok());
        Ok(Some(digest.map(str::to_owned)))
    }

    /// Deletes the manifest with this digest, or a tag. One that is gone is no error.
    pub async fn delete_manifest(&self, repository: &str, digest: &str) -> Result<(), RegistryError> {
        let call = Call {
            // This takes the scope from the challenge, because registries differ in what they call the action.
            access: Access::Pull,
            ..self.manifest_call(Method::DELETE, repository, digest).await?
        };
        let response = self.call_and_follow(&call).await?;
        let done = [
            StatusCode::ACCEPTED,
            StatusCode::OK,
            StatusCode::NO_CONTENT,
            StatusCode::NOT_FOUND,
        ];
        self.expect(&call.method, response, &done).await.map(drop)
    }

    /// Returns whether a repository has any tag; an unknown repository has none.
    pub async fn has_tags(&self, repository: &str) -> Result<bool, RegistryError> {
        Ok(!self.tags_page(repository, "n=1").await?.0.is_empty())
    }

    /// Lists the tags of a repository; an unknown repository has none.
    pub async fn tags(&self, repository: &str) -> Result<Vec<String>, RegistryError> {
        let mut all = Vec::new();
        let mut query = format!("n={TAGS_PER_PAGE}");
        for _ in 0..MAX_TAG_PAGES {
            let (tags, next) = self.tags_page(repository, &query).await?;
            all.extend(tags);
            let Some(next) = next else { return Ok(all) };
            query = next;
        }
        Err(RegistryError::form(
            format!("{}/{repository}", self.host()),
            format!("with more than {MAX_TAG_PAGES} pages of tags"),
        ))
    }

    /// Returns tags, and the query of their next page.
    async fn tags_page(&self, repository: &str, query: &str) -> Result<(Vec<String>, Option<String>), RegistryError> {
        #[derive(Deserialize)]
        struct List {
            tags: Option<Vec<String>>,
        }
        let mut url = self.url(&format!("v2/{}/tags/list", name(repository)?)).await?;
        url.set_query(Some(query));
        let call = Call::new(Method::GET, url, repository, self.access());
        let response = self.call_and_follow(&call).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok((Vec::new(), None));
        }
        let response = self.expect(&call.method, response, &[StatusCode::OK]).await?;
        let url = loggable(response.url());
        let next = super::head::next_query(response.headers());
        let bytes = self.document(&url, response).await?;
        let list: List = serde_json::from_slice(&bytes)
            .map_err(|error| RegistryError::form(url, format!("with an invalid tag list: {error}")))?;
        Ok((list.tags.unwrap_or_default(), next))
    }

    /// Lists the manifests that refer to `digest`, optionally of one artifact type.
    ///
    /// Without the referrers API it reads the index under the fallback tag; without that, the list is empty.
    pub async fn referrers(
        &self,
        repository: &str,
        digest: &str,
        artifact_type: Option<&str>,
    ) -> Result<Vec<Descriptor>, RegistryError> {
        let mut url = self.url_of(repository, "referrers", digest).await?;
        if let Some(kind) = artifact_type {
            url.query_pairs_mut().append_pair("artifactType", kind);
        }
        let (mut all, mut next) = match self.referrers_page(repository, url.clone()).await? {
            Some(page) => page,
            None => (self.referrers_by_tag(repository, digest).await?, None),
        };

        while let Some(query) = next {
            url.set_query(Some(&query));
            let page = self.referrers_page(repository, url.clone()).await?;
            // The list is bounded and only its last page may be empty, so that a registry cannot page forever.
            let is_sound = |(page, next): &Page| all.len() < MAX_REFERRERS && (next.is_none() || !page.is_empty());
            let reason = format!("with a broken page, or more than {MAX_REFERRERS} referrers");
            let page = page
                .filter(is_sound)
                .ok_or_else(|| RegistryError::form(loggable(&url), reason))?;
            all.extend(page.0);
            next = page.1;
        }

        // The filter is optional for registries.
        all.retain(|entry| artifact_type.is_none_or(|kind| entry.artifact_type == kind));
        Ok(all)
    }

    /// Returns whether the registry itself lists the referrers of `digest`, so that they need no tag.
    pub async fn has_referrers_api(&self, repository: &str, digest: &str) -> Result<bool, RegistryError> {
        let url = self.url_of(repository, "referrers", digest).await?;
        Ok(self.referrers_page(repository, url).await?.is_some())
    }

    /// None if the registry lacks the referrers API.
    async fn referrers_page(&self, repository: &str, url: url::Url) -> Result<Option<Page>, RegistryError> {
        let mut call = Call::new(Method::GET, url, repository, self.access());
        call.headers.insert(
            ACCEPT,
            HeaderValue::from_static("application/vnd.oci.image.index.v1+json"),
        );
        let response = self.call_and_follow(&call).await?;
        match response.status().as_u16() {
            200 => {}
            400 | 404 | 405 | 406 | 501 => return Ok(None),
            _ => return Err(self.refusal(&call.method, response).await),
        }
        let next = super::head::next_query(response.headers());
        let bytes = self.document(&loggable(response.url()), response).await?;
        // Some hosts answer every unknown path with a web page and 200.
        Ok(serde_json::from_slice(&bytes)
            .ok()
            .map(|Referrers { manifests }| (manifests, next)))
    }

    async fn referrers_by_tag(&self, repository: &str, digest: &str) -> Result<Vec<Descriptor>, RegistryError> {
        let found = self.find_manifest(repository, &digest.replace(':', "-")).await?;
        let list = found.and_then(|manifest| serde_json::from_slice(&manifest.bytes).ok());
        Ok(list.map_or(Vec::new(), |Referrers { manifests }| manifests))
    }

    async fn manifest_call<'c>(
        &self,
        method: Method,
        repository: &'c str,
        target: &str,
    ) -> Result<Call<'c>, RegistryError> {
        let url = self.url_of(repository, "manifests", target).await?;
        let mut call = Call::new(method, url, repository, self.access());
        call.headers.insert(ACCEPT, HeaderValue::from_static(ACCEPTED));
        Ok(call)
    }

    async fn document(&self, url: &str, response: reqwest::Response) -> Result<Bytes, RegistryError> {
        let too_large = || RegistryError::too_large(url, "a document", MAX_MANIFEST as u64);
        if response
            .content_length()
            .is_some_and(|length| length > MAX_MANIFEST as u64)
        {
            return Err(too_large());
        }
        let mut body = self.http().body(response);
        let mut held = Vec::new();
        while let Some(piece) = body.next().await? {
            held.extend_from_slice(&piece);
            if held.len() > MAX_MANIFEST {
                return Err(too_large());
            }
        }
        Ok(held.into())
    }
}

/// Returns the digest of `bytes`, which must be `target` if that is a digest.
fn checked_digest(url: &str, target: &str, bytes: &[u8]) -> Result<String, RegistryError> {
    let (want, have) = match target.split_once(':') {
        None => return Ok(format!("sha256:{}", hex::encode(digest(&SHA256, bytes)))),
        Some(("sha512", want)) => (want, hex::encode(digest(&SHA512, bytes))),
        Some(("sha384", want)) => (want, hex::encode(digest(&SHA384, bytes))),
        Some((_, want)) => (want, hex::encode(digest(&SHA256, bytes))),
    };
    if want.eq_ignore_ascii_case(&have) {
        Ok(target.to_owned())
    } else {
        Err(RegistryError::Digest {
            url: url.to_owned(),
            want: target.to_owned(),
            have,
        })
    }
}

/// Returns the media type of a manifest: the header's, unless that is generic.
fn media_type(stated: &str, bytes: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Document {
        media_type: Option<String>,
        schema_version: Option<u64>,
        manifests: Option<serde::de::IgnoredAny>,
        layers: Option<serde::de::IgnoredAny>,
    }
    let document: Document = serde_json::from_slice(bytes).ok()?;
    let stated = stated.split(';').next().unwrap_or("").trim();
    if stated.contains("vnd.") {
        return Some(stated.to_owned());
    }
    if let Some(own) = document.media_type.filter(|own| !own.is_empty()) {
        return Some(own);
    }
    match (document.manifests, document.layers, document.schema_version) {
        (Some(_), _, _) => Some("application/vnd.oci.image.index.v1+json".to_owned()),
        (None, Some(_), _) => Some("application/vnd.oci.image.manifest.v1+json".to_owned()),
        (None, None, Some(1)) => Some("application/vnd.docker.distribution.manifest.v1+json".to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn media_type_from_header_or_body() {
        let oci = "application/vnd.oci.image.manifest.v1+json";
        for (stated, body, expected) in [
            (oci, "{}", Some(oci)),
            (
                "application/vnd.oci.image.manifest.v1+json; charset=utf-8",
                "{}",
                Some(oci),
            ),
            (
                "application/json",
                r#"{"mediaType":"application/vnd.oci.image.manifest.v1+json"}"#,
                Some(oci),
            ),
            ("", r#"{"layers":[]}"#, Some(oci)),
            (
                "text/plain",
                r#"{"manifests":[]}"#,
                Some("application/vnd.oci.image.index.v1+json"),
            ),
            ("application/json", "{}", None),
            ("text/html", "<html>", None),
            (oci, "<html>", None),
        ] {
            assert_eq!(
                media_type(stated, body.as_bytes()).as_deref(),
                expected,
                "{stated} {body}"
            );
        }
    }

    #[test]
    fn digest_mismatch_is_rejected() {
        let digest = checked_digest("u", "latest", b"x").unwrap();
        assert_eq!(checked_digest("u", &digest, b"x").unwrap(), digest);
        assert!(matches!(
            checked_digest("u", &digest, b"y"),
            Err(RegistryError::Digest { .. })
        ));
    }
}

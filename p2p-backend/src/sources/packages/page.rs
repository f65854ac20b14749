//! Rewrites the links of an index's page into relative ones that keep the upstream's host and path. Nothing else
//! changes.

use std::fmt::Write as _;
use std::ops::Range;

use http::HeaderValue;
use nydus_backend_core::cache::document::MAX_DOCUMENT;
use nydus_registry::http::authority;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use url::Url;

use super::{html, name};
use crate::sources::source::path;

/// Pages are not converted: HTML has no upload times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Html,
}

impl Format {
    /// Returns the format that a caller prefers.
    pub(crate) fn accepted(accept: Option<&str>) -> Self {
        let weight = |wanted: &str| {
            let kinds = accept
                .unwrap_or_default()
                .split(',')
                .filter(|kind| kind.contains(wanted));
            kinds
                .map(|kind| {
                    kind.split_once("q=")
                        .and_then(|(_, weight)| weight.trim().parse().ok())
                        .unwrap_or(1.0)
                })
                .fold(0.0, f32::max)
        };
        if weight("+json") > 0.0 && weight("+json") >= weight("html") {
            Self::Json
        } else {
            Self::Html
        }
    }

    /// Returns the Accept header for the index. A caller that prefers JSON reads HTML too.
    pub(crate) fn accept(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::Json => {
                "application/vnd.pypi.simple.v1+json, application/vnd.pypi.simple.v1+html; q=0.1, text/html; q=0.01"
            }
            Self::Html => "text/html, application/vnd.pypi.simple.v1+html; q=0.1",
        })
    }

    pub(crate) fn of(content_type: Option<&str>) -> Self {
        if content_type.is_some_and(|kind| kind.to_ascii_lowercase().contains("json")) {
            Self::Json
        } else {
            Self::Html
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) body: Vec<u8>,
    /// For each file: the canonical `HOST/PATH`, its URL, its sha256 and that of its metadata. A hash may be empty.
    pub(crate) table: String,
}

/// Copies a page from front to back, and replaces parts of it.
struct Rewriter<'p> {
    original: &'p [u8],
    copied: usize,
    project: &'p str,
    page: Page,
}

#[derive(Deserialize)]
struct JsonPage<'p> {
    #[serde(borrow, default)]
    files: Vec<&'p RawValue>,
}

#[derive(Deserialize)]
struct JsonFile<'p> {
    #[serde(borrow)]
    url: &'p RawValue,
    #[serde(default)]
    hashes: Value,
    #[serde(default, rename = "core-metadata")]
    metadata: Value,
    #[serde(default, rename = "dist-info-metadata")]
    older_metadata: Value,
}

/// `url` is where the page came from. The empty project is the list of all projects.
pub(crate) fn rewrite(original: &[u8], format: Format, url: &Url, project: &str) -> Result<Page, String> {
    let mut rewriter = Rewriter {
        original,
        copied: 0,
        project,
        page: Page::default(),
    };
    match format {
        Format::Json => rewriter.json(url)?,
        Format::Html => rewriter.html(url)?,
    }
    rewriter.replace(original.len()..original.len(), "")?;
    Ok(rewriter.page)
}

impl Rewriter<'_> {
    fn replace(&mut self, place: Range<usize>, text: &str) -> Result<(), String> {
        self.page
            .body
            .extend_from_slice(&self.original[self.copied..place.start]);
        self.page.body.extend_from_slice(text.as_bytes());
        self.copied = place.end;
        // Short links below a long base grow many times.
        if self.page.body.len() + self.page.table.len() > MAX_DOCUMENT * 3 / 4 {
            return Err(format!(
                "its page exceeds the limit of {} MiB with full links; ask the source itself",
                (MAX_DOCUMENT * 3 / 4) >> 20
            ));
        }
        Ok(())
    }

    fn json(&mut self, base: &Url) -> Result<(), String> {
        let malformed = |error: serde_json::Error| format!("its page is malformed: {error}");
        let text = self
            .original
            .strip_prefix("\u{feff}".as_bytes())
            .unwrap_or(self.original);
        for file in serde_json::from_slice::<JsonPage<'_>>(text).map_err(malformed)?.files {
            let file: JsonFile<'_> = serde_json::from_str(file.get()).map_err(malformed)?;
            let url = file.url;
            let written: String = serde_json::from_str(url.get()).map_err(malformed)?;
            let metadata = file.metadata["sha256"]
                .as_str()
                .or(file.older_metadata["sha256"].as_str());
            if let Some(link) = self.link(base, &written, file.hashes["sha256"].as_str(), metadata) {
                let start = url.get().as_ptr().addr() - self.original.as_ptr().addr();
                self.replace(start..start + url.get().len(), &Value::String(link).to_string())?;
            }
        }
        Ok(())
    }

    fn html(&mut self, url: &Url) -> Result<(), String> {
        let base = html::tags(self.original)
            .filter(|tag| tag.is("base"))
            .find_map(|tag| url.join(&tag.get("href")?.1).ok());
        for tag in html::tags(self.original) {
            if tag.is("base") {
                self.replace(tag.whole, "")?;
            } else if let Some((place, written)) = tag.get("href").filter(|_| tag.is("a")) {
                let metadata = tag
                    .get("data-core-metadata")
                    .or_else(|| tag.get("data-dist-info-metadata"));
                let metadata = metadata.as_ref().and_then(|(_, hash)| hash.strip_prefix("sha256="));
                if let Some(link) = self.link(base.as_ref().unwrap_or(url), &written, None, metadata) {
                    self.replace(place, &html::quote(&link))?;
                }
            }
        }
        Ok(())
    }

    /// Records the URL and the hashes of a linked file in the page's table, and returns the relative link that leads to
    /// it through this mirror. Returns `None` to leave the link as it is.
    fn link(&mut self, base: &Url, written: &str, sha256: Option<&str>, metadata: Option<&str>) -> Option<String> {
        let mut url = base
            .join(written)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))?;
        // The list of all projects links to their pages, and not to files.
        if self.project.is_empty() {
            return Some(format!(
                "{}/",
                name::normalize(url.path().trim_end_matches('/').rsplit('/').next()?)?
            ));
        }

        let address = format!("{}{}", authority(&url), url.path());
        // A link that names no file, such as that of a directory listing to its parent, keeps leading upstream.
        let Some(key) = path::canonical(&address).filter(|key| !key.ends_with('/')) else {
            return Some(url.into());
        };
        let fragment = url
            .fragment()
            .map(|fragment| format!("#{fragment}"))
            .unwrap_or_default();
        url.set_fragment(None);
        let sha256 = sha256.or_else(|| {
            fragment[1.min(fragment.len())..]
                .split('&')
                .find_map(|part| part.strip_prefix("sha256="))
        });
        let hex = |hash: Option<&str>| {
            hash.filter(|hash| hash.bytes().all(|byte| byte.is_ascii_hexdigit()))
                .unwrap_or_default()
                .to_ascii_lowercase()
        };
        writeln!(self.page.table, "{key}\t{url}\t{}\t{}", hex(sha256), hex(metadata)).expect("a String takes any text");

        // A download has to find this page again, so the link names the project unless the file's name reveals it.
        let tells_project = name::projects_of(&path::decode(&key))
            .iter()
            .any(|project| project == self.project);
        let project = if tells_project {
            String::new()
        } else {
            format!("{}@", self.project)
        };
        Some(format!("../../files/{project}{address}{fragment}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(page: &str, format: Format, project: &str) -> (String, String) {
        let page = rewrite(
            page.as_bytes(),
            format,
            &Url::parse("https://i.example/whl/a/").unwrap(),
            project,
        )
        .unwrap();
        (String::from_utf8(page.body).unwrap(), page.table)
    }

    #[test]
    fn json_changes_only_in_links() {
        let page = r#"{"files": [ {"yanked":"why", "url": "https:\/\/f.example:81/p/a-1.tar.gz?t=s", "hashes": {"sha256": "AB"},
            "core-metadata": {"sha256": "cd"}, "upload-time": "2020"}, {"url": "odd.zip", "core-metadata": true} ], "name": "a"}"#;
        let expected = page
            .replace(
                r"https:\/\/f.example:81/p/a-1.tar.gz?t=s",
                "../../files/f.example:81/p/a-1.tar.gz",
            )
            .replace("odd.zip", "../../files/a@i.example/whl/a/odd.zip");
        let table = "f.example%3A81/p/a-1.tar.gz\thttps://f.example:81/p/a-1.tar.gz?t=s\tab\tcd\n\
            i.example/whl/a/odd.zip\thttps://i.example/whl/a/odd.zip\t\t\n";
        assert_eq!(rewritten(page, Format::Json, "a"), (expected, table.into()));
    }

    #[test]
    fn html_links_in_any_spelling_are_found() {
        let link = "\"../../files/i.example/whl/a-1%2Bcpu.whl";
        let row = "i.example/whl/a-1%2Bcpu.whl\thttps://i.example/whl/a-1%2Bcpu.whl";
        for (page, expected, table) in [
            (
                "<a href=/whl/a-1%2Bcpu.whl>x",
                format!("<a href={link}\">x"),
                format!("{row}\t\t\n"),
            ),
            (
                "<A data-yanked data-requires-python='>3' HREF = '../a-1&#37;2Bcpu.whl#sha256=ab' data-core-metadata=\"sha256=cd\"/>",
                format!(
                    "<A data-yanked data-requires-python='>3' HREF = {link}#sha256=ab\" data-core-metadata=\"sha256=cd\"/>"
                ),
                format!("{row}\tab\tcd\n"),
            ),
            (
                "<base href='/whl/'><a href='a-1%2Bcpu.whl?x=1&amp;y'>",
                format!("<a href={link}\">"),
                format!("{row}?x=1&y\t\t\n"),
            ),
            (
                "<!-- <a href=x> --><a href='mailto:m'><a href='",
                "<!-- <a href=x> --><a href='mailto:m'><a href='".into(),
                String::new(),
            ),
        ] {
            assert_eq!(rewritten(page, Format::Html, "a"), (expected, table));
        }
        assert_eq!(
            rewritten("<a href='/whl/Zope.Event/'>", Format::Html, "").0,
            "<a href=\"zope-event/\">"
        );
    }

    #[test]
    fn preference_follows_weights() {
        for (accept, format) in [
            (
                Some(
                    "application/vnd.pypi.simple.v1+json, application/vnd.pypi.simple.v1+html;q=0.2, text/html;q=0.01",
                ),
                Format::Json,
            ),
            (
                Some("application/vnd.pypi.simple.v1+json;q=0.1, text/html"),
                Format::Html,
            ),
            (Some("*/*"), Format::Html),
            (None, Format::Html),
        ] {
            assert_eq!(Format::accepted(accept), format);
        }
    }
}

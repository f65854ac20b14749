//! Three package indexes with the same wheels, and a second host for files.
//!
//! | index | habits |
//! | --- | --- |
//! | `/simple/` | as PyPI: JSON and HTML, links to the second host, `.metadata`, upload times |
//! | `/private/simple/` | needs [`ACCOUNT`]; relative links, no `.metadata` |
//! | `/whl/cpu/` | as PyTorch's: HTML only, root-relative links that leave the index, `%2B` |
//!
//! A project's name adds more: `far` is always on the second host, `unhashed` has no hash, `mishashed` a wrong one. The
//! pages `huge` and `huge-unsized` have 100 MB. Version 9.0 is yanked, and version N was uploaded in the year 202N.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, RwLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::content::Content;
use super::server::{Request, Response, Server, encode};

/// The user and password of the private index.
pub const ACCOUNT: &str = "reader:only-the-reader-knows";
/// The media type of a JSON page.
pub const JSON_PAGE: &str = "application/vnd.pypi.simple.v1+json";

#[derive(Debug)]
struct Wheel {
    project: String,
    version: String,
    content: Content,
    sha256: String,
    metadata: Content,
}

/// By file name.
type Wheels = BTreeMap<String, Wheel>;

/// The indexes.
#[derive(Debug)]
pub struct Index {
    /// Serves pages, and some files.
    pub server: Server,
    /// Serves files below `/packages/`.
    pub cdn: Server,
    wheels: Arc<RwLock<Wheels>>,
}

impl Index {
    /// Starts them empty.
    pub fn start(ip: IpAddr) -> io::Result<Self> {
        let wheels = Arc::<RwLock<Wheels>>::default();
        let for_cdn = wheels.clone();
        let for_server = wheels.clone();
        let cdn = Server::start(ip, move |request| {
            file(request, &for_cdn.read().unwrap(), &["/packages/ab/cd"])
        })?;
        let cdn_url = cdn.url();
        let server = Server::start(ip, move |request| {
            answer(request, &for_server.read().unwrap(), &cdn_url)
        })?;
        Ok(Self { server, cdn, wheels })
    }

    /// Adds a wheel that installs `payload` as `MODULE/VERSION.bin`; returns the wheel.
    pub fn publish(&self, project: &str, version: &str, requires: &[&str], payload: &Content) -> Content {
        let module = project.replace('-', "_");
        let requires: String = requires
            .iter()
            .map(|other| format!("Requires-Dist: {other}\n"))
            .collect();
        let metadata = format!("Metadata-Version: 2.1\nName: {project}\nVersion: {version}\n{requires}");
        let info = format!("{module}-{version}.dist-info");
        let mut entries = vec![
            (format!("{module}/{version}.bin"), payload.bytes()),
            (format!("{info}/METADATA"), metadata.clone().into()),
            (
                format!("{info}/WHEEL"),
                "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n".into(),
            ),
        ];
        let record = entries
            .iter()
            .fold(format!("{info}/RECORD,,\n"), |all, (path, _)| all + path + ",,\n");
        entries.push((format!("{info}/RECORD"), record.into()));
        let content = Content::of(zip(&entries));
        let metadata = Content::of(metadata);
        let sha256 = if project == "mishashed" {
            metadata.sha256().replace('a', "b")
        } else {
            content.sha256()
        };
        let wheel = Wheel {
            project: project.into(),
            version: version.into(),
            content: content.clone(),
            sha256,
            metadata,
        };
        self.wheels
            .write()
            .unwrap()
            .insert(format!("{module}-{version}-py3-none-any.whl"), wheel);
        content
    }

    /// Returns the bytes of files that were sent.
    pub fn sent(&self) -> u64 {
        self.server.state().sent + self.cdn.state().sent
    }
}

/// Returns the header that carries [`ACCOUNT`].
pub fn authorization() -> String {
    format!("Basic {}", STANDARD.encode(ACCOUNT))
}

/// Stores the entries without compression (APPNOTE.TXT, 4.3).
fn zip(entries: &[(String, Vec<u8>)]) -> Vec<u8> {
    let short = |n: usize| (n as u16).to_le_bytes();
    let long = |n: usize| (n as u32).to_le_bytes();
    let mut archive = Vec::new();
    let mut directory = Vec::new();
    for (path, bytes) in entries {
        let mut crc = flate2::Crc::new();
        let size = long(bytes.len());
        let path = path.as_bytes();
        crc.update(bytes);
        let version_to_date = b"\x14\0\0\0\0\0\0\0\x21\0";
        let common = [
            &version_to_date[..],
            &crc.sum().to_le_bytes(),
            &size,
            &size,
            &short(path.len()),
            &[0; 2],
        ]
        .concat();
        directory.extend([&b"PK\x01\x02\x14\0"[..], &common, &[0; 10], &long(archive.len()), path].concat());
        archive.extend([&b"PK\x03\x04"[..], &common, path, bytes].concat());
    }
    let count = short(entries.len());
    let size = long(directory.len());
    let start = long(archive.len());
    [
        &archive[..],
        &directory,
        b"PK\x05\x06\0\0\0\0",
        &count,
        &count,
        &size,
        &start,
        &[0; 2],
    ]
    .concat()
}

fn file(request: &Request, wheels: &Wheels, folders: &[&str]) -> Response {
    let path = request.path();
    let name = path
        .rsplit_once('/')
        .filter(|(folder, _)| folders.contains(folder))
        .unwrap_or_default()
        .1;
    match wheels.get(name.trim_end_matches(".metadata")) {
        Some(wheel) if name.ends_with(".metadata") => Response::file(request, &wheel.metadata),
        Some(wheel) => Response::file(request, &wheel.content).header("ETag", format!("\"{}\"", &wheel.sha256[..32])),
        None => Response::new(404),
    }
}

fn answer(request: &Request, wheels: &Wheels, cdn: &str) -> Response {
    let path = request.path();
    if path.starts_with("/private/") && request.header("authorization") != authorization() {
        return Response::new(401).header("WWW-Authenticate", "Basic realm=\"index\"");
    }
    let Some((index, project)) = path.strip_suffix('/').and_then(|page| page.rsplit_once('/')) else {
        return file(request, wheels, &["/private/packages", "/whl"]);
    };
    if project.starts_with("huge") {
        let links = Content::repeated(
            &"<a href=\"huge-1.0.tar.gz\">huge-1.0.tar.gz</a>\n".repeat(1000),
            100_000_000,
        );
        let page = Response::whole(200, links).header("Content-Type", "text/html");
        return if project == "huge" { page } else { page.without_length() };
    }
    let folder = match index {
        "/whl/cpu" if project != "far" => "/whl".into(),
        "/private/simple" if project != "far" => "../../packages".into(),
        "/simple" | "/private/simple" | "/whl/cpu" => format!("{cdn}/packages/ab/cd"),
        _ => return Response::new(404),
    };
    let mut files = Vec::new();
    let mut versions = Vec::new();
    let mut html = String::new();
    for (name, wheel) in wheels.iter().filter(|(_, wheel)| wheel.project == project) {
        let url = format!("{folder}/{}", encode(name));
        let is_yanked = wheel.version == "9.0";
        let mut file = json!({
            "filename": name, "url": url, "hashes": {}, "size": wheel.content.size, "yanked": is_yanked,
            "requires-python": ">=3.8", "upload-time": format!("202{}-01-01T00:00:00.000000Z", &wheel.version[..1]),
        });
        html += &format!("<a href=\"{url}");
        if project != "unhashed" {
            file["hashes"]["sha256"] = json!(wheel.sha256);
            html += &format!("#sha256={}", wheel.sha256);
        }
        if index == "/simple" {
            file["core-metadata"] = json!({"sha256": wheel.metadata.sha256()});
            html += &format!("\" data-core-metadata=\"sha256={}", wheel.metadata.sha256());
        }
        let yanked = if is_yanked { " data-yanked=\"\"" } else { "" };
        html += &format!("\" data-requires-python=\"&gt;=3.8\"{yanked}>{name}</a><br/>\n");
        files.push(file);
        versions.push(&wheel.version);
    }
    if files.is_empty() {
        Response::new(404)
    } else if index != "/whl/cpu" && request.header("accept").contains(JSON_PAGE) {
        let page = json!({"meta": {"api-version": "1.1"}, "name": project, "files": files, "versions": versions});
        Response::document(request, JSON_PAGE, page).header("Vary", "Accept")
    } else {
        let page = format!("<!DOCTYPE html>\n<html><body>\n{html}</body></html>\n");
        Response::document(request, "text/html", page).header("Vary", "Accept")
    }
}

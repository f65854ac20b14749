//! Parses one `hosts.toml`. What makes containerd pass over the file is an error here too.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use nydus_host::text;
use nydus_registry::hosts::Host;
use nydus_registry::http::{CertificateFile, authority};
use toml_edit::{DocumentMut, Item, TableLike, Value};
use url::Url;

/// The transport sets these itself.
const IGNORED_HEADERS: [&str; 3] = ["host", "content-length", "transfer-encoding"];

/// A host whose certificates are yet to be read.
#[derive(Debug, Default)]
pub(super) struct Section {
    pub host: Host,
    pub files: Vec<CertificateFile>,
}

/// Returns the `host` tables in their order, and last the top of the file.
pub(crate) fn parse(content: &str, folder: &Path) -> Result<Vec<Section>> {
    // The message of this parser does not quote the file, which may hold a password. The other keeps the order.
    text::from_toml::<toml::Table>(content)?;
    let file: DocumentMut = content.parse()?;
    let top = file.as_table();
    let mut sections = Vec::new();
    if let Some(hosts) = get(top, "host") {
        for (address, table) in hosts.as_table_like().context("`host` must be a table")?.iter() {
            let context = || format!("host {:?}", text::without_userinfo(address));
            let table = table
                .as_table_like()
                .context("it must be a table")
                .with_context(context)?;
            sections.push(section(address, table, folder).with_context(context)?);
        }
    }
    let server = get(top, "server")
        .map_or(Some(""), Item::as_str)
        .context("`server` must be a string")?;
    sections.push(section(server, top, folder)?);
    Ok(sections)
}

pub(super) fn has_host_table(content: &str) -> bool {
    content
        .parse::<DocumentMut>()
        .is_ok_and(|file| file.contains_key("host"))
}

/// Parses the settings of one host in a `hosts.toml` of `folder`.
fn section(address: &str, table: &dyn TableLike, folder: &Path) -> Result<Section> {
    let flag =
        |key| get(table, key).map(|item| item.as_bool().with_context(|| format!("`{key}` must be true or false")));
    let skip_verify = flag("skip_verify").transpose()?;
    let files = files(table, folder)?;
    let mut host = Host {
        skip_verify: skip_verify == Some(true),
        headers: headers(table)?,
        ..Host::default()
    };
    host.rewrites = get(table, "rewrite").is_some();
    if address.is_empty() {
        return Ok(Section { host, files });
    }

    let mut root = root(address)?;
    if !root.ends_with("/v2") && flag("override_path").transpose()? != Some(true) {
        root += "/v2";
    }

    // A host with `http:` and yet TLS settings may speak either protocol, unless it is on port 80.
    let has_tls_settings = skip_verify.is_some() || !files.is_empty();
    let has_port_80 = address
        .split('/')
        .nth(2)
        .is_some_and(|authority| authority.ends_with(":80"));
    host.has_either_scheme = root.starts_with("http:") && has_tls_settings && !has_port_80;
    host.root = Some(root);

    set_capabilities(&mut host, table)?;
    Ok(Section { host, files })
}

/// Applies a section's `capabilities`. Without any, the host keeps its defaults.
fn set_capabilities(host: &mut Host, table: &dyn TableLike) -> Result<()> {
    let capabilities = strings(get(table, "capabilities")).context("`capabilities` must be a list of strings")?;
    if !capabilities.is_empty() {
        let has = |wanted| capabilities.iter().any(|it| it.eq_ignore_ascii_case(wanted));
        host.pulls = has("pull");
        host.resolves = has("pull") && has("resolve");
    }
    for capability in capabilities {
        let is_known = ["pull", "resolve", "push", "referrers"].contains(&&*capability.to_ascii_lowercase());
        ensure!(is_known, "the capability {capability:?} is unknown");
    }
    Ok(())
}

/// Returns scheme, host, port and path of an address, without a slash at the end.
pub(crate) fn root(address: &str) -> Result<String> {
    let url = if address.contains("://") {
        Url::parse(address)
    } else {
        Url::parse(&format!("https://{address}"))
    };
    let url = url
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .context("its address is no HTTP URL")?;
    let path: String = url
        .path()
        .split('/')
        .filter(|part| !part.is_empty())
        .flat_map(|part| ["/", part])
        .collect();
    Ok(format!("{}://{}{path}", url.scheme(), authority(&url)))
}

fn files(table: &dyn TableLike, folder: &Path) -> Result<Vec<CertificateFile>> {
    let authorities = strings(get(table, "ca")).context("`ca` must be a path or a list of paths")?;
    let mut files: Vec<_> = authorities
        .into_iter()
        .map(|path| CertificateFile::Authority(folder.join(path)))
        .collect();
    let clients = get(table, "client").and_then(Item::as_value);
    for client in clients.map(list).unwrap_or_default() {
        let paths: Vec<_> = list(client).into_iter().map(Value::as_str).collect();
        let pair = match paths[..] {
            [Some(both)] | [Some(both), Some("")] => [both, both],
            [Some(certificate), Some(key)] => [certificate, key],
            _ => bail!("`client` must be a path, or a list of paths and of pairs of paths"),
        };
        files.push(CertificateFile::Client(pair.map(|path| folder.join(path))));
    }
    Ok(files)
}

fn headers(table: &dyn TableLike) -> Result<Vec<(String, String)>> {
    let Some(table) = get(table, "header") else {
        return Ok(Vec::new());
    };
    let mut headers = Vec::new();
    for (name, item) in table.as_table_like().context("`header` must be a table")?.iter() {
        let values = strings(Some(item)).with_context(|| format!("the header {name:?} must be a string or a list"))?;
        if !IGNORED_HEADERS.contains(&&*name.to_ascii_lowercase()) {
            for value in values {
                headers.push((name.to_owned(), value.trim().to_owned()));
            }
        }
    }
    Ok(headers)
}

/// containerd ignores the case of a key.
fn get<'t>(table: &'t dyn TableLike, key: &str) -> Option<&'t Item> {
    table
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(key))
        .map(|(_, item)| item)
}

fn list(value: &Value) -> Vec<&Value> {
    value.as_array().map_or(vec![value], |values| values.iter().collect())
}

/// Returns none for another type.
fn strings(item: Option<&Item>) -> Option<Vec<&str>> {
    item.map_or(Some(Vec::new()), |item| {
        list(item.as_value()?).into_iter().map(Value::as_str).collect()
    })
}

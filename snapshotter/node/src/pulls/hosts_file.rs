//! The text of one `hosts.toml`. All that is added is one [`block`].

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use nydus_host::text;
use nydus_registry::hosts::{OUTAGE_ROUTE, host_of};
use nydus_registry::http::is_loopback;
use toml::{Table, Value};
use toml_edit::{DocumentMut, Item, TableLike};

use crate::block;

const RESOLVES: &str = r#"["pull", "resolve"]"#;
/// The keys of a section that a request does not get by a redirect from the mirror's section.
const OWN_SETTINGS: [&str; 4] = ["ca", "client", "header", "skip_verify"];

/// Whether k3s asks a host of this file for repositories under other names, which the mirror cannot.
pub(super) fn rewrites(text: &str) -> bool {
    let Ok(file) = text::from_toml::<Table>(text) else {
        return false;
    };
    let hosts = hosts_of(&file).into_iter().flat_map(Table::values);
    let mut sections = hosts.filter_map(Value::as_table).chain([&file]);
    sections.any(|section| section.contains_key("rewrite"))
}

fn hosts_of(file: &Table) -> Option<&Table> {
    file.get("host")?.as_table()
}

/// A mirror that an engine has from another setting, which the file hides.
#[derive(Debug)]
pub(super) struct OtherMirror {
    pub(super) url: String,
    /// Its TLS settings, besides those of the registry.
    pub(super) keys: Table,
}

impl OtherMirror {
    /// Returns its section. `registry` has the keys of the registry itself.
    fn section(&self, registry: &Table) -> String {
        let mut keys = registry.clone();
        keys.retain(|key, _| OWN_SETTINGS.contains(&key));
        for (key, own) in &self.keys {
            let merged = match (keys.remove(key), own.as_array()) {
                (Some(first), Some(own)) => [as_list(&first), own.clone()].concat().into(),
                _ => own.clone(),
            };
            keys.insert(key.clone(), merged);
        }
        // With one of these, containerd would try TLS first.
        keys.retain(|key, _| key == "header" || !self.url.starts_with("http:"));
        let url = Value::from(&*self.url);
        format!("[host.{url}]\ncapabilities = {RESOLVES}\n{}", lines(&keys))
    }
}

fn as_list(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or(vec![value.clone()])
}

/// Returns `text` with the mirror as its first host. `registry` is the one that the file is for, unless it is for all.
/// `defaults` are keys for the registry itself, and `others` follow the mirror, both only in a file without hosts.
pub(super) fn with_mirror(
    text: &str,
    registry: Option<&str>,
    mirror: SocketAddr,
    mut defaults: Table,
    others: &[OtherMirror],
) -> Result<String> {
    let file = text::from_toml::<Table>(text)?;
    let url = format!("http://{mirror}");
    let hosts = hosts_of(&file);
    if hosts.is_some_and(|hosts| hosts.keys().any(|host| host.trim_end_matches('/') == url)) {
        return Ok(text.to_owned());
    }
    // containerd 1.x takes a file without hosts for none, and so has read the certificates beside it.
    defaults.retain(|key, _| hosts.is_none() && !file.contains_key(key));
    let mut added = lines(&defaults);
    // An operator's own mirror may be the only one that reaches the registry, or has the tag.
    let server = file
        .get("server")
        .and_then(Value::as_str)
        .map(|server| server.trim_end_matches('/'));
    let others = if hosts.is_none_or(Table::is_empty) { others } else { &[] };
    let mut names = hosts.into_iter().flat_map(Table::keys);
    let has_mirrors = !others.is_empty() || names.any(|host| Some(host.trim_end_matches('/')) != server);
    let capabilities = if has_mirrors { r#"["pull"]"# } else { RESOLVES };

    // The mirror relays challenges, and containerd asks the token service with the CAs of the mirror's section.
    let mut keys = format!("capabilities = {capabilities}\n");
    let authorities = authorities(hosts, &file, &defaults);
    if !authorities.is_empty() {
        keys += &format!("ca = {}\n", Value::Array(authorities));
    }
    added += &format!("[host.\"{url}\"]\n{keys}");

    let mut top = file.clone();
    top.extend(defaults);
    added.extend(others.iter().map(|other| other.section(&top)));

    // The second entry may answer a tag with its last known digest, after containerd has failed at the registry. It
    // serves nothing else, but containerd resolves only at hosts that may also pull.
    if let Some(attempt) = own_attempt(&top, registry).filter(|_| !has_mirrors) {
        added += &format!("{attempt}[host.\"{url}{OUTAGE_ROUTE}\"]\n{keys}override_path = true\n");
    }

    let edited = block::insert(text, first_table(text), &added);
    text::from_toml::<Table>(&edited)?;
    Ok(edited)
}

/// Returns the entry by which containerd tries the registry between the mirror's two. It is empty where the mirror's
/// redirect does that, and `None` if the registry's address is unknown. `file` has no other host than its `server`.
fn own_attempt(file: &Table, registry: Option<&str>) -> Option<String> {
    let hosts = hosts_of(file);
    let first_host = hosts.and_then(|hosts| hosts.values().next());
    let section = first_host.and_then(Value::as_table).unwrap_or(file);
    let has_settings = |section: &Table| OWN_SETTINGS.iter().any(|key| section.contains_key(*key));
    if !has_settings(section) && !has_settings(file) {
        return Some(String::new());
    }

    let server = file.get("server").and_then(Value::as_str).filter(|url| !url.is_empty());
    let mut address = server.or(registry.map(host_of))?.trim_end_matches('/').to_owned();
    if !address.contains("://") {
        // Without a scheme, containerd tries both on this machine.
        let is_local = format!("https://{address}").parse().is_ok_and(|url| is_loopback(&url));
        if is_local && server.is_none() {
            return None;
        }
        address.insert_str(0, "https://");
    }
    // The operator's own section for this host has the address as its key, so ours is spelled in another way.
    while hosts.is_some_and(|hosts| hosts.contains_key(&address)) {
        address.push('/');
    }

    let mut settings = section.clone();
    settings.retain(|key, _| OWN_SETTINGS.contains(&key) || ["dial_timeout", "override_path"].contains(&key));
    Some(format!(
        "[host.{}]\ncapabilities = {RESOLVES}\n{}",
        Value::from(address),
        lines(&settings)
    ))
}

/// Returns the values of `ca` in all these sections.
fn authorities(hosts: Option<&Table>, file: &Table, defaults: &Table) -> Vec<Value> {
    let sections = hosts
        .into_iter()
        .flat_map(Table::values)
        .filter_map(Value::as_table)
        .chain([file, defaults]);
    let authorities = sections.filter_map(|section| section.get("ca"));
    authorities.flat_map(as_list).collect()
}

pub(super) fn lines(keys: &Table) -> String {
    keys.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}

/// Returns the offset of the first header, or the end.
fn first_table(text: &str) -> usize {
    let mut starts = [0].into_iter().chain(text.match_indices('\n').map(|(at, _)| at + 1));
    // A line in a list may begin with a bracket too.
    let is_header = |at: &usize| {
        text[*at..].trim_start_matches([' ', '\t']).starts_with('[') && text::from_toml::<Table>(&text[..*at]).is_ok()
    };
    starts.find(is_header).unwrap_or(text.len())
}

/// Returns the text of a file in `folder` for use in another folder.
pub(super) fn with_absolute_paths(text: &str, folder: &Path) -> Result<String> {
    fn resolve(value: &mut toml_edit::Value, folder: &Path) {
        if let Some(list) = value.as_array_mut() {
            for value in list.iter_mut() {
                resolve(value, folder);
            }
        } else if let Some(path) = value.as_str().filter(|path| !path.is_empty()) {
            *value = (&*folder.join(path).to_string_lossy()).into();
        }
    }
    let resolve_all = |section: &mut dyn TableLike| {
        let paths = section
            .iter_mut()
            .filter(|(key, _)| ["ca", "client"].contains(&key.get()));
        for value in paths.filter_map(|(_, item)| item.as_value_mut()) {
            resolve(value, folder);
        }
    };
    // The message of this parser does not quote the file, which may hold a password.
    text::from_toml::<Table>(text)?;
    let mut file: DocumentMut = text.parse()?;
    resolve_all(file.as_table_mut());
    if let Some(hosts) = file.as_table_mut().get_mut("host").and_then(Item::as_table_like_mut) {
        for host in hosts.iter_mut().filter_map(|(_, host)| host.as_table_like_mut()) {
            resolve_all(host);
        }
    }
    Ok(file.to_string())
}

/// Returns `text` with the `present` certificates of `folder` in place of those that it names there.
pub(super) fn with_certificates(text: &str, folder: &Path, present: &Table) -> Result<String> {
    let is_foreign = |entry: &Value| {
        let first = as_list(entry).into_iter().next();
        !first.is_some_and(|path| {
            path.as_str()
                .is_some_and(|path| Path::new(path).parent() == Some(folder))
        })
    };
    let old = text::from_toml::<Table>(text)?;
    let mut file: DocumentMut = text.parse()?;
    for key in ["ca", "client"] {
        let named = old.get(key).map(as_list).unwrap_or_default();
        let mut wanted = Vec::from_iter(named.iter().filter(|entry| is_foreign(entry)).cloned());
        wanted.extend(present.get(key).map(as_list).unwrap_or_default());
        if wanted != named {
            file[key] = toml_edit::value(Value::Array(wanted).to_string().parse::<toml_edit::Value>()?);
        }
    }
    Ok(file.to_string())
}

#[cfg(test)]
mod tests {
    use nydus_control::mirror_config::LISTEN;

    use super::*;

    fn added(text: &str) -> Result<String> {
        with_mirror(text, Some("r.example"), LISTEN, Table::new(), &[])
    }

    #[test]
    fn mirror_comes_first_and_leaves_no_byte() {
        for text in [
            "",
            "server = 'https://r.example'",
            "# Ours.\r\nserver = 'https://r.example'\r\n\r\n  [host.'https://m.example']\r\n",
            "client = [\n  ['a.cert', 'a.key'],\n]\n[header]\nx = 'y'\n[host.'https://m.example']",
            "[host]\n[host.'https://m.example']\nca = 'm.crt'\n",
        ] {
            let edited = added(text).unwrap();
            assert!(
                edited.find("4001").unwrap() < edited.find("m.example").unwrap_or(usize::MAX),
                "{edited}"
            );
            let mut new = edited.parse::<Table>().unwrap();
            let mut old = text.parse::<Table>().unwrap();
            let mirror = new["host"]
                .as_table_mut()
                .unwrap()
                .remove("http://127.0.0.1:4001")
                .unwrap();
            let outage = new["host"]
                .as_table_mut()
                .unwrap()
                .remove("http://127.0.0.1:4001/v2/_outage");
            assert_eq!(outage.is_none(), text.contains("m.example"));
            assert_eq!(mirror.get("ca").is_some(), text.contains("m.crt"));
            old.entry("host").or_insert(Table::new().into());
            assert_eq!(new, old);
            assert_eq!(block::remove(&edited), text);
        }
    }

    #[test]
    fn registry_with_settings_is_tried_between_the_mirrors_entries() {
        let hosts = |text: &str| {
            let edited: DocumentMut = added(text).unwrap().parse().unwrap();
            let hosts = edited["host"].as_table().unwrap().iter();
            Vec::from_iter(hosts.map(|(name, keys)| format!("{name} {}", keys.to_string().replace('\n', ";"))))
        };
        let resolves = format!("capabilities = {RESOLVES};");
        for (text, attempt) in [
            ("ca = 'r.crt'", format!(r#"https://r.example {resolves}ca = "r.crt";"#)),
            (
                "server = 'http://s.example/v2/a'\noverride_path = true\n[header]\nx = 'y'",
                format!(r#"http://s.example/v2/a {resolves}header = {{ x = "y" }};override_path = true;"#),
            ),
            (
                "server = 'https://r.example'\n[host.'https://r.example']\nskip_verify = true",
                format!("https://r.example/ {resolves}skip_verify = true;"),
            ),
        ] {
            let found = hosts(text);
            assert_eq!(found[1], attempt);
            assert!(found[2].contains(OUTAGE_ROUTE), "{found:?}");
        }
        assert!(hosts("server = 'https://r.example'")[1].contains(OUTAGE_ROUTE));
        let for_all = with_mirror("ca = 'r.crt'", None, LISTEN, Table::new(), &[]).unwrap();
        assert!(!for_all.contains(OUTAGE_ROUTE) && !for_all.contains("dial_timeout"));
    }

    #[test]
    fn hidden_mirrors_follow_with_their_own_settings() {
        let others = [
            ("https://m.example", "ca = ['m.crt']\nskip_verify = true"),
            ("http://n.example", ""),
        ]
        .map(|(url, keys)| OtherMirror {
            url: url.to_owned(),
            keys: keys.parse().unwrap(),
        });
        let added = |text| with_mirror(text, Some("docker.io"), LISTEN, Table::new(), &others).unwrap();
        let edited = added("ca = 'hub.crt'\n");
        let expected = format!(
            "[host.\"https://m.example\"]\ncapabilities = {RESOLVES}\nca = [\"hub.crt\", \"m.crt\"]\n\
             skip_verify = true\n[host.\"http://n.example\"]\ncapabilities = {RESOLVES}\n#"
        );
        assert!(edited.contains(&expected), "{edited}");
        assert_eq!(edited.matches("skip_verify").count(), 1);
        assert_eq!(block::remove(&edited), "ca = 'hub.crt'\n");
        // The operator's file has hidden them already.
        assert!(!added("[host.'https://own.example']\n").contains("m.example"));
    }

    #[test]
    fn later_lines_stay_lines() {
        assert_eq!(
            block::remove(&(added("server = 'a'").unwrap() + "[host.b]\n")),
            "server = 'a'\n[host.b]\n"
        );
    }

    #[test]
    fn own_entry_is_kept_and_unusual_files_are_refused() {
        let own = "[host.'http://127.0.0.1:4001/']\ncapabilities = ['pull', 'resolve']\n";
        assert_eq!(added(own).unwrap(), own);
        assert!(added("server = ").is_err() && added("host = { 'https://m.example' = {} }").is_err());
    }
}

//! Docker's `hosts.toml` for Docker Hub, which must exist for as long as `registry-mirrors` has the mirror.
//!
//! From Docker 28 on, builds and the containerd image store use one HTTP client for Docker Hub and its mirrors. A mirror
//! on loopback counts as insecure, so that client would accept any certificate, and send the user's password. With a
//! `hosts.toml` that names a mirror, Docker ignores the key there, and gives each host a client of its own. The file
//! therefore repeats the operator's mirrors.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result};
use nydus_node::docker::{CERTS, Docker};
use nydus_registry::http::is_loopback;
use url::{Position, Url};

use super::folders;
use super::hosts_file::OtherMirror;
use crate::files::Change;
use crate::journal::Reader;

/// The hosts of that file.
#[derive(Debug)]
pub(super) struct HubFile {
    pub(super) mirror: SocketAddr,
    pub(super) others: Vec<OtherMirror>,
}

impl HubFile {
    /// Blocks for name lookups.
    pub(super) fn new(mirror: SocketAddr, settings: &mut Docker) -> Result<Self> {
        let mut others = Vec::<OtherMirror>::new();
        for text in settings.mirrors.clone() {
            let url = Url::parse(&text).context("an entry of `registry-mirrors` is no URL")?;
            let name = &url[Position::BeforeHost..Position::AfterPort];
            // The classic image store takes the certificates of a mirror from the folder of that mirror.
            let mut keys = folders::certificates(&Path::new(CERTS).join(name))?;
            let text = text.trim_end_matches('/');
            let mut urls = vec![text.to_owned()];
            if url.scheme() == "https" && (is_loopback(&url) || settings.is_insecure(name)) {
                keys.insert("skip_verify".to_owned(), true.into());
                urls.push(text.replacen("https", "http", 1));
            }
            for url in urls {
                if url != format!("http://{mirror}") && others.iter().all(|other| other.url != url) {
                    // Only the first has TLS.
                    let keys = std::mem::take(&mut keys);
                    others.push(OtherMirror { url, keys });
                }
            }
        }
        Ok(Self { mirror, others })
    }
}

/// Returns the change that gives Docker this file, or that takes Shoal's lines out of it.
pub(super) fn change(wanted: Option<&HubFile>) -> Result<Option<Change>> {
    folders::hub_change(Path::new(CERTS), wanted, &mut folders::open_journal()?)
}

/// Makes that change.
pub(super) fn write(wanted: Option<&HubFile>) -> Result<()> {
    let mut journal = folders::open_journal()?;
    let change = folders::hub_change(Path::new(CERTS), wanted, &mut journal)?;
    journal.apply(Reader::Hosts, change.as_slice())?;
    journal.remove_empty_directories()?;
    journal.settle(Reader::Hosts)
}

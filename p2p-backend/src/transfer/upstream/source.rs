//! How files of sources are read: by their front end, which alone knows their URLs.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use nydus_registry::registry::Client;
use nydus_scheduler::Object;
use nydus_scheduler::port::Upstream;

use super::{Call, Upstreams};
use crate::origin::error::UpstreamError;
use crate::origin::{Credential, Origin};

/// The least timeout for the headers of a source: an index may be a cache that fetches a file before it answers.
pub(super) const FIRST_BYTE: Duration = Duration::from_secs(60);

/// A range of a file of a source.
#[derive(Debug)]
pub(crate) struct FileRead {
    pub(crate) object: Object,
    /// A peer may have named it, so it may be malformed, or that of another object.
    pub(crate) locator: String,
    pub(crate) credential: Credential,
    pub(crate) range: Range<u64>,
}

pub(crate) trait FileReader: Debug + Send + Sync {
    /// Returns a successful response, after the source has confirmed that the object is at the locator.
    fn open(self: Arc<Self>, read: FileRead) -> BoxFuture<'static, Result<reqwest::Response, UpstreamError>>;
}

impl Upstreams {
    /// Returns the client of a configured source.
    pub(crate) fn source_client(&self, name: &str) -> Option<&Client> {
        Some(&self.registries.get(&Origin::upstream_of(name))?.client)
    }

    /// Returns the client of a configured registry, and whether it has a lent account.
    pub(crate) fn registry_client(&self, name: &str) -> Option<(Client, bool)> {
        self.link(Upstream::Registry, name).ok().map(|link| (link.client.clone(), link.lends))
    }

    /// Logs the failure of a source, unless that was just done.
    pub(crate) fn note_source_failure(&self, name: &str, what: &str, error: &UpstreamError) {
        self.registries.get(&Origin::upstream_of(name)).inspect(|link| link.note(error, what));
    }

    /// Sets the reader of a configured source, once.
    pub(crate) fn set_file_reader(&self, name: &str, reader: Weak<dyn FileReader>) {
        self.registries.get(&Origin::upstream_of(name)).inspect(|link| _ = link.files.set(reader));
    }
}

/// Returns the read that `call` stands for.
pub(super) fn file_read(call: &Call<'_>) -> Option<FileRead> {
    let (object, credential) = (Object(call.blob?), call.credential.cloned().unwrap_or_default());
    Some(FileRead { object, locator: call.path.to_owned(), credential, range: call.range.clone()? })
}

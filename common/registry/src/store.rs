//! Object stores: S3, OSS and plain HTTP servers that have each blob under its id.
//!
//! A [`Client`](crate::registry::Client) reads from a store as from a registry; `objects` supplies the URL and the
//! signature of each request. So a [`Route`](crate::Route) has one retry loop, health check and deadline for all.
//! [`Bucket`] is for programs that write.

mod bucket;
mod chain;
mod keys;
mod objects;
mod refusal;
mod sign;
mod upload;

pub use bucket::Bucket;
pub use keys::Role;
pub(crate) use objects::Objects;
pub(crate) use refusal::{is_denial, is_slow_down, summarize};
pub use sign::{AccessKey, Service};

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

use crate::config::Backend;

/// Checks the settings of an object store without opening anything. The error is a key of its table, and what is wrong
/// with it.
pub fn check(backend: &Backend) -> Result<(), (&'static str, String)> {
    Objects::of(backend).map(drop)
}

/// Returns the texts of the XML elements of a name, up to where the document is cut off or malformed.
pub fn elements(xml: &str, name: &str) -> impl Iterator<Item = String> {
    let mut reader = Reader::from_str(xml);
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) if tag.name().as_ref() == name.as_bytes() => {
                    let text = reader.read_text(tag.name()).ok()?.decode().ok()?;
                    return unescape(&text).ok().map(String::from);
                }
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

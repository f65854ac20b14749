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

use crate::config::Backend;

/// Checks the settings of an object store without opening anything. The error is a key of its table, and what is wrong
/// with it.
pub fn check(backend: &Backend) -> Result<(), (&'static str, String)> {
    Objects::of(backend).map(drop)
}

/// Returns the texts of the XML elements of a name.
pub fn elements(xml: &str, name: &str) -> impl Iterator<Item = String> {
    const ENTITIES: [(&str, &str); 5] = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&apos;", "'"),
        ("&amp;", "&"),
    ];
    let starts: Vec<&str> = xml.split(&format!("<{name}>")).skip(1).collect();
    let texts = starts.into_iter().filter_map(|rest| rest.split('<').next());
    texts.map(|text| {
        ENTITIES
            .iter()
            .fold(text.to_owned(), |text, (entity, plain)| text.replace(entity, plain))
    })
}

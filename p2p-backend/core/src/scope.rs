//! Keeps apart what comes from an origin that a caller can choose or write to: a registry that only `*` admits, or a
//! package index.
//!
//! Such an origin can state any hash. So its object is named by the hash and by a *scope*, and has only bytes from that
//! scope. The scope is the registry, or the link of the package. The name hides the hash, which therefore follows the
//! origin: `ORIGIN#SHA256`.

use std::collections::BTreeSet;

use nydus_rafs::Digest;
use nydus_scheduler::grid::Check;
use nydus_scheduler::{Access, Object};

use crate::cache::document::{Document, LOCATOR};
use crate::origin::{Origin, shortened, split_hash};
use crate::settings::source::Kind;
use crate::settings::{ANY_REGISTRY, Settings};

/// Which origins of this node have scopes.
#[derive(Debug, Default)]
pub struct Scopes {
    registries: BTreeSet<String>,
    admits_any: bool,
    indexes: BTreeSet<String>,
}

impl Scopes {
    pub fn new(settings: &Settings) -> Self {
        let mut registries: BTreeSet<String> = settings.registries.iter().map(|entry| entry.name.clone()).collect();
        let admits_any = registries.remove(ANY_REGISTRY);
        let indexes = settings.sources.iter().filter(|source| source.kind == Kind::PyPi);
        Self {
            registries,
            admits_any,
            indexes: indexes.map(|source| source.name.clone()).collect(),
        }
    }

    pub(crate) fn covers(&self, origin: &str) -> bool {
        match Origin::parse(origin) {
            Origin::Registry { registry, .. } => {
                self.admits_any && !registry.is_empty() && !self.registries.contains(registry)
            }
            Origin::Source { name, .. } => self.indexes.contains(name),
        }
    }

    /// Returns the object that holds what `origin` calls `stated`.
    pub fn object(&self, origin: &str, stated: Object) -> Object {
        if stated.check() == Check::Sha256 && self.covers(origin) {
            scoped(&shortened(origin), &stated.0)
        } else {
            stated
        }
    }

    /// Returns the anonymous access to that object.
    pub fn access(&self, origin: &str, stated: Object) -> Access {
        let object = self.object(origin, stated);
        let origin = &*shortened(origin);
        let origin = if object == stated {
            origin.into()
        } else {
            format!("{origin}#{}", stated.0).into()
        };
        Access {
            caller: None,
            object,
            origin,
        }
    }

    /// Returns the object of the file that a source's document describes.
    pub fn object_of(&self, document: &Document) -> Option<Object> {
        let origin = Origin::Source {
            name: &document.head.source,
            locator: document.header(LOCATOR).unwrap_or_default(),
        };
        Some(self.object(&origin.to_string(), document.object()?))
    }

    /// Whether `origin` may supply and open `object`. A peer of another release or configuration may name the two
    /// together.
    pub(crate) fn permits(&self, origin: &str, object: Object) -> bool {
        match split_hash(origin) {
            (origin, Some(sha256)) => object == scoped(origin, &sha256),
            // A peer that looks for replicas may know no origin.
            ("", None) => true,
            (origin, None) => !object.is_scoped() && self.object(origin, object) == object,
        }
    }
}

fn scoped(origin: &str, sha256: &Digest) -> Object {
    match Origin::parse(origin) {
        Origin::Registry { registry, .. } => Object::scoped(registry, sha256),
        // Not the project: an index may show each account other files under one name.
        Origin::Source { .. } => Object::scoped(origin, sha256),
    }
}

/// Returns what `origin` calls an object.
pub fn stated(origin: &str, object: Object) -> Digest {
    split_hash(origin).1.unwrap_or(object.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOB: Object = Object(Digest([7; 32]));

    fn scopes() -> Scopes {
        Scopes {
            registries: ["listed".into()].into(),
            admits_any: true,
            indexes: ["py".into()].into(),
        }
    }

    #[test]
    fn only_trusted_origins_share_by_digest() {
        let name = |origin| scopes().object(origin, BLOB);
        assert_eq!([name("listed/a"), name("@hub/a")], [BLOB; 2]);
        assert_eq!(name("one/a"), name("one/b"));
        let apart = BTreeSet::from([name("one/a"), name("two/a"), name("@py/h/a.whl"), name("@py/h/b.whl")]);
        assert_eq!(apart.len(), 4);
        assert!(
            apart
                .iter()
                .all(|object| object.is_copy_of(&BLOB.0) && !object.is_copy_of(&Digest([8; 32])))
        );
    }

    #[test]
    fn origin_is_permitted_only_its_own_object() {
        let scopes = scopes();
        let accesses = ["listed/a", "one/a", "two/a", "@py/h/a.whl"].map(|origin| scopes.access(origin, BLOB));
        for own in &accesses {
            assert_eq!(stated(&own.origin, own.object), BLOB.0);
            for other in &accesses {
                assert_eq!(
                    scopes.permits(&own.origin, other.object),
                    own == other,
                    "{own:?} {other:?}"
                );
            }
            assert!(!scopes.permits("one/a", own.object) && !scopes.permits("@py/h/a.whl", own.object));
        }
    }
}

//! Whether a caller gets a blob or a manifest.

use nydus_scheduler::Authorization;

/// What the registry has said to this request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Word {
    Unasked,
    /// It has failed, or is known not to answer.
    Failed,
    /// With the size of the content.
    Granted(u64),
    Refused,
}

/// All that the decision depends on. No grant of another caller is among it, but for what anyone may read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub(super) registry: Word,
    /// The caller's grant, or a public one.
    pub(super) own: Authorization,
    /// The grant of the caller's credential.
    pub(super) mark: Authorization,
    /// The grant of an anonymous token.
    pub(super) anonymous: Authorization,
    /// The size of the content in the cache.
    pub(super) cached: Option<u64>,
    /// The size in the cluster's record of a public image.
    pub(super) recorded: Option<u64>,
}

/// Each consent has the size of the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Remembered(u64),
    Granted(u64),
    /// By what the registry has said before its outage.
    Earlier(u64),
    Refused,
    /// Only the registry can tell.
    Unknown,
}

impl Facts {
    pub(super) fn decide(self) -> Decision {
        match (self.registry, self.own) {
            (Word::Refused, _) => Decision::Refused,
            (Word::Granted(size), _) => Decision::Granted(size),
            (Word::Unasked, Authorization::Fresh(Some(size))) => Decision::Remembered(size),
            (Word::Unasked, _) => Decision::Unknown,
            (Word::Failed, _) => self.earlier().map_or(Decision::Unknown, Decision::Earlier),
        }
    }

    /// Returns the size if the caller gets the content in an outage.
    pub(super) fn earlier(self) -> Option<u64> {
        let size = |grant| match grant {
            Authorization::Fresh(size) | Authorization::Stale(size) => size.or(self.cached),
            Authorization::Unknown => None,
        };
        [self.own, self.mark, self.anonymous]
            .into_iter()
            .find_map(size)
            .or(self.recorded)
    }
}

#[cfg(test)]
mod tests {
    use Authorization::{Fresh, Stale};
    use Decision::{Earlier, Granted, Refused, Remembered, Unknown};

    use super::*;

    #[test]
    fn registry_decides_and_earlier_grants_serve_its_outage() {
        let no = Authorization::Unknown;
        let none = Facts {
            registry: Word::Unasked,
            own: no,
            mark: no,
            anonymous: no,
            cached: None,
            recorded: None,
        };
        for (facts, unasked, in_outage) in [
            (none, Unknown, Unknown),
            (
                Facts {
                    cached: Some(7),
                    ..none
                },
                Unknown,
                Unknown,
            ),
            (
                Facts {
                    own: Fresh(Some(7)),
                    ..none
                },
                Remembered(7),
                Earlier(7),
            ),
            (
                Facts {
                    own: Fresh(None),
                    ..none
                },
                Unknown,
                Unknown,
            ),
            (
                Facts {
                    own: Fresh(None),
                    cached: Some(7),
                    ..none
                },
                Unknown,
                Earlier(7),
            ),
            (
                Facts {
                    own: Stale(Some(7)),
                    cached: Some(8),
                    ..none
                },
                Unknown,
                Earlier(7),
            ),
            (
                Facts {
                    mark: Stale(Some(7)),
                    ..none
                },
                Unknown,
                Earlier(7),
            ),
            (
                Facts {
                    anonymous: Fresh(Some(7)),
                    ..none
                },
                Unknown,
                Earlier(7),
            ),
            (
                Facts {
                    recorded: Some(7),
                    ..none
                },
                Unknown,
                Earlier(7),
            ),
        ] {
            let words = [Word::Unasked, Word::Failed, Word::Granted(9), Word::Refused];
            let found = words.map(|registry| Facts { registry, ..facts }.decide());
            assert_eq!(found, [unasked, in_outage, Granted(9), Refused], "{facts:?}");
        }
    }
}

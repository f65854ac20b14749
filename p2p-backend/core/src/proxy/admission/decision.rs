//! Whether a caller gets a blob or a manifest.

use nydus_scheduler::Authorization;

/// What the registry has said to this request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RegistryAnswer {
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
    pub registry: RegistryAnswer,
    /// The caller's grant, or a public one.
    pub own: Authorization,
    /// The grant of the caller's credential.
    pub mark: Authorization,
    /// The grant of an anonymous token.
    pub anonymous: Authorization,
    /// The size of the content in the cache.
    pub cached: Option<u64>,
    /// The size in the cluster's record of a public image.
    pub(super) public_size: Option<u64>,
}

/// Each consent has the size of the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    FreshGrant(u64),
    Granted(u64),
    /// By what the registry has said before its outage.
    StaleGrant(u64),
    Refused,
    /// Only the registry can tell.
    Unknown,
}

impl Facts {
    pub(super) fn decide(self) -> Decision {
        match (self.registry, self.own) {
            (RegistryAnswer::Refused, _) => Decision::Refused,
            (RegistryAnswer::Granted(size), _) => Decision::Granted(size),
            (RegistryAnswer::Unasked, Authorization::Fresh(Some(size))) => Decision::FreshGrant(size),
            (RegistryAnswer::Unasked, _) => Decision::Unknown,
            (RegistryAnswer::Failed, _) => self
                .size_granted_in_outage()
                .map_or(Decision::Unknown, Decision::StaleGrant),
        }
    }

    /// Returns the size if the caller gets the content in an outage.
    pub(super) fn size_granted_in_outage(self) -> Option<u64> {
        let size = |grant| match grant {
            Authorization::Fresh(size) | Authorization::Stale(size) => size.or(self.cached),
            Authorization::Unknown => None,
        };
        [self.own, self.mark, self.anonymous]
            .into_iter()
            .find_map(size)
            .or(self.public_size)
    }
}

#[cfg(test)]
mod tests {
    use Authorization::{Fresh, Stale};
    use Decision::{FreshGrant, Granted, Refused, StaleGrant, Unknown};

    use super::*;

    #[test]
    fn registry_decides_and_earlier_grants_serve_its_outage() {
        let no = Authorization::Unknown;
        let none = Facts {
            registry: RegistryAnswer::Unasked,
            own: no,
            mark: no,
            anonymous: no,
            cached: None,
            public_size: None,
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
                FreshGrant(7),
                StaleGrant(7),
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
                StaleGrant(7),
            ),
            (
                Facts {
                    own: Stale(Some(7)),
                    cached: Some(8),
                    ..none
                },
                Unknown,
                StaleGrant(7),
            ),
            (
                Facts {
                    mark: Stale(Some(7)),
                    ..none
                },
                Unknown,
                StaleGrant(7),
            ),
            (
                Facts {
                    anonymous: Fresh(Some(7)),
                    ..none
                },
                Unknown,
                StaleGrant(7),
            ),
            (
                Facts {
                    public_size: Some(7),
                    ..none
                },
                Unknown,
                StaleGrant(7),
            ),
        ] {
            let words = [
                RegistryAnswer::Unasked,
                RegistryAnswer::Failed,
                RegistryAnswer::Granted(9),
                RegistryAnswer::Refused,
            ];
            let found = words.map(|registry| Facts { registry, ..facts }.decide());
            assert_eq!(found, [unasked, in_outage, Granted(9), Refused], "{facts:?}");
        }
    }
}

//! In which requests a blob is uploaded. No registry announces what it takes, so that is learned from its refusals.

use nydus_registry::http::HttpError;
use nydus_registry::registry::RegistryError;

/// The part sizes to try in turn. The last is the default limit of the strictest proxies.
const PART_SIZES: [u64; 4] = [64 << 20, 16 << 20, STORE_MINIMUM, 1 << 20];
/// The smallest part of the object stores behind registries. Smaller ones are sent only after a refusal.
const STORE_MINIMUM: u64 = 5 << 20;
/// GHCR refuses a larger part with 416.
const GHCR_MAXIMUM: u64 = 4 << 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, derive_more::Display)]
pub(crate) enum Strategy {
    /// One PATCH, and one for the rest after each interruption.
    #[default]
    #[display("as a stream")]
    Stream,
    /// A PATCH for each part of this size.
    #[display("in parts of {_0} bytes")]
    Parts(u64),
    /// One PUT, which cannot be resumed. Artifact Registry takes no parts.
    #[display("in one request")]
    Monolithic,
}

/// A failure that another strategy may avoid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    TooLarge,
    RangeRefused,
    PatchRefused,
    /// A proxy may reject a large request by closing the connection, which loses its response.
    BrokenAgain,
}

impl Obstacle {
    pub(super) fn of(error: &RegistryError, has_failed_before: bool) -> Option<Self> {
        match error {
            RegistryError::Refused(refusal) => match (refusal.method.as_str(), refusal.status.as_u16()) {
                (_, 413) => Some(Self::TooLarge),
                ("PATCH" | "PUT", 416) => Some(Self::RangeRefused),
                ("PATCH", 400 | 405 | 501) => Some(Self::PatchRefused),
                _ => None,
            },
            RegistryError::Http(HttpError::Broken { .. }) if has_failed_before => Some(Self::BrokenAgain),
            _ => None,
        }
    }
}

impl Strategy {
    /// Returns the most bytes of one request.
    pub(super) fn limit(self) -> u64 {
        match self {
            Self::Parts(size) => size,
            Self::Stream | Self::Monolithic => u64::MAX,
        }
    }

    /// Returns what to try after a request of `length` bytes has failed.
    pub(super) fn after(self, obstacle: Obstacle, length: u64) -> Option<Self> {
        let below = |limit| PART_SIZES.into_iter().find(|size| *size < limit);
        match obstacle {
            Obstacle::TooLarge => below(length).map(Self::Parts),
            Obstacle::RangeRefused if length > GHCR_MAXIMUM => Some(Self::Parts(GHCR_MAXIMUM)),
            _ if self == Self::Monolithic => None,
            Obstacle::RangeRefused | Obstacle::PatchRefused => Some(Self::Monolithic),
            Obstacle::BrokenAgain => below(self.limit())
                .filter(|size| *size >= STORE_MINIMUM)
                .map(Self::Parts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Obstacle::*;
    use super::Strategy::*;

    #[test]
    fn obstacle_selects_next_strategy() {
        const MIB: u64 = 1 << 20;
        for (used, obstacle, length, next) in [
            (Stream, TooLarge, 12 * MIB, Some(Parts(5 * MIB))),
            (Parts(MIB), TooLarge, MIB, None),
            (Monolithic, TooLarge, 2 * MIB, Some(Parts(MIB))),
            (Stream, RangeRefused, 5 * MIB, Some(Parts(4 * MIB))),
            (Parts(4 * MIB), RangeRefused, 4 * MIB, Some(Monolithic)),
            (Stream, PatchRefused, MIB, Some(Monolithic)),
            (Parts(16 * MIB), BrokenAgain, MIB, Some(Parts(5 * MIB))),
            (Parts(5 * MIB), BrokenAgain, 5 * MIB, None),
            (Monolithic, BrokenAgain, 100 * MIB, None),
        ] {
            assert_eq!(used.after(obstacle, length), next, "{used} after {obstacle:?}");
        }
    }
}

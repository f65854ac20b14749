//! Decides whether a new container may stand on a layer whose files its chain ID does not prove, without I/O.

use crate::snapshots::skipped::check::Verdict;

/// What a layer rests on in place of its diff ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Basis {
    /// The word of the image that it was skipped for: an eStargz table of contents, or an attached Nydus image.
    Image,
    /// A signature of a key that the operator has removed since.
    RemovedKey,
    /// A bootstrap without chunk digests, whose data only the registry of its first pull vouches for.
    Registry {
        /// Whether all its tars are layers below it, so that they can be unpacked in its place.
        has_layers: bool,
    },
}

/// What the images of the container's namespace say about the layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Testimony {
    /// All that have it would have given it the same files, and there is at least one.
    Agreed,
    /// None has it.
    Silent,
    /// One would have given it other files, or might have.
    Contradicted,
    /// The documents of one cannot be read, so it may have the layer.
    Unreadable,
    /// containerd does not list them.
    Failing,
    /// No containerd is found.
    Absent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Admit,
    /// Read the layers, and compare them with the files that the node serves.
    Check,
    /// Unpack the tars, which verifies them.
    Unpack,
    TryAgain,
    Refuse,
}

/// `verdict` is the result of an earlier check.
pub(super) fn decide(basis: Basis, verdict: Option<&Verdict>, testimony: Testimony) -> Decision {
    use Testimony::{Absent, Agreed, Contradicted, Failing, Silent, Unreadable};
    match (verdict, basis, testimony) {
        (Some(Verdict::Matches), ..)
        | (None, Basis::Image, Agreed)
        // Without containerd's records, the caller keeps its own, as BuildKit does.
        | (None, Basis::Registry { .. }, Agreed | Silent | Absent) => Decision::Admit,
        (None, Basis::Image | Basis::RemovedKey, _) => Decision::Check,
        (None, Basis::Registry { .. }, Failing) => Decision::TryAgain,
        (None, Basis::Registry { has_layers: true }, Contradicted | Unreadable) => Decision::Unpack,
        (Some(Verdict::Differs(_)), ..)
        | (None, Basis::Registry { has_layers: false }, Contradicted | Unreadable) => Decision::Refuse,
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Admit, Check, Refuse, TryAgain, Unpack};
    use super::Testimony::{Absent, Agreed, Contradicted, Failing, Silent, Unreadable};
    use super::*;

    const TESTIMONIES: [Testimony; 6] = [Agreed, Silent, Contradicted, Unreadable, Failing, Absent];
    const TABLE: [(Basis, [Decision; 6]); 4] = [
        (Basis::Image, [Admit, Check, Check, Check, Check, Check]),
        (Basis::RemovedKey, [Check; 6]),
        (
            Basis::Registry { has_layers: true },
            [Admit, Admit, Unpack, Unpack, TryAgain, Admit],
        ),
        (
            Basis::Registry { has_layers: false },
            [Admit, Admit, Refuse, Refuse, TryAgain, Admit],
        ),
    ];

    #[test]
    fn unchecked_layer_follows_table() {
        for (basis, expected) in TABLE {
            assert_eq!(
                TESTIMONIES.map(|testimony| decide(basis, None, testimony)),
                expected,
                "{basis:?}"
            );
        }
    }

    #[test]
    fn verdict_outweighs_all_images() {
        for (verdict, expected) in [(Verdict::Matches, Admit), (Verdict::Differs(String::new()), Refuse)] {
            for (basis, _) in TABLE {
                assert_eq!(
                    TESTIMONIES.map(|testimony| decide(basis, Some(&verdict), testimony)),
                    [expected; 6]
                );
            }
        }
    }
}

//! The seeded order of faults. Each round has every kind once, in a new order and with new parameters.

use std::time::Duration;

use crate::kinds::Kind;
use crate::rng::Rng;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: Kind,
    /// The pause before it.
    pub(crate) pause: Duration,
    /// Its minimum duration.
    pub(crate) duration: Duration,
    /// The seed of its further parameters.
    pub(crate) salt: u64,
    pub(crate) ends_round: bool,
}

/// An endless sequence of faults.
#[derive(Debug)]
pub(crate) struct Schedule {
    rng: Rng,
    kinds: Vec<Kind>,
    round: Vec<Kind>,
}

impl Schedule {
    pub(crate) fn new(seed: u64, kinds: &[Kind]) -> Self {
        Self {
            rng: Rng::new(seed),
            kinds: kinds.to_vec(),
            round: Vec::new(),
        }
    }
}

impl Iterator for Schedule {
    type Item = Fault;

    fn next(&mut self) -> Option<Fault> {
        if self.round.is_empty() {
            self.round.clone_from(&self.kinds);
        }
        let at = usize::try_from(self.rng.below(self.round.len() as u64)).expect("the index fits a usize");
        let kind = self.round.swap_remove(at);
        let (shortest, longest) = kind.duration();
        let spread = u64::try_from((longest - shortest).as_millis()).unwrap_or(0);
        Some(Fault {
            kind,
            pause: Duration::from_millis(500 + self.rng.below(700)),
            duration: shortest + Duration::from_millis(self.rng.below(spread + 1)),
            salt: self.rng.next(),
            ends_round: self.round.is_empty(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeded_rounds_contain_every_kind_once() {
        let of = |seed| {
            Schedule::new(seed, Kind::ALL)
                .take(3 * Kind::ALL.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(of(7), of(7));
        assert_ne!(of(7), of(8));
        for round in of(7).chunks(Kind::ALL.len()) {
            let mut kinds: Vec<Kind> = round.iter().map(|fault| fault.kind).collect();
            kinds.sort_unstable();
            assert_eq!(kinds, Kind::ALL);
            assert!(round.last().is_some_and(|fault| fault.ends_round));
            assert!(round.iter().rev().skip(1).all(|fault| !fault.ends_round));
        }
    }
}

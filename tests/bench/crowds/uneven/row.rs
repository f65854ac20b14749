//! The rows as `UNEVEN` names them, and their targets.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::fault::Fault;

/// The round trip to the peers of [`Kind::Far`].
pub(super) const FAR: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Healthy,
    Far,
    Sick(Fault),
    LateRegistry,
    PausingRegistry,
    LateSeeds,
    Churn,
}

const KINDS: [(&str, Kind); 17] = [
    ("healthy", Kind::Healthy),
    ("far", Kind::Far),
    ("slow1", Kind::Sick(Fault::Slow { megabits: 1 })),
    ("slow5", Kind::Sick(Fault::Slow { megabits: 5 })),
    ("slow20", Kind::Sick(Fault::Slow { megabits: 20 })),
    ("holder20", Kind::Sick(Fault::SlowHolder { megabits: 20 })),
    ("route1", Kind::Sick(Fault::SlowRoute { megabits: 1 })),
    ("route5", Kind::Sick(Fault::SlowRoute { megabits: 5 })),
    ("paused", Kind::Sick(Fault::Paused)),
    ("stutter", Kind::Sick(Fault::Stutter)),
    ("hung", Kind::Sick(Fault::HungDisk)),
    ("full", Kind::Sick(Fault::FullDisk)),
    ("noroute", Kind::Sick(Fault::NoRoute)),
    ("late", Kind::LateRegistry),
    ("gaps", Kind::PausingRegistry),
    ("seeds", Kind::LateSeeds),
    ("churn", Kind::Churn),
];

/// The table but for its sick nodes.
const WITHOUT_FAULT: &str = "4x200+healthy,8x200+healthy,4x200+healthy+lone,4x200+healthy+lone+small,\
    4x200+far+lone,4x200+far+lone+small,4x200+late,4x200+gaps,8x100+seeds,8x100+churn";

/// `NODESxMBIT+KIND[+lone][+small]`.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) nodes: usize,
    pub(super) megabits: u32,
    pub(super) kind: Kind,
    pub(super) is_lone: bool,
    pub(super) is_small: bool,
}

impl Row {
    fn parse(name: &str) -> Option<Self> {
        let mut words = name.split('+').peekable();
        let (nodes, megabits) = words.next()?.split_once('x')?;
        let kind = words.next()?;
        let row = Self {
            name: name.to_owned(),
            nodes: nodes.parse().ok().filter(|nodes| (3..=240).contains(nodes))?,
            megabits: megabits.parse().ok().filter(|megabits| *megabits > 0)?,
            kind: KINDS.into_iter().find(|(known, _)| *known == kind)?.1,
            is_lone: words.next_if_eq(&"lone").is_some(),
            is_small: words.next_if_eq(&"small").is_some(),
        };
        words.next().is_none().then_some(row)
    }

    /// Returns the target in seconds, given those of the control.
    pub(super) fn time_limit(&self, control: f64, blobs: usize) -> Option<f64> {
        match (self.kind, self.is_lone) {
            (Kind::Sick(_), _) => Some(1.3 * control + 1.0),
            (Kind::Healthy, false) => Some(1.3 * control),
            (Kind::Healthy, true) => Some(1.2 * control + 0.3),
            (Kind::Far, true) => Some(1.2 * control + 0.3 + FAR.as_secs_f64() * blobs as f64),
            _ => None,
        }
    }

    pub(super) fn egress_limit(&self, sick_share: f64) -> Option<f64> {
        match self.kind {
            Kind::Sick(_) | Kind::Healthy => Some(1.05 + sick_share),
            Kind::LateRegistry | Kind::PausingRegistry | Kind::LateSeeds => Some(1.25),
            Kind::Churn => Some(1.3),
            Kind::Far => None,
        }
    }
}

fn table() -> Vec<String> {
    let mut names: Vec<String> = WITHOUT_FAULT.split(',').map(str::to_owned).collect();
    for size in ["4x200", "16x100"] {
        for (fault, _) in KINDS.iter().filter(|(_, kind)| matches!(kind, Kind::Sick(_))) {
            names.extend(["", "+small", "+lone", "+lone+small"].map(|load| format!("{size}+{fault}{load}")));
        }
    }
    names
}

/// Each entry of the list is a row, or else words that select the rows of the table which have them all.
pub(super) fn select(list: &str) -> Result<Vec<Row>> {
    let mut names = Vec::new();
    for entry in list.split(',') {
        let matches = |name: &String| {
            entry
                .split_terminator('+')
                .all(|word| name.split('+').any(|own| own == word))
        };
        let found = match Row::parse(entry) {
            Some(row) => vec![row.name],
            None => table().into_iter().filter(matches).collect(),
        };
        ensure!(
            !found.is_empty(),
            "`UNEVEN` names `{entry}`; a row is NODESxMBIT+KIND[+lone][+small], with 3 to 240 nodes and one of {}",
            KINDS.map(|(name, _)| name).join(", ")
        );
        names.extend(found);
    }
    names
        .iter()
        .map(|name| Row::parse(name).with_context(|| format!("`{name}` is no row")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_name_or_select_rows() {
        for (list, rows) in [
            ("", 98),
            ("4x200+hung", 1),
            ("hung+lone,5x9+far+small", 5),
            ("16x100", 44),
        ] {
            assert_eq!(select(list).unwrap().len(), rows, "{list}");
        }
        for list in ["tired", "2x100+hung", "4x0+hung", "4x200+hung+full"] {
            assert!(select(list).is_err(), "{list}");
        }
    }
}

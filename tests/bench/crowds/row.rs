//! The rows of the table, as `CROWDS` names them.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, ensure};

/// The whole table.
pub(super) const ALL: &str = "8x25,8x100,8x1000,8x25+busy,8x100+busy,8x1000+busy,8x1000+stall,\
    32x25,32x100,32x1000,32x25+busy,32x100+busy,32x1000+busy,32x100+kill,32x100+vanish,\
    64x100,24x100+zones,16x100+mixed,16x1000+lazy,8x1000+lazy";

/// The scenario of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// All nodes read one blob at once.
    Plain,
    /// The same while four threads spin.
    Busy,
    /// A third of the nodes is killed when a quarter is read.
    Kill,
    /// The same without a reset: their links are unplugged first.
    Vanish,
    /// One node reads a blob whose only holder vanishes after a quarter.
    Stall,
    /// The nodes are in two zones.
    Zones,
    /// Every second node runs `OTHER_PROGRAMS`.
    Mixed,
    /// All nodes start the image lazily.
    Lazy,
}

const SUFFIXES: [(Kind, &str); 8] = [
    (Kind::Plain, ""),
    (Kind::Busy, "+busy"),
    (Kind::Kill, "+kill"),
    (Kind::Vanish, "+vanish"),
    (Kind::Stall, "+stall"),
    (Kind::Zones, "+zones"),
    (Kind::Mixed, "+mixed"),
    (Kind::Lazy, "+lazy"),
];

/// `NODESxMBIT[+KIND]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) nodes: usize,
    pub(super) megabits: u32,
    pub(super) kind: Kind,
}

impl Row {
    /// Returns the egress target, excluding bytes lost with killed nodes.
    pub(super) fn limit(self) -> Option<f64> {
        match self.kind {
            Kind::Plain if self.nodes <= 32 => Some(1.05),
            Kind::Zones => Some(1.05),
            Kind::Plain | Kind::Lazy | Kind::Kill | Kind::Vanish => Some(1.10),
            Kind::Busy => Some(1.15),
            Kind::Stall | Kind::Mixed => None,
        }
    }

    /// Returns whether both rows can use one cluster.
    pub(super) fn shares_cluster(&self, other: &Self) -> bool {
        let layout = |row: &Self| (row.nodes, row.kind == Kind::Zones, row.kind == Kind::Mixed);
        layout(self) == layout(other)
    }
}

impl FromStr for Row {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (size, suffix) = text.split_at(text.find('+').unwrap_or(text.len()));
            let (nodes, megabits) = size.split_once('x')?;
            let (kind, _) = SUFFIXES.into_iter().find(|(_, known)| *known == suffix)?;
            Some(Self {
                nodes: nodes.parse().ok()?,
                megabits: megabits.parse().ok()?,
                kind,
            })
        };
        let row = parse().with_context(|| {
            let suffixes = SUFFIXES.map(|(_, suffix)| suffix).join(" ");
            format!("`CROWDS` names `{text}`; a row is NODESxMBIT, such as 8x100, and may end in one of{suffixes}")
        })?;
        ensure!(
            (3..=240).contains(&row.nodes) && row.megabits > 0,
            "`{text}`: use 3 to 240 nodes, and a rate above 0"
        );
        Ok(row)
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = SUFFIXES
            .into_iter()
            .find(|(kind, _)| *kind == self.kind)
            .map_or("", |(_, suffix)| suffix);
        write!(f, "{}x{}{suffix}", self.nodes, self.megabits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_names_round_trip() {
        for name in ALL.split(',') {
            assert_eq!(name.parse::<Row>().unwrap().to_string(), name);
        }
        for name in ["", "8", "8x", "8x100+", "8x100+tired", "2x100", "241x100", "8x0"] {
            assert!(name.parse::<Row>().is_err(), "{name}");
        }
    }
}

//! Prints the results of one origin.

use super::round::{Sample, Starts};
use super::row::{Row, Work};
use crate::series::Series;

const GIB: f64 = (1 << 30) as f64;
const COLUMNS: [&str; 14] = [
    "MB/s",
    "of `ranges`",
    "MB/s with a sync",
    "written",
    "requests per GiB",
    "open at most",
    "connections",
    "egress",
    "CPU s per GiB",
    "of the other's",
    "MB/s per core",
    "cores busy, %",
    "nydusd, MiB",
    "mirror, MiB",
];

/// The rounds of a row.
pub(super) struct Line {
    pub(super) row: Row,
    pub(super) this: Vec<Sample>,
    /// With `OTHER_PROGRAMS`.
    pub(super) other: Vec<Sample>,
}

impl Line {
    pub(super) fn new(row: Row) -> Self {
        Self {
            row,
            this: Vec::new(),
            other: Vec::new(),
        }
    }
}

pub(super) fn print(lines: &[Line]) {
    println!(
        "| | {} |\n| --- |{}",
        COLUMNS.join(" | "),
        " ---: |".repeat(COLUMNS.len())
    );
    for Line { row, this, other } in lines {
        let is_control = |line: &&Line| line.row.work == Work::Ranges && line.row.has_slow_disk == row.has_slow_disk;
        let ranges = lines.iter().find(is_control).map_or(&[][..], |line| &line.this);
        print_read(row.key, this, ranges, other);
        print_read(&format!("{}, other", row.key), other, ranges, &[]);
    }
    for Line { row, this, other } in lines {
        print_starts(row.key, this);
        print_starts(&format!("{}, other", row.key), other);
    }
}

fn print_read(name: &str, samples: &[Sample], ranges: &[Sample], other: &[Sample]) {
    if samples.is_empty() {
        return;
    }
    let median = |figure: fn(&Sample) -> f64| samples.iter().map(figure).collect::<Series>().median();
    let cells: [String; COLUMNS.len()] = [
        speed(samples).to_string(),
        optional(speed(samples).ratio(&speed(ranges)), 2),
        format!("{:.0}", median(|sample| sample.bytes / 1e6 / sample.synced_seconds)),
        optional(median(|sample| sample.written / sample.bytes), 2),
        format!(
            "{:.0}",
            median(|sample| sample.origin.requests as f64 * GIB / sample.bytes)
        ),
        format!("{:.0}", median(|sample| sample.origin.peak_open as f64)),
        format!("{:.0}", median(|sample| sample.origin.connections as f64)),
        format!("{:.2}", median(|sample| sample.origin.bytes as f64 / sample.bytes)),
        optional(cpu(samples).median(), 2),
        optional(cpu(samples).ratio(&cpu(other)), 2),
        optional(GIB / 1e6 / cpu(samples).median(), 0),
        format!("{:.0}", median(|sample| sample.busy_share * 100.0)),
        optional(median(|sample| sample.nydusd_mebibytes), 0),
        optional(median(|sample| sample.mirror_mebibytes), 0),
    ];
    println!("| {name} | {} |", cells.join(" | "));
}

fn print_starts(name: &str, samples: &[Sample]) {
    let series = |figure: fn(Starts) -> f64| {
        samples
            .iter()
            .filter_map(|sample| sample.starts)
            .map(figure)
            .collect::<Series>()
    };
    let alone = series(|starts| starts.alone);
    let beside = series(|starts| starts.beside);
    let overlap = series(|starts| starts.overlap / starts.beside * 100.0).median();
    if alone.len() > 0 {
        let ratio = beside.ratio(&alone);
        println!(
            "\n{name}: {alone} s alone, {beside} s beside the read: {ratio:.2}x. The read lasted for {overlap:.0} % of it."
        );
    }
}

fn speed(samples: &[Sample]) -> Series {
    samples
        .iter()
        .map(|sample| sample.bytes / 1e6 / sample.seconds)
        .collect()
}

fn cpu(samples: &[Sample]) -> Series {
    samples
        .iter()
        .map(|sample| sample.cpu_seconds * GIB / sample.bytes)
        .collect()
}

/// Leaves out a figure of a daemon or a control that has not run.
fn optional(value: f64, digits: usize) -> String {
    if value.is_normal() {
        format!("{value:.digits$}")
    } else {
        "-".to_owned()
    }
}

//! Output that contains users' text: names, labels and paths.

use std::io::{self, Write as _};

use nydus_host::text::is_unsafe;
use serde_json::Value;

fn replace(text: &str, escape: impl Fn(char) -> String) -> String {
    text.chars()
        .map(|c| if is_unsafe(c) { escape(c) } else { c.to_string() })
        .collect()
}

/// Escapes the characters that a terminal would interpret.
pub(crate) fn escape(text: &str) -> String {
    replace(text, |c| c.escape_default().to_string())
}

/// JSON itself requires escapes only below U+0020.
pub(crate) fn json(value: &Value) -> String {
    escape_as_json(&value.to_string())
}

/// Escapes the same characters within each line, so that JSON stays valid.
pub(crate) fn escape_as_json(text: &str) -> String {
    replace(text, |c| {
        if matches!(c, '\n' | '\t') {
            c.to_string()
        } else {
            format!("\\u{:04x}", u32::from(c))
        }
    })
}

/// Aligns the cells of rows, those of the columns `right` to the right.
pub(crate) fn table<const N: usize>(rows: &[[String; N]], right: impl std::ops::RangeBounds<usize>) -> String {
    /// A longer cell shifts only its own row.
    const MAX_WIDTH: usize = 100;
    let rows: Vec<[String; N]> = rows.iter().map(|row| row.each_ref().map(|cell| escape(cell))).collect();
    let widths: [usize; N] = std::array::from_fn(|column| {
        rows.iter()
            .map(|row| row[column].chars().count())
            .filter(|width| *width <= MAX_WIDTH)
            .max()
            .unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).enumerate().map(|(column, (cell, width))| {
            if right.contains(&column) {
                format!("{cell:>width$}")
            } else {
                format!("{cell:<width$}")
            }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Returns the number and the noun in its right form.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Prints escaped text. A closed pipe is no error.
pub(crate) fn output(text: &str) -> anyhow::Result<()> {
    match writeln!(io::stdout(), "{text}") {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

/// Prints a line on standard error.
pub(crate) fn note(text: &str) {
    // There is nowhere else to report a failure.
    let _ = writeln!(io::stderr(), "{}", escape(text));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_never_reach_terminal() {
        let name = "é\x1b[2J\n\t\x7f\u{9b}\u{202e}";
        let printed = table(&[[name.to_owned()]], ..0);
        let raw = json(&name.into());
        assert_eq!(printed, r"é\u{1b}[2J\n\t\u{7f}\u{9b}\u{202e}");
        assert!(!raw.contains(is_unsafe));
        assert_eq!(serde_json::from_str::<String>(&raw).unwrap(), name);
    }
}

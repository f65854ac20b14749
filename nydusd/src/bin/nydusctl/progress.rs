//! Shows progress on standard error: one line that changes on a terminal, and else a line now and then.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use nydus_host::space::Size;

/// On a terminal, and in a log.
pub(super) const INTERVALS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

pub(super) struct Meter {
    verb: &'static str,
    is_terminal: bool,
    /// The last line's time and bytes.
    last: (Instant, Option<u64>),
    is_shown: bool,
}

impl Meter {
    pub(super) fn new(verb: &'static str) -> Self {
        Self {
            verb,
            is_terminal: io::stderr().is_terminal(),
            last: (Instant::now(), None),
            is_shown: false,
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.last.0.elapsed() >= if self.is_terminal { INTERVALS.0 } else { INTERVALS.1 }
    }

    /// `from_peers` is a percentage.
    pub(super) fn show(&mut self, done: u64, total: u64, from_peers: Option<u64>) {
        let before = *self.last.1.get_or_insert(done);
        if !self.is_due() || total == 0 {
            return;
        }
        let speed = speed(done.saturating_sub(before), self.last.0.elapsed());
        let peers = from_peers
            .map(|share| format!(", {share} % from peers"))
            .unwrap_or_default();
        let line = format!(
            "{} {} of {} ({} %), {speed}{peers}",
            self.verb,
            Size(done),
            Size(total),
            percent(done, total)
        );
        write(&if self.is_terminal {
            format!("\r{line}\x1b[K")
        } else {
            line + "\n"
        });
        self.last = (Instant::now(), Some(done));
        self.is_shown = true;
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        if self.is_terminal && self.is_shown {
            write("\r\x1b[K");
        }
    }
}

pub(super) fn write(text: &str) {
    // A closed standard error must not end a transfer.
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Writes a line that stays, in place of a meter's.
pub(super) fn say(line: &str) {
    write(&format!(
        "{}{line}\n",
        if io::stderr().is_terminal() { "\r\x1b[K" } else { "" }
    ));
}

pub(super) fn percent(part: u64, whole: u64) -> u64 {
    (u128::from(part) * 100 / u128::from(whole.max(1))) as u64
}

pub(super) fn speed(bytes: u64, time: Duration) -> String {
    format!("{}/s", Size((bytes as f64 / time.as_secs_f64().max(0.001)) as u64))
}

/// Cuts lines to the size of the terminal, so that none wraps or scrolls. Each ends by clearing the rest of its row.
pub(super) fn fit_terminal(text: &str) -> Vec<String> {
    let size = terminal_size::terminal_size().map(|(width, height)| (usize::from(width.0), usize::from(height.0)));
    let (width, height) = size.unwrap_or((80, 24));
    let cut = |line: &str| {
        line.chars()
            .take(width.saturating_sub(1))
            .chain("\x1b[K\n".chars())
            .collect()
    };
    text.lines().take(height.saturating_sub(1)).map(cut).collect()
}

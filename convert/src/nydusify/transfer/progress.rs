//! Progress output: a bar per layer on a terminal, otherwise log lines.

use std::io::{self, IsTerminal as _, Write};

use indicatif::{MultiProgress, ProgressBar, ProgressBarIter, ProgressDrawTarget, ProgressStyle};

/// The bars of a run.
#[derive(Debug, Clone)]
pub struct Progress {
    bars: MultiProgress,
    terminal: bool,
}

impl Progress {
    /// Draws bars on standard error if it is a terminal.
    pub fn on_stderr() -> Self {
        Self::new(io::stderr().is_terminal())
    }

    pub(crate) fn new(terminal: bool) -> Self {
        let target = if terminal {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        Self {
            bars: MultiProgress::with_draw_target(target),
            terminal,
        }
    }

    /// Returns the bar of one layer.
    pub(crate) fn layer(&self, digest: &str, size: u64) -> LayerBar {
        let hex = digest.split_once(':').map_or(digest, |(_, hex)| hex);
        let name = hex.get(..12).unwrap_or(hex);
        let style = ProgressStyle::with_template("{prefix} [{bar:32}] {bytes:>10}/{total_bytes:<10} {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = self
            .bars
            .add(ProgressBar::new(size).with_style(style.progress_chars("=> ")));
        bar.set_prefix(name.to_owned());
        LayerBar {
            bar,
            name: name.to_owned(),
            lines: !self.terminal,
        }
    }

    /// Returns a writer for log lines that does not tear the bars.
    pub fn log_writer(&self) -> LogWriter {
        LogWriter(self.bars.clone())
    }
}

/// The bar of one layer.
#[derive(Debug, Clone)]
pub(crate) struct LayerBar {
    bar: ProgressBar,
    name: String,
    lines: bool,
}

impl LayerBar {
    pub(crate) fn hidden() -> Self {
        Self {
            bar: ProgressBar::hidden(),
            name: String::new(),
            lines: false,
        }
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.bar.inc(bytes);
    }

    /// Returns a reader that advances the bar.
    pub(crate) fn counting<R: io::Read>(&self, reader: R) -> ProgressBarIter<R> {
        self.bar.wrap_read(reader)
    }

    pub(crate) fn set_status(&self, what: &'static str) {
        self.bar.set_message(what);
        if self.lines {
            tracing::info!(layer = self.name, "{what}");
        }
    }

    pub(crate) fn done(&self) {
        self.set_status("converted");
    }

    pub(crate) fn end(&self, what: &'static str) {
        self.set_status(what);
        self.bar.finish();
    }
}

/// Writes log lines above the bars.
#[derive(Debug, Clone)]
pub struct LogWriter(MultiProgress);

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.suspend(|| io::stderr().write_all(bytes))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

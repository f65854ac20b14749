//! Logging: one line per event, in upstream's format.
//!
//! `[2026-07-20 10:00:00.123456 +00:00] INFO message field=value`; all levels but INFO add file and line. The level can
//! be changed at runtime, and the log file can be rotated by size.

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use nydus_host::private;
use nydus_host::text::OneLine;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{FormatEvent, FormatFields, Writer};
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use crate::clock;
use crate::crashed::restore_parent_dir;

const MAX_ROTATED: usize = 10;

/// Changes the log level at runtime. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LevelControl(Option<reload::Handle<Targets, Registry>>);

impl LevelControl {
    /// Returns a control without effect, for a process without a log.
    #[cfg(test)]
    pub(crate) fn none() -> Self {
        Self(None)
    }

    /// Sets the level. Returns false unless it is off, error, warn, info, debug or trace, in any case.
    pub(crate) fn set(&self, level: &str) -> bool {
        let Some(level) = parse(level) else { return false };
        if let Some(handle) = &self.0 {
            // Fails only if the subscriber is gone.
            let _ = handle.reload(targets(level));
        }
        true
    }
}

fn parse(level: &str) -> Option<LevelFilter> {
    // The parser also takes digits and an empty text.
    level.parse().ok().filter(|_| level.starts_with(char::is_alphabetic))
}

fn targets(level: LevelFilter) -> Targets {
    // The FUSE crate logs whole replies when a reader was killed, and the HTTP crates log every frame.
    let quiet = level.min(LevelFilter::WARN);
    Targets::new()
        .with_default(level)
        .with_target("fuse_backend_rs", LevelFilter::OFF)
        .with_targets(["h2", "hyper", "hyper_util", "reqwest", "rustls", "mio", "tower"].map(|name| (name, quiet)))
}

/// Appends `.log` to a path without an extension.
pub fn with_extension(path: &Path) -> PathBuf {
    match path.extension() {
        Some(_) => path.to_owned(),
        None => path.with_extension("log"),
    }
}

/// Starts logging to `file`, or to stderr. `rotation` is the size in MB at which the file is rotated; 0 disables that.
pub fn init(level: &str, file: Option<&Path>, rotation: u64) -> io::Result<LevelControl> {
    let sink = match file {
        Some(path) => BoxMakeWriter::new(Mutex::new(OneLine::new(LogFile::open(
            with_extension(path),
            rotation << 20,
        )?))),
        None => BoxMakeWriter::new(|| OneLine::new(io::stderr())),
    };
    let level = parse(level).unwrap_or(LevelFilter::INFO);
    let (filter, handle) = reload::Layer::new(targets(level));
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .event_format(Line)
        .with_writer(sink);
    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .try_init()
        .map_err(io::Error::other)?;

    // Log files that already exist get private permissions too.
    if let Some(path) = file.map(with_extension) {
        private::tighten(&path);
        match rotated(&path) {
            Ok(old) => {
                for path in &old {
                    private::tighten(path);
                }
            }
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot list rotated logs"),
        }
    }

    std::panic::set_hook(Box::new(|info| {
        let trace = std::backtrace::Backtrace::force_capture();
        tracing::error!("{info}\n{trace}");
    }));
    Ok(LevelControl(Some(handle)))
}

struct Line;

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let meta = event.metadata();
        write!(writer, "[{}] {} ", clock::for_log(SystemTime::now()), meta.level())?;
        if *meta.level() != Level::INFO
            && let (Some(file), Some(line)) = (meta.file(), meta.line())
        {
            write!(writer, "[{file}:{line}] ")?;
        }
        ctx.field_format().format_fields(writer.by_ref(), event)?;
        writeln!(writer)
    }
}

/// A log file that is rotated by size.
struct LogFile {
    path: PathBuf,
    file: File,
    limit: u64,
    written: u64,
}

impl LogFile {
    fn open(path: PathBuf, limit: u64) -> io::Result<Self> {
        let file = private::options().create(true).append(true).open(&path)?;
        let written = file.metadata()?.len();
        Ok(Self {
            path,
            file,
            limit,
            written,
        })
    }

    fn rotate(&mut self) -> io::Result<()> {
        let mut old = self.path.clone().into_os_string();
        old.push(format!(".{}", clock::for_file(SystemTime::now())));
        std::fs::rename(&self.path, &old)?;
        self.file = private::options().create(true).append(true).open(&self.path)?;
        self.written = 0;
        for path in rotated(&self.path)?.iter().rev().skip(MAX_ROTATED) {
            std::fs::remove_file(path)?;
        }
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The file was deleted. If it cannot be recreated, logging continues in the deleted file.
        if self.file.metadata().is_ok_and(|file| file.nlink() == 0)
            && let Ok(fresh) = restore_parent_dir(&self.path).and_then(|()| Self::open(self.path.clone(), self.limit))
        {
            *self = fresh;
        }
        if self.limit > 0 && self.written > 0 && self.written + line.len() as u64 > self.limit {
            // If rotation fails, logging continues in the old file.
            let _ = self.rotate();
        }
        let len = self.file.write(line)?;
        self.written += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the rotated files of a log, the oldest first.
fn rotated(log: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(dir), Some(name)) = (log.parent(), log.file_name().and_then(|name| name.to_str())) else {
        return Ok(Vec::new());
    };
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    let prefix = format!("{name}.");
    let mut old: Vec<PathBuf> = std::fs::read_dir(dir)?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| {
            path.file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| name.starts_with(&prefix))
        })
        .collect();
    // The names sort by time.
    old.sort();
    Ok(old)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_extension_is_added() {
        for (given, expected) in [
            ("/a/nydusd", "/a/nydusd.log"),
            ("/a/x.txt", "/a/x.txt"),
            ("/a.d/y", "/a.d/y.log"),
        ] {
            assert_eq!(with_extension(Path::new(given)), Path::new(expected));
        }
    }

    #[test]
    fn rotation_loses_no_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("nydusd.log");
        let mut log = LogFile::open(path.clone(), 20).unwrap();
        log.write_all(b"first line of it\n").unwrap();
        log.write_all(b"second line\n").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"second line\n");
        let files: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        let old = files.iter().find(|file| **file != path).unwrap();
        assert_eq!(std::fs::read(old).unwrap(), b"first line of it\n");
    }

    #[test]
    fn levels_ignore_case() {
        assert!(LevelControl::none().set("DEBUG") && LevelControl::none().set("Off"));
        assert!(!LevelControl::none().set("loud"));
    }
}

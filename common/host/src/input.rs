//! Reads files and the output of helper programs into memory, with a file type check and a size limit.
//!
//! `docs/reference/limits.md` lists which input has which limit. An input above its limit fails with
//! [`io::ErrorKind::FileTooLarge`].

use std::fs::{self, File};
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use crate::text;

/// Limit of a configuration, a key or password file, and each output stream of a helper.
pub const MAX_CONFIG: u64 = 1 << 20;
/// Limit of a file that lists things: paths, certificates, accounts.
pub const MAX_LIST: u64 = 16 << 20;
/// Limit of a state file that describes one blob or the cache: 96 bytes for each MiB of a 2 TiB blob fit.
pub const MAX_STATE: u64 = 256 << 20;

/// How often a helper is checked for its exit.
const POLL: Duration = Duration::from_millis(2);

/// The device number of `/dev/null`.
const NULL_DEVICE: u64 = nix::sys::stat::makedev(1, 3);

/// Turns the error of a missing file into `None`.
pub fn if_exists<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Opens a regular file, and returns its length.
pub fn open(path: &Path) -> io::Result<(File, u64)> {
    let regular = |found: fs::Metadata| {
        if found.is_file() {
            Ok(found.len())
        } else {
            Err(not_regular())
        }
    };
    // Checked before the open, because opening a device has side effects, and after it, because the file may have been
    // replaced.
    regular(fs::metadata(path)?)?;
    let file = open_without_waiting(path)?;
    let size = regular(file.metadata()?)?;
    Ok((file, size))
}

/// Reads a regular file.
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let (file, size) = open(path)?;
    if size > limit {
        return Err(too_large(limit));
    }
    read_stream(file, limit)
}

/// Reads a file that a flag or key names. That may also be a pipe with a writer (`<(command)`), a terminal or
/// `/dev/null`.
pub fn read_named(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let found = fs::metadata(path)?;
    let pipe = found.file_type().is_fifo();
    if !pipe && !found.file_type().is_char_device() {
        return read(path, limit);
    }
    let file = open_without_waiting(path)?;
    if !pipe && !file.is_terminal() && found.rdev() != NULL_DEVICE {
        return Err(not_regular());
    }
    // From here on a read waits for a writer that exists, and ends at once without one.
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty()))?;
    let bytes = read_stream(file, limit)?;
    // Only a named pipe can be opened before its writer; the path of an inherited one resolves to no file.
    if pipe && bytes.is_empty() && path.canonicalize().is_ok() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "not a regular file, but a pipe without a writer",
        ));
    }
    Ok(bytes)
}

/// As [`read_named`], and decodes the text as [`text::decode`] does.
pub fn read_text(path: &Path, limit: u64) -> io::Result<String> {
    Ok(text::decode(&read_named(path, limit)?)?.into_owned())
}

/// Reads to the end of a stream.
pub fn read_stream(input: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        Err(too_large(limit))
    } else {
        Ok(bytes)
    }
}

/// Runs a helper with a `request` that fits a pipe. The helper is killed when it prints more than [`MAX_CONFIG`] or
/// outlasts `timeout`.
pub fn run(command: &mut Command, request: &[u8], timeout: Duration) -> io::Result<Output> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let output = collect(&mut child, request, timeout);
    if output.is_err() {
        child.kill()?;
        child.wait()?;
    }
    output
}

/// Writes `request` to a helper process, and collects its output and exit status within `timeout`.
fn collect(child: &mut Child, request: &[u8], timeout: Duration) -> io::Result<Output> {
    let begun = Instant::now();
    // Some helpers answer without reading the request.
    if let Err(error) = child.stdin.take().expect("it is piped").write_all(request)
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(error);
    }
    let streams: [Box<dyn Read + Send>; 2] = [
        Box::new(child.stdout.take().expect("it is piped")),
        Box::new(child.stderr.take().expect("it is piped")),
    ];
    let (sender, receiver) = mpsc::channel();
    for (index, stream) in streams.into_iter().enumerate() {
        let sender = sender.clone();
        // The thread is not joined, because a child of the helper may keep the pipe open.
        std::thread::Builder::new().spawn(move || sender.send((index, read_stream(stream, MAX_CONFIG))))?;
    }

    let mut printed = [None, None];
    while begun.elapsed() < timeout {
        if let Ok((index, bytes)) = receiver.recv_timeout(POLL) {
            printed[index] = Some(bytes.map_err(|error| io::Error::new(error.kind(), format!("its output: {error}")))?);
        }
        // Standard error is awaited only to explain a failure: an agent that the helper started may keep it open.
        if let [Some(stdout), stderr] = &mut printed
            && let Some(status) = child.try_wait()?
            && (status.success() || stderr.is_some())
        {
            return Ok(Output {
                status,
                stdout: std::mem::take(stdout),
                stderr: stderr.take().unwrap_or_default(),
            });
        }
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        format!("timed out after {} s", timeout.as_secs()),
    ))
}

fn open_without_waiting(path: &Path) -> io::Result<File> {
    File::options()
        .read(true)
        .custom_flags((OFlag::O_NONBLOCK | OFlag::O_NOCTTY).bits())
        .open(path)
}

fn not_regular() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")
}

fn too_large(limit: u64) -> io::Error {
    io::Error::new(
        io::ErrorKind::FileTooLarge,
        format!("larger than the limit of {limit} bytes"),
    )
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn type_and_size_are_checked_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        fs::write(path("full"), "1234").unwrap();
        File::create(path("sparse")).unwrap().set_len(1 << 40).unwrap();
        nix::unistd::mkfifo(&path("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        for read in [read, read_named] {
            assert_eq!(read(&path("full"), 4).unwrap(), b"1234");
            for name in ["full", "sparse"] {
                assert_eq!(
                    read(&path(name), 3).unwrap_err().kind(),
                    io::ErrorKind::FileTooLarge,
                    "{name}"
                );
            }
            for name in ["pipe", "/dev/zero", "."] {
                assert_eq!(
                    read(&path(name), 3).unwrap_err().kind(),
                    io::ErrorKind::InvalidInput,
                    "{name}"
                );
            }
        }
    }

    #[test]
    fn named_input_accepts_pipe_and_null() {
        for text in ["text", ""] {
            let (reader, mut writer) = io::pipe().unwrap();
            let writing = std::thread::spawn(move || writer.write_all(text.as_bytes()));
            assert_eq!(
                read_text(Path::new(&format!("/dev/fd/{}", reader.as_raw_fd())), 4).unwrap(),
                text
            );
            writing.join().unwrap().unwrap();
        }
        assert_eq!(read_text(Path::new("/dev/null"), 4).unwrap(), "");
    }

    #[test]
    fn flooding_or_hung_helper_is_killed() {
        let shell = |script, timeout| run(Command::new("sh").args(["-c", script]), b"request", timeout);
        let long = Duration::from_secs(600);
        let output = shell("cat; printf complaint >&2; exit 3", long).unwrap();
        assert_eq!(output.status.code(), Some(3));
        assert_eq!([output.stdout, output.stderr], [&b"request"[..], b"complaint"]);
        for script in ["exec yes", "exec yes >&2"] {
            assert_eq!(
                shell(script, long).unwrap_err().kind(),
                io::ErrorKind::FileTooLarge,
                "{script}"
            );
        }
        for script in ["exec sleep 600", "exec sleep 600 >&- 2>&-"] {
            assert_eq!(
                shell(script, Duration::from_millis(50)).unwrap_err().kind(),
                io::ErrorKind::TimedOut
            );
        }
    }
}

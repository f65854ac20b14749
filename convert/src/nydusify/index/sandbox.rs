//! Has layers parsed by [another program](super::parser), which has neither the key nor a credential.
//!
//! Both share a directory with two sockets, which only this side can write. The control connection lasts: this side
//! sends a time limit, the parser connects to the other socket for one job, and later sends how the job's process has
//! ended. Each socket is made anew for one connection, so that no earlier job can have a connection waiting.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nydus_host::space::{Data, Meter, Role, Size};
use nydus_host::sync::lock;
use nydus_host::{input, private, text};
use nydus_rafs::Digest;
use nydus_registry::signed_index::{Blob, Statement};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::startup::{BLOCK, Prediction, Question, ReadBlob};
use crate::hashing::Hashing;
use crate::image::index::Source;
use crate::image::index::published::{Pass, Unseekable};
use crate::layer::stream::LayerCompression;

pub(super) const CONTROL_SOCKET: &str = "control.sock";
pub(super) const JOB_SOCKET: &str = "job.sock";
pub(super) const POLL: Duration = Duration::from_millis(20);
/// A job may take this long, and a second for each [`MIN_RATE`] bytes of its layer.
const MIN_TIME: Duration = Duration::from_secs(600);
const MIN_RATE: u64 = 1 << 20;
/// For the parser's steps before and after a job.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Of all indexes of an image together. They take about 1 % of its size.
const MAX_INDEXES: u64 = 1 << 30;
/// A node that reads all of a layer must not fetch much more than without an index. So its recompressed chunks may
/// take this many times its size, and [`SPARE_GROWTH`].
const MAX_GROWTH: u64 = 2;
const SPARE_GROWTH: u64 = 16 << 20;
/// How a job ends whose file has outgrown its room.
pub(super) const OUT_OF_ROOM: &str = "has run out of room";
/// Characters of the parser's complaint.
const MAX_REASON: usize = 1000;

/// How a job's process has ended without an answer.
#[derive(Debug, thiserror::Error)]
#[error("the parser {0}")]
struct Ended(String);

/// The first message of a job. Its files follow.
#[derive(Serialize, Deserialize)]
pub(super) enum Job {
    /// The layer follows until the end of the stream.
    Index {
        digest: [u8; 32],
        size: u64,
        compression: Option<LayerCompression>,
        recompresses: bool,
        /// The bytes that a file of the job may have.
        room: u64,
    },
    /// An index follows for each digest and diff ID.
    Merge {
        layers: Vec<([u8; 32], [u8; 32])>,
        question: Option<Question>,
    },
}

/// A message of a job's process.
#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    /// The index follows, and then the recompressed chunks, which may be empty.
    Indexed {
        diff_id: [u8; 32],
    },
    /// Asks for bytes of a blob.
    Read {
        blob: [u8; 32],
        start: u64,
        end: u64,
    },
    Merged(Prediction),
    Unseekable,
    Failed(String),
}

impl Reply {
    fn into_error(self) -> anyhow::Error {
        match self {
            Self::Unseekable => Unseekable.into(),
            Self::Failed(reason) => anyhow!("{:.MAX_REASON$}", text::printable(&reason)),
            _ => anyhow!("the parser has answered out of turn"),
        }
    }
}

pub(super) fn send(stream: &mut impl Write, message: &impl Serialize) -> Result<()> {
    let bytes = postcard::to_allocvec(message)?;
    send_file(stream, bytes.len() as u64, &bytes[..])
}

pub(super) fn receive<T: DeserializeOwned>(stream: &mut impl Read) -> Result<T> {
    let mut bytes = Vec::new();
    receive_file(stream, input::MAX_LIST, &mut bytes)?;
    Ok(postcard::from_bytes(&bytes)?)
}

pub(super) fn send_file(stream: &mut impl Write, size: u64, mut file: impl Read) -> Result<()> {
    stream.write_all(&size.to_le_bytes())?;
    io::copy(&mut file, stream)?;
    Ok(())
}

pub(super) fn send_path(stream: &mut impl Write, path: &Path) -> Result<()> {
    let (file, size) = input::open(path)?;
    send_file(stream, size, file)
}

/// Fails for a file of more than `limit` bytes.
pub(super) fn receive_file(stream: &mut impl Read, limit: u64, file: &mut impl Write) -> Result<()> {
    let mut size = [0; 8];
    stream.read_exact(&mut size)?;
    let size = u64::from_le_bytes(size);
    ensure!(
        size <= limit,
        "the parser has made {}, and there is room for {}",
        Size(size),
        Size(limit)
    );
    let copied = io::copy(&mut stream.take(size), file)?;
    ensure!(copied == size, "the connection has ended within a file");
    Ok(())
}

/// Returns whether the other side has closed a connection on which no message is due.
pub(super) fn is_closed(mut stream: &UnixStream) -> io::Result<bool> {
    stream.set_nonblocking(true)?;
    let is_open = stream
        .read(&mut [0])
        .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    stream.set_nonblocking(false)?;
    Ok(!is_open)
}

/// This side of the parser. Its methods block.
#[derive(Debug)]
pub(crate) struct Sandbox {
    directory: PathBuf,
    /// The bytes of recompressed chunks that a layer may have.
    quota: u64,
    control: Mutex<Option<UnixStream>>,
}

impl Sandbox {
    pub(crate) fn new(directory: PathBuf, quota: u64) -> Self {
        Self {
            directory,
            quota,
            control: Mutex::new(None),
        }
    }

    /// Waits a while for the parser, unless it is connected.
    pub(crate) fn connect(&self) -> Result<()> {
        let mut control = lock(&self.control);
        if control.as_ref().map_or(Ok(true), is_closed)? {
            *control = None;
            *control = Some(self.accept(CONTROL_SOCKET, || Ok(()))?);
        }
        Ok(())
    }

    /// Returns how large a file of this job may be, and why no larger.
    fn room(&self, pass: &Pass<'_>) -> Result<(u64, &'static str)> {
        let space = Meter::new(pass.index, Role::Member).measure();
        let space = space.context("measuring the disk")?;
        let free = space.disk.available.saturating_sub(space.left_free(Data::Shared));
        let grown = pass.size.saturating_mul(MAX_GROWTH).saturating_add(SPARE_GROWTH);
        let limits = [
            (grown, "reading it lazily would cost more than pulling it"),
            (self.quota, "raise indexer.disk"),
            // Both containers have a copy.
            (free / 2, "the indexer's node has no more above kubelet's threshold"),
        ];
        Ok(limits.into_iter().fold(limits[0], Ord::min))
    }

    /// Does what [`Pass::run`] does. The digests of the statement's blobs are computed here.
    pub(super) fn index(&self, pass: &Pass<'_>, mut layer: impl Read) -> Result<Statement> {
        let (room, reason) = self.room(pass)?;
        let job = Job::Index {
            digest: pass.digest.0,
            size: pass.size,
            compression: pass.compression,
            recompresses: pass.recompresses,
            room,
        };
        let indexed = self.run(MIN_TIME + Duration::from_secs(pass.size / MIN_RATE), |stream| {
            send(stream, &job)?;
            io::copy(&mut layer, stream)?;
            stream.shutdown(Shutdown::Write)?;
            let diff_id = match receive(stream)? {
                Reply::Indexed { diff_id } => Digest(diff_id),
                other => return Err(other.into_error()),
            };
            let for_index = MAX_INDEXES.saturating_sub(bytes_beside(pass.index)?);
            let index = receive_blob(stream, for_index.min(room), &File::create(pass.index)?)?;
            let chunks = receive_blob(stream, room, pass.chunks)?;
            Ok(Statement {
                layer: pass.digest,
                diff_id,
                index,
                chunks: Some(chunks).filter(|chunks| chunks.size > 0),
            })
        });
        indexed.map_err(|error| match error.downcast_ref() {
            Some(Ended(ending)) if ending == OUT_OF_ROOM => anyhow!("it needs more than {}: {reason}", Size(room)),
            _ => error,
        })
    }

    /// Does what [`super::startup::merge_and_predict`] does, but keeps no bootstrap.
    pub(super) fn merge(
        &self,
        sources: &[Source],
        question: Option<Question>,
        read: ReadBlob<'_>,
    ) -> Result<Prediction> {
        let layers = sources
            .iter()
            .map(|source| (source.layer.0, source.diff_id.0))
            .collect();
        self.run(MIN_TIME, |stream| {
            send(stream, &Job::Merge { layers, question })?;
            sources.iter().try_for_each(|source| send_path(stream, &source.path))?;
            loop {
                match receive(stream)? {
                    Reply::Read { blob, start, end } if start < end && end - start <= BLOCK => {
                        let bytes = read(Digest(blob), start..end)?;
                        send_file(stream, bytes.len() as u64, &bytes[..])?;
                    }
                    Reply::Merged(prediction) => return Ok(prediction),
                    other => return Err(other.into_error()),
                }
            }
        })
    }

    /// Has `talk` speak with a new process, and returns once that and all that it has started are gone.
    fn run<T>(&self, limit: Duration, talk: impl FnOnce(&mut UnixStream) -> Result<T>) -> Result<T> {
        let mut connected = lock(&self.control);
        // After any failure of its own, the connection is dropped, and the parser makes another.
        let mut control = connected.take().context("the parser is not connected")?;
        let mut stream = self.accept(JOB_SOCKET, || send(&mut control, &limit))?;
        for socket in [&control, &stream] {
            socket.set_read_timeout(Some(limit + STEP_TIMEOUT))?;
            socket.set_write_timeout(Some(limit + STEP_TIMEOUT))?;
        }
        let outcome = talk(&mut stream);
        drop(stream);

        let ending: Option<String> = receive(&mut control).context("the parser has ended; it may lack memory")?;
        *connected = Some(control);
        match (outcome, ending) {
            (Err(error), Some(ending)) if error.is::<io::Error>() => bail!(Ended(ending)),
            (outcome, _) => outcome,
        }
    }

    /// Makes a socket, and returns its first connection. `invite` runs once it listens.
    fn accept(&self, name: &str, invite: impl FnOnce() -> Result<()>) -> Result<UnixStream> {
        let path = self.directory.join(name);
        let context = || format!("waiting for the parser on {}", path.display());
        if path.exists() {
            fs::remove_file(&path).with_context(context)?;
        }
        let listener = private::listen(&path).with_context(context)?;
        invite().with_context(context)?;
        let began = Instant::now();
        loop {
            match listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => return Ok(accepted.with_context(context)?.0),
            }
            ensure!(
                began.elapsed() < STEP_TIMEOUT,
                "the parser does not connect: see its container"
            );
            std::thread::sleep(POLL);
        }
    }
}

fn receive_blob(stream: &mut UnixStream, limit: u64, file: &File) -> Result<Blob> {
    let mut file = Hashing::new(file);
    receive_file(stream, limit, &mut file)?;
    Ok(Blob {
        digest: file.digest(),
        size: file.len(),
    })
}

/// Returns the size of all files in the directory of `path`.
fn bytes_beside(path: &Path) -> io::Result<u64> {
    let entries = fs::read_dir(path.parent().unwrap_or(path))?;
    entries.map(|entry| Ok(entry?.metadata()?.len())).sum()
}

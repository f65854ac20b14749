//! A streaming reader for untrusted tars.
//!
//! A tar is a sequence of 512-byte blocks. An entry has a header block and data blocks, and may be preceded by
//! extension headers: a pax header (`x`) with records such as `path=` or `SCHILY.xattr.user.a=`, or GNU's long name and
//! long link (`L`, `K`). [`Archive::next_entry`] combines these into one [`Entry`]. Its data is then read from the
//! archive, with the holes of sparse files filled in.
//!
//! The reader accepts what Go's `archive/tar` accepts, since containerd uses that: links and directories have no data
//! regardless of their size field, a V7 entry whose name ends in `/` is a directory, a global pax header changes no
//! entry (but see `Global`), and the archive may end with two zero blocks, one, or none. pax records are split by their
//! length, because values such as file capabilities may contain newlines. Contiguous files and old GNU sparse files are
//! read as regular files; [`crate::layer`] rejects them where containerd does.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt as _;

use serde::{Deserialize, Serialize};

mod counted;
mod header;
mod pax;
mod sparse;
pub(crate) mod write;

use counted::CountingReader;
pub(crate) use header::Block;
use pax::Records;
use sparse::Expander;

/// The size of a block, and so of a header.
pub(crate) const BLOCK: usize = 512;

/// The size limit of an extension header, as in Go's `archive/tar`.
const MAX_EXTENSION_SIZE: u64 = 1 << 20;

/// An error in reading a tar.
#[derive(Debug, thiserror::Error)]
pub enum TarError {
    /// The underlying reader failed.
    #[error("could not read the archive at byte {at}")]
    Read {
        /// Position in the uncompressed archive.
        at: u64,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The archive stops inside an entry.
    #[error("the archive is truncated at byte {at}, inside {what}")]
    Truncated {
        /// Position in the uncompressed archive.
        at: u64,
        /// The structure that is cut off.
        what: &'static str,
    },
    /// A header is invalid.
    #[error("the header at byte {at} is not a tar header: {why}")]
    Header {
        /// Position of the header in the uncompressed archive.
        at: u64,
        /// The cause.
        why: String,
    },
    /// An entry has a type that cannot be unpacked.
    #[error("entry `{name}` at byte {at} has type `{kind}`, which cannot be unpacked")]
    Kind {
        /// The entry's name.
        name: String,
        /// Position of its header in the uncompressed archive.
        at: u64,
        /// The type flag, as a character.
        kind: char,
    },
}

/// The type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    /// A regular file; its bytes follow.
    Regular,
    /// Another name for an earlier entry.
    HardLink,
    /// A symbolic link.
    Symlink,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
    /// A directory.
    Directory,
    /// A named pipe.
    Fifo,
}

/// One entry, extension headers applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The name, as written.
    pub path: Vec<u8>,
    /// The type.
    pub kind: EntryKind,
    /// Target of a link, as written.
    pub link: Vec<u8>,
    /// Permission bits with set-uid, set-gid and sticky.
    pub permissions: u16,
    /// Owner, as written.
    pub uid: i64,
    /// Group, as written.
    pub gid: i64,
    /// Seconds of the modification time.
    pub mtime: i64,
    /// Nanoseconds of the modification time, non-negative even before 1970.
    pub mtime_nsec: u32,
    /// Major and minor number of a device.
    pub device: (u32, u32),
    /// The file size including holes; 0 unless the file is regular.
    pub size: u64,
    /// Extended attributes, full names.
    pub xattrs: BTreeMap<OsString, Vec<u8>>,
    /// The header's type flag; several flags map to the same kind.
    pub flag: u8,
    /// Position of its header in the uncompressed archive.
    pub at: u64,
}

impl Entry {
    /// Returns the name for messages.
    pub(crate) fn name(&self) -> String {
        String::from_utf8_lossy(&self.path).into_owned()
    }
}

/// A global pax header. containerd prepares its path as for an entry, before it notices the type.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Global {
    /// The name, as written.
    pub(crate) path: Vec<u8>,
    /// Position of the header in the uncompressed archive.
    pub(crate) at: u64,
}

/// A tar stream.
#[derive(Debug)]
pub struct Archive<R> {
    input: CountingReader<R>,
    body: Option<Expander>,
    /// Stored bytes of the current entry not yet read, without padding.
    stored_left: u64,
    padding: u64,
    finished: bool,
    globals: Vec<Global>,
    atime: Option<(i64, u32)>,
}

impl<R: Read> Archive<R> {
    /// Creates a reader without reading anything.
    pub fn new(input: R) -> Self {
        let input = CountingReader::new(input);
        Self {
            input,
            body: None,
            stored_left: 0,
            padding: 0,
            finished: false,
            globals: Vec::new(),
            atime: None,
        }
    }

    /// Returns the seconds and nanoseconds of the current entry's access time. [`Entry`] lacks them, because layer
    /// indexes store it.
    pub(crate) fn atime(&self) -> Option<(i64, u32)> {
        self.atime
    }

    /// Returns the position in the uncompressed archive.
    pub fn position(&self) -> u64 {
        self.input.at
    }

    /// Skips what is left of the current entry and returns the next; `None` at the end of the archive.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, TarError> {
        if self.finished {
            return Ok(None);
        }
        self.skip_body()?;

        // Extension headers are collected until the entry's own: pax records (`x`), and GNU's long name (`L`) and link
        // target (`K`).
        let mut records = Records::default();
        let mut long_name = None;
        let mut long_link = None;
        loop {
            let at = self.input.at;
            let Some(block) = self.header_block()? else {
                self.finished = true;
                return Ok(None);
            };
            let bad = |why: String| TarError::Header { at, why };
            block.check().map_err(bad)?;
            match block.type_flag() {
                b'x' => {
                    let body = self.extension(&block, at)?;
                    records = Records::parse(&body).map_err(bad)?;
                }
                b'g' => {
                    let body = self.extension(&block, at)?;
                    let own = Records::parse(&body).map_err(bad)?;
                    self.globals.push(Global {
                        path: own.path.unwrap_or_else(|| block.path()),
                        at,
                    });
                    // Preceding extension headers applied to the global header.
                    (records, long_name, long_link) = Default::default();
                }
                b'L' => long_name = Some(until_nul(self.extension(&block, at)?)),
                b'K' => long_link = Some(until_nul(self.extension(&block, at)?)),
                _ => return self.entry(&block, at, records, long_name, long_link).map(Some),
            }
        }
    }

    /// Returns the global headers seen since the last call.
    pub(crate) fn take_globals(&mut self) -> Vec<Global> {
        std::mem::take(&mut self.globals)
    }

    /// Reads the input to its end, so that the whole stream can be hashed.
    pub(crate) fn drain(&mut self) -> Result<(), TarError> {
        self.skip_body()?;
        let mut sink = [0; 16 * 1024];
        while self.input.read(&mut sink)? > 0 {}
        Ok(())
    }

    /// Returns the underlying reader. Reading from it skips bytes of the archive.
    pub(crate) fn input_mut(&mut self) -> &mut R {
        &mut self.input.inner
    }

    /// Returns whether the current entry is stored without holes.
    pub(crate) fn is_whole(&self) -> bool {
        self.body.as_ref().is_none_or(Expander::is_whole)
    }

    /// Fills `into` with bytes of the current entry.
    pub(crate) fn read_body_exact(&mut self, into: &mut [u8]) -> Result<(), TarError> {
        let mut filled = 0;
        while filled < into.len() {
            match self.read_body(&mut into[filled..])? {
                0 => return Err(self.input.truncated("a sparse file")),
                read => filled += read,
            }
        }
        Ok(())
    }

    /// Skips `len` bytes of the current entry, which must not be sparse.
    pub(crate) fn skip_part(&mut self, mut len: u64) -> Result<(), TarError> {
        let mut sink = [0; 16 * 1024];
        while len > 0 {
            let part = usize::try_from(len).unwrap_or(usize::MAX).min(sink.len());
            self.read_body_exact(&mut sink[..part])?;
            len -= part as u64;
        }
        Ok(())
    }

    /// Returns the underlying reader.
    pub(crate) fn into_inner(self) -> R {
        self.input.inner
    }

    /// Reads bytes of the current entry into `into`; 0 at its end.
    pub fn read_body(&mut self, into: &mut [u8]) -> Result<usize, TarError> {
        let Some(body) = &mut self.body else { return Ok(0) };
        let Some(step) = body.step(into.len()) else {
            return Ok(0);
        };
        match step {
            sparse::Step::Hole(len) => {
                into[..len].fill(0);
                Ok(len)
            }
            sparse::Step::Data(len) => {
                let read = self.input.read(&mut into[..len])?;
                if read == 0 {
                    return Err(self.input.truncated("the data of an entry"));
                }
                body.advance(read);
                self.stored_left -= read as u64;
                Ok(read)
            }
        }
    }

    /// Builds the entry of a header. GNU long names override PAX records, which override the header's fields.
    fn entry(
        &mut self,
        block: &Block,
        at: u64,
        mut records: Records,
        long_name: Option<Vec<u8>>,
        long_link: Option<Vec<u8>>,
    ) -> Result<Entry, TarError> {
        let bad = |why: String| TarError::Header { at, why };
        let mut path = long_name.or(records.path.take()).unwrap_or_else(|| block.path());
        let link = long_link.or(records.link.take()).unwrap_or_else(|| block.link());

        let kind = Self::entry_kind(block, &path, at)?;
        let (mtime, mtime_nsec) = match records.mtime {
            Some(time) => time,
            None => (block.mtime().map_err(bad)?, 0),
        };
        self.atime = records.atime.or_else(|| Some((block.atime()?, 0)));
        let device = if matches!(kind, EntryKind::CharDevice | EntryKind::BlockDevice) {
            block.device().map_err(bad)?
        } else {
            (0, 0)
        };

        let mut size = 0;
        self.body = None;
        if kind == EntryKind::Regular {
            let body = self.begin_body(block, &records, at)?;
            size = body.size();
            if let Some(name) = records.sparse_name.take() {
                path = name;
            }
            self.body = Some(body);
        }

        Ok(Entry {
            path,
            kind,
            link,
            permissions: block.mode().map_err(bad)?,
            uid: records.uid.map_or_else(|| block.uid(), Ok).map_err(bad)?,
            gid: records.gid.map_or_else(|| block.gid(), Ok).map_err(bad)?,
            mtime,
            mtime_nsec,
            device,
            size,
            xattrs: records
                .xattrs
                .into_iter()
                .map(|(name, value)| (OsString::from_vec(name), value))
                .collect(),
            flag: block.type_flag(),
            at,
        })
    }

    fn entry_kind(block: &Block, path: &[u8], at: u64) -> Result<EntryKind, TarError> {
        Ok(match block.type_flag() {
            0 if path.ends_with(b"/") => EntryKind::Directory,
            0 | b'0' | b'7' | b'S' => EntryKind::Regular,
            b'1' => EntryKind::HardLink,
            b'2' => EntryKind::Symlink,
            b'3' => EntryKind::CharDevice,
            b'4' => EntryKind::BlockDevice,
            b'5' => EntryKind::Directory,
            b'6' => EntryKind::Fifo,
            other => {
                return Err(TarError::Kind {
                    name: String::from_utf8_lossy(path).into_owned(),
                    at,
                    kind: char::from(other),
                });
            }
        })
    }

    /// Prepares to read the body of a regular file, which is stored whole or in one of GNU's sparse formats.
    fn begin_body(&mut self, block: &Block, records: &Records, at: u64) -> Result<Expander, TarError> {
        let bad = |why: String| TarError::Header { at, why };
        let stored = match records.size {
            Some(size) => size,
            None => block.size().map_err(bad)?,
        };
        self.stored_left = stored;
        self.padding = stored.wrapping_neg() % BLOCK as u64;

        let body = if block.type_flag() == b'S' {
            let map = self.old_sparse_map(block, at)?;
            Expander::sparse(map, stored)
        } else if records.is_sparse_1_0() {
            // In this format the map precedes the data, and counts towards the entry's size.
            let before = self.input.at;
            let map = self.sparse_1_0_map(records, at)?;
            self.stored_left = stored
                .checked_sub(self.input.at - before)
                .ok_or_else(|| bad("its sparse map is longer than the entry".to_owned()))?;
            Expander::sparse(map, self.stored_left)
        } else if let Some(map) = records.sparse_map().map_err(bad)? {
            Expander::sparse(map, stored)
        } else {
            Ok(Expander::whole(stored))
        };
        body.map_err(bad)
    }

    /// Reads the map of an old GNU sparse file from its header and continuation blocks.
    fn old_sparse_map(&mut self, block: &Block, at: u64) -> Result<sparse::Map, TarError> {
        let bad = |why: String| TarError::Header { at, why };
        let mut map = sparse::Map::new(block.sparse_real_size().map_err(bad)?);
        let mut more = map.extend_old(block.sparse_segments()).map_err(bad)? && block.sparse_continues();
        while more {
            let mut next = Block::zeroed();
            self.input.read_exact(next.bytes_mut(), "a sparse map")?;
            more = map.extend_old(next.continuation_segments()).map_err(bad)? && next.continuation_is_extended();
        }
        Ok(map)
    }

    /// Reads the map that a pax 1.0 sparse file carries before its data: decimal numbers, one a line, padded to a
    /// block.
    fn sparse_1_0_map(&mut self, records: &Records, at: u64) -> Result<sparse::Map, TarError> {
        let bad = |why: &str| TarError::Header {
            at,
            why: why.to_owned(),
        };
        let size = records
            .sparse_size
            .ok_or_else(|| bad("a sparse file without its real size"))?;
        let mut map = sparse::Map::new(size);

        // `number` reads one line, and takes whole blocks from the input so that the padding is consumed too.
        let mut block = [0; BLOCK];
        let mut used = BLOCK;
        let mut total = 0_u64;
        let mut number = |archive: &mut Self| -> Result<u64, TarError> {
            let mut text = Vec::new();
            loop {
                if used == BLOCK {
                    archive.input.read_exact(&mut block, "a sparse map")?;
                    used = 0;
                    total += BLOCK as u64;
                    if total > MAX_EXTENSION_SIZE {
                        return Err(bad("its sparse map is longer than 1 MiB"));
                    }
                }
                let byte = block[used];
                used += 1;
                if byte == b'\n' {
                    return pax::decimal(&text).ok_or_else(|| bad("its sparse map holds something other than numbers"));
                }
                text.push(byte);
                if text.len() > 20 {
                    return Err(bad("its sparse map holds something other than numbers"));
                }
            }
        };

        // The map is a count, followed by the offset and length of each segment.
        let segments = number(self)?;
        for _ in 0..segments {
            let offset = number(self)?;
            let len = number(self)?;
            map.push(offset, len).map_err(|why| TarError::Header { at, why })?;
        }
        Ok(map)
    }

    fn header_block(&mut self) -> Result<Option<Block>, TarError> {
        let mut block = Block::zeroed();
        if !self.input.read_block(block.bytes_mut(), "a header")? {
            return Ok(None);
        }
        if !block.is_zero() {
            return Ok(Some(block));
        }
        // One zero block ends the archive if a second or nothing follows.
        let at = self.input.at;
        if self.input.read_block(block.bytes_mut(), "the end of the archive")? && !block.is_zero() {
            return Err(TarError::Header {
                at,
                why: "a single zero block lies before it".to_owned(),
            });
        }
        Ok(None)
    }

    fn extension(&mut self, block: &Block, at: u64) -> Result<Vec<u8>, TarError> {
        let size = block.size().map_err(|why| TarError::Header { at, why })?;
        if size > MAX_EXTENSION_SIZE {
            return Err(TarError::Header {
                at,
                why: format!("an extension header of {size} bytes; 1 MiB is the limit"),
            });
        }
        let mut body = vec![0; usize::try_from(size).expect("at most 1 MiB")];
        self.input.read_exact(&mut body, "an extension header")?;
        self.input
            .skip(size.wrapping_neg() % BLOCK as u64, "the padding of an extension header")?;
        Ok(body)
    }

    fn skip_body(&mut self) -> Result<(), TarError> {
        self.body = None;
        self.input
            .skip(std::mem::take(&mut self.stored_left), "the data of an entry")?;
        self.input.skip_padding(std::mem::take(&mut self.padding))
    }
}

fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(end) = bytes.iter().position(|&byte| byte == 0) {
        bytes.truncate(end);
    }
    bytes
}

#[cfg(test)]
pub(crate) mod tests;

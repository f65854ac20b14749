//! Reads and writes that leave no pages in the page cache. The reader of bulk data has its own copy there.
//!
//! Each call takes the first that the file system accepts: `RWF_DONTCACHE` (Linux 6.14), whose writes do not wait for the disk;
//! `O_DIRECT`; ordinary I/O. Pages that are cached already are used, and stay.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use rustix::io::{Errno, ReadWriteFlags, preadv2, pwritev2};

/// Shorter transfers gain no memory that is worth a trip to the disk.
pub const MIN_SIZE: usize = 128 << 10;

const DONTCACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);
/// Of offsets, lengths and buffers in direct I/O.
const ALIGNMENT: usize = 4096;

/// Writes all of `bytes` at `offset`.
pub fn write(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    match pwritev2(file, &[IoSlice::new(bytes)], offset, DONTCACHE) {
        Ok(written) => file.write_all_at(&bytes[written..], offset + written as u64),
        // Ordinary I/O reports an error that is not about direct I/O.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            write_direct(file, bytes, offset).or_else(|_| file.write_all_at(bytes, offset))
        }
        Err(error) => Err(error.into()),
    }
}

/// Fills `buffer` from `offset` on.
pub fn read(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    match preadv2(file, &mut [IoSliceMut::new(buffer)], offset, DONTCACHE) {
        Ok(read) => file.read_exact_at(&mut buffer[read..], offset + read as u64),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) if read_cached(file, buffer, offset) => Ok(()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            read_direct(file, buffer, offset).or_else(|_| file.read_exact_at(buffer, offset))
        }
        Err(error) => Err(error.into()),
    }
}

/// Fills `buffer` if the page cache has all of it; never blocks. Recent kernels start to read the rest into the page cache.
pub fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let length = buffer.len();
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// The partial blocks at both ends go through the page cache.
fn write_direct(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let head = ((offset.next_multiple_of(ALIGNMENT as u64) - offset) as usize).min(bytes.len());
    let tail = head + (bytes.len() - head) / ALIGNMENT * ALIGNMENT;
    with_aligned(tail - head, |blocks| {
        blocks.copy_from_slice(&bytes[head..tail]);
        open_direct(file, true)?.write_all_at(blocks, offset + head as u64)
    })?;
    file.write_all_at(&bytes[..head], offset)?;
    file.write_all_at(&bytes[tail..], offset + tail as u64)
}

fn read_direct(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let skip = (offset % ALIGNMENT as u64) as usize;
    with_aligned((skip + buffer.len()).next_multiple_of(ALIGNMENT), |blocks| {
        let read = open_direct(file, false)?.read_at(blocks, offset - skip as u64)?;
        buffer.copy_from_slice(blocks[..read].get(skip..skip + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    })
}

/// Opening takes microseconds, and a second descriptor for each cached blob would count against the limit.
fn open_direct(file: &File, write: bool) -> io::Result<File> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    File::options().read(!write).write(write).custom_flags(nix::libc::O_DIRECT).open(path)
}

fn with_aligned<T>(length: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    let mut memory = vec![0; length + ALIGNMENT];
    let start = memory.as_ptr().addr().next_multiple_of(ALIGNMENT) - memory.as_ptr().addr();
    work(&mut memory[start..start + length])
}

#[cfg(test)]
mod tests {
    use super::*;

    type Write = fn(&File, &[u8], u64) -> io::Result<()>;
    type Read = fn(&File, &mut [u8], u64) -> io::Result<()>;

    #[test]
    fn any_range_round_trips_beside_ordinary_io() {
        let methods: [(Write, Read); 2] = [(write, read), (write_direct, read_direct)];
        for (write, read) in methods {
            let (file, mut model) = (tempfile::tempfile().unwrap(), vec![1; 300_001]);
            file.write_all_at(&model, 0).unwrap();
            for (value, range) in (2..).zip([0..8192, 5..17, 4000..200_000, 8192..8192, 290_000..300_001]) {
                model[range.clone()].fill(value);
                write(&file, &model[range.clone()], range.start as u64).unwrap();
                let (mut all, mut part) = (vec![0; model.len()], vec![0; range.len()]);
                file.read_exact_at(&mut all, 0).unwrap();
                read(&file, &mut part, range.start as u64).unwrap();
                assert!(all == model && part == model[range]);
            }
            assert_eq!(read(&file, &mut [0; 2], 300_000).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}

//! Reads and writes that leave no pages in the page cache. The reader of bulk data has its own copy there.
//!
//! Each call takes the first that the file system accepts: `RWF_DONTCACHE` (Linux 6.14), whose writes do not wait for
//! the disk; `O_DIRECT`; ordinary I/O. Reads leave the pages that are cached already.
//!
//! Direct I/O takes a fraction of the processor time, so it comes first for as long as the disk is fast.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::{SysconfVar, sysconf};
use rustix::io::{Errno, ReadWriteFlags, preadv2, pwritev2, retry_on_intr};

use crate::buffer::{ALIGNMENT, Buffer};
use crate::sync::lock;

/// Shorter transfers gain no memory that is worth a trip to the disk.
pub const MIN_SIZE: usize = 128 << 10;

const DONTCACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x80);
/// Bytes per second below which waiting for the disk could limit a download.
const FAST_WRITES: f64 = 500e6;
/// The same for reads, which lose the kernel's read-ahead.
const FAST_READS: f64 = 800e6;
/// A shorter read needs that read-ahead.
const MIN_DIRECT_READ: usize = 1 << 20;
/// When direct I/O is so far behind its rate, it comes second for a while. A fast disk has shorter hiccups, which
/// memory bridges.
const MAX_LAG: Duration = Duration::from_millis(400);
const RETRY_AFTER: Duration = Duration::from_secs(10);

static WRITES: Mutex<Pace> = Mutex::new(Pace::new(FAST_WRITES));
static READS: Mutex<Pace> = Mutex::new(Pace::new(FAST_READS));

/// A second descriptor of a file, for direct I/O. It is opened in advance: an on-access scanner that waits for a read
/// would hold up an `open` during that read, and scan the whole file at each one.
#[derive(Debug)]
pub struct Direct(Option<File>);

impl Direct {
    /// Opens `file` again, for the same access. A file below [`MIN_SIZE`] gets no descriptor, and neither does one whose
    /// file system refuses it.
    pub fn open(file: &File) -> Self {
        let open = || {
            let access = OFlag::from_bits_truncate(fcntl(file, FcntlArg::F_GETFL)?) & OFlag::O_ACCMODE;
            File::options()
                .read(true)
                .write(access != OFlag::O_RDONLY)
                .custom_flags(libc::O_DIRECT)
                .open(format!("/proc/self/fd/{}", file.as_raw_fd()))
        };
        let is_large = file.metadata().is_ok_and(|found| found.len() >= MIN_SIZE as u64);
        Self(is_large.then(open).and_then(io::Result::ok))
    }

    fn file(&self) -> io::Result<&File> {
        self.0.as_ref().ok_or(io::ErrorKind::Unsupported.into())
    }
}

/// How the direct I/O of this process compares with a rate.
#[derive(Debug)]
struct Pace {
    rate: f64,
    lag: Duration,
    last_end: Option<Instant>,
}

impl Pace {
    const fn new(rate: f64) -> Self {
        Self {
            rate,
            lag: Duration::ZERO,
            last_end: None,
        }
    }

    fn is_fast(&mut self, now: Instant) -> bool {
        if self.last_end.is_some_and(|end| now >= end + RETRY_AFTER) {
            *self = Self::new(self.rate);
        }
        self.lag < MAX_LAG
    }

    fn record(&mut self, bytes: usize, began: Instant, ended: Instant, run_delay: Duration) {
        // Concurrent calls wait for each other.
        let took = ended.saturating_duration_since(self.last_end.map_or(began, |end| end.max(began)));
        // A disk that has pauses keeps up with its callers, even below the rate.
        let pause = self
            .last_end
            .map_or(Duration::ZERO, |end| began.saturating_duration_since(end));
        self.lag = (self.lag.saturating_sub(pause) + took.saturating_sub(run_delay))
            .saturating_sub(Duration::from_secs_f64(bytes as f64 / self.rate));
        self.last_end = Some(ended);
    }
}

/// Returns whether `direct` was run and has succeeded. Otherwise another way reports an error that is not about direct
/// I/O.
fn try_direct(pace: &Mutex<Pace>, bytes: usize, direct: impl FnOnce() -> io::Result<()>) -> bool {
    let began = Instant::now();
    if !lock(pace).is_fast(began) {
        return false;
    }
    let delay_before = run_delay();
    let is_done = direct().is_ok();
    if is_done {
        let delay = run_delay()
            .zip(delay_before)
            .map_or(Duration::ZERO, |(after, before)| after.saturating_sub(before));
        lock(pace).record(bytes, began, Instant::now(), delay);
    }
    is_done
}

/// Returns how long this thread has waited for a processor, if the kernel counts that. A busy machine needs direct I/O
/// most, and must not be taken for a slow disk.
fn run_delay() -> Option<Duration> {
    let mut line = [0; 64];
    let length = File::open("/proc/thread-self/schedstat")
        .ok()?
        .read_at(&mut line, 0)
        .ok()?;
    str::from_utf8(&line[..length])
        .ok()?
        .split(' ')
        .nth(1)?
        .parse()
        .ok()
        .map(Duration::from_nanos)
}

/// Writes all of `bytes` at `offset`.
pub fn write(file: &File, direct: &Direct, bytes: &[u8], offset: u64) -> io::Result<()> {
    write_parts(file, direct, &[bytes], offset)
}

/// Writes `parts` one after the other from `offset` on, with as few trips to the disk as it can.
pub fn write_parts(file: &File, direct: &Direct, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    let length = parts.iter().map(|part| part.len()).sum();
    if try_direct(&WRITES, length, || write_direct(file, direct, parts, offset)) {
        return Ok(());
    }
    write_behind(file, direct, parts, offset)
}

/// The same through the page cache.
pub fn write_buffered(file: &File, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    Ok(write_vectored(file, parts, offset, ReadWriteFlags::empty())?)
}

fn write_behind(file: &File, direct: &Direct, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    match write_vectored(file, parts, offset, DONTCACHE) {
        // Ordinary I/O reports an error that is not about direct I/O.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            write_direct(file, direct, parts, offset).or_else(|_| write_buffered(file, parts, offset))
        }
        written => Ok(written?),
    }
}

fn write_vectored(file: &File, parts: &[&[u8]], mut offset: u64, flags: ReadWriteFlags) -> Result<(), Errno> {
    let filled = parts.iter().filter(|part| !part.is_empty());
    let mut slices: Vec<IoSlice<'_>> = filled.map(|part| IoSlice::new(part)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        let written = retry_on_intr(|| pwritev2(file, rest, offset, flags))?;
        if written == 0 {
            return Err(Errno::IO);
        }
        offset += written as u64;
        IoSlice::advance_slices(&mut rest, written);
    }
    Ok(())
}

/// Fills `buffer` from `offset` on.
pub fn read(file: &File, direct: &Direct, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let suits = buffer.len() >= MIN_DIRECT_READ && is_aligned(buffer, offset);
    if suits && try_direct(&READS, buffer.len(), || read_direct(direct, buffer, offset)) {
        return Ok(());
    }
    match preadv2(file, &mut [IoSliceMut::new(buffer)], offset, DONTCACHE) {
        Ok(read) => file.read_exact_at(&mut buffer[read..], offset + read as u64),
        // Not `read_cached` first, which from Linux 6.12 on would bring the file into the page cache.
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            read_direct(direct, buffer, offset).or_else(|_| file.read_exact_at(buffer, offset))
        }
        Err(error) => Err(error.into()),
    }
}

/// Fills `buffer` if the page cache has all of it; never blocks. Recent kernels start to read the rest into the page
/// cache.
pub fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let length = buffer.len();
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// The partial pages at both ends go through the page cache. A page that was also written directly could stay there
/// with its old bytes.
fn write_direct(file: &File, direct: &Direct, parts: &[&[u8]], offset: u64) -> io::Result<()> {
    let page = sysconf(SysconfVar::PAGE_SIZE)?.map_or(ALIGNMENT, |size| ALIGNMENT.max(size as usize));
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let head = ((offset.next_multiple_of(page as u64) - offset) as usize).min(length);
    let tail = head + (length - head) / page * page;
    let direct = direct.file()?;
    let blocks = cut(parts, head..tail);
    let start = offset + head as u64;
    if blocks.iter().all(|part| is_aligned(part, start)) {
        write_vectored(direct, &blocks, start, ReadWriteFlags::empty())?;
    } else {
        let mut aligned = Buffer::with_capacity(tail - head);
        for part in blocks.iter() {
            aligned.extend_from_slice(part);
        }
        direct.write_all_at(&aligned, start)?;
    }
    write_buffered(file, &cut(parts, 0..head), offset)?;
    write_buffered(file, &cut(parts, tail..length), offset + tail as u64)
}

/// Returns a range of the bytes that `parts` have together.
fn cut<'p>(parts: &[&'p [u8]], range: Range<usize>) -> Vec<&'p [u8]> {
    let mut within = Vec::new();
    let mut passed = 0;
    for part in parts {
        let start = range.start.saturating_sub(passed);
        let end = range.end.saturating_sub(passed).min(part.len());
        if start < end {
            within.push(&part[start..end]);
        }
        passed += part.len();
    }
    within
}

fn read_direct(direct: &Direct, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    if is_aligned(buffer, offset) {
        return direct.file()?.read_exact_at(buffer, offset);
    }
    let skip = (offset % ALIGNMENT as u64) as usize;
    with_aligned((skip + buffer.len()).next_multiple_of(ALIGNMENT), |blocks| {
        let read = direct.file()?.read_at(blocks, offset - skip as u64)?;
        buffer.copy_from_slice(
            blocks[..read]
                .get(skip..skip + buffer.len())
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    })
}

fn with_aligned<T>(length: usize, work: impl FnOnce(&mut [u8]) -> T) -> T {
    work(Buffer::with_capacity(length).grow(length))
}

fn is_aligned(bytes: &[u8], offset: u64) -> bool {
    [bytes.as_ptr().addr(), bytes.len(), offset as usize]
        .iter()
        .all(|number| number.is_multiple_of(ALIGNMENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Write = fn(&File, &Direct, &[&[u8]], u64) -> io::Result<()>;
    type Read = fn(&File, &Direct, &mut [u8], u64) -> io::Result<()>;

    #[test]
    fn slow_disk_is_not_waited_for() {
        for (micros, run_delay, direct_writes) in [(500, 0, 1000), (8000, 7500, 1000), (8000, 0, 60)] {
            let mut pace = Pace::new(800e6);
            let mut now = Instant::now();
            let mut written = 0;
            while written < 1000 && pace.is_fast(now) {
                let ended = now + Duration::from_micros(micros);
                pace.record(1 << 20, now, ended, Duration::from_micros(run_delay));
                now = ended;
                written += 1;
            }
            assert_eq!(written, direct_writes);
            assert!(pace.is_fast(now + RETRY_AFTER));
        }
    }

    #[test]
    fn disk_that_keeps_up_stays_direct() {
        let mut pace = Pace::new(800e6);
        let mut now = Instant::now();
        for _ in 0..1000 {
            pace.record(1 << 20, now, now + Duration::from_millis(3), Duration::ZERO);
            now += Duration::from_millis(5);
        }
        assert!(pace.is_fast(now));
    }

    #[test]
    fn aligned_read_sees_bytes_that_are_not_on_the_disk_yet() {
        let file = tempfile::tempfile().unwrap();
        let bytes = Vec::from_iter((0..2 * MIN_DIRECT_READ).map(|at| (at % 251) as u8));
        file.write_all_at(&bytes, 0).unwrap();
        let direct = Direct::open(&file);
        with_aligned(MIN_DIRECT_READ, |buffer| {
            read(&file, &direct, buffer, ALIGNMENT as u64).unwrap();
            assert!(*buffer == bytes[ALIGNMENT..][..MIN_DIRECT_READ]);
            let beyond = read(&file, &direct, buffer, (bytes.len() - ALIGNMENT) as u64);
            assert_eq!(beyond.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        });
    }

    #[test]
    fn any_range_round_trips_beside_ordinary_io() {
        let only_direct: Read = |_, direct, buffer, offset| read_direct(direct, buffer, offset);
        let methods: [(Write, Read); 2] = [(write_behind, read), (write_direct, only_direct)];
        for (write, read) in methods {
            let file = tempfile::tempfile().unwrap();
            let mut model = vec![1; 300_001];
            file.write_all_at(&model, 0).unwrap();
            let direct = Direct::open(&file);
            for (value, range) in (2..).zip([0..8192, 5..17, 4000..200_000, 8192..8192, 290_000..300_001]) {
                range.clone().for_each(|at| model[at] = (at % 199) as u8 + value);
                let mut aligned = Buffer::with_capacity(range.len());
                aligned.extend_from_slice(&model[range.clone()]);
                write(
                    &file,
                    &direct,
                    &Vec::from_iter(aligned.chunks(ALIGNMENT)),
                    range.start as u64,
                )
                .unwrap();
                let mut all = vec![0; model.len()];
                let mut part = vec![0; range.len()];
                file.read_exact_at(&mut all, 0).unwrap();
                read(&file, &direct, &mut part, range.start as u64).unwrap();
                assert!(all == model && part == model[range]);
            }
            assert_eq!(
                read(&file, &direct, &mut [0; 2], 300_000).unwrap_err().kind(),
                io::ErrorKind::UnexpectedEof
            );
        }
    }
}

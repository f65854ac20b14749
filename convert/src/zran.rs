//! Inflates a gzip stream and records its seek points.
//!
//! Inflating can resume at a deflate block boundary, given the preceding 32 KiB of output. [`Indexer`] returns the
//! plain bytes and remembers the last boundary. [`Indexer::begin_chunk`] and [`Indexer::end_chunk`] mark file data, and
//! a new [`Point`] starts when the current one would get too long. A point extends to the end of its last chunk,
//! including the tar headers in between.
//!
//! The stream may have several members, whose checksums are all verified. Bytes are inflated only on demand, so that
//! the input position corresponds to the output position.

use std::io::{self, Read};
use std::sync::Arc;

use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::{
    TINFL_FLAG_HAS_MORE_INPUT, TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY, TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF,
};
use miniz_oxide::inflate::core::{DecompressorOxide, decompress};
use nydus_rafs::blob::table::Point;
use nydus_rafs::{Codec, Container};

/// The size of deflate's window.
const WINDOW: usize = 32 << 10;
/// The output buffer. When it is full, the window moves to the front.
const OUTPUT_SIZE: usize = 256 << 10;
/// The input buffer.
const INPUT_SIZE: usize = 64 << 10;
/// The target sizes of a point: upstream's values, for every chunk size.
const MIN_STORED: u64 = 512 << 10;
const MAX_STORED: u64 = 1 << 20;
const MAX_PLAIN: u64 = 2 << 20;

/// A stream gets one more such size between its points for each so many of its bytes, which keeps them near 1,500.
const BYTES_PER_WIDTH: u64 = 768 << 20;
/// One that compresses well has more. After so many they widen with each further group of this size.
const NARROW_POINTS: usize = 1024;
const POINTS_PER_WIDTH: usize = 128;
/// Half of what a chunk table allows a point.
const MAX_WIDE: u64 = 32 << 20;

/// The distance between points. Each has a window, which a node fetches before its first read, and keeps in memory.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Spacing {
    /// Upstream's.
    #[default]
    Fixed,
    /// Wider in a large stream of so many stored bytes.
    ForSize(u64),
}

impl Spacing {
    /// Returns the stored and the plain bytes after which the point with this number ends.
    pub(crate) fn of_point(self, number: usize) -> (u64, u64) {
        let width = match self {
            Self::Fixed => 1,
            Self::ForSize(size) => {
                (size / BYTES_PER_WIDTH).max(1 + (number.saturating_sub(NARROW_POINTS) / POINTS_PER_WIDTH) as u64)
            }
        };
        (
            (width * MAX_STORED / 2).min(MAX_WIDE),
            (width * MAX_PLAIN).min(MAX_WIDE),
        )
    }
}

/// A deflate block boundary.
#[derive(Debug, Clone, Default)]
struct Boundary {
    stored: u64,
    plain: u64,
    bits: u8,
    byte: u8,
    window: Vec<u8>,
}

/// A point whose end is not known yet.
#[derive(Debug)]
struct OpenPoint {
    from: Boundary,
    /// Ends of its last chunk.
    stored_end: u64,
    plain_end: u64,
}

enum Member {
    /// A header comes next.
    Header,
    /// Inside the deflate stream.
    Data,
    /// After the last member.
    End,
}

/// Reads the plain bytes of a gzip stream.
pub(crate) struct Indexer<R> {
    input: R,
    stored: Vec<u8>,
    used: usize,
    /// Position of the next unused byte.
    at: u64,
    ended: bool,
    member: Member,
    inflater: Box<DecompressorOxide>,
    /// Inflated bytes, including at least the last [`WINDOW`].
    plain: Vec<u8>,
    filled: usize,
    /// Position of the next plain byte.
    plain_at: u64,
    member_at: u64,
    crc: flate2::Crc,
    last_byte: u8,
    boundary: Boundary,
    /// The stored and plain positions at the start of the current chunk.
    chunk: Option<(u64, u64)>,
    open: Option<OpenPoint>,
    points: Vec<Arc<Container>>,
    spacing: Spacing,
}

fn bad(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the gzip stream is truncated")
}

impl<R: Read> Indexer<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            stored: vec![0; INPUT_SIZE],
            used: INPUT_SIZE,
            at: 0,
            ended: false,
            member: Member::Header,
            inflater: Box::default(),
            plain: vec![0; OUTPUT_SIZE],
            filled: 0,
            plain_at: 0,
            member_at: 0,
            crc: flate2::Crc::new(),
            last_byte: 0,
            boundary: Boundary::default(),
            chunk: None,
            open: None,
            points: Vec::new(),
            spacing: Spacing::Fixed,
        }
    }

    pub(crate) fn with(self, spacing: Spacing) -> Self {
        Self { spacing, ..self }
    }

    /// Begins a chunk of at most `size` bytes at the next plain byte.
    pub(crate) fn begin_chunk(&mut self, size: u64) {
        self.chunk = Some((self.at, self.plain_at));
        if let Some(open) = &self.open {
            let stored = self.boundary.stored.saturating_sub(open.from.stored);
            let own = open.stored_end - open.from.stored;
            let another_block = self.boundary.stored != open.from.stored || self.boundary.plain != open.from.plain;
            let (most_stored, most_plain) = self.spacing.of_point(self.points.len());
            let long = stored >= most_stored || self.plain_at - open.from.plain + size >= most_plain;
            let sparse = stored > 2 * own && own > MIN_STORED;
            if !another_block || !(long || sparse) {
                return;
            }
        }
        self.close();
        let from = self.boundary.clone();
        self.open = Some(OpenPoint {
            stored_end: from.stored,
            plain_end: from.plain,
            from,
        });
    }

    /// Ends the chunk, and returns its codec and the stored range that was consumed for it.
    pub(crate) fn end_chunk(&mut self) -> (Codec, std::ops::Range<u64>) {
        let (stored, plain) = self.chunk.take().expect("a chunk was begun");
        let open = self.open.as_mut().expect("a point was opened for the chunk");
        open.stored_end = self.at;
        open.plain_end = self.plain_at;
        // Points are closed long before 4 GiB, and there are fewer than chunks.
        let context = self.points.len() as u32;
        let offset = (plain - open.from.plain) as u32;
        (Codec::Zran { context, offset }, stored..self.at)
    }

    fn close(&mut self) {
        let Some(open) = self.open.take() else { return };
        let from = open.from;
        self.points.push(Arc::new(Container::Point(Point {
            stored: from.stored..open.stored_end,
            plain_at: from.plain,
            plain_size: u32::try_from(open.plain_end - from.plain).unwrap_or(u32::MAX),
            dictionary: from.window,
            byte: from.byte,
            bits: from.bits,
        })));
    }

    /// Returns the underlying reader and the points.
    pub(crate) fn finish(mut self) -> (R, Vec<Arc<Container>>) {
        self.close();
        (self.input, self.points)
    }

    /// Refills the input buffer if it is empty. Returns false at the end.
    fn refill(&mut self) -> io::Result<bool> {
        while self.used == self.stored.len() && !self.ended {
            self.stored.resize(INPUT_SIZE, 0);
            let len = self.input.read(&mut self.stored)?;
            self.stored.truncate(len);
            self.used = 0;
            self.ended = len == 0;
        }
        Ok(!self.ended)
    }

    fn byte(&mut self) -> io::Result<Option<u8>> {
        if !self.refill()? {
            return Ok(None);
        }
        let byte = self.stored[self.used];
        self.take(1);
        Ok(Some(byte))
    }

    fn take(&mut self, len: usize) {
        if len > 0 {
            self.last_byte = self.stored[self.used + len - 1];
        }
        self.used += len;
        self.at += len as u64;
    }

    fn required_byte(&mut self) -> io::Result<u8> {
        self.byte()?.ok_or_else(truncated)
    }

    /// Reads the header of the next gzip member (RFC 1952), if there is another.
    fn header(&mut self) -> io::Result<()> {
        let Some(first) = self.byte()? else {
            self.member = Member::End;
            return Ok(());
        };
        if (first, self.required_byte()?, self.required_byte()?) != (0x1f, 0x8b, 8) {
            return Err(bad("it is not a gzip stream, or something else follows it"));
        }

        // The flags are followed by the time, the extra flags and the OS, which are not needed.
        let flags = self.required_byte()?;
        for _ in 0..6 {
            self.required_byte()?;
        }

        // The optional fields are skipped too: extra data (4), name (8), comment (16) and header CRC (2).
        if flags & 4 != 0 {
            let len = u16::from_le_bytes([self.required_byte()?, self.required_byte()?]);
            for _ in 0..len {
                self.required_byte()?;
            }
        }
        for text in [8, 16] {
            if flags & text != 0 {
                while self.required_byte()? != 0 {}
            }
        }
        if flags & 2 != 0 {
            self.required_byte()?;
            self.required_byte()?;
        }

        // A member is independent of earlier data, so decoding can restart here without a window.
        *self.inflater = DecompressorOxide::new();
        self.crc.reset();
        self.member = Member::Data;
        self.member_at = self.plain_at;
        self.record_boundary(0, Vec::new());
        Ok(())
    }

    /// Records the current position as a block boundary.
    fn record_boundary(&mut self, bits: u8, window: Vec<u8>) {
        let byte = if bits == 0 { 0 } else { self.last_byte };
        self.boundary = Boundary {
            stored: self.at,
            plain: self.plain_at,
            bits,
            byte,
            window,
        };
    }

    fn trailer(&mut self) -> io::Result<()> {
        let mut trailer = [0; 8];
        for byte in &mut trailer {
            *byte = self.required_byte()?;
        }
        let word = |at: usize| u32::from_le_bytes([trailer[at], trailer[at + 1], trailer[at + 2], trailer[at + 3]]);
        if word(0) != self.crc.sum() || word(4) != self.crc.amount() {
            return Err(bad("the gzip stream does not match its checksum"));
        }
        self.member = Member::Header;
        Ok(())
    }

    /// Inflates into `into`. May return 0 before the end, for example at a block boundary.
    fn inflate(&mut self, into: &mut [u8]) -> io::Result<usize> {
        // A full buffer keeps only the window that later deflate data may refer to.
        if self.filled == self.plain.len() {
            self.plain.copy_within(OUTPUT_SIZE - WINDOW.., 0);
            self.filled = WINDOW;
        }
        self.refill()?;

        let wanted = into.len().min(self.plain.len() - self.filled);
        let mut flags = TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF | TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY;
        if !self.ended {
            flags |= TINFL_FLAG_HAS_MORE_INPUT;
        }
        let output_buffer = &mut self.plain[..self.filled + wanted];
        let (status, used, produced) = decompress(
            &mut self.inflater,
            &self.stored[self.used..],
            output_buffer,
            self.filled,
            flags,
        );

        self.take(used);
        let output = &self.plain[self.filled..self.filled + produced];
        into[..produced].copy_from_slice(output);
        self.crc.update(output);
        self.filled += produced;
        self.plain_at += produced as u64;

        match status {
            TINFLStatus::Done => self.trailer()?,
            TINFLStatus::BlockBoundary => {
                // Decoding can restart at a block boundary, given its leftover bits and the window before it.
                let bits = self.inflater.block_boundary_state().map_or(0, |state| state.num_bits);
                let member = usize::try_from(self.plain_at - self.member_at).unwrap_or(usize::MAX);
                let window = self.plain[self.filled - WINDOW.min(self.filled).min(member)..self.filled].to_vec();
                self.record_boundary(bits, window);
            }
            TINFLStatus::NeedsMoreInput | TINFLStatus::HasMoreOutput => {}
            TINFLStatus::FailedCannotMakeProgress => return Err(truncated()),
            _ => return Err(bad("the gzip stream is corrupt")),
        }
        Ok(produced)
    }
}

impl<R: Read> Read for Indexer<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() {
            return Ok(0);
        }
        loop {
            match self.member {
                Member::Header => self.header()?,
                Member::End => return Ok(0),
                Member::Data => match self.inflate(into)? {
                    0 => {}
                    produced => return Ok(produced),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use nydus_rafs::{Algorithm, Chunk, ChunkIndex, Verified};
    use proptest::prelude::*;

    use super::*;

    /// Bytes that compress to about half, in blocks of several kinds.
    fn text(len: usize, seed: u64) -> Vec<u8> {
        let mut state = seed | 1;
        let mut next = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        };
        let mut bytes = Vec::new();
        while bytes.len() < len {
            match next() % 4 {
                0 => bytes.extend_from_slice(&vec![next() as u8; (next() % 3000) as usize]),
                1 => (0..next() % 5000).for_each(|_| bytes.push(next() as u8)),
                _ => (0..next() % 9000).for_each(|_| bytes.push(b'a' + (next() % 9) as u8)),
            }
        }
        bytes.truncate(len);
        bytes
    }

    fn gzip(members: &[&[u8]], level: u32) -> Vec<u8> {
        let mut stream = Vec::new();
        for member in members {
            let mut encoder = flate2::GzBuilder::new()
                .filename("n")
                .write(Vec::new(), flate2::Compression::new(level));
            encoder.write_all(member).expect("memory");
            stream.extend_from_slice(&encoder.finish().expect("memory"));
        }
        stream
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]

        #[test]
        fn chunks_decode_from_their_seek_points(
            seed in any::<u64>(),
            lens in prop::collection::vec(0usize..3_000_000, 1..3),
            // A tar header precedes each file, so no chunk begins the stream.
            cuts in prop::collection::vec((1usize..2000, 1usize..300_000), 1..40),
            level in 0u32..10,
        ) {
            let texts: Vec<Vec<u8>> = lens.iter().map(|&len| text(len, seed)).collect();
            let members: Vec<&[u8]> = texts.iter().map(Vec::as_slice).collect();
            let plain = texts.concat();
            let stream = gzip(&members, level);
            let mut indexer = Indexer::new(&stream[..]);
            let mut chunks = Vec::new();
            let mut at = 0;
            for (gap, len) in cuts {
                if at + gap + len > plain.len() {
                    break;
                }
                let mut bytes = vec![0; gap];
                indexer.read_exact(&mut bytes).expect("valid");
                indexer.begin_chunk(1 << 20);
                bytes.resize(len, 0);
                indexer.read_exact(&mut bytes).expect("valid");
                prop_assert_eq!(&bytes, &plain[at + gap..at + gap + len]);
                chunks.push((at + gap..at + gap + len, indexer.end_chunk()));
                at += gap + len;
            }
            let mut rest = Vec::new();
            indexer.read_to_end(&mut rest).expect("valid");
            prop_assert_eq!(&rest, &plain[at..]);
            let (_, points) = indexer.finish();
            for (range, (codec, _)) in chunks {
                let Codec::Zran { context, .. } = codec else { panic!("{codec:?}") };
                let container = Arc::clone(&points[context as usize]);
                let Container::Point(point) = &*container else { panic!("{container:?}") };
                prop_assert!(point.plain_size < 4 << 20 && point.stored.end <= stream.len() as u64);
                let stored = point.stored.start as usize..point.stored.end as usize;
                let chunk = Chunk {
                    index: ChunkIndex(0),
                    plain: range.start as u64..range.end as u64,
                    stored: point.stored.clone(),
                    codec,
                    encrypted: false,
                    algorithm: Algorithm::Sha256,
                    digest: Some(Algorithm::Sha256.digest(&plain[range])),
                    container: Some(container.clone()),
                    crc32: None,
                };
                prop_assert!(Verified::decode(&chunk, &stream[stored]).is_ok());
            }
        }
    }

    #[test]
    fn corrupt_gzip_is_rejected() {
        let plain = text(100_000, 7);
        let stream = gzip(&[&plain], 6);
        let read = |bytes: &[u8]| Indexer::new(bytes).read_to_end(&mut Vec::new());
        assert_eq!(read(&stream).expect("valid"), plain.len());
        for cut in [0, 1, 9, 30, stream.len() / 2, stream.len() - 1] {
            assert!(cut == 0 || read(&stream[..cut]).is_err(), "{cut} bytes");
        }
        for flip in [40, stream.len() / 2, stream.len() - 6, stream.len() - 2] {
            let mut bad = stream.clone();
            bad[flip] ^= 4;
            assert!(read(&bad).is_err(), "byte {flip}");
        }
        assert!(read(&[&stream[..], b"garbage"].concat()).is_err());
    }
}

//! Parallel gzip. Blocks of input are deflated independently and joined into one member, so readers without multi-member support can read
//! the result.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread::JoinHandle;

use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

/// The input bytes per thread. Smaller blocks compress worse; larger ones leave threads idle.
const PIECE: usize = 256 << 10;

/// The bootstrap layer is on the critical path, and twice the time would save only 3 %.
const LEVEL: u32 = 2;

/// The deflate method, no flags, no time, an unknown system (RFC 1952, 2.3).
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// An empty final deflate block (RFC 1951, 3.2.6).
const END: [u8; 2] = [3, 0];

/// A gzip writer whose output does not depend on the number of threads.
#[derive(Debug)]
pub(super) struct Gzip<W> {
    out: W,
    piece: Vec<u8>,
    /// The oldest first.
    under_way: VecDeque<JoinHandle<io::Result<Deflated>>>,
    threads: usize,
    /// The CRC of the input compressed so far.
    sum: Crc,
}

/// Byte-aligned deflate blocks and the CRC of their input.
#[derive(Debug)]
struct Deflated {
    blocks: Vec<u8>,
    sum: Crc,
}

impl<W: Write> Gzip<W> {
    pub(super) fn new(mut out: W) -> io::Result<Self> {
        out.write_all(&HEADER)?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self { out, piece: Vec::new(), under_way: VecDeque::new(), threads, sum: Crc::new() })
    }

    /// Ends the stream.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.hand_out()?;
        while !self.under_way.is_empty() {
            self.take_oldest()?;
        }
        self.out.write_all(&END)?;
        self.out.write_all(&self.sum.sum().to_le_bytes())?;
        self.out.write_all(&self.sum.amount().to_le_bytes())?;
        Ok(self.out)
    }

    fn hand_out(&mut self) -> io::Result<()> {
        if self.under_way.len() == self.threads {
            self.take_oldest()?;
        }
        let piece = std::mem::take(&mut self.piece);
        let deflate = move || deflate(&piece);
        self.under_way.push_back(std::thread::Builder::new().name("gzip".into()).spawn(deflate)?);
        Ok(())
    }

    fn take_oldest(&mut self) -> io::Result<()> {
        let Some(oldest) = self.under_way.pop_front() else { return Ok(()) };
        let done = oldest.join().map_err(|_| io::Error::other("a compression thread failed"))??;
        self.sum.combine(&done.sum);
        self.out.write_all(&done.blocks)
    }
}

fn deflate(piece: &[u8]) -> io::Result<Deflated> {
    let mut sum = Crc::new();
    sum.update(piece);
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(piece)?;
    // Flushes without a final block, since more may follow.
    encoder.flush()?;
    Ok(Deflated { blocks: std::mem::take(encoder.get_mut()), sum })
}

impl<W: Write> Write for Gzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.piece.len() == PIECE {
            self.hand_out()?;
        }
        let len = bytes.len().min(PIECE - self.piece.len());
        self.piece.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    /// Does nothing: only full blocks are written.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn what_was_compressed_by_any_number_of_threads_is_the_same_and_decodes_to_itself() {
        for len in [0, 1, PIECE - 1, PIECE, PIECE + 1, 5 * PIECE + 7] {
            let plain: Vec<u8> = (0..len).map(|at| (at / 1000 * at % 251) as u8).collect();
            let streams = [1, 2, 9].map(|threads| {
                let mut gzip = Gzip { threads, ..Gzip::new(Vec::new()).expect("memory") };
                gzip.write_all(&plain).expect("memory");
                gzip.finish().expect("memory")
            });
            assert!(streams[0] == streams[1] && streams[1] == streams[2], "{len} bytes");
            let mut back = Vec::new();
            flate2::read::GzDecoder::new(&streams[0][..]).read_to_end(&mut back).expect("own bytes");
            assert!(back == plain, "{len} bytes");
        }
    }
}

//! Parallel gzip. Blocks of input are deflated independently and joined into one member, so readers without
//! multi-member support can read the result.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::thread::JoinHandle;

use flate2::write::DeflateEncoder;
use flate2::{Compression, Crc};

/// The input bytes per thread. Smaller blocks compress worse; larger ones leave threads idle.
const BLOCK_SIZE: usize = 256 << 10;

/// The bootstrap layer is on the critical path, and twice the time would save only 3 %.
const LEVEL: u32 = 2;

/// The deflate method, no flags, no time, an unknown system (RFC 1952, 2.3).
const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// An empty final deflate block (RFC 1951, 3.2.6).
const END: [u8; 2] = [3, 0];

/// A gzip writer whose output does not depend on the number of threads.
#[derive(Debug)]
pub(crate) struct Gzip<W> {
    out: W,
    input: Vec<u8>,
    /// The oldest first.
    in_flight: VecDeque<JoinHandle<io::Result<Deflated>>>,
    threads: usize,
    /// The CRC of the input compressed so far.
    crc: Crc,
}

/// Byte-aligned deflate blocks and the CRC of their input.
#[derive(Debug)]
struct Deflated {
    blocks: Vec<u8>,
    crc: Crc,
}

impl<W: Write> Gzip<W> {
    pub(crate) fn new(mut out: W) -> io::Result<Self> {
        out.write_all(&HEADER)?;
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            out,
            input: Vec::new(),
            in_flight: VecDeque::new(),
            threads,
            crc: Crc::new(),
        })
    }

    /// Ends the stream.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.submit()?;
        while !self.in_flight.is_empty() {
            self.write_oldest()?;
        }
        self.out.write_all(&END)?;
        self.out.write_all(&self.crc.sum().to_le_bytes())?;
        self.out.write_all(&self.crc.amount().to_le_bytes())?;
        Ok(self.out)
    }

    fn submit(&mut self) -> io::Result<()> {
        if self.in_flight.len() == self.threads {
            self.write_oldest()?;
        }
        let input = std::mem::take(&mut self.input);
        let deflate = move || deflate(&input);
        self.in_flight
            .push_back(std::thread::Builder::new().name("gzip".into()).spawn(deflate)?);
        Ok(())
    }

    fn write_oldest(&mut self) -> io::Result<()> {
        let Some(oldest) = self.in_flight.pop_front() else {
            return Ok(());
        };
        let done = oldest
            .join()
            .map_err(|_| io::Error::other("a compression thread failed"))??;
        self.crc.combine(&done.crc);
        self.out.write_all(&done.blocks)
    }
}

fn deflate(input: &[u8]) -> io::Result<Deflated> {
    let mut crc = Crc::new();
    crc.update(input);
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::new(LEVEL));
    encoder.write_all(input)?;
    // Flushes without a final block, since more may follow.
    encoder.flush()?;
    Ok(Deflated {
        blocks: std::mem::take(encoder.get_mut()),
        crc,
    })
}

impl<W: Write> Write for Gzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.input.len() == BLOCK_SIZE {
            self.submit()?;
        }
        let len = bytes.len().min(BLOCK_SIZE - self.input.len());
        self.input.extend_from_slice(&bytes[..len]);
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
    fn output_is_independent_of_thread_count() {
        for len in [0, 1, BLOCK_SIZE - 1, BLOCK_SIZE, BLOCK_SIZE + 1, 5 * BLOCK_SIZE + 7] {
            let plain: Vec<u8> = (0..len).map(|at| (at / 1000 * at % 251) as u8).collect();
            let streams = [1, 2, 9].map(|threads| {
                let mut gzip = Gzip {
                    threads,
                    ..Gzip::new(Vec::new()).expect("memory")
                };
                gzip.write_all(&plain).expect("memory");
                gzip.finish().expect("memory")
            });
            assert!(streams[0] == streams[1] && streams[1] == streams[2], "{len} bytes");
            let mut back = Vec::new();
            flate2::read::GzDecoder::new(&streams[0][..])
                .read_to_end(&mut back)
                .expect("own bytes");
            assert!(back == plain, "{len} bytes");
        }
    }
}

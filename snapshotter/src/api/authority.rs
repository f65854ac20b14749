//! Accepts gRPC clients that send an invalid `:authority`.
//!
//! gRPC's C core, which C++ and Python programs use, sends the path of a Unix socket with `%2F` for each slash. The
//! HTTP library below tonic resets such a call as malformed. The server ignores the authority, so its percent signs are
//! replaced by dots on input. All lengths and other bytes are unchanged.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tonic::transport::server::{Connected, UdsConnectInfo};

/// The connection preface, which precedes a client's first frame.
const PREFACE_LEN: usize = 24;

/// A frame header: length (3 bytes), type, flags, stream (4 bytes).
const FRAME_HEADER_LEN: usize = 9;

/// HTTP/2's default limit for a frame's payload, which this server never raises.
const MAX_FRAME_SIZE: usize = 1 << 14;

/// The frame type HEADERS, and its flags that add bytes before the header block.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Index of `:authority` in the static table (RFC 7541, appendix A).
const AUTHORITY_INDEX: usize = 1;

/// A client connection whose `:authority` headers are sanitized.
#[derive(Debug)]
pub(crate) struct Connection {
    inner: UnixStream,
    frames: FrameParser,
    output: VecDeque<u8>,
}

impl Connection {
    /// Wraps an accepted connection.
    pub(crate) fn new(inner: UnixStream) -> Self {
        Self {
            inner,
            frames: FrameParser::default(),
            output: VecDeque::new(),
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = UdsConnectInfo;

    fn connect_info(&self) -> UdsConnectInfo {
        self.inner.connect_info()
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.output.is_empty() {
            let mut scratch = [0; 4096];
            let mut scratch = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut scratch))?;
            if scratch.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.frames.sanitize(scratch.filled(), &mut this.output);
        }
        let read = this.output.read(buf.initialize_unfilled())?;
        buf.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(cx)
    }
}

/// Parser state for a client's frames.
#[derive(Debug)]
struct FrameParser {
    /// Bytes to forward without parsing.
    passthrough: usize,
    /// An incomplete frame header or HEADERS frame.
    buffered: Vec<u8>,
}

impl Default for FrameParser {
    fn default() -> Self {
        Self {
            passthrough: PREFACE_LEN,
            buffered: Vec::new(),
        }
    }
}

impl FrameParser {
    /// Appends `read` to `output`, but buffers an incomplete frame header or HEADERS frame.
    fn sanitize(&mut self, mut read: &[u8], output: &mut VecDeque<u8>) {
        while !read.is_empty() {
            if self.passthrough > 0 {
                output.extend(take(&mut read, &mut self.passthrough));
                continue;
            }
            let mut missing = self.needed_len() - self.buffered.len();
            self.buffered.extend(take(&mut read, &mut missing));
            if self.buffered.len() < self.needed_len() {
                continue;
            }
            if self.buffered[3] == HEADERS {
                let flags = self.buffered[4];
                sanitize_headers(flags, &mut self.buffered[FRAME_HEADER_LEN..]);
            }
            self.passthrough = FRAME_HEADER_LEN + self.payload() - self.buffered.len();
            output.extend(self.buffered.drain(..));
        }
    }

    /// Requires a complete frame header.
    fn payload(&self) -> usize {
        self.buffered[..3]
            .iter()
            .fold(0, |length, &byte| length << 8 | usize::from(byte))
    }

    /// Returns how many bytes must be buffered before they can be forwarded.
    fn needed_len(&self) -> usize {
        // A longer frame ends the connection anyway.
        let headers =
            self.buffered.len() >= FRAME_HEADER_LEN && self.buffered[3] == HEADERS && self.payload() <= MAX_FRAME_SIZE;
        if headers {
            FRAME_HEADER_LEN + self.payload()
        } else {
            FRAME_HEADER_LEN
        }
    }
}

/// Takes up to `wanted` bytes, and subtracts them from it.
fn take<'a>(read: &mut &'a [u8], wanted: &mut usize) -> &'a [u8] {
    let (taken, rest) = read.split_at(read.len().min(*wanted));
    *read = rest;
    *wanted -= taken.len();
    taken
}

/// Sanitizes a HEADERS payload. Malformed input is left to the HTTP library.
fn sanitize_headers(flags: u8, payload: &mut [u8]) {
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
    let mut at = before;
    while let Some(header) = Header::find(payload, at) {
        if let Some(value) = header.authority {
            for byte in &mut payload[value] {
                if *byte == b'%' {
                    *byte = b'.';
                }
            }
        }
        at = header.end;
    }
}

/// One entry of a header block (RFC 7541, section 6).
struct Header {
    /// The range of the value, if this is a literal `:authority` without Huffman coding.
    authority: Option<std::ops::Range<usize>>,
    end: usize,
}

impl Header {
    /// Parses the HPACK field at offset `at` of a header block. Returns `None` if it is malformed or incomplete.
    fn find(block: &[u8], at: usize) -> Option<Self> {
        let first = *block.get(at)?;
        // The leading bits select the field's representation, and with it the width of its index (RFC 7541, section 6).
        let prefix = match first {
            0x80.. => 7,
            0x40.. => 6,
            0x20.. => 5,
            _ => 4,
        };
        let (index, at) = integer(block, at, prefix)?;

        // An indexed field (7) and a table size update (5) carry no strings.
        if prefix == 7 || prefix == 5 {
            return Some(Self {
                authority: None,
                end: at,
            });
        }

        // Index 0 means that the name follows as a string.
        let (named, at) = match index {
            0 => {
                let name = StringLiteral::find(block, at)?;
                (
                    !name.huffman && block[name.range.clone()] == *b":authority",
                    name.range.end,
                )
            }
            index => (index == AUTHORITY_INDEX, at),
        };
        let value = StringLiteral::find(block, at)?;
        let end = value.range.end;
        Some(Self {
            authority: (named && !value.huffman).then_some(value.range),
            end,
        })
    }
}

/// A string of a header block (RFC 7541, section 5.2).
struct StringLiteral {
    huffman: bool,
    range: std::ops::Range<usize>,
}

impl StringLiteral {
    fn find(block: &[u8], at: usize) -> Option<Self> {
        let huffman = block.get(at)? & 0x80 != 0;
        let (length, start) = integer(block, at, 7)?;
        let end = start.checked_add(length).filter(|&end| end <= block.len())?;
        Some(Self {
            huffman,
            range: start..end,
        })
    }
}

/// Decodes the integer with a `prefix`-bit prefix at `at`, and returns it with its end (RFC 7541, section 5.1).
fn integer(block: &[u8], mut at: usize, prefix: u32) -> Option<(usize, usize)> {
    let max = (1 << prefix) - 1;
    let mut value = usize::from(*block.get(at)?) & max;
    at += 1;
    if value < max {
        return Some((value, at));
    }
    // Three continuation bytes cover any length within a frame.
    for shift in [0, 7, 14] {
        let byte = usize::from(*block.get(at)?);
        at += 1;
        value += (byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some((value, at));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::{FrameParser, HEADERS, MAX_FRAME_SIZE, PADDED, PREFACE_LEN, PRIORITY};

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a short payload");
        [&length.to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn sanitize(parts: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
        let mut frames = FrameParser::default();
        let mut output = VecDeque::new();
        for part in parts {
            frames.sanitize(&part, &mut output);
        }
        output.into()
    }

    fn with_preface(frames: &[u8]) -> Vec<u8> {
        [&[b'%'; PREFACE_LEN], frames].concat()
    }

    /// A header block: a literal `:path`, `:authority` with its name encoded as `start`, an indexed `:method POST`, and
    /// a header with a percent sign.
    fn block(start: &[u8], authority: &[u8]) -> Vec<u8> {
        [
            &b"\x40\x05:path\x02/%"[..],
            start,
            &[u8::try_from(authority.len()).expect("short")],
            authority,
            b"\x83\x00\x01x\x01%",
        ]
        .concat()
    }

    #[test]
    fn only_authority_is_sanitized() {
        for start in [&b"\x40\x0a:authority"[..], b"\x41", b"\x01", b"\x11"] {
            for (flags, before) in [(4, &b""[..]), (4 | PADDED, b"\x00"), (4 | PRIORITY, b"%%%%\x10")] {
                let sent = [before, &block(start, b"run%2Fs.sock")].concat();
                let got = [before, &block(start, b"run.2Fs.sock")].concat();
                let sent = with_preface(&frame(HEADERS, flags, &sent));
                let got = with_preface(&frame(HEADERS, flags, &got));
                assert_eq!(sanitize([sent]), got, "{start:?} with flags {flags}");
            }
        }
    }

    proptest! {
        #[test]
        fn split_input_gives_same_output(cuts in proptest::collection::vec(1_usize..40, 1..60)) {
            let sent: Vec<u8> = [
                with_preface(&frame(4, 0, &[b'%'; 12])),
                frame(HEADERS, 4, &block(b"\x41", b"a%2Fb")),
                frame(0, 1, &[b'%'; 300]),
                frame(HEADERS, 4, &block(b"\x41", b"c%2Fd")),
            ]
            .concat();
            let mut rest = &sent[..];
            let parts: Vec<Vec<u8>> = cuts
                .iter()
                .map(|&cut| {
                    let (part, after) = rest.split_at(cut.min(rest.len()));
                    rest = after;
                    part.to_vec()
                })
                .collect();
            let tail = rest.to_vec();
            prop_assert_eq!(sanitize(parts.into_iter().chain([tail])), sanitize([sent]));
        }

        #[test]
        fn any_frame_keeps_its_length(
            kind in 0_u8..10, flags: u8, payload in proptest::collection::vec(any::<u8>(), 0..200)
        ) {
            let sent = with_preface(&frame(kind, flags, &payload));
            let got = sanitize([sent.clone()]);
            prop_assert_eq!(got.len(), sent.len());
            if kind != HEADERS {
                prop_assert_eq!(got, sent);
            }
        }
    }

    #[test]
    fn oversized_frame_is_not_buffered() {
        let sent = with_preface(&frame(HEADERS, 4, &vec![0; MAX_FRAME_SIZE + 1]));
        assert_eq!(sanitize([sent[..PREFACE_LEN + 100].to_vec()]).len(), PREFACE_LEN + 100);
    }
}

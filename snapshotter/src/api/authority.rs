//! Accepts gRPC clients that send an invalid `:authority`.
//!
//! kubelet and crictl before 1.31, and gRPC's C core, send the path of the Unix socket. The HTTP library below tonic
//! resets such a call as malformed. The server ignores the authority, so each is replaced on input.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::io::StreamReader;
use tonic::transport::server::Connected;

/// The connection preface, which precedes a client's first frame.
const PREFACE_LEN: usize = 24;
/// A frame header: length (3 bytes), type, flags, stream (4 bytes).
const FRAME_HEADER_LEN: usize = 9;
/// HTTP/2's default limit for a frame's payload, which this server never raises.
const MAX_FRAME_SIZE: u64 = 1 << 14;
/// The frame type HEADERS, and its flags.
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// A client connection whose `:authority` headers are valid.
pub(crate) struct Connection(StreamReader<FramedRead<UnixStream, Frames>, BytesMut>);

impl Connection {
    pub(crate) fn new(accepted: UnixStream) -> Self {
        Self(StreamReader::new(FramedRead::new(accepted, Frames::default())))
    }

    fn socket(self: Pin<&mut Self>) -> Pin<&mut UnixStream> {
        Pin::new(self.get_mut().0.get_mut().get_mut())
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.socket().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket().poll_shutdown(cx)
    }
}

/// Splits a client's bytes into frames. Headers are compressed against earlier ones, so all are encoded anew.
#[derive(Default)]
struct Frames {
    has_preface: bool,
    decoder: loona_hpack::Decoder<'static>,
    encoder: loona_hpack::Encoder<'static>,
}

impl Decoder for Frames {
    type Item = BytesMut;
    type Error = io::Error;

    fn decode(&mut self, read: &mut BytesMut) -> io::Result<Option<BytesMut>> {
        if !self.has_preface {
            self.has_preface = read.len() >= PREFACE_LEN;
            return Ok(self.has_preface.then(|| read.split_to(PREFACE_LEN)));
        }
        let Some(mut header) = read.get(..FRAME_HEADER_LEN) else {
            return Ok(None);
        };
        let length = header.get_uint(3);
        let kind = header.get_u8();
        let flags = header.get_u8();
        let stream = header.get_u32();
        if length > MAX_FRAME_SIZE || (kind == HEADERS && flags & END_HEADERS == 0) {
            return Err(io::Error::other("a frame or the headers of a call exceed 16 KiB"));
        }
        let end = FRAME_HEADER_LEN + length as usize;
        if read.len() < end {
            return Ok(None);
        }
        let mut frame = read.split_to(end);
        if kind == HEADERS {
            let block = header_block(flags, &frame[FRAME_HEADER_LEN..]).ok_or(io::ErrorKind::InvalidData)?;
            let block = self.with_valid_authority(block)?;
            frame.clear();
            frame.put_uint(block.len() as u64, 3);
            frame.put_slice(&[HEADERS, flags & !(PADDED | PRIORITY)]);
            frame.put_u32(stream);
            frame.put_slice(&block);
        }
        Ok(Some(frame))
    }
}

impl Frames {
    fn with_valid_authority(&mut self, block: &[u8]) -> io::Result<Vec<u8>> {
        let headers = self.decoder.decode(block).map_err(io::Error::other)?;
        let valid = headers.iter().map(|(name, value)| match &name[..] {
            b":authority" => (&name[..], &b"localhost"[..]),
            _ => (&name[..], &value[..]),
        });
        Ok(self.encoder.encode(valid))
    }
}

/// Returns the payload of a HEADERS frame without its padding and priority (RFC 9113, section 6.2).
fn header_block(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    let padding = if flags & PADDED == 0 {
        0
    } else {
        payload.try_get_u8().ok()?
    };
    let start = if flags & PRIORITY == 0 { 0 } else { 5 };
    payload.get(start..payload.len().checked_sub(padding.into())?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Two requests of RFC 7541, appendix C.4. The first has a Huffman-coded authority, as Go sends it, and the second
    /// refers to that.
    const BLOCKS: [&[u8]; 2] = [
        b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
        b"\x82\x86\x84\xbe\x58\x86\xa8\xeb\x10\x64\x9c\xbf",
    ];

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).expect("a short payload");
        [&length.to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns the frames that the server gets if `sent` arrives in parts of this size.
    fn received(sent: &[u8], part: usize) -> io::Result<Vec<BytesMut>> {
        let mut frames = Frames::default();
        let mut read = BytesMut::new();
        let mut all = Vec::new();
        for part in [&[b'%'; PREFACE_LEN], sent].concat().chunks(part) {
            read.extend_from_slice(part);
            while let Some(frame) = frames.decode(&mut read)? {
                all.push(frame);
            }
        }
        Ok(all.split_off(1))
    }

    #[test]
    fn only_authority_is_replaced() {
        let data = frame(0, 1, &[b'%'; 300]);
        let padded = [b"\x02%%%%\x10", BLOCKS[1], b"\0\0"].concat();
        let first = frame(HEADERS, END_HEADERS, BLOCKS[0]);
        let sent = [
            first,
            data.clone(),
            frame(HEADERS, END_HEADERS | PADDED | PRIORITY, &padded),
        ]
        .concat();
        for part in 1..40 {
            let got = received(&sent, part).unwrap();
            let mut server = loona_hpack::Decoder::new();
            let mut values = |frame: &[u8]| {
                let headers = server.decode(&frame[FRAME_HEADER_LEN..]).unwrap();
                assert_eq!(frame, self::frame(HEADERS, END_HEADERS, &frame[FRAME_HEADER_LEN..]));
                Vec::from_iter(headers.into_iter().map(|(_, value)| String::from_utf8(value).unwrap()))
            };
            assert_eq!(values(&got[0]), ["GET", "http", "/", "localhost"]);
            assert_eq!(got[1], data);
            assert_eq!(values(&got[2]), ["GET", "http", "/", "localhost", "no-cache"]);
        }
    }

    #[test]
    fn oversized_frame_is_not_buffered() {
        assert!(received(&frame(0, 0, &[0; (1 << 14) + 1])[..100], 100).is_err());
    }

    proptest! {
        #[test]
        fn any_frame_is_passed_or_refused(kind in 0_u8..4, flags: u8, payload: Vec<u8>) {
            let sent = frame(kind, flags, &payload);
            match received(&sent, 50) {
                Ok(got) => prop_assert!(got.len() == 1 && (kind == HEADERS || got[0] == sent)),
                Err(_) => prop_assert_eq!(kind, HEADERS),
            }
        }
    }
}

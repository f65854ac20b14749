//! Compression and decompression of chunks.
//!
//! Decoders are given the exact plain size and never produce more, so hostile input costs no more memory than the
//! chunk's declared size. A gzip member may be longer than its chunk: in eStargz layers it also holds the next tar
//! headers.
//!
//! Encoders match upstream's output as far as the libraries allow: LZ4's default level from the C library (the Rust
//! port finds other matches), zstd level 3 in one frame with a content size, and plain bytes if compression does not
//! shrink them. Callers that do not need identical bytes can select a faster zstd [`Search`].

use std::borrow::Cow;
use std::cell::RefCell;
use std::io::{self, Read, Write};

use zstd::zstd_safe::CParameter;

use crate::chunk::{Codec, Compressor};
pub(crate) use crate::error::DecodeError;

/// Upstream's level.
const ZSTD_LEVEL: i32 = 3;

/// The settings of zstd's match finder. They do not affect the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Search {
    /// The level's defaults, which give upstream's bytes with the same library version.
    #[default]
    Level,
    /// Tables that fit in the CPU cache, and one table instead of two for short chunks. A Python image converts in 9 %
    /// less time, and its layers grow by 0.4 %.
    Cached,
}

impl Search {
    /// Returns zstd's parameters for a chunk of `len` bytes; 0 selects the level's default.
    fn parameters(self, len: usize) -> [CParameter; 4] {
        let (level, hash, chain, shortest) = match self {
            Self::Level => (ZSTD_LEVEL, 0, 0, 0),
            Self::Cached if len <= 32 << 10 => (ZSTD_LEVEL - 1, 15, 14, 5),
            Self::Cached => (ZSTD_LEVEL, 15, 14, 4),
        };
        [
            CParameter::CompressionLevel(level),
            CParameter::HashLog(hash),
            CParameter::ChainLog(chain),
            CParameter::MinMatch(shortest),
        ]
    }
}

thread_local! {
    // Creating a context costs more than decoding a small chunk.
    static COMPRESS: RefCell<Option<zstd::bulk::Compressor<'static>>> = const { RefCell::new(None) };
    static DECOMPRESS: RefCell<Option<zstd::bulk::Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Decodes `stored` to exactly `plain_len` bytes.
///
/// Rejects members of batches and gzip streams, which need their container.
pub(crate) fn decode(codec: Codec, stored: &[u8], plain_len: usize) -> Result<Vec<u8>, DecodeError> {
    let plain = match codec {
        Codec::Plain => stored.to_vec(),
        Codec::Lz4Block => {
            let mut plain = vec![0; plain_len];
            let len = lz4_flex::block::decompress_into(stored, &mut plain)
                .map_err(|source| DecodeError::invalid("lz4", source))?;
            plain.truncate(len);
            plain
        }
        Codec::Zstd => with_zstd(|context| context.decompress(stored, plain_len))?,
        Codec::Gzip => {
            let mut plain = Vec::with_capacity(plain_len);
            let mut limited = flate2::read::GzDecoder::new(stored).take(plain_len as u64);
            limited
                .read_to_end(&mut plain)
                .map_err(|source| DecodeError::invalid("gzip", source))?;
            plain
        }
        Codec::Zran { .. } | Codec::Batch { .. } => return Err(DecodeError::Member),
    };
    if plain.len() != plain_len {
        return Err(DecodeError::length(plain_len, plain.len()));
    }
    Ok(plain)
}

/// Like [`decode`] for [`Codec::Zstd`], into the caller's buffer, which it must fill.
pub fn decode_zstd_into(stored: &[u8], plain: &mut [u8]) -> Result<(), DecodeError> {
    let found = with_zstd(|context| context.decompress_to_buffer(stored, plain))?;
    if found != plain.len() {
        return Err(DecodeError::length(plain.len(), found));
    }
    Ok(())
}

/// Lends this thread's decompressor.
fn with_zstd<T>(work: impl FnOnce(&mut zstd::bulk::Decompressor<'static>) -> io::Result<T>) -> Result<T, DecodeError> {
    let outcome = DECOMPRESS.with_borrow_mut(|slot| match slot {
        Some(context) => work(context),
        None => work(slot.insert(zstd::bulk::Decompressor::new()?)),
    });
    outcome.map_err(|source| DecodeError::invalid("zstd", source))
}

/// Compresses `plain`, or returns it as [`Codec::Plain`] if `compressor` does not shrink it.
///
/// gzip is supported only for reading, and leaves the bytes uncompressed.
pub fn encode(compressor: Compressor, plain: &[u8]) -> (Codec, Cow<'_, [u8]>) {
    encode_as(compressor, Search::Level, plain)
}

/// Like [`encode`], with the given settings for zstd.
pub fn encode_as(compressor: Compressor, search: Search, plain: &[u8]) -> (Codec, Cow<'_, [u8]>) {
    match compress_as(compressor, search, plain) {
        Some(stored) if stored.len() < plain.len() => (compressor.codec(), Cow::Owned(stored)),
        _ => (Codec::Plain, Cow::Borrowed(plain)),
    }
}

/// Like [`encode`], with a temporary context: the thread's own context would stay large after a large input.
pub(crate) fn encode_once(compressor: Compressor, plain: &[u8]) -> (Codec, Cow<'_, [u8]>) {
    let stored = match compressor {
        Compressor::Zstd => zstd::bulk::compress(plain, ZSTD_LEVEL).ok(),
        _ => compress(compressor, plain),
    };
    match stored {
        Some(stored) if stored.len() < plain.len() => (compressor.codec(), Cow::Owned(stored)),
        _ => (Codec::Plain, Cow::Borrowed(plain)),
    }
}

/// Compresses `plain` even if that does not shrink it; `None` if there is no compressor.
pub(crate) fn compress(compressor: Compressor, plain: &[u8]) -> Option<Vec<u8>> {
    compress_as(compressor, Search::Level, plain)
}

fn compress_as(compressor: Compressor, search: Search, plain: &[u8]) -> Option<Vec<u8>> {
    match compressor {
        Compressor::None | Compressor::Gzip => None,
        Compressor::Lz4Block => lz4::block::compress(plain, None, false).ok(),
        Compressor::Zstd => COMPRESS.with_borrow_mut(|slot| {
            let context = match slot {
                Some(context) => context,
                None => slot.insert(zstd::bulk::Compressor::new(ZSTD_LEVEL).ok()?),
            };
            search
                .parameters(plain.len())
                .into_iter()
                .try_for_each(|parameter| context.set_parameter(parameter))
                .ok()?;
            context.compress(plain).ok()
        }),
    }
}

/// Compresses a stream of `len` bytes into one zstd frame with a content size.
pub(crate) fn compress_stream(mut plain: impl Read, len: u64, out: impl Write) -> io::Result<()> {
    let mut encoder = zstd::stream::write::Encoder::new(out, ZSTD_LEVEL)?;
    encoder.set_pledged_src_size(Some(len))?;
    io::copy(&mut plain, &mut encoder)?;
    encoder.finish()?;
    Ok(())
}

/// Returns a reader of the tar in a zstd layer. Like containerd, it accepts windows of up to 512 MiB.
///
/// # Errors
///
/// If there is no memory for the decoder.
pub fn zstd_layer<R: io::BufRead>(stored: R) -> io::Result<zstd::Decoder<'static, R>> {
    let mut decoder = zstd::Decoder::with_buffer(stored)?;
    decoder.window_log_max(29)?;
    Ok(decoder)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn compressors() -> impl Strategy<Value = Compressor> {
        prop_oneof![
            Just(Compressor::None),
            Just(Compressor::Lz4Block),
            Just(Compressor::Zstd)
        ]
    }

    proptest! {
        #[test]
        fn encoding_round_trips(
            plain in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..3000),
                prop::collection::vec(0u8..3, 0..3000),
            ],
            compressor in compressors(),
        ) {
            for search in [Search::Level, Search::Cached] {
                let (codec, stored) = encode_as(compressor, search, &plain);
                prop_assert!(stored.len() <= plain.len());
                prop_assert_eq!(&decode(codec, &stored, plain.len()).expect("own bytes"), &plain);
            }
        }

        #[test]
        fn random_bytes_decode_exactly_or_fail(
            stored in prop::collection::vec(any::<u8>(), 0..200),
            len in 0usize..500,
            codec in prop_oneof![Just(Codec::Plain), Just(Codec::Lz4Block), Just(Codec::Zstd), Just(Codec::Gzip)],
        ) {
            if let Ok(plain) = decode(codec, &stored, len) {
                prop_assert_eq!(plain.len(), len);
            }
        }
    }

    #[test]
    fn search_settings_do_not_leak() {
        // Decimal numbers repeat at many distances, so each search finds different matches.
        let plain: Vec<u8> = (0..60_000u32)
            .flat_map(|n| (n.wrapping_mul(2_654_435_761) >> 18).to_string().into_bytes())
            .collect();
        let stored = |search| encode_as(Compressor::Zstd, search, &plain).1.into_owned();
        let first = stored(Search::Level);
        assert_ne!(stored(Search::Cached), first, "the same search twice");
        assert_eq!(stored(Search::Level), first);
    }

    #[test]
    fn wrong_decoded_length_is_rejected() {
        let plain = vec![7; 5000];
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&plain).expect("memory");
        let gzip = gzip.finish().expect("memory");
        let zstd = encode(Compressor::Zstd, &plain).1;
        let lz4 = encode(Compressor::Lz4Block, &plain).1;
        for (codec, stored) in [(Codec::Zstd, &*zstd), (Codec::Lz4Block, &*lz4), (Codec::Gzip, &*gzip)] {
            assert_eq!(decode(codec, stored, 5000).expect("exact"), plain);
            // A chunk may be the beginning of a gzip member.
            assert_eq!(
                decode(codec, stored, 4999).is_ok(),
                codec == Codec::Gzip,
                "{codec:?} to less"
            );
            assert!(decode(codec, stored, 5001).is_err(), "{codec:?} to more");
        }
    }

    #[test]
    fn zstd_layer_may_have_the_window_that_containerd_accepts() {
        for (log, expected) in [(29, Some("a")), (30, None)] {
            // A frame with one raw block.
            let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, (log - 10) << 3, 9, 0, 0, b'a'];
            assert_eq!(
                io::read_to_string(zstd_layer(&frame[..]).unwrap()).ok().as_deref(),
                expected
            );
        }
    }
}

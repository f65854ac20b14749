//! The file of an index: one zstd frame with the magic `shoalix1` and an [`Index`] as postcard.
//!
//! Nodes accuse each other when their [`Contents`] of a layer differ. So whatever changes those needs a new version,
//! here and in the key of the mirror's documents.
//!
//! `shoalix2` is for chunks without seek points, and only in signed artifacts. A [`Holder`] follows the same index, and
//! a chunk is one zstd frame if it is stored shorter than it is.
//!
//! If the layer has 32-bit programs, one more byte ends either version. 0.2.0 neither reads nor writes it, so it is no
//! part of the [`Contents`].

use std::io::{Read, Write as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use nydus_host::input;
use nydus_rafs::blob::table::Point;
use nydus_rafs::blob::write::Reference;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, Chunk, ChunkIndex, Codec, Compressor, Container, Digest, Programs32};
use serde::{Deserialize, Serialize};

use crate::layer::reference::{self, Listing, PAGE, Reading, Step};
use crate::layer::{BodyId, Layer, LayerBuilder, Rules};
use crate::zran::Spacing;

const MAGIC: &[u8; 8] = b"shoalix1";
const MAGIC_WITH_HOLDER: &[u8; 8] = b"shoalix2";
pub(super) const CHUNK_SIZE: u32 = 1 << 20;
/// Stored and plain bytes between two seek points, all of which a read may have to fetch and inflate.
const MAX_SPAN: (u32, u32) = (8 << 20, 64 << 20);
/// Uncompressed bytes of an index.
const MAX_SIZE: u64 = 1 << 30;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Index {
    pub(super) contents: Contents,
    /// Where each chunk is. Wrong places give read errors, never wrong bytes.
    places: Vec<Place>,
    points: Vec<SeekPoint>,
    /// None for a gzip layer.
    #[serde(skip)]
    pub(super) holder: Option<Holder>,
    #[serde(skip)]
    programs32: Programs32,
}

/// The blob that has the chunks: an uncompressed layer itself, or one of recompressed chunks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) digest: [u8; 32],
    pub(super) size: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("its gzip blocks are too long to seek in, as those of zlib-ng at level 1; compress it at a higher level")]
pub(super) struct LongBlocks;

/// What a container can see.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contents {
    layer: [u8; 32],
    size: u64,
    diff_id: [u8; 32],
    pub(super) steps: Vec<Step>,
    /// Length, sha256 and CRC.
    pub(super) chunks: Vec<(u32, [u8; 32], Option<u32>)>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Place {
    stored_at: u64,
    stored_size: u32,
    point: u32,
    offset: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct SeekPoint {
    stored_at: u64,
    stored_size: u32,
    plain_at: u64,
    plain_size: u32,
    byte: u8,
    bits: u8,
    #[serde(with = "window")]
    window: Vec<u8>,
}

/// Copies a window at once; serde would visit each byte.
mod window {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        <&[u8]>::deserialize(deserializer).map(<[u8]>::to_vec)
    }
}

impl Index {
    /// Returns the index that nodes build for each other.
    pub(super) fn of_layer(layer: impl Read) -> anyhow::Result<Self> {
        let index = Self::of_any_layer(layer, Reading::default())?;
        ensure!(index.holder.is_none(), "it is not compressed with gzip");
        Ok(index)
    }

    /// Reads a layer and builds its index: the tar's entries, the place of each chunk, and the seek points of gzip. If
    /// `reading` stores the chunks in another blob, the caller has to set `holder` to that blob.
    pub(super) fn of_any_layer(layer: impl Read, reading: Reading<'_>) -> anyhow::Result<Self> {
        let spacing = reading.spacing;
        let (Listing { steps, programs32 }, reference, tar) = reference::list(layer, CHUNK_SIZE, reading)?;
        let mut chunks = Vec::new();
        let mut places = Vec::new();
        let mut points = Vec::new();
        for chunk in &reference.chunks {
            let digest = chunk.digest.context("a chunk has no digest")?;
            let (context, offset) = if let Codec::Zran { context, offset } = chunk.codec {
                (context, offset)
            } else {
                (0, 0)
            };
            let stored_size = (chunk.stored.end - chunk.stored.start).try_into()?;
            chunks.push((chunk.plain_len().try_into()?, digest.0, chunk.crc32));
            places.push(Place {
                stored_at: chunk.stored.start,
                stored_size,
                point: context,
                offset,
            });
        }

        // A read decompresses from a seek point, so a layer whose points lie too far apart is refused.
        for point in reference.points {
            let Container::Point(point) = Arc::unwrap_or_clone(point) else {
                bail!("a chunk has no seek point")
            };
            let stored_size = point.stored.end - point.stored.start;
            // Large layers have wider spacing on purpose, so the limit grows by as much.
            let widened = spacing.of_point(points.len()).0 - Spacing::Fixed.of_point(0).0;
            ensure!(
                stored_size <= u64::from(MAX_SPAN.0) + widened && point.plain_size <= MAX_SPAN.1,
                LongBlocks
            );
            points.push(SeekPoint {
                stored_at: point.stored.start,
                stored_size: stored_size.try_into()?,
                plain_at: point.plain_at,
                plain_size: point.plain_size,
                byte: point.byte,
                bits: point.bits,
                window: point.dictionary,
            });
        }

        let layer = reference.id.as_str().parse::<Digest>()?.0;
        let size = reference.stored_size;

        // `holder` names a blob whose chunks are read without seek points, as those of an uncompressed layer are.
        let holder = (reference.compressor != Compressor::Gzip).then_some(Holder { digest: layer, size });
        Ok(Self {
            contents: Contents {
                layer,
                size,
                diff_id: tar.0,
                steps,
                chunks,
            },
            places,
            points,
            holder,
            programs32,
        })
    }

    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes = input::read_stream(zstd::Decoder::new(input::open(path)?.0)?, MAX_SIZE)?;
        let (index, holder, rest): (Self, _, _) = if let Some(rest) = bytes.strip_prefix(MAGIC_WITH_HOLDER) {
            let ((index, holder), rest) = postcard::take_from_bytes(rest)?;
            (index, Some(holder), rest)
        } else {
            let rest = bytes.strip_prefix(MAGIC).context("it is no index of this version")?;
            let (index, rest) = postcard::take_from_bytes(rest)?;
            (index, None, rest)
        };
        Ok(Self {
            holder,
            programs32: rest.first().copied().map_or(Programs32::NONE, Programs32::from_byte),
            ..index
        })
    }

    pub(super) fn write(&self, path: &Path) -> anyhow::Result<()> {
        let mut file = zstd::Encoder::new(super::create(path)?, 9)?;
        file.write_all(if self.holder.is_some() {
            MAGIC_WITH_HOLDER
        } else {
            MAGIC
        })?;
        file.write_all(&postcard::to_allocvec(self)?)?;
        if let Some(holder) = &self.holder {
            file.write_all(&postcard::to_allocvec(holder)?)?;
        }
        if self.programs32 != Programs32::NONE {
            file.write_all(&[self.programs32.to_byte()])?;
        }
        file.finish()?;
        Ok(())
    }

    pub(super) fn layer(&self) -> Digest {
        Digest(self.contents.layer)
    }

    pub(super) fn diff_id(&self) -> Digest {
        Digest(self.contents.diff_id)
    }

    /// The other may describe the same tar in another gzip stream.
    pub(super) fn says_the_same(&self, other: &Self) -> bool {
        let own = &self.contents;
        let other = &other.contents;
        (own.layer != other.layer || own.size == other.size)
            && (&own.diff_id, &own.steps, &own.chunks) == (&other.diff_id, &other.steps, &other.chunks)
    }

    /// Returns the layer's tree, whose files refer to blob 0, and that blob.
    pub(super) fn unpack(self, rules: Rules) -> anyhow::Result<(Layer, Reference)> {
        let Contents { steps, chunks, .. } = self.contents;
        let Self { places, points, .. } = self;
        // A gzip layer has no `holder`. Otherwise it is the blob with the chunks: the plain tar, or a recompressed
        // copy.
        let holder = self.holder;
        let blob = holder.map_or(self.contents.layer, |holder| holder.digest);
        let size = holder.map_or(self.contents.size, |holder| holder.size);
        let mut builder = Self::replay(steps, rules, |number| chunks.get(number as usize).map(|chunk| chunk.0))?;
        builder.note_programs(self.programs32);

        let is_inside = |at: u64, length: u32| at.checked_add(length.into()).is_some_and(|end| end <= size);
        let fits = places.len() == chunks.len()
            && chunks.iter().all(|chunk| (1..=CHUNK_SIZE).contains(&chunk.0))
            && places.iter().all(|place| is_inside(place.stored_at, place.stored_size))
            && points.iter().all(|point| is_inside(point.stored_at, point.stored_size));
        ensure!(fits, "its index has a chunk outside the layer");

        // The plain chunks follow each other, each from the start of a page.
        let mut plain_size = 0;
        let chunk = |(index, ((length, digest, crc32), place)): (u32, ((u32, _, _), Place))| {
            let plain = plain_size..plain_size + u64::from(length);
            plain_size = plain.end.next_multiple_of(PAGE);
            let stored = place.stored_at..place.stored_at + u64::from(place.stored_size);
            let codec = match holder {
                None => Codec::Zran {
                    context: place.point,
                    offset: place.offset,
                },
                // A recompressed chunk is stored plain unless zstd shrinks it, so its size tells the codec.
                Some(_) if place.stored_size < length => Codec::Zstd,
                Some(_) => Codec::Plain,
            };
            Chunk {
                digest: Some(Digest(digest)),
                crc32,
                ..Chunk::new(ChunkIndex(index), plain, stored, codec, Algorithm::Sha256)
            }
        };
        let point = |point: SeekPoint| {
            Arc::new(Container::Point(Point {
                stored: point.stored_at..point.stored_at + u64::from(point.stored_size),
                plain_at: point.plain_at,
                plain_size: point.plain_size,
                dictionary: point.window,
                byte: point.byte,
                bits: point.bits,
            }))
        };

        let reference = Reference {
            id: Digest(blob).into(),
            stored_size: size,
            compressor: if holder.is_some() {
                Compressor::Zstd
            } else {
                Compressor::Gzip
            },
            algorithm: Algorithm::Sha256,
            chunks: (0..).zip(chunks.into_iter().zip(places)).map(chunk).collect(),
            points: points.into_iter().map(point).collect(),
        };
        Ok((builder.finish()?, reference))
    }

    /// Applies the recorded tar entries to a new tree, and checks that the chunks of each file add up to its size.
    fn replay(
        steps: Vec<Step>,
        rules: Rules,
        chunk_length: impl Fn(u32) -> Option<u32>,
    ) -> anyhow::Result<LayerBuilder> {
        let mut builder = LayerBuilder::new(rules);
        let mut bodies = (0..).map(BodyId);
        for step in steps {
            builder.apply_globals(step.globals)?;
            let Some(entry) = step.entry else { continue };
            let body = LayerBuilder::wants_body(&entry).then(|| bodies.next()).flatten();

            let lengths = step.chunks.iter().map(|number| chunk_length(*number).map(u64::from));
            let starts = (0..body.map_or(0, |_| entry.size)).step_by(CHUNK_SIZE as usize);
            let expected = starts.map(|start| Some((entry.size - start).min(CHUNK_SIZE.into())));
            ensure!(
                lengths.eq(expected),
                "the chunks of `{}` do not add up to its size",
                entry.name()
            );

            builder.add(entry, body)?;
            for (body, number) in body.into_iter().cycle().zip(step.chunks) {
                builder.place_chunk((body, ChunkRef::new(0, ChunkIndex(number))));
            }
        }
        Ok(builder)
    }
}

//! `nydus-image create --blob-cache-dir`: writes a blob in the format of nydusd's cache.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::verified::Decoder;
use nydus_rafs::{BlobInfo, Chunk, ChunkTable};

/// Writes the chunks to `<id>.blob.data` at their plain offsets, and the chunk table to `<id>.blob.meta`.
///
/// `data` holds the chunks and `object` the table. They are the same file unless the blob is an original layer.
pub(super) fn persist(dir: &Path, data: &File, object: &File, info: &BlobInfo, chunks: &[Chunk]) -> anyhow::Result<()> {
    let data_path = dir.join(format!("{}.blob.data", info.id));
    let meta_path = dir.join(BlobTable::file_name(&info.id));
    let context = || format!("writing {}", data_path.display());
    let Some(location) = &info.table else {
        bail!("cannot cache a blob without a chunk table")
    };
    let range = location.with_header();
    let mut stored = vec![0; usize::try_from(range.end - range.start).context("the chunk table")?];
    object
        .read_exact_at(&mut stored, range.start)
        .context("reading the chunk table")?;

    let table = BlobTable::read(info, &stored)?.with_digests(&ChunkTable::new(chunks.to_vec()))?;
    let plain = tempfile::NamedTempFile::new_in(dir).with_context(context)?;
    plain.as_file().set_len(info.plain_size).with_context(context)?;
    let mut decoder = Decoder::default();
    let mut bytes = Vec::new();
    for chunk in table.all() {
        bytes.resize(
            usize::try_from(chunk.stored.end - chunk.stored.start).context("a chunk")?,
            0,
        );
        data.read_exact_at(&mut bytes, chunk.stored.start)
            .with_context(|| format!("reading chunk {}", chunk.index.0))?;
        let chunk_plain = decoder.decode(chunk, &bytes)?;
        plain
            .as_file()
            .write_all_at(chunk_plain.bytes(), chunk.plain.start)
            .with_context(context)?;
    }

    let meta = BlobTable::to_file(info, &stored)?;
    plain
        .persist(&data_path)
        .map_err(|error| error.error)
        .with_context(context)?;
    super::output::write_atomic(&meta_path, &meta[..])
}

//! `nydus-image export --block`: writes an image and its blobs as one EROFS block device.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use nydus_rafs::{Bootstrap, Device};
use nydus_registry::Backend;

use super::contents::Contents;
use super::output::write_atomic_with;
use super::verity::Verity;

/// Writes the device to `output`, followed by a dm-verity hash tree if `verity` is set.
///
/// # Errors
///
/// If the image is not RAFS v6, the image or a blob is damaged or missing, or the device cannot be written.
pub fn export(
    image: Bootstrap<Vec<u8>>,
    backend: &Backend,
    output: &Path,
    verity: bool,
) -> anyhow::Result<Option<Verity>> {
    let Some(device) = image.device()? else {
        bail!("only images of RAFS version 6 are EROFS images: convert it with --fs-version 6")
    };
    let mut contents = Contents::open(image, backend)?;
    write_atomic_with(output, |file| {
        let size = write_device(&mut contents, &device, file)?;
        let verity = verity.then(|| Verity::append(file, device.block, size / device.block));
        verity
            .transpose()
            .with_context(|| format!("writing the hashes of {}", output.display()))
    })
}

/// Writes the bootstrap and the blobs at their offsets, and returns the device size.
fn write_device(contents: &mut Contents, device: &Device, file: &File) -> anyhow::Result<u64> {
    const WRITING: &str = "writing the device";
    let bootstrap = contents.image.bytes();
    file.write_all_at(bootstrap, 0).context(WRITING)?;
    // Bootstraps are padded to a page, regardless of the block size.
    let end = (bootstrap.len() as u64).next_multiple_of(4096);
    let size = device.blobs.iter().map(|range| range.end).fold(end, u64::max);
    if file.metadata().context(WRITING)?.is_file() {
        file.set_len(size).context(WRITING)?;
    }
    for (number, range) in (0..).zip(&device.blobs) {
        contents.blob(number, |at, bytes| {
            let at = range.start + at;
            if at + bytes.len() as u64 > range.end {
                bail!("blob number {number} has data beyond its declared size");
            }
            file.write_all_at(bytes, at).context(WRITING)
        })?;
    }
    Ok(size)
}

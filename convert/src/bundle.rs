//! The bootstrap layer: a small tar that the snapshotter unpacks before mounting.
//!
//! It holds `image/image.boot` and, for each blob, `image/<digest>.blob.meta`: the chunk table in nydusd's cache
//! format, which saves the first read a request. The tar is reproducible: it has no times or owners.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use nydus_rafs::Digest;

use crate::bootstrap::SpooledBootstrap;
use crate::gzip::Gzip;
use crate::hashing::Hashing;
use crate::spool::Spool;
use crate::tar::{Archive, EntryKind};

/// The file that every bundle has.
pub(crate) const BOOTSTRAP: &str = "image/image.boot";

/// A file of the bundle.
pub(crate) struct Member<'m> {
    pub(crate) name: String,
    pub(crate) len: u64,
    /// Yields `len` bytes.
    pub(crate) bytes: Box<dyn Read + 'm>,
}

impl<'m> Member<'m> {
    pub(crate) fn new(name: String, bytes: Vec<u8>) -> Self {
        Self {
            name,
            len: bytes.len() as u64,
            bytes: Box::new(io::Cursor::new(bytes)),
        }
    }

    pub(crate) fn bootstrap(boot: &'m mut SpooledBootstrap) -> anyhow::Result<Self> {
        let name = BOOTSTRAP.to_owned();
        let len = boot.len();
        Ok(Self {
            name,
            len,
            bytes: Box::new(boot.read().context("reading the bootstrap back")?),
        })
    }
}

/// A packed bundle.
#[derive(Debug)]
pub(crate) struct Bundle<W> {
    /// The writer of the gzip stream.
    pub(crate) out: W,
    /// Digest of the gzip stream.
    pub(crate) digest: Digest,
    /// Digest of the tar inside.
    pub(crate) diff_id: Digest,
}

/// Packs the members into an unnamed file in `work_dir`.
pub(crate) fn pack_in(work_dir: &Path, members: Vec<Member<'_>>) -> anyhow::Result<Bundle<Arc<File>>> {
    let error_context = || {
        format!(
            "packing the bootstrap layer in the work directory {}",
            work_dir.display()
        )
    };
    Spool::new(work_dir)
        .and_then(|out| pack_into(out, members))
        .with_context(error_context)
}

/// Packs the members into a spool file, which may already have readers.
pub(crate) fn pack_into(out: Spool, members: Vec<Member<'_>>) -> io::Result<Bundle<Arc<File>>> {
    let Bundle { out, digest, diff_id } = pack(members, out)?;
    Ok(Bundle {
        out: out.end()?,
        digest,
        diff_id,
    })
}

fn pack<W: Write>(members: Vec<Member<'_>>, out: W) -> io::Result<Bundle<W>> {
    let mut tar = Hashing::new(Gzip::new(Hashing::new(out))?);
    let block = |name: &str, mode, size, kind| {
        let mut block = Vec::new();
        header(&mut block, name, mode, size, kind);
        block
    };
    tar.write_all(&block("image", 0o755, 0, b'5'))?;
    for Member { name, len, bytes } in members {
        tar.write_all(&block(&name, 0o444, len, b'0'))?;
        if io::copy(&mut bytes.take(len), &mut tar)? != len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        tar.write_all(&[0; 512][..(len.next_multiple_of(512) - len) as usize])?;
    }
    tar.write_all(&[0; 1024])?;
    let (gzip, diff_id) = tar.finish();
    let (out, digest) = gzip.finish()?.finish();
    Ok(Bundle { out, digest, diff_id })
}

/// The largest size that fits in eleven octal digits.
const MAX_OCTAL: u64 = 0o777_7777_7777;

/// Appends the header of an entry; its name has at most 100 bytes.
pub(crate) fn header(tar: &mut Vec<u8>, name: &str, mode: u32, size: u64, kind: u8) {
    let mut block = [0_u8; 512];
    block[..name.len()].copy_from_slice(name.as_bytes());
    block[100..108].copy_from_slice(format!("{mode:07o}\0").as_bytes());
    block[108..116].copy_from_slice(b"0000000\0");
    block[116..124].copy_from_slice(b"0000000\0");
    if size <= MAX_OCTAL {
        block[124..136].copy_from_slice(format!("{size:011o}\0").as_bytes());
    } else {
        block[124] = 0x80;
        block[128..136].copy_from_slice(&size.to_be_bytes());
    }
    block[136..148].copy_from_slice(b"00000000000\0");
    block[148..156].fill(b' ');
    block[156] = kind;
    block[257..265].copy_from_slice(b"ustar\x0000");
    block[329..337].copy_from_slice(b"0000000\0");
    block[337..345].copy_from_slice(b"0000000\0");
    let sum: u32 = block.iter().map(|&byte| u32::from(byte)).sum();
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    tar.extend_from_slice(&block);
}

/// Extracts `image/image.boot` from a bundle.
pub(crate) fn bootstrap(gzip: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut archive = Archive::new(flate2::read::MultiGzDecoder::new(gzip));
    while let Some(entry) = archive.next_entry()? {
        if entry.kind == EntryKind::Regular
            && crate::path::clean(&entry.path) == crate::path::clean(BOOTSTRAP.as_bytes())
        {
            return nydus_rafs::bootstrap::read(Body(&mut archive), entry.size).context("the bootstrap");
        }
    }
    bail!("the bootstrap layer holds no {BOOTSTRAP}")
}

/// Extracts all files with their names. Apart from the bootstrap, headers and bodies are limited to `limit` bytes in
/// total.
pub(crate) fn members(gzip: impl Read, limit: u64) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
    let mut archive = Archive::new(flate2::read::MultiGzDecoder::new(gzip));
    let mut members = Vec::new();
    let mut left = limit;
    while let Some(entry) = archive.next_entry()? {
        if entry.kind == EntryKind::Regular {
            let path: PathBuf = crate::path::clean(&entry.path).into_iter().collect();
            let name = path.into_os_string().into_string();
            let name = name.map_err(|name| anyhow!("invalid file name {name:?} in the bootstrap layer"))?;
            // The bootstrap has its own size limit. A second file of its name counts towards `limit` like any other.
            let bytes = if name == BOOTSTRAP && members.iter().all(|(earlier, _)| *earlier != name) {
                nydus_rafs::bootstrap::read(Body(&mut archive), entry.size)
            } else {
                let Some(rest) = left.checked_sub(entry.size.saturating_add(name.len().next_multiple_of(512) as u64))
                else {
                    bail!("the files beside the bootstrap are larger than the limit of {limit} bytes");
                };
                left = rest;
                nydus_host::input::read_stream(Body(&mut archive), entry.size)
            };
            let bytes = bytes.with_context(|| name.clone())?;
            members.push((name, bytes));
        }
    }
    Ok(members)
}

/// The body of an archive's current entry.
struct Body<'a, R>(&'a mut Archive<R>);

impl<R: Read> Read for Body<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0
            .read_body(into)
            .map_err(|error| io::Error::other(nydus_host::text::report(&error)))
    }
}

/// Packs members that are in memory, on a blocking thread.
pub(crate) async fn pack_members(
    work_dir: &Path,
    members: Vec<(String, Vec<u8>)>,
) -> anyhow::Result<Bundle<Arc<File>>> {
    let work_dir = work_dir.to_owned();
    let members = members.into_iter().map(|(name, bytes)| Member::new(name, bytes));
    let packing = tokio::task::spawn_blocking(move || pack_in(&work_dir, members.collect()));
    packing
        .await
        .context("the task that packs the bootstrap layer failed")?
}

/// Removes the bootstrap from the members of its layer.
pub(crate) fn take_bootstrap(members: &mut Vec<(String, Vec<u8>)>) -> anyhow::Result<Vec<u8>> {
    let at = members.iter().position(|(name, _)| name == BOOTSTRAP);
    let at = at.with_context(|| format!("the bootstrap layer holds no {BOOTSTRAP}"))?;
    Ok(members.remove(at).1)
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Algorithm;

    use super::*;

    #[test]
    fn bundle_round_trips_reproducibly() {
        let pack = || {
            let member = |name: &str, bytes| Member::new(name.to_owned(), bytes);
            let members = vec![
                member("image/image.boot", vec![7; 5000]),
                member("image/aa.blob.meta", vec![1; 512]),
            ];
            pack(members, Vec::new()).unwrap()
        };
        let one = pack();
        let two = pack();
        assert_eq!((&one.out, one.diff_id), (&two.out, two.diff_id));
        assert_eq!(bootstrap(&one.out[..]).unwrap(), vec![7; 5000]);
        let named = [
            ("image/image.boot", vec![7; 5000]),
            ("image/aa.blob.meta", vec![1; 512]),
        ];
        assert_eq!(
            members(&one.out[..], 1024).unwrap(),
            named.map(|(name, bytes)| (name.to_owned(), bytes))
        );
        assert!(members(&one.out[..], 1023).is_err());
        assert_eq!(Algorithm::Sha256.digest(&one.out), one.digest);
        let mut tar = Vec::new();
        flate2::bufread::MultiGzDecoder::new(&one.out[..])
            .read_to_end(&mut tar)
            .unwrap();
        assert_eq!(Algorithm::Sha256.digest(&tar), one.diff_id);
    }

    #[test]
    fn zero_bootstrap_is_rejected_early() {
        let packed = pack(vec![Member::new(BOOTSTRAP.to_owned(), vec![0; 2 << 20])], Vec::new())
            .unwrap()
            .out;
        for error in [
            bootstrap(&packed[..]).unwrap_err(),
            members(&packed[..], 0).unwrap_err(),
        ] {
            assert!(
                format!("{error:#}").contains("neither RAFS v5 nor RAFS v6"),
                "{error:#}"
            );
        }
    }

    #[test]
    fn short_member_is_rejected() {
        let member = Member {
            name: "image/image.boot".into(),
            len: 3,
            bytes: Box::new(&b"ab"[..]),
        };
        assert!(pack(vec![member], Vec::new()).is_err());
    }
}

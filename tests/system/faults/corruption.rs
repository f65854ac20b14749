//! Corruption in blobs and in nydusd's cache.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nydus_rafs::{Bootstrap, Kind};
use nydus_test_support::wait;
use nydus_tests::image::upstream::UpstreamImages;
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::scratch::Scratch;

/// The largest regular file of an image.
struct Largest {
    path: PathBuf,
    blob: String,
    /// The stored range of its first chunk.
    stored: Range<u64>,
    /// The plain offset of each chunk.
    chunks: Vec<u64>,
}

fn largest(bootstrap: &Bootstrap<Vec<u8>>) -> Result<Largest> {
    let mut best: Option<(u64, PathBuf, nydus_rafs::Ino)> = None;
    let mut open = vec![(PathBuf::new(), bootstrap.root())];
    while let Some((path, dir)) = open.pop() {
        for entry in bootstrap.entries(dir, 0)? {
            let entry = entry?;
            if entry.name == "." || entry.name == ".." {
                continue;
            }
            let path = path.join(entry.name);
            match entry.kind {
                Kind::Directory => open.push((path, entry.ino)),
                Kind::Regular => {
                    let size = bootstrap.attr(entry.ino)?.size;
                    if best.as_ref().is_none_or(|(most, ..)| size > *most) {
                        best = Some((size, path, entry.ino));
                    }
                }
                _ => {}
            }
        }
    }
    let (size, path, ino) = best.context("the image has files")?;
    let extents = bootstrap.extents(ino, 0..size)?.collect::<Result<Vec<_>, _>>()?;
    let blob = extents.first().context("the file has a chunk")?.blob;
    let table = bootstrap.chunks(blob)?;
    let chunks: Vec<_> = extents
        .iter()
        .flat_map(|extent| table.covering(extent.plain.clone()))
        .collect();
    let stored = chunks.first().context("the chunk is in the table")?.stored.clone();
    let blob = bootstrap.blobs()[usize::from(blob)].id.to_string();
    Ok(Largest {
        path,
        blob,
        stored,
        chunks: chunks.iter().map(|chunk| chunk.plain.start).collect(),
    })
}

/// Waits until the chunk map lists these chunks: nydusd replies to reads before it has written them.
fn wait_recorded(map: &Path, chunks: &[u64]) -> Result<()> {
    wait::until_ok(&format!("the records of {chunks:?}"), || {
        let bytes = fs::read(map)?;
        let (records, _) = bytes.get(128..).unwrap_or_default().as_chunks::<64>();
        let known: Vec<u64> = records
            .iter()
            .map(|record| u64::from_le_bytes(*record.first_chunk().expect("a record has at least 8 bytes")))
            .collect();
        ensure!(chunks.iter().all(|chunk| known.contains(chunk)), "only {known:?}");
        Ok(())
    })
}

fn read(path: &Path) -> Result<Vec<u8>, Option<i32>> {
    fs::read(path).map_err(|error| error.raw_os_error())
}

#[test]
fn corrupt_chunk_gives_eio_until_repaired() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("flip")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let bootstrap = upstream.path("out/v6-zstd/bootstrap");
    let Largest { path, blob, stored, .. } = largest(&Bootstrap::open(fs::read(&bootstrap)?)?)?;
    let file = upstream.path(&format!("out/v6-zstd/blobs/{blob}"));
    let good = fs::read(&file)?;
    let mut bad = good.clone();
    bad[usize::try_from(stored.start + (stored.end - stored.start) / 2)?] ^= 0x10;
    fs::write(&file, &bad)?;

    let mounted = Mounted::localfs(&bootstrap, &upstream.path("out/v6-zstd/blobs"), &scratch.dir("m")?)?;
    ensure!(
        read(&mounted.path.join(&path)) == Err(Some(nix::libc::EIO)),
        "the flipped byte was served"
    );
    // `digest_validate` is false here, as in the guide; chunks are verified regardless.
    let log = mounted.process.log();
    ensure!(
        log.lines().any(|line| line.contains(&blob) && line.contains("chunk")),
        "no line names the blob:\n{log}"
    );

    // Files that do not use the chunk are readable.
    let mut readable = 0;
    let mut open = vec![mounted.path.clone()];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                open.push(entry.path());
            } else if entry.file_type()?.is_file() && read(&entry.path()).is_ok() {
                readable += 1;
            }
        }
    }
    ensure!(
        readable > 50,
        "only {readable} files were readable beside the damaged chunk"
    );

    fs::write(&file, &good)?;
    ensure!(read(&mounted.path.join(&path)).is_ok(), "the failure was cached");
    Ok(())
}

#[test]
fn cache_stays_correct_after_kill() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("kill")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let bootstrap = upstream.path("out/v6-zstd/bootstrap");
    let blobs = upstream.path("out/v6-zstd/blobs");
    let Largest { path, blob, chunks, .. } = largest(&Bootstrap::open(fs::read(&bootstrap)?)?)?;
    let dir = scratch.dir("m")?;

    let want = {
        let mut mounted = Mounted::localfs(&bootstrap, &blobs, &dir)?;
        let want = read(&mounted.path.join(&path)).map_err(|errno| anyhow::anyhow!("reading: {errno:?}"))?;
        wait_recorded(&dir.join("cache").join(format!("{blob}.chunk_map")), &chunks)?;
        mounted.process.crash()?;
        nix::mount::umount2(&mounted.path, nix::mount::MntFlags::MNT_DETACH)?;
        want
    };
    // Without the source, chunks cached before the kill are still readable.
    fs::rename(&blobs, scratch.path().join("away"))?;
    fs::create_dir(&blobs)?;
    {
        let mut mounted = Mounted::localfs(&bootstrap, &blobs, &dir)?;
        ensure!(
            read(&mounted.path.join(&path)) == Ok(want.clone()),
            "the chunk map did not survive the kill"
        );
        mounted.process.crash()?;
        nix::mount::umount2(&mounted.path, nix::mount::MntFlags::MNT_DETACH)?;
    }
    // A chunk map that lists chunks missing from the data file is not trusted.
    let data = dir.join("cache").join(format!("{blob}.blob.data"));
    let len = fs::metadata(&data)?.len();
    fs::File::options().write(true).open(&data)?.set_len(0)?;
    fs::File::options().write(true).open(&data)?.set_len(len)?;
    let mounted = Mounted::localfs(&bootstrap, &blobs, &dir)?;
    match read(&mounted.path.join(&path)) {
        Ok(bytes) => ensure!(bytes == want, "zeros of a hole were served as the file"),
        Err(errno) => ensure!(errno == Some(nix::libc::EIO), "reading gave {errno:?}"),
    }
    Ok(())
}

//! Large images: many entries, and files too large for a tar header's size field.
//!
//! `SHOAL_SOAK=1` uses a million entries instead of 100,000, and adds a non-sparse file of 8 GiB.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_rafs::Digest;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::oracle::Erofs;
use nydus_tests::image::rawtar::{Entry, dir, empty, file, hardlink, symlink, unterminated};
use nydus_tests::needs::{Need, met, skip_optional};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::bin;
use nydus_tests::process::memory::peak_anonymous;
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use sha2::{Digest as _, Sha256};

use super::Fixture;
use super::builder::{Image, Layer, gzip};
use super::cases::{Case, Source, Verdict};

const GIB: u64 = 1 << 30;
const MIB: u64 = 1 << 20;

fn soak() -> bool {
    std::env::var_os("SHOAL_SOAK").is_some()
}

/// Half of the entries are in one directory, the rest in directories of a thousand.
fn many(entries: usize) -> Image {
    let mut lower = vec![dir("flat").mode(0o711)];
    lower.extend((0..entries / 2).map(|i| file(format!("flat/{i:07}"), i.to_string())));
    for group in 0..entries / 2 / 1000 {
        lower.push(dir(format!("deep/{group}")).owner(1, 2));
        lower.extend((0..999).map(|i| {
            let name = format!("deep/{group}/{i}");
            match i % 10 {
                1 => symlink(name, format!("{}", i - 1)),
                2 => hardlink(name, format!("deep/{group}/{}", i - 2)),
                3 => file(name, ""),
                4 => file(name, format!("{group}-{i}")).pax("SCHILY.xattr.user.n", i.to_string()),
                _ => file(name, format!("{group}-{i}")),
            }
        }));
    }
    let mut upper: Vec<Entry> = (0..entries / 2)
        .step_by(7)
        .map(|i| empty(format!("flat/.wh.{i:07}")))
        .collect();
    upper.extend([dir("deep/0"), empty("deep/0/.wh..wh..opq"), empty("deep/.wh.1")]);
    upper.extend((0..entries / 20).map(|i| file(format!("deep/0/{i}"), i.to_string())));
    Image::new(vec![Layer::of(&lower), Layer::of(&upper)])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: takes minutes"]
async fn many_entries_match_containerd() -> Result<()> {
    let Some(fixture) = Fixture::open("many").await? else {
        return Ok(());
    };
    let entries = if soak() { 1_000_000 } else { 100_000 };
    let source = Source::Pushed(many(entries));
    fixture
        .check_case(&Case {
            name: "many entries",
            verdict: Verdict::Same,
            source,
            arguments: &[],
        })
        .await
}

/// The documented limit is 100 MB including the binary's pages, of which a debug build has more.
const MAX_MEMORY: u64 = 88_000_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: takes a minute or more"]
async fn many_entries_convert_within_100_mb() -> Result<()> {
    if !met(&[Need::Program("docker-registry")]) {
        return Ok(());
    }
    let scratch = Scratch::new("memory")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    // The documented limit is for 200,000 entries.
    let number = 200_000;
    let mut entries: Vec<Entry> = (0..200).map(|group| dir(format!("d{group:03}"))).collect();
    entries.extend((0..number - 200).map(|i| file(format!("d{:03}/file-{i:06}", i % 200), i.to_string())));
    let data = scratch.path().join("registry/data");
    Image::new(vec![Layer::of(&entries)])
        .push(&image::client(&registry.host)?, "memory", &data)
        .await?;
    let mut convert = Command::new(bin("nydusify")?);
    convert.args([
        "--log-level",
        "warn",
        "convert",
        "--source",
        &format!("{}/memory:oci", registry.host),
    ]);
    convert.args(["--target", &format!("{}/memory:nydus", registry.host)]);
    convert.arg("--work-dir").arg(scratch.dir("work")?);
    let peak = tokio::task::block_in_place(|| peak_anonymous(&mut convert))?;
    ensure!(
        peak <= MAX_MEMORY,
        "nydusify used {peak} bytes; the limit is {MAX_MEMORY}"
    );
    Ok(())
}

/// The data of a sparse file, on both sides of the limits of 32 bits and of eleven octal digits.
const EXTENTS: [(u64, &[u8]); 4] = [
    (0, b"head"),
    (4 * GIB - 2, b"four"),
    (8 * GIB - 3, b"eight!"),
    (8 * GIB + 70_000, b"tail"),
];

fn sparse() -> Entry {
    let mut body = format!("{}\n", EXTENTS.len());
    for (offset, bytes) in EXTENTS {
        body.push_str(&format!("{offset}\n{}\n", bytes.len()));
    }
    let mut body = body.into_bytes();
    body.resize(512, 0);
    EXTENTS.iter().for_each(|(_, bytes)| body.extend(*bytes));
    file("GNUSparseFile.1/s", body)
        .pax("GNU.sparse.major", "1")
        .pax("GNU.sparse.minor", "0")
        .pax("GNU.sparse.name", "s")
        .pax("GNU.sparse.realsize", (8 * GIB + 70_004).to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn sparse_8_gib_file_keeps_offsets() -> Result<()> {
    let Some(fixture) = Fixture::open("sparse").await? else {
        return Ok(());
    };
    let work = fixture.scratch.dir("image")?;
    let layers = vec![Layer::of(&[sparse(), file("after", "1")])];
    Image::new(layers)
        .push(&fixture.client, "sparse", &fixture.scratch.path().join("registry/data"))
        .await?;
    let source = format!("{}/sparse:oci", fixture.registry.host);
    let case = Case {
        name: "sparse",
        verdict: Verdict::Same,
        source: Source::Static(|_| ()),
        arguments: &[],
    };
    tokio::task::block_in_place(|| fixture.convert(&case, &source, "sparse", &work))?;
    let image = Converted::pull(&fixture.client, "sparse", "nydus", &work).await?;
    tokio::task::block_in_place(|| {
        let erofs = Erofs::mount(
            &image.bootstrap,
            &image.devices(&work.join("devices"))?,
            &work.join("erofs"),
        )?;
        let fuse = Mounted::localfs(&image.bootstrap, &image.blobs, &work)?;
        for root in [&fuse.path, &erofs.path] {
            let mut opened = std::fs::File::open(root.join("s"))?;
            ensure!(
                opened.metadata()?.len() == 8 * GIB + 70_004,
                "the size is {}",
                opened.metadata()?.len()
            );
            for (offset, bytes) in EXTENTS {
                // Include the preceding byte of the hole, if there is one.
                let from = offset.saturating_sub(1);
                let mut want = if offset == 0 { Vec::new() } else { vec![0] };
                want.extend(bytes);
                opened.seek(SeekFrom::Start(from))?;
                let mut found = vec![0xff; want.len()];
                opened.read_exact(&mut found)?;
                ensure!(found == want, "at {from} of {} there is {found:?}", root.display());
            }
            ensure!(
                std::fs::read(root.join("after"))? == b"1",
                "the file after the sparse one is wrong"
            );
        }
        Ok(())
    })
}

/// Returns a layer with a file of almost 8 GiB, in gzip members of 16 MiB. Each GiB has different content.
fn full() -> Layer {
    let mut hash = Sha256::new();
    let mut stored = Vec::new();
    let header = unterminated(&[file("full", "").size(8 * GIB - 1), Entry::new(b'0', "end")]);
    // The body ends one byte before a block boundary, where the next header follows.
    let (before, after) = header.split_at(512);
    hash.update(before);
    stored.extend(gzip(before));
    for gib in 0..8_u64 {
        let mut block: Vec<u8> = (0..16 * MIB)
            .map(|i| (i.wrapping_mul(2_654_435_761) >> (gib + 9)).to_le_bytes()[0])
            .collect();
        let member = gzip(&block);
        for _ in 0..GIB / (16 * MIB) - 1 {
            hash.update(&block);
            stored.extend_from_slice(&member);
        }
        if gib == 7 {
            *block.last_mut().expect("16 MiB") = 0;
        }
        hash.update(&block);
        stored.extend(gzip(&block));
    }
    let end = [after, &[0; 1024]].concat();
    hash.update(&end);
    stored.extend(gzip(&end));
    Layer::streamed(stored, &Digest(hash.finalize().into()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: takes minutes"]
async fn full_8_gib_file_matches_containerd() -> Result<()> {
    if !soak() {
        // The sparse file above covers the same size.
        skip_optional("SHOAL_SOAK=1");
        return Ok(());
    }
    let Some(fixture) = Fixture::open("full").await? else {
        return Ok(());
    };
    let source = Source::Pushed(Image::new(vec![full()]));
    fixture
        .check_case(&Case {
            name: "full",
            verdict: Verdict::Same,
            source,
            arguments: &[],
        })
        .await
}

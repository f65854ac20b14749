//! The output of `nydus-image` in every format: byte-identical to the upstream builder where possible, and always readable by the
//! independent checkers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_tests::image::oracle::{self, Erofs};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::upstream::Fixtures;
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{run, shoal};
use nydus_tests::scratch::Scratch;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("python3")];

/// A mounted golden image, used as a source tree with every file type.
struct Source {
    mounted: Mounted,
    table: Table,
}

impl Source {
    fn mount(fixtures: &Fixtures, dir: &Path) -> Result<Self> {
        let image = fixtures.path("out/v6-none");
        let mounted = Mounted::localfs(&image.join("bootstrap"), &image.join("blobs"), dir)?;
        let table = tree::read(&mounted.path)?;
        ensure!(table.len() > 2000, "the golden tree has only {} entries", table.len());
        Ok(Self { mounted, table })
    }
}

/// An image built by `nydus-image`.
struct Made {
    bootstrap: PathBuf,
    blobs: PathBuf,
}

/// Runs `nydus-image create` with blob and bootstrap in `dir`; `stdin` holds prefetch patterns.
fn create(dir: &Path, flags: &[&str], source: &Path, stdin: &str) -> Result<Made> {
    let made = Made { bootstrap: dir.join("bootstrap"), blobs: dir.join("blobs") };
    fs::create_dir_all(&made.blobs)?;
    let mut command = Command::new(shoal("nydus-image")?);
    command.args(["create", "--log-level", "warn"]).args(flags).arg("--bootstrap").arg(&made.bootstrap);
    let mut child = command.arg("--blob-dir").arg(&made.blobs).arg(source).stdin(Stdio::piped()).spawn()?;
    child.stdin.take().context("a pipe")?.write_all(stdin.as_bytes())?;
    ensure!(child.wait()?.success(), "nydus-image create {flags:?} failed");
    Ok(made)
}

fn files(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        files.insert(entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?);
    }
    Ok(files)
}

#[test]
fn blobs_of_a_golden_tree_are_those_of_the_established_builder() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("golden")?;
    let fixtures = Fixtures::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&fixtures, &scratch.dir("source")?)?;
    let variants: [(&str, &[&str]); 5] = [
        ("v6-none", &["--compressor", "none"]),
        ("v6-lz4_block", &["--compressor", "lz4_block"]),
        ("v5-lz4_block", &["--compressor", "lz4_block", "--fs-version", "5"]),
        ("v5-aligned", &["--compressor", "lz4_block", "--fs-version", "5", "--aligned-chunk"]),
        ("v6-meta-only", &["--compressor", "zstd"]),
    ];
    for (variant, flags) in variants {
        let dir = scratch.dir(variant)?;
        let path = source.mounted.path.join(if variant == "v6-meta-only" { "many" } else { "" });
        let (one, again) = (create(&dir.join("1"), flags, &path, "")?, create(&dir.join("2"), flags, &path, "")?);
        let golden = files(&fixtures.path(&format!("out/{variant}/blobs")))?;
        ensure!(files(&one.blobs)?.keys().eq(golden.keys()), "{variant}: another blob than the established builder's");
        ensure!(files(&one.blobs)? == golden, "{variant}: the same name for other bytes");
        let boot = fs::read(&one.bootstrap)?;
        ensure!(boot == fs::read(&again.bootstrap)?, "{variant}: two bootstraps of one tree");
        let golden = fs::read(fixtures.path(&format!("out/{variant}/bootstrap")))?;
        ensure!(boot.len() == golden.len(), "{variant}: a bootstrap of another length");
        // The upstream builder writes the xattrs of an inode in hash map order.
        let differing = boot.iter().zip(&golden).filter(|(ours, theirs)| ours != theirs).count();
        ensure!(differing < 500, "{variant}: {differing} bytes of the bootstrap differ");
        ensure!(differing == 0 || variant != "v6-meta-only", "{variant}: it has no attributes to differ in");
    }
    Ok(())
}

/// Name, flags, and the prefetch patterns on standard input.
type Form = (&'static str, &'static [&'static str], &'static str);

const FORMS: &[Form] = &[
    ("v5", &["--fs-version", "5"], ""),
    ("v5-prefetch", &["--fs-version", "5", "--digester", "sha256", "--prefetch-policy", "fs"], "/sizes/m3_5\n/small\n"),
    ("v5-read-ahead", &["--fs-version", "5", "--prefetch-policy", "blob", "--chunk-size", "0x1000"], "/sizes/m3_5\n"),
    ("v6-sha256-4k", &["--digester", "sha256", "--chunk-size", "0x1000", "--compressor", "lz4_block"], ""),
    ("v6-toc-16m", &["--features", "blob-toc", "--chunk-size", "0x1000000"], ""),
    ("v6-batch", &["--batch-size", "0x40000", "--prefetch-policy", "fs"], "/"),
    ("v6-encrypt", &["--encrypt", "--compressor", "lz4_block"], ""),
    ("v6-encrypt-batch", &["--encrypt", "--batch-size", "0x8000", "--features", "blob-toc"], ""),
];

#[test]
fn every_form_of_a_golden_tree_is_read_by_a_stranger_and_by_our_daemon() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("forms")?;
    let fixtures = Fixtures::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&fixtures, &scratch.dir("source")?)?;
    let manifest = scratch.path().join("manifest.jsonl");
    oracle::manifest(&source.mounted.path, &manifest)?;
    let mut tars = Vec::new();
    for &(name, flags, stdin) in FORMS {
        let dir = scratch.dir(name)?;
        let made = create(&dir, flags, &source.mounted.path, stdin)?;
        run(Command::new(shoal("nydus-image")?).args(["check", "-D"]).arg(&made.blobs).arg(&made.bootstrap))?;
        oracle::verify(&made.bootstrap, &made.blobs, &manifest, "").with_context(|| format!("{name}: verify.py"))?;
        if name.starts_with("v6") {
            oracle::layout(&made.bootstrap).with_context(|| format!("{name}: layout_check.py"))?;
        }
        let mounted = Mounted::localfs(&made.bootstrap, &made.blobs, &dir)?;
        let lines = tree::differences(&tree::read(&mounted.path)?, &source.table, |_, _, _| {});
        ensure!(lines.is_empty(), "{name}: {} differences:\n{}", lines.len(), lines.join("\n"));
        tars.push(unpack(&made, &dir.join("tar"))?);
    }
    // The tar must not depend on the image format.
    ensure!(tars.iter().all(|tar| *tar == tars[0]), "two forms of one tree unpack to different tars");
    layers(&scratch, &tars[0], &source.table)
}

fn unpack(made: &Made, to: &Path) -> Result<Vec<u8>> {
    let mut command = Command::new(shoal("nydus-image")?);
    run(command
        .args(["unpack", "--log-level", "error", "-D"])
        .arg(&made.blobs)
        .arg("--output")
        .arg(to)
        .arg(&made.bootstrap))?;
    Ok(fs::read(to)?)
}

/// Builds the tree from a tar, in packed and in reference formats, and compares each image with the tar.
fn layers(scratch: &Scratch, tar: &[u8], tree: &Table) -> Result<()> {
    let dir = scratch.dir("layers")?;
    let (plain, gzip) = (dir.join("tar"), dir.join("tar.gz"));
    fs::write(&plain, tar)?;
    let mut encoder = flate2::write::GzEncoder::new(File::create(&gzip)?, flate2::Compression::fast());
    encoder.write_all(tar)?;
    encoder.finish()?;
    let forms: [(&str, &Path, &[&str]); 6] = [
        ("v5-tar", &plain, &["--type", "tar-rafs", "--fs-version", "5"]),
        ("v6-tar-batch", &plain, &["--type", "tar-rafs", "--batch-size", "0x40000"]),
        ("v6-targz", &gzip, &["--type", "targz-rafs", "--compressor", "lz4_block"]),
        ("v6-zran", &gzip, &["--type", "targz-ref", "--features", "blob-toc"]),
        ("v6-tar-ref", &plain, &["--type", "targz-ref"]),
        ("v6-tarfs", &plain, &["--type", "tar-tarfs"]),
    ];
    for (name, source, flags) in forms {
        let dir = scratch.dir(name)?;
        let made = create(&dir, flags, source, "")?;
        // A reference image looks up the original layer by its digest.
        fs::copy(source, made.blobs.join(Algorithm::Sha256.digest(&fs::read(source)?).to_string()))?;
        let mounted = Mounted::localfs(&made.bootstrap, &made.blobs, &dir)?;
        let mut want = tree.clone();
        want.retain(|_, record| record.kind != 's');
        let lines = tree::differences(&tree::read(&mounted.path)?, &want, |path, got, want| {
            // Unpacking a layer clamps times before 1970, and a tar has no root entry.
            if want.mtime.0 < 0 || path.as_os_str().is_empty() {
                got.mtime = want.mtime;
            }
        });
        ensure!(lines.is_empty(), "{name}: {} differences:\n{}", lines.len(), lines.join("\n"));
        let again = unpack(&made, &dir.join("tar"))?;
        // The time before 1970 needed a pax header and one record block.
        let wanted = tar.len() - 1024;
        ensure!(again.len() == wanted, "{name}: unpacks to a tar of {} bytes, not {wanted}", again.len());
    }
    Ok(())
}

/// The upstream builder's `export --verity` of the golden images: image, SHA-256 of the file, root digest.
const DEVICES: [(&str, &str, &str); 3] = [
    (
        "v6-none",
        "ed39aa6cdd2507e1071f19c4a670d6743af51a4c380145ee4694ddcaad4fb57f",
        "7a875022675369adc4c65229fb0a7dcfb161398a52bf541adb264602762df2cc",
    ),
    (
        "v6-zstd",
        "c867a243aed1a21f233d95c91f5e6f40869b1e498fe3244eb6500e1a972f84f4",
        "4496f6853288d27811f17aa42de0c645d94c7c6a02542d57f2ca871968485204",
    ),
    (
        "v6-tarfs",
        "ca99d0be53ee642bf6afeaeec379798c64ab863223d36db4404fc3f46be5ed80",
        "4b5d969beffc9a8aeeb9e01f6b42dda9d0e4fb4123c3600d393f89f13bbd3961",
    ),
];

#[test]
fn an_exported_device_is_that_of_the_established_builder_and_the_kernel_mounts_it() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::ErofsFiles]) {
        return Ok(());
    }
    let scratch = Scratch::new("export")?;
    let fixtures = Fixtures::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&fixtures, &scratch.dir("source")?)?;
    let export = |image: &Path, device: &Path, flags: &[&str]| {
        let mut command = Command::new(shoal("nydus-image")?);
        command.args(["export", "--block", "--log-level", "warn", "-O"]).arg(device).args(flags);
        run(command.arg("-B").arg(image.join("bootstrap")).arg("-D").arg(image.join("blobs")))
    };
    for (variant, digest, root) in DEVICES {
        let (image, device) = (fixtures.path(&format!("out/{variant}")), scratch.path().join(variant));
        let said = export(&image, &device, &["--verity"])?;
        let bytes = fs::read(&device)?;
        ensure!(Algorithm::Sha256.digest(&bytes).to_string() == digest, "{variant}: another device");
        let block = if variant == "v6-tarfs" { 512 } else { 4096 };
        let (size, start) = (bytes.len(), "dm-verity options: --no-superblock --format=1 -s \"\" --hash=sha256");
        ensure!(said.starts_with(&format!("{start} --data-block-size={block} --hash-block-size=4096 ")), "{said}");
        ensure!(said.ends_with(&format!(" {root}\n")), "{variant}: {said}");
        let kernel = Erofs::mount(&device, &[], &scratch.path().join(format!("{variant}-erofs")))?;
        let shown = tree::read(&kernel.path)?;
        ensure!(shown.len() > 100, "{variant}: {} entries on a device of {size} bytes", shown.len());
        if block == 4096 {
            let lines = tree::differences(&shown, &source.table, |_, _, _| {});
            ensure!(lines.is_empty(), "{variant}: {} differences:\n{}", lines.len(), lines.join("\n"));
        }
    }
    let device = scratch.path().join("device");
    let told = |image: &str| {
        let told = export(&fixtures.path(&format!("out/{image}")), &device, &[]);
        told.err().map(|error| format!("{error:#}")).context("it cannot be exported")
    };
    let text = told("v5-lz4_block")?;
    ensure!(text.contains("--fs-version 6"), "{text}");
    let blob = files(&fixtures.path("out/v6-zstd/blobs"))?.into_keys().next().context("a blob")?;
    let blob = fixtures.path(&format!("out/v6-zstd/blobs/{blob}"));
    let mut bytes = fs::read(&blob)?;
    bytes[5000] ^= 1;
    fs::write(&blob, bytes)?;
    let text = told("v6-zstd")?;
    ensure!(text.contains("chunk") && !device.exists(), "{text}");
    Ok(())
}

/// Mounts an image and reads its tree.
fn shown(image: &Made, dir: &Path) -> Result<Table> {
    Ok(tree::read(&Mounted::localfs(&image.bootstrap, &image.blobs, dir)?.path)?)
}

#[test]
fn a_compacted_image_shows_the_same_files_from_fewer_blobs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("compact")?;
    let fixtures = Fixtures::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&fixtures, &scratch.dir("source")?)?;
    // One merged upstream image, and two built here.
    let golden = Made { bootstrap: scratch.path().join("golden"), blobs: scratch.dir("golden-blobs")? };
    fs::copy(fixtures.path("out/merge6/bootstrap"), &golden.bootstrap)?;
    for layer in ["layer1", "layer2"] {
        for (name, bytes) in files(&fixtures.path(&format!("out/merge6/{layer}/blobs")))? {
            fs::write(golden.blobs.join(name), bytes)?;
        }
    }
    let upper = scratch.dir("upper")?;
    fs::write(upper.join("more"), "more".repeat(2000))?;
    let laid = |dir: &Path, flags: &[&str], upper: &Path| -> Result<Made> {
        let below = create(dir, flags, &source.mounted.path, "/small\n")?;
        let parent = dir.join("below");
        fs::rename(&below.bootstrap, &parent)?;
        let parent = parent.to_str().context("a path")?;
        create(dir, &[flags, &["--parent-bootstrap", parent]].concat(), upper, "/small\n")
    };
    let five = laid(&scratch.dir("five")?, &["--fs-version", "5", "--compressor", "lz4_block"], &upper)?;
    // Leave most of the lower blob unused, and remove one of a file's four hard links.
    fs::write(upper.join(".wh.sizes"), "")?;
    fs::write(upper.join(".wh.hl-in-root"), "")?;
    let hollow = laid(&scratch.dir("hollow")?, &["--prefetch-policy", "fs"], &upper)?;
    for (name, image, flags) in [
        ("golden", &golden, &["--compact-blob-size", "100000000"][..]),
        ("five", &five, &[]),
        ("hollow", &hollow, &["--min-used-ratio", "90", "--compact-blob-size", "0"]),
    ] {
        let dir = scratch.dir(&format!("{name}-mount"))?;
        let (want, json) = (shown(image, &dir)?, dir.join("json"));
        let made = Made { bootstrap: dir.join("compacted"), blobs: image.blobs.clone() };
        let compact = |image: &Made| {
            let mut command = Command::new(shoal("nydus-image")?);
            command.args(["compact", "--log-level", "info", "-B"]).arg(&image.bootstrap).arg("-D").arg(&image.blobs);
            run(command.arg("-O").arg(&made.bootstrap).arg("-J").arg(&json).args(flags))
        };
        let before = files(&image.blobs)?.len();
        compact(image).context(name)?;
        let blobs = |image: &Made| -> Result<usize> {
            Ok(nydus_rafs::Bootstrap::open(fs::read(&image.bootstrap)?)?.blobs().len())
        };
        let few = if name == "hollow" { 2 } else { 1 };
        ensure!((blobs(image)?, blobs(&made)?) == (2, few), "{name}: {} blobs", blobs(&made)?);
        ensure!(files(&image.blobs)?.len() == before + 1, "{name}: not one new blob");
        let lines = tree::differences(&shown(&made, &dir)?, &want, |_, _, _| {});
        ensure!(lines.is_empty(), "{name}: {} differences:\n{}", lines.len(), lines.join("\n"));
        let prefetched = |image: &Made| {
            let mut command = Command::new(shoal("nydus-image")?);
            run(command.args(["inspect", "-R", "prefetch", "-B"]).arg(&image.bootstrap))
        };
        let paths =
            |text: String| text.split('"').filter(|part| part.starts_with('/')).map(str::to_owned).collect::<Vec<_>>();
        ensure!(paths(prefetched(&made)?) == paths(prefetched(image)?), "{name}: another prefetch table");
        fs::rename(&made.bootstrap, dir.join("done"))?;
        fs::remove_file(&json)?;
        compact(&Made { bootstrap: dir.join("done"), blobs: image.blobs.clone() })?;
        ensure!(!made.bootstrap.exists() && !json.exists(), "{name}: what is compact was written again");
    }
    // A corrupt chunk must not be copied into a new blob.
    for entry in fs::read_dir(&golden.blobs)? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        bytes[300] ^= 1;
        fs::write(path, bytes)?;
    }
    let mut command = Command::new(shoal("nydus-image")?);
    command.args(["compact", "--log-level", "error", "-B"]).arg(&golden.bootstrap).arg("-D").arg(&golden.blobs);
    let told = run(&mut command).err().map(|error| format!("{error:#}")).unwrap_or_default();
    ensure!(told.contains("digest mismatch") && told.contains("of blob 9fa12c0ba8d8"), "{told}");
    ensure!(!golden.bootstrap.with_extension("bootstrap.compact").exists(), "half an image");
    Ok(())
}

#[test]
fn what_a_start_needs_lies_in_one_small_blob_that_is_fetched_first() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("optimize")?;
    let fixtures = Fixtures::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&fixtures, &scratch.dir("source")?)?;
    let list = scratch.path().join("list");
    // Two links to one file, one chunk of a larger file, and invalid paths.
    fs::write(
        &list,
        r#"{"version":"v1","files":[{"path":"/hard/a"},{"path":"/hl-in-root"},{"path":"/hard/big1"},
            {"path":"/sizes/m3_5","ranges":[[1048576,1]]},{"path":"/nowhere"},{"path":"relative"},{"path":"/hard"}]}"#,
    )?;
    for (name, flags, prefetch) in [
        ("v5", &["--fs-version", "5", "--compressor", "lz4_block"][..], "[]"),
        ("v6", &["--prefetch-policy", "fs"], "/"),
        ("batch", &["--batch-size", "0x40000"], ""),
        ("encrypt", &["--encrypt"], ""),
    ] {
        let dir = scratch.dir(name)?;
        let image = create(&dir, flags, &source.mounted.path, prefetch)?;
        let made = Made { bootstrap: dir.join("optimized"), blobs: scratch.dir(&format!("{name}-hot"))? };
        let mut command = Command::new(shoal("nydus-image")?);
        command.args(["optimize", "--log-level", "warn", "-B"]).arg(&image.bootstrap).arg("-D").arg(&image.blobs);
        command.arg("-p").arg(&list).arg("-O").arg(&made.bootstrap).arg("--output-blob-dir").arg(&made.blobs);
        run(&mut command).context(name)?;
        let hot = files(&made.blobs)?.into_keys().next().context("a blob")?;
        let boot = nydus_rafs::Bootstrap::open(fs::read(&made.bootstrap)?)?;
        let last = boot.blobs().last().context("blobs")?.clone();
        ensure!(last.id.to_string() == hot && boot.blobs().len() == 2, "{name}: the new blob is not the last");
        ensure!(last.cipher.is_some() == (name == "encrypt"), "{name}: encrypted or not");
        let table: Vec<_> = boot.chunks(1)?.all().iter().map(|chunk| chunk.plain_len()).collect();
        let big = fs::metadata(source.mounted.path.join("hard/big1"))?.len().div_ceil(1 << 20);
        ensure!(table.len() as u64 == 2 + big && last.chunk_count == table.len() as u32, "{name}: chunks of {table:?}");

        // The listed files are readable without the old blob.
        let dir = scratch.dir(&format!("{name}-mount"))?;
        {
            let mounted = Mounted::localfs(&made.bootstrap, &made.blobs, &dir)?;
            for path in ["hard/a", "hl-in-root", "hard/sub/c", "hard/big1", "hard/sub/big2"] {
                let same = fs::read(mounted.path.join(path))? == fs::read(source.mounted.path.join(path))?;
                ensure!(same, "{name}: {path} is another file");
            }
        }
        // With both blobs the tree is unchanged, and the new blob is prefetched before any read.
        let old = files(&image.blobs)?.into_keys().next().context("a blob")?;
        fs::rename(made.blobs.join(&hot), image.blobs.join(&hot))?;
        let again = dir.join("again");
        let mut command = Command::new(shoal("nydus-image")?);
        command.args(["optimize", "--log-level", "error", "-B"]).arg(&made.bootstrap).arg("-D").arg(&image.blobs);
        run(command.arg("-p").arg(&list).arg("-O").arg(&again).arg("--output-blob-dir").arg(&dir))?;
        let twice = nydus_rafs::Bootstrap::open(fs::read(&again)?)?.blobs().len();
        ensure!(twice == 2, "{name}: {twice} blobs of what is in one of its own already");
        let cache = dir.join("prefetched");
        let config = serde_json::json!({
            "device": {
                "backend": {"type": "localfs", "config": {"dir": image.blobs}},
                "cache": {"type": "blobcache", "config": {"work_dir": cache}},
            },
            "mode": "direct", "enable_xattr": true, "fs_prefetch": {"enable": true, "prefetch_all": false, "threads_count": 1},
        });
        let mut mounted = Mounted::start(&made.bootstrap, &config, &dir)?;
        let cached = |id: &str| {
            let path = cache.join(format!("{id}.blob.data"));
            fs::metadata(path).map_or(0, |data| 512 * std::os::unix::fs::MetadataExt::blocks(&data))
        };
        let wanted: u64 = table.iter().sum();
        mounted.process.wait_until(std::time::Duration::from_secs(20), || cached(&hot) >= wanted)?;
        ensure!(cached(&old) == 0, "{name}: {} bytes of the old blob were fetched, too", cached(&old));
        let lines = tree::differences(&tree::read(&mounted.path)?, &source.table, |_, _, _| {});
        ensure!(lines.is_empty(), "{name}: {} differences:\n{}", lines.len(), lines.join("\n"));
    }
    Ok(())
}

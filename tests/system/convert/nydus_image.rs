//! The output of `nydus-image` in every format: byte-identical to the upstream builder where possible, and always
//! readable by the independent checkers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_tests::image::oracle::{self, Erofs};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::upstream::UpstreamImages;
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, run};
use nydus_tests::scratch::Scratch;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("python3")];

/// A mounted golden image, used as a source tree with every file type.
struct Source {
    mounted: Mounted,
    table: Table,
}

impl Source {
    fn mount(upstream: &UpstreamImages, dir: &Path) -> Result<Self> {
        let image = upstream.path("out/v6-none");
        let mounted = Mounted::localfs(&image.join("bootstrap"), &image.join("blobs"), dir)?;
        let table = tree::read(&mounted.path)?;
        ensure!(table.len() > 2000, "the golden tree has only {} entries", table.len());
        Ok(Self { mounted, table })
    }
}

/// An image built by `nydus-image`.
struct Built {
    bootstrap: PathBuf,
    blobs: PathBuf,
}

/// Runs `nydus-image create` with blob and bootstrap in `dir`; `stdin` holds prefetch patterns.
fn create(dir: &Path, flags: &[&str], source: &Path, stdin: &str) -> Result<Built> {
    let built = Built {
        bootstrap: dir.join("bootstrap"),
        blobs: dir.join("blobs"),
    };
    fs::create_dir_all(&built.blobs)?;
    let mut command = Command::new(bin("nydus-image")?);
    command
        .args(["create", "--log-level", "warn"])
        .args(flags)
        .arg("--bootstrap")
        .arg(&built.bootstrap);
    let mut child = command
        .arg("--blob-dir")
        .arg(&built.blobs)
        .arg(source)
        .stdin(Stdio::piped())
        .spawn()?;
    child.stdin.take().context("a pipe")?.write_all(stdin.as_bytes())?;
    ensure!(child.wait()?.success(), "nydus-image create {flags:?} failed");
    Ok(built)
}

fn files(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        files.insert(
            entry.file_name().to_string_lossy().into_owned(),
            fs::read(entry.path())?,
        );
    }
    Ok(files)
}

#[test]
fn blobs_match_upstream_builder() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("golden")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&upstream, &scratch.dir("source")?)?;
    let variants: [(&str, &[&str]); 5] = [
        ("v6-none", &["--compressor", "none"]),
        ("v6-lz4_block", &["--compressor", "lz4_block"]),
        ("v5-lz4_block", &["--compressor", "lz4_block", "--fs-version", "5"]),
        (
            "v5-aligned",
            &["--compressor", "lz4_block", "--fs-version", "5", "--aligned-chunk"],
        ),
        ("v6-meta-only", &["--compressor", "zstd"]),
    ];
    for (variant, flags) in variants {
        let dir = scratch.dir(variant)?;
        let path = source
            .mounted
            .path
            .join(if variant == "v6-meta-only" { "many" } else { "" });
        let one = create(&dir.join("1"), flags, &path, "")?;
        let again = create(&dir.join("2"), flags, &path, "")?;
        let golden = files(&upstream.path(&format!("out/{variant}/blobs")))?;
        ensure!(
            files(&one.blobs)?.keys().eq(golden.keys()),
            "{variant}: the blob ID differs from upstream"
        );
        ensure!(
            files(&one.blobs)? == golden,
            "{variant}: the blob content differs from upstream"
        );
        let boot = fs::read(&one.bootstrap)?;
        ensure!(
            boot == fs::read(&again.bootstrap)?,
            "{variant}: the bootstrap is not reproducible"
        );
        let golden = fs::read(upstream.path(&format!("out/{variant}/bootstrap")))?;
        ensure!(
            boot.len() == golden.len(),
            "{variant}: the bootstrap length differs from upstream"
        );
        // The upstream builder writes the xattrs of an inode in hash map order.
        let differing = boot
            .iter()
            .zip(&golden)
            .filter(|(built, expected)| built != expected)
            .count();
        ensure!(differing < 500, "{variant}: {differing} bytes of the bootstrap differ");
        ensure!(
            differing == 0 || variant != "v6-meta-only",
            "{variant}: the bootstrap differs without xattrs"
        );
    }
    Ok(())
}

/// Name, flags, and the prefetch patterns on standard input.
type Format = (&'static str, &'static [&'static str], &'static str);

const FORMATS: &[Format] = &[
    ("v5", &["--fs-version", "5"], ""),
    (
        "v5-prefetch",
        &["--fs-version", "5", "--digester", "sha256", "--prefetch-policy", "fs"],
        "/sizes/m3_5\n/small\n",
    ),
    (
        "v5-read-ahead",
        &[
            "--fs-version",
            "5",
            "--prefetch-policy",
            "blob",
            "--chunk-size",
            "0x1000",
        ],
        "/sizes/m3_5\n",
    ),
    (
        "v6-sha256-4k",
        &[
            "--digester",
            "sha256",
            "--chunk-size",
            "0x1000",
            "--compressor",
            "lz4_block",
        ],
        "",
    ),
    (
        "v6-toc-16m",
        &["--features", "blob-toc", "--chunk-size", "0x1000000"],
        "",
    ),
    ("v6-batch", &["--batch-size", "0x40000", "--prefetch-policy", "fs"], "/"),
    ("v6-encrypt", &["--encrypt", "--compressor", "lz4_block"], ""),
    (
        "v6-encrypt-batch",
        &["--encrypt", "--batch-size", "0x8000", "--features", "blob-toc"],
        "",
    ),
];

#[test]
fn all_formats_pass_independent_readers() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("forms")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&upstream, &scratch.dir("source")?)?;
    let manifest = scratch.path().join("manifest.jsonl");
    oracle::manifest(&source.mounted.path, &manifest)?;
    let mut tars = Vec::new();
    for &(name, flags, stdin) in FORMATS {
        let dir = scratch.dir(name)?;
        let built = create(&dir, flags, &source.mounted.path, stdin)?;
        run(Command::new(bin("nydus-image")?)
            .args(["check", "-D"])
            .arg(&built.blobs)
            .arg(&built.bootstrap))?;
        oracle::verify(&built.bootstrap, &built.blobs, &manifest, "").with_context(|| format!("{name}: verify.py"))?;
        if name.starts_with("v6") {
            oracle::layout(&built.bootstrap).with_context(|| format!("{name}: layout_check.py"))?;
        }
        let mounted = Mounted::localfs(&built.bootstrap, &built.blobs, &dir)?;
        let lines = tree::differences(&tree::read(&mounted.path)?, &source.table, |_, _, _| {});
        ensure!(
            lines.is_empty(),
            "{name}: {} differences:\n{}",
            lines.len(),
            lines.join("\n")
        );
        tars.push(unpack(&built, &dir.join("tar"))?);
    }
    // The tar must not depend on the image format.
    ensure!(
        tars.iter().all(|tar| *tar == tars[0]),
        "two formats of one tree unpack to different tars"
    );
    layers(&scratch, &tars[0], &source.table)
}

fn unpack(built: &Built, to: &Path) -> Result<Vec<u8>> {
    let mut command = Command::new(bin("nydus-image")?);
    run(command
        .args(["unpack", "--log-level", "error", "-D"])
        .arg(&built.blobs)
        .arg("--output")
        .arg(to)
        .arg(&built.bootstrap))?;
    Ok(fs::read(to)?)
}

/// Builds the tree from a tar, in packed and in reference formats, and compares each image with the tar.
fn layers(scratch: &Scratch, tar: &[u8], tree: &Table) -> Result<()> {
    let dir = scratch.dir("layers")?;
    let plain = dir.join("tar");
    let gzip = dir.join("tar.gz");
    fs::write(&plain, tar)?;
    let mut encoder = flate2::write::GzEncoder::new(File::create(&gzip)?, flate2::Compression::fast());
    encoder.write_all(tar)?;
    encoder.finish()?;
    let formats: [(&str, &Path, &[&str]); 6] = [
        ("v5-tar", &plain, &["--type", "tar-rafs", "--fs-version", "5"]),
        (
            "v6-tar-batch",
            &plain,
            &["--type", "tar-rafs", "--batch-size", "0x40000"],
        ),
        (
            "v6-targz",
            &gzip,
            &["--type", "targz-rafs", "--compressor", "lz4_block"],
        ),
        ("v6-zran", &gzip, &["--type", "targz-ref", "--features", "blob-toc"]),
        ("v6-tar-ref", &plain, &["--type", "targz-ref"]),
        ("v6-tarfs", &plain, &["--type", "tar-tarfs"]),
    ];
    for (name, source, flags) in formats {
        let dir = scratch.dir(name)?;
        let built = create(&dir, flags, source, "")?;
        // A reference image looks up the original layer by its digest.
        fs::copy(
            source,
            built
                .blobs
                .join(Algorithm::Sha256.digest(&fs::read(source)?).to_string()),
        )?;
        let mounted = Mounted::localfs(&built.bootstrap, &built.blobs, &dir)?;
        let mut want = tree.clone();
        want.retain(|_, record| record.kind != 's');
        let lines = tree::differences(&tree::read(&mounted.path)?, &want, |path, got, want| {
            // Unpacking a layer clamps times before 1970, and a tar has no root entry.
            if want.mtime.0 < 0 || path.as_os_str().is_empty() {
                got.mtime = want.mtime;
            }
        });
        ensure!(
            lines.is_empty(),
            "{name}: {} differences:\n{}",
            lines.len(),
            lines.join("\n")
        );
        let again = unpack(&built, &dir.join("tar"))?;
        // The time before 1970 needed a pax header and one record block.
        let expected = tar.len() - 1024;
        ensure!(
            again.len() == expected,
            "{name}: unpacks to a tar of {} bytes, not {expected}",
            again.len()
        );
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
fn export_matches_upstream_and_mounts() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::ErofsFiles]) {
        return Ok(());
    }
    let scratch = Scratch::new("export")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&upstream, &scratch.dir("source")?)?;
    let export = |image: &Path, device: &Path, flags: &[&str]| {
        let mut command = Command::new(bin("nydus-image")?);
        command
            .args(["export", "--block", "--log-level", "warn", "-O"])
            .arg(device)
            .args(flags);
        run(command
            .arg("-B")
            .arg(image.join("bootstrap"))
            .arg("-D")
            .arg(image.join("blobs")))
    };
    for (variant, digest, root) in DEVICES {
        let image = upstream.path(&format!("out/{variant}"));
        let device = scratch.path().join(variant);
        let output = export(&image, &device, &["--verity"])?;
        let bytes = fs::read(&device)?;
        ensure!(
            Algorithm::Sha256.digest(&bytes).to_string() == digest,
            "{variant}: the device differs from upstream"
        );
        let block = if variant == "v6-tarfs" { 512 } else { 4096 };
        let size = bytes.len();
        let start = "dm-verity options: --no-superblock --format=1 -s \"\" --hash=sha256";
        ensure!(
            output.starts_with(&format!("{start} --data-block-size={block} --hash-block-size=4096 ")),
            "{output}"
        );
        ensure!(output.ends_with(&format!(" {root}\n")), "{variant}: {output}");
        let kernel = Erofs::mount(&device, &[], &scratch.path().join(format!("{variant}-erofs")))?;
        let shown = tree::read(&kernel.path)?;
        ensure!(
            shown.len() > 100,
            "{variant}: {} entries on a device of {size} bytes",
            shown.len()
        );
        if block == 4096 {
            let lines = tree::differences(&shown, &source.table, |_, _, _| {});
            ensure!(
                lines.is_empty(),
                "{variant}: {} differences:\n{}",
                lines.len(),
                lines.join("\n")
            );
        }
    }
    let device = scratch.path().join("device");
    let error_of = |image: &str| {
        let error = export(&upstream.path(&format!("out/{image}")), &device, &[]);
        error
            .err()
            .map(|error| format!("{error:#}"))
            .context("the export succeeded")
    };
    let text = error_of("v5-lz4_block")?;
    ensure!(text.contains("--fs-version 6"), "{text}");
    let blob = files(&upstream.path("out/v6-zstd/blobs"))?
        .into_keys()
        .next()
        .context("a blob")?;
    let blob = upstream.path(&format!("out/v6-zstd/blobs/{blob}"));
    let mut bytes = fs::read(&blob)?;
    bytes[5000] ^= 1;
    fs::write(&blob, bytes)?;
    let text = error_of("v6-zstd")?;
    ensure!(text.contains("chunk") && !device.exists(), "{text}");
    Ok(())
}

/// Mounts an image and reads its tree.
fn read_tree(image: &Built, dir: &Path) -> Result<Table> {
    Ok(tree::read(
        &Mounted::localfs(&image.bootstrap, &image.blobs, dir)?.path,
    )?)
}

#[test]
fn compact_keeps_files_in_fewer_blobs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("compact")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&upstream, &scratch.dir("source")?)?;
    // One merged upstream image, and two built here.
    let golden = Built {
        bootstrap: scratch.path().join("golden"),
        blobs: scratch.dir("golden-blobs")?,
    };
    fs::copy(upstream.path("out/merge6/bootstrap"), &golden.bootstrap)?;
    for layer in ["layer1", "layer2"] {
        for (name, bytes) in files(&upstream.path(&format!("out/merge6/{layer}/blobs")))? {
            fs::write(golden.blobs.join(name), bytes)?;
        }
    }
    let upper = scratch.dir("upper")?;
    fs::write(upper.join("more"), "more".repeat(2000))?;
    let layered = |dir: &Path, flags: &[&str], upper: &Path| -> Result<Built> {
        let below = create(dir, flags, &source.mounted.path, "/small\n")?;
        let parent = dir.join("below");
        fs::rename(&below.bootstrap, &parent)?;
        let parent = parent.to_str().context("a path")?;
        create(
            dir,
            &[flags, &["--parent-bootstrap", parent]].concat(),
            upper,
            "/small\n",
        )
    };
    let five = layered(
        &scratch.dir("five")?,
        &["--fs-version", "5", "--compressor", "lz4_block"],
        &upper,
    )?;
    // Leave most of the lower blob unused, and remove one of a file's four hard links.
    fs::write(upper.join(".wh.sizes"), "")?;
    fs::write(upper.join(".wh.hl-in-root"), "")?;
    let sparse = layered(&scratch.dir("hollow")?, &["--prefetch-policy", "fs"], &upper)?;
    for (name, image, flags) in [
        ("golden", &golden, &["--compact-blob-size", "100000000"][..]),
        ("five", &five, &[]),
        (
            "hollow",
            &sparse,
            &["--min-used-ratio", "90", "--compact-blob-size", "0"],
        ),
    ] {
        let dir = scratch.dir(&format!("{name}-mount"))?;
        let want = read_tree(image, &dir)?;
        let json = dir.join("json");
        let built = Built {
            bootstrap: dir.join("compacted"),
            blobs: image.blobs.clone(),
        };
        let compact = |image: &Built| {
            let mut command = Command::new(bin("nydus-image")?);
            command
                .args(["compact", "--log-level", "info", "-B"])
                .arg(&image.bootstrap)
                .arg("-D")
                .arg(&image.blobs);
            run(command.arg("-O").arg(&built.bootstrap).arg("-J").arg(&json).args(flags))
        };
        let before = files(&image.blobs)?.len();
        compact(image).context(name)?;
        let blobs = |image: &Built| -> Result<usize> {
            Ok(nydus_rafs::Bootstrap::open(fs::read(&image.bootstrap)?)?.blobs().len())
        };
        let few = if name == "hollow" { 2 } else { 1 };
        ensure!(
            (blobs(image)?, blobs(&built)?) == (2, few),
            "{name}: {} blobs",
            blobs(&built)?
        );
        ensure!(
            files(&image.blobs)?.len() == before + 1,
            "{name}: expected one new blob"
        );
        let lines = tree::differences(&read_tree(&built, &dir)?, &want, |_, _, _| {});
        ensure!(
            lines.is_empty(),
            "{name}: {} differences:\n{}",
            lines.len(),
            lines.join("\n")
        );
        let prefetched = |image: &Built| {
            let mut command = Command::new(bin("nydus-image")?);
            run(command.args(["inspect", "-R", "prefetch", "-B"]).arg(&image.bootstrap))
        };
        let paths = |text: String| {
            text.split('"')
                .filter(|part| part.starts_with('/'))
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        ensure!(
            paths(prefetched(&built)?) == paths(prefetched(image)?),
            "{name}: the prefetch table changed"
        );
        fs::rename(&built.bootstrap, dir.join("done"))?;
        fs::remove_file(&json)?;
        compact(&Built {
            bootstrap: dir.join("done"),
            blobs: image.blobs.clone(),
        })?;
        ensure!(
            !built.bootstrap.exists() && !json.exists(),
            "{name}: a compact image was rewritten"
        );
    }
    // A corrupt chunk must not be copied into a new blob.
    for entry in fs::read_dir(&golden.blobs)? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        bytes[300] ^= 1;
        fs::write(path, bytes)?;
    }
    let mut command = Command::new(bin("nydus-image")?);
    command
        .args(["compact", "--log-level", "error", "-B"])
        .arg(&golden.bootstrap)
        .arg("-D")
        .arg(&golden.blobs);
    let error = run(&mut command)
        .err()
        .map(|error| format!("{error:#}"))
        .unwrap_or_default();
    ensure!(
        error.contains("digest mismatch") && error.contains("of blob 9fa12c0ba8d8"),
        "{error}"
    );
    ensure!(
        !golden.bootstrap.with_extension("bootstrap.compact").exists(),
        "a partial image was left"
    );
    Ok(())
}

#[test]
fn optimize_builds_prefetched_startup_blob() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("optimize")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let source = Source::mount(&upstream, &scratch.dir("source")?)?;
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
        let built = Built {
            bootstrap: dir.join("optimized"),
            blobs: scratch.dir(&format!("{name}-hot"))?,
        };
        let mut command = Command::new(bin("nydus-image")?);
        command
            .args(["optimize", "--log-level", "warn", "-B"])
            .arg(&image.bootstrap)
            .arg("-D")
            .arg(&image.blobs);
        command
            .arg("-p")
            .arg(&list)
            .arg("-O")
            .arg(&built.bootstrap)
            .arg("--output-blob-dir")
            .arg(&built.blobs);
        run(&mut command).context(name)?;
        let hot = files(&built.blobs)?.into_keys().next().context("a blob")?;
        let boot = nydus_rafs::Bootstrap::open(fs::read(&built.bootstrap)?)?;
        let last = boot.blobs().last().context("blobs")?.clone();
        ensure!(
            last.id.to_string() == hot && boot.blobs().len() == 2,
            "{name}: the new blob is not the last"
        );
        ensure!(last.cipher.is_some() == (name == "encrypt"), "{name}: wrong encryption");
        let table: Vec<_> = boot.chunks(1)?.all().iter().map(|chunk| chunk.plain_len()).collect();
        let big = fs::metadata(source.mounted.path.join("hard/big1"))?
            .len()
            .div_ceil(1 << 20);
        ensure!(
            table.len() as u64 == 2 + big && last.chunk_count == table.len() as u32,
            "{name}: chunks of {table:?}"
        );

        // The listed files are readable without the old blob.
        let dir = scratch.dir(&format!("{name}-mount"))?;
        {
            let mounted = Mounted::localfs(&built.bootstrap, &built.blobs, &dir)?;
            for path in ["hard/a", "hl-in-root", "hard/sub/c", "hard/big1", "hard/sub/big2"] {
                let same = fs::read(mounted.path.join(path))? == fs::read(source.mounted.path.join(path))?;
                ensure!(same, "{name}: {path} differs");
            }
        }
        // With both blobs the tree is unchanged, and the new blob is prefetched before any read.
        let old = files(&image.blobs)?.into_keys().next().context("a blob")?;
        fs::rename(built.blobs.join(&hot), image.blobs.join(&hot))?;
        let again = dir.join("again");
        let mut command = Command::new(bin("nydus-image")?);
        command
            .args(["optimize", "--log-level", "error", "-B"])
            .arg(&built.bootstrap)
            .arg("-D")
            .arg(&image.blobs);
        run(command
            .arg("-p")
            .arg(&list)
            .arg("-O")
            .arg(&again)
            .arg("--output-blob-dir")
            .arg(&dir))?;
        let twice = nydus_rafs::Bootstrap::open(fs::read(&again)?)?.blobs().len();
        ensure!(twice == 2, "{name}: {twice} blobs after optimizing twice");
        let cache = dir.join("prefetched");
        let config = serde_json::json!({
            "device": {
                "backend": {"type": "localfs", "config": {"dir": image.blobs}},
                "cache": {"type": "blobcache", "config": {"work_dir": cache, "keep_free": "0%"}},
            },
            "mode": "direct", "enable_xattr": true, "fs_prefetch": {"enable": true, "prefetch_all": false, "threads_count": 1},
        });
        let mut mounted = Mounted::start(&built.bootstrap, &config, &dir)?;
        let cached = |id: &str| {
            let path = cache.join(format!("{id}.blob.data"));
            fs::metadata(path).map_or(0, |data| 512 * std::os::unix::fs::MetadataExt::blocks(&data))
        };
        let expected: u64 = table.iter().sum();
        mounted.process.wait_until(|| cached(&hot) >= expected)?;
        ensure!(
            cached(&old) == 0,
            "{name}: {} bytes of the old blob were fetched, too",
            cached(&old)
        );
        let lines = tree::differences(&tree::read(&mounted.path)?, &source.table, |_, _, _| {});
        ensure!(
            lines.is_empty(),
            "{name}: {} differences:\n{}",
            lines.len(),
            lines.join("\n")
        );
    }
    Ok(())
}

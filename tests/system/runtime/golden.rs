//! Golden images of the upstream builder, mounted by nydusd and checked by `nydus-image`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::{Algorithm, BlobInfo, Bootstrap};
use nydus_test_support::wait;
use nydus_tests::image;
use nydus_tests::image::tree::{self, Record};
use nydus_tests::image::upstream::UpstreamImages;
use nydus_tests::needs::{Need, met};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;

/// A golden image and the manifest that its mount must match.
struct Variant {
    name: &'static str,
    bootstrap: &'static str,
    manifest: &'static str,
    /// Built from a tar: no nanoseconds, and no time before 1970.
    tar: bool,
    /// The parent image, whose blobs it also needs.
    parent: &'static str,
    /// Its blobs are named by their content digests, as a registry requires.
    registry: bool,
}

const BASE: Variant = Variant {
    name: "",
    bootstrap: "bootstrap",
    manifest: "manifest-base.jsonl",
    tar: false,
    parent: "",
    registry: true,
};

const TAR: Variant = Variant {
    manifest: "manifest-base-tar.jsonl",
    tar: true,
    ..BASE
};

const VARIANTS: &[Variant] = &[
    Variant {
        name: "v6-zstd",
        ..BASE
    },
    Variant {
        name: "v6-lz4_block",
        ..BASE
    },
    Variant {
        name: "v6-none",
        ..BASE
    },
    Variant {
        name: "v6-prefetch",
        ..BASE
    },
    Variant {
        name: "v6-prefetch-root",
        manifest: "out/v6-inline/mount.jsonl",
        ..BASE
    },
    Variant {
        name: "v6-batch",
        ..BASE
    },
    // The upstream builder computes the name of such a blob without the digest section.
    Variant {
        name: "v6-toc",
        registry: false,
        ..BASE
    },
    Variant { name: "v6-tar", ..TAR },
    Variant {
        name: "v6-zran",
        registry: false,
        ..TAR
    },
    // The upstream builder overwrites neighboring data with symlink targets of more than 511 bytes, so these are not
    // compared.
    Variant {
        name: "v6-tarfs",
        manifest: "manifest-tarfs.jsonl",
        ..TAR
    },
    Variant {
        name: "v6-meta-only",
        manifest: "out/v6-meta-only/mount.jsonl",
        ..BASE
    },
    Variant {
        name: "v6-empty",
        manifest: "out/v6-empty/mount.jsonl",
        registry: false,
        ..BASE
    },
    Variant {
        name: "merge6",
        manifest: "out/merge6/mount.jsonl",
        ..BASE
    },
    Variant {
        name: "v6-inline",
        bootstrap: "",
        manifest: "out/v6-inline/mount.jsonl",
        ..BASE
    },
    Variant {
        name: "parent-oci",
        manifest: "out/parent-oci/mount.jsonl",
        parent: "v6-zstd",
        ..BASE
    },
    Variant {
        name: "chunk-dict",
        manifest: "out/chunk-dict/mount.jsonl",
        parent: "v6-zstd",
        ..BASE
    },
    Variant {
        name: "v5-zstd",
        ..BASE
    },
    Variant {
        name: "v5-lz4_block",
        ..BASE
    },
    Variant {
        name: "v5-aligned",
        ..BASE
    },
    Variant {
        name: "v5-prefetch",
        ..BASE
    },
    Variant {
        name: "v5-prefetch-blob",
        manifest: "out/v5-prefetch-blob/mount.jsonl",
        ..BASE
    },
    Variant {
        name: "v5-inline",
        bootstrap: "",
        manifest: "out/v5-inline/mount.jsonl",
        ..BASE
    },
];

/// Removes the differences that the fixtures' README lists as expected.
fn ignore(variant: &Variant, path: &Path, got: &mut Record, want: &mut Record) {
    if path.starts_with("hard") && want.kind == 'l' {
        // The builder stores hard links to a symlink as separate inodes.
        got.nlink = want.nlink;
    }
    if variant.tar {
        want.mtime.1 = 0;
        want.mtime.0 = want.mtime.0.max(0);
    }
    if variant.name == "v6-tarfs" && want.target.as_ref().is_some_and(|target| target.len() > 511) {
        got.target.clone_from(&want.target);
    }
    if path.as_os_str().is_empty() {
        // A directory build stores no time for the root; the manifest has the source directory's.
        got.mtime = want.mtime;
    }
}

/// Copies the blobs of a variant and of its layers into one directory.
fn blobs(upstream: &UpstreamImages, variant: &str, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let mut open = vec![upstream.path(&format!("out/{variant}"))];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.is_dir() {
                open.push(path);
            } else if dir.ends_with("blobs") {
                fs::copy(&path, to.join(path.file_name().context("a file has a name")?))?;
            }
        }
    }
    Ok(())
}

/// Copies a variant's blobs into `dir` and returns the path of its bootstrap.
fn prepare(upstream: &UpstreamImages, variant: &Variant, dir: &Path) -> Result<PathBuf> {
    blobs(upstream, variant.name, dir)?;
    if variant.bootstrap.is_empty() {
        // The bootstrap is inside the only blob, whose ID is its file name.
        return Ok(fs::read_dir(dir)?.next().context("an inline image has a blob")??.path());
    }
    if !variant.parent.is_empty() {
        blobs(upstream, variant.parent, dir)?;
    }
    Ok(upstream.path(&format!("out/{}/{}", variant.name, variant.bootstrap)))
}

fn ensure_matches(mounted: &Mounted, upstream: &UpstreamImages, variant: &Variant) -> Result<()> {
    let got = tree::read(&mounted.path).with_context(|| variant.name)?;
    let want = upstream.manifest(variant.manifest)?;
    let lines = tree::differences(&got, &want, |path, got, want| ignore(variant, path, got, want));
    ensure!(
        lines.is_empty(),
        "{}: {} differences:\n{}",
        variant.name,
        lines.len(),
        lines.join("\n")
    );
    Ok(())
}

#[test]
fn mounts_match_manifests() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("fixtures")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    for variant in VARIANTS {
        let dir = scratch.dir(variant.name)?;
        let blob_dir = dir.join("blobs");
        let bootstrap = prepare(&upstream, variant, &blob_dir)?;
        let mut check = Command::new(bin("nydus-image")?);
        check.arg("check").arg("--blob-dir").arg(&blob_dir).arg(&bootstrap);
        run(&mut check).with_context(|| variant.name)?;
        let mounted = Mounted::localfs(&bootstrap, &blob_dir, &dir).with_context(|| variant.name)?;
        ensure_matches(&mounted, &upstream, variant)?;
    }
    Ok(())
}

#[test]
fn cached_image_needs_no_blobs_after_restart() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("restarted")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    // Covers chunks that the bootstrap describes, and chunks that only the blob's table describes.
    for name in ["v6-zstd", "v6-batch", "v6-zran", "v5-zstd"] {
        let variant = VARIANTS.iter().find(|variant| variant.name == name).context(name)?;
        let dir = scratch.dir(name)?;
        let blob_dir = dir.join("blobs");
        let bootstrap = prepare(&upstream, variant, &blob_dir)?;
        ensure_matches(&Mounted::localfs(&bootstrap, &blob_dir, &dir)?, &upstream, variant)?;
        fs::remove_dir_all(&blob_dir)?;
        fs::create_dir(&blob_dir)?;
        ensure_matches(&Mounted::localfs(&bootstrap, &blob_dir, &dir)?, &upstream, variant)?;
    }
    Ok(())
}

#[test]
fn local_chunk_table_replaces_blob_table() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("brought")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let variant = VARIANTS
        .iter()
        .find(|variant| variant.name == "v6-zran")
        .context("the variant v6-zran")?;
    let dir = scratch.dir("image")?;
    let blob_dir = scratch.dir("blobs")?;
    let bootstrap = dir.join("image.boot");
    fs::copy(prepare(&upstream, variant, &blob_dir)?, &bootstrap)?;
    let blobs = Bootstrap::open(fs::read(&bootstrap)?)?.blobs().to_vec();
    let table_path = |info: &BlobInfo| dir.join(BlobTable::file_name(&info.table_object()));
    // An image can put anything at this path; opening a FIFO would block forever.
    blobs
        .iter()
        .try_for_each(|info| mkfifo(&table_path(info), Mode::S_IRUSR))?;
    ensure_matches(
        &Mounted::localfs(&bootstrap, &blob_dir, &scratch.dir("piped")?)?,
        &upstream,
        variant,
    )?;
    for info in &blobs {
        fs::remove_file(table_path(info))?;
        let range = info.table.as_ref().context("a table")?.with_header();
        let object = blob_dir.join(info.table_object().as_str());
        let stored = fs::read(&object)?;
        let table = BlobTable::to_file(
            info,
            &stored[usize::try_from(range.start)?..usize::try_from(range.end)?],
        )?;
        fs::write(table_path(info), table)?;
        fs::remove_file(object)?;
    }
    ensure_matches(&Mounted::localfs(&bootstrap, &blob_dir, &dir)?, &upstream, variant)
}

#[test]
fn saved_chunk_table_serves_only_its_source() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse]) {
        return Ok(());
    }
    let scratch = Scratch::new("saved-table")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let variant = VARIANTS
        .iter()
        .find(|variant| variant.name == "v6-zran")
        .context("the variant v6-zran")?;
    let dir = scratch.dir("image")?;
    let blob_dir = scratch.dir("blobs")?;
    let bootstrap = dir.join("image.boot");
    fs::copy(prepare(&upstream, variant, &blob_dir)?, &bootstrap)?;
    let blob = Bootstrap::open(fs::read(&bootstrap)?)?.blobs()[0].clone();
    let saved = || {
        let mut paths = fs::read_dir(dir.join("cache"))
            .ok()?
            .flatten()
            .map(|entry| entry.path());
        paths.find(|path| {
            path.extension()
                .is_some_and(|scope| scope.len() == blob.id.as_str().len())
        })
    };
    let mut first = Mounted::localfs(&bootstrap, &blob_dir, &dir)?;
    ensure_matches(&first, &upstream, variant)?;
    first.process.wait_until(|| saved().is_some())?;
    first.process.stop(wait::PATIENCE)?;
    let read_from = |blobs: &Path| {
        let mut mounted = Mounted::localfs(&bootstrap, blobs, &dir)?;
        let outcome = ensure_matches(&mounted, &upstream, variant);
        mounted.process.stop(wait::PATIENCE)?;
        anyhow::Ok(outcome)
    };

    fs::remove_file(blob_dir.join(blob.table_object().as_str()))?;
    read_from(&blob_dir)??;
    let other = scratch.path().join("other");
    fs::rename(&blob_dir, &other)?;
    ensure!(read_from(&other)?.is_err(), "the table of another source was used");
    // The name under which earlier releases save it.
    let table = saved().context("a saved table")?;
    fs::rename(&table, table.with_extension(""))?;
    read_from(&other)?
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_mounts_match_manifests() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse, Need::Program("docker-registry")]) {
        return Ok(());
    }
    let scratch = Scratch::new("golden-registry")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    for variant in VARIANTS.iter().filter(|variant| variant.registry) {
        let dir = scratch.dir(variant.name)?;
        let blob_dir = dir.join("blobs");
        let bootstrap = prepare(&upstream, variant, &blob_dir)?;
        for entry in fs::read_dir(&blob_dir)? {
            let bytes = fs::read(entry?.path())?;
            let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
            client.push_blob("golden", &digest, bytes.into()).await?;
        }
        let config = serde_json::json!({
            "device": {
                "backend": {"type": "registry", "config": {"scheme": "http", "host": registry.host, "repo": "golden"}},
                "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
            },
            "mode": "direct", "digest_validate": true, "enable_xattr": true,
        });
        let mounted = Mounted::start(&bootstrap, &config, &dir).with_context(|| variant.name)?;
        ensure_matches(&mounted, &upstream, variant)?;
    }
    Ok(())
}

/// Returns the files of the encrypted golden images, as listed in the fixtures' README.
fn encrypted_files() -> Vec<(String, Vec<u8>)> {
    let small = (0..10).map(|number| {
        (
            format!("small/f{number}"),
            format!("{number}\n").repeat(number + 1).into_bytes(),
        )
    });
    let big = (0..9000_u32).map(|at| (at * 7 % 251) as u8).collect();
    let text = || b"some text\n".to_vec();
    let files = [
        ("big".to_owned(), big),
        ("empty".to_owned(), Vec::new()),
        ("hard".to_owned(), text()),
        ("text".to_owned(), text()),
    ];
    files.into_iter().chain(small).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_images_are_readable() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse, Need::Program("docker-registry")]) {
        return Ok(());
    }
    let scratch = Scratch::new("golden-encrypted")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    // The upstream daemon cannot read encrypted batches; Shoal can.
    for variant in ["plain", "batch"] {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("fixtures/encrypted")
            .join(variant);
        for entry in fs::read_dir(golden.join("blobs"))? {
            let bytes = fs::read(entry?.path())?;
            let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
            ensure!(
                !bytes.windows(9).any(|window| window == b"some text"),
                "{variant} is not encrypted"
            );
            client.push_blob("golden", &digest, bytes.into()).await?;
        }
        let backends = [
            (
                "directory",
                serde_json::json!({"type": "localfs", "config": {"dir": golden.join("blobs")}}),
            ),
            (
                "registry",
                serde_json::json!({"type": "registry", "config": {"scheme": "http", "host": registry.host, "repo": "golden"}}),
            ),
        ];
        for (kind, backend) in backends {
            let dir = scratch.dir(&format!("{variant}-{kind}"))?;
            let config = serde_json::json!({
                "device": {"backend": backend, "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}}},
                "mode": "direct", "enable_xattr": true,
            });
            let mounted = Mounted::start(&golden.join("bootstrap"), &config, &dir)?;
            for (name, want) in encrypted_files() {
                ensure!(
                    fs::read(mounted.path.join(&name))? == want,
                    "{variant} from a {kind}: {name} has wrong content"
                );
            }
            ensure!(
                fs::read_link(mounted.path.join("link"))? == Path::new("small/f3"),
                "{variant}: wrong link target"
            );
        }
    }
    Ok(())
}

#[test]
fn damaged_bootstraps_fail_without_panic() -> Result<()> {
    let scratch = Scratch::new("damaged")?;
    let upstream = UpstreamImages::unpack(&scratch.dir("in")?)?;
    let whole = fs::read(upstream.path("out/v6-zstd/bootstrap"))?;
    let random: Vec<u8> = image::smoke::random().into_iter().take(whole.len()).collect();
    let cut = |len: usize| whole[..len].to_vec();
    let file = scratch.path().join("bootstrap");
    for bytes in [
        Vec::new(),
        cut(100),
        cut(1024),
        cut(4095),
        cut(4096),
        cut(whole.len() / 2),
        random,
    ] {
        fs::write(&file, &bytes)?;
        let output = Command::new(bin("nydus-image")?)
            .arg("check")
            .arg("--bootstrap")
            .arg(&file)
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(1),
            "{} bytes: {} {stderr}",
            bytes.len(),
            output.status
        );
        ensure!(
            !stderr.contains("panicked") && stderr.contains("rror"),
            "{} bytes: {stderr}",
            bytes.len()
        );
    }
    Ok(())
}

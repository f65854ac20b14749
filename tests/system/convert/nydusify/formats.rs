//! Every output format of `nydusify convert` has the same files.

use anyhow::{Context, Result, ensure};
use nydus_rafs::Compressor;
use nydus_tests::image::tree;
use nydus_tests::needs::met;
use nydus_tests::node::fuse::Mounted;
use serde_json::json;

use super::{Fixture, NEEDS, opened};

#[tokio::test(flavor = "multi_thread")]
async fn all_formats_have_same_files() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("forms").await?;
    fixture.convert("plain", &[])?;
    let plain = fixture.pulled("plain").await?;
    let expected = tokio::task::block_in_place(|| fixture.mounted(&plain, "plain"))?;
    ensure!(expected.len() > 200, "the image has only {} entries", expected.len());
    let formats: [(&str, &[&str], u8, Compressor); 7] = [
        ("v5", &["--fs-version", "5"], 5, Compressor::Zstd),
        (
            "v5-lz4",
            &["--fs-version", "5", "--compressor", "lz4_block", "--fs-align-chunk"],
            5,
            Compressor::Lz4Block,
        ),
        ("none", &["--compressor", "none"], 6, Compressor::None),
        (
            "lz4",
            &["--compressor", "lz4_block", "--fs-chunk-size", "0x1000"],
            6,
            Compressor::Lz4Block,
        ),
        ("batch", &["--batch-size", "0x40000"], 6, Compressor::Zstd),
        ("ref", &["--oci-ref"], 6, Compressor::Gzip),
        ("oci", &["--oci", "--no-verify"], 6, Compressor::Zstd),
    ];
    for (name, arguments, version, compressor) in formats {
        fixture.convert(name, arguments).context(name)?;
        let image = fixture.pulled(name).await.context(name)?;
        let found = tokio::task::block_in_place(|| fixture.mounted(&image, name)).context(name)?;
        let lines = tree::differences(&found, &expected, |_, _, _| ());
        ensure!(lines.is_empty(), "{name}: the tree differs:\n  {}", lines.join("\n  "));
        let bootstrap = opened(&image.bootstrap)?;
        ensure!(
            bootstrap.version() == version,
            "{name} has version {}",
            bootstrap.version()
        );
        ensure!(!bootstrap.prefetch()?.is_empty(), "{name}: the prefetch table is empty");
        let stored = bootstrap.flags().compressor();
        ensure!(stored == compressor, "{name} is compressed with {stored:?}");
        let last = image.manifest["layers"]
            .as_array()
            .and_then(|layers| layers.last())
            .context("a bootstrap layer")?;
        if name == "ref" {
            // Read from the registry: the original layers, and their chunk tables from separate blobs.
            let dir = fixture.scratch.dir("ref-registry")?;
            let config = json!({
                "device": {
                    "backend": {"type": "registry", "config": {"scheme": "http", "host": fixture.registry.host, "repo": name}},
                    "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
                },
                "mode": "direct", "digest_validate": true, "enable_xattr": true,
            });
            let fuse = Mounted::start(&image.bootstrap, &config, &dir)?;
            let found = tokio::task::block_in_place(|| tree::read(&fuse.path))?;
            let lines = tree::differences(&found, &expected, |_, _, _| ());
            ensure!(
                lines.is_empty(),
                "{name}: the tree differs over a registry:\n  {}",
                lines.join("\n  ")
            );
        }
        let annotation = &last["annotations"]["containerd.io/snapshot/nydus-fs-version"];
        ensure!(
            *annotation == version.to_string().as_str(),
            "{name} is annotated with version {annotation}"
        );
    }
    Ok(())
}

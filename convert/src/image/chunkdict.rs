//! `nydus-image chunkdict generate`: builds a chunk dictionary from the bootstraps of images.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use nydus_rafs::BlobId;

use super::open;
use super::output::BootstrapFile;
use super::report::{Report, Trace};
use crate::dictionary::DictionaryBuilder;

/// The arguments of [`generate`].
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The bootstraps of the images.
    pub sources: Vec<PathBuf>,
    /// The output file. Without it, the result is stored in `blob_dir` under its digest.
    pub bootstrap: Option<PathBuf>,
    /// The output directory.
    pub blob_dir: Option<PathBuf>,
    /// The dictionary's prefetch patterns.
    pub prefetch: Vec<PathBuf>,
}

/// Writes a chunk dictionary: a bootstrap of the blobs whose chunks several source images share.
///
/// # Errors
///
/// If a source cannot be read, the sources have different chunk settings, or the result cannot be written.
pub fn generate(request: &Request) -> anyhow::Result<Report> {
    let start = Instant::now();
    let mut trace = Trace::default();
    let output = BootstrapFile::named(request.bootstrap.as_deref(), request.blob_dir.as_deref())?;
    let mut builder = DictionaryBuilder::default();
    for path in &request.sources {
        builder
            .add(&open(path)?)
            .with_context(|| format!("using {}", path.display()))?;
    }
    let shared = builder.choose()?;
    trace.took("load_tree_from_bootstrap", start.elapsed());
    if shared.blobs.is_empty() {
        tracing::warn!("the images have no chunk in common: the dictionary is empty");
    }

    let writing = Instant::now();
    let path = output.persist(&mut shared.write(&output.spool_dir(), &request.prefetch)?)?;
    trace.took("dump_bootstrap", writing.elapsed());
    let ids: Vec<BlobId> = shared.blobs.iter().map(|blob| blob.info.id.clone()).collect();
    Ok(Report::new(Some(&path), &ids, shared.recipe, trace))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use nydus_rafs::{Bootstrap, Version};

    use super::*;
    use crate::image::create::tests::request;
    use crate::image::create::{self, Source, create};
    use crate::layer::Whiteouts;
    use crate::recipe::Recipe;

    /// Builds an image of these files, and returns its bootstrap and blob ID.
    fn image(dir: &Path, name: &str, version: Version, files: &[(&str, &[u8])]) -> anyhow::Result<(PathBuf, String)> {
        let tree = dir.join(format!("{name}-files"));
        let out = dir.join(name);
        fs::create_dir(&tree)?;
        fs::create_dir(&out)?;
        for (file, bytes) in files {
            fs::write(tree.join(file), bytes)?;
        }
        let bootstrap = out.join("bootstrap");
        let recipe = Recipe {
            version,
            chunk_size: 4096,
            ..Recipe::default()
        };
        let report = create(&create::Request {
            recipe,
            ..request(Source::Directory(Whiteouts::Oci), &tree, &out)
        })?;
        Ok((bootstrap, report.blobs.concat()))
    }

    #[test]
    fn dictionary_selects_fewest_shared_blobs() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let large = [7; 20_000];
        let small = [8; 3000];
        for version in [Version::V5, Version::V6] {
            let named = |name: &str| format!("{name}{}", version.number());
            let make = |name: &str, files: &[(&str, &[u8])]| image(dir.path(), &named(name), version, files);
            let (one, both) = make("both", &[("large", &large), ("small", &small), ("own", b"1")])?;
            let (two, _) = make("large", &[("large", &large), ("own", b"2")])?;
            let (three, _) = make("small", &[("small", &small), ("own", b"3")])?;
            let (four, other) = make("other", &[("own", b"4")])?;
            let generate_from = |sources: &[&PathBuf]| {
                let sources = sources.iter().map(|&path| path.clone()).collect();
                let blob_dir = Some(dir.path().to_owned());
                generate(&Request {
                    sources,
                    blob_dir,
                    ..Request::default()
                })
            };
            let report = generate_from(&[&three, &two, &one, &four])?;
            assert_eq!(report.blobs, [both]);
            let bytes = fs::read(&report.bootstrap)?;
            let dictionary = Bootstrap::open(&bytes[..])?;
            let source_chunks = open(&one)?.chunks(0)?;
            let dictionary_chunks = dictionary.chunks(0)?;
            assert_eq!(
                dictionary_chunks, source_chunks,
                "all chunks of the blob are named, where they are"
            );
            assert_eq!(
                generate_from(&[&four])?.blobs,
                [other],
                "one image is a dictionary by itself"
            );
            assert!(generate_from(&[&one, &four])?.blobs.is_empty(), "nothing is shared");
        }
        let five = dir.path().join("both5/bootstrap");
        let six = dir.path().join("both6/bootstrap");
        let request = Request {
            sources: vec![five, six],
            ..Request::default()
        };
        let error_of = |request: &Request| format!("{:#}", generate(request).expect_err("it cannot be done"));
        assert!(error_of(&request).contains("--bootstrap or --blob-dir is needed"));
        let request = Request {
            blob_dir: Some(dir.path().to_owned()),
            ..request
        };
        assert!(
            error_of(&request).contains("both6/bootstrap: its RAFS version is 6, expected 5"),
            "{}",
            error_of(&request)
        );
        Ok(())
    }
}

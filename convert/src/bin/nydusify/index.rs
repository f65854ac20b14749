//! The flags of `nydusify index`.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use clap::Args;
use nydus_convert::nydusify::fetch::PlatformFilter;
use nydus_convert::nydusify::index::{Indexed, Publisher, Tagging};
use nydus_convert::nydusify::progress::Progress;
use nydus_convert::oci::Platform;
use nydus_host::space::Size;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::SigningKey;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};

#[derive(Debug, Args)]
pub(crate) struct Index {
    /// Image in a registry, by tag or digest
    image: Reference,
    /// Private Ed25519 key, as from `openssl genpkey -algorithm ed25519`
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// Push the indexes to this repository, for nodes that have it as `image.index_repository`; IMAGE is only read
    #[arg(long, value_name = "REPOSITORY", value_parser = Reference::of_repository, conflicts_with = "always_tag")]
    to: Option<Reference>,
    /// Push private images' indexes to that repository even if anyone can read it, and with it parts of their files
    #[arg(long, requires = "to")]
    allow_public: bool,
    /// Select these platforms of an image index, for example linux/amd64,linux/arm64 [default: all]
    #[arg(long, value_delimiter = ',')]
    platform: Vec<Platform>,
    /// Do nothing if each platform has an artifact of this key, without verifying it; that costs the registry one pull
    #[arg(long)]
    if_missing: bool,
    /// Tag the artifact even if the registry has the referrers API, for mirrors that lack it
    #[arg(long)]
    always_tag: bool,
    /// Do not check the certificate of the registry; plain HTTP is tried as well
    #[arg(long, aliases = ["source-insecure", "target-insecure"])]
    insecure: bool,
    /// Use plain HTTP
    #[arg(long)]
    plain_http: bool,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,
}

/// Runs `nydusify index`, which attaches signed layer indexes to an unconverted image so that nodes can load it lazily.
pub(crate) async fn run(flags: &Index, progress: &Progress) -> anyhow::Result<()> {
    let image = &flags.image;
    let key = SigningKey::read(&flags.key).context("--key")?;
    let endpoint_of = |name: &Reference| Endpoint {
        plain_http: flags.plain_http,
        ..Endpoint::registry(name, flags.insecure)
    };
    let endpoint = endpoint_of(flags.to.as_ref().unwrap_or(image));
    let location = endpoint.target().await?;
    let of_image = endpoint_of(image);
    let source = match flags.to {
        Some(_) => Some(of_image.target().await?),
        None => None,
    };
    let wanted = PlatformFilter::of(flags.platform.is_empty(), &flags.platform);
    let interrupted = crate::shutdown()?;
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let tagging = if flags.always_tag {
        Tagging::Always
    } else {
        Tagging::IfNeeded
    };

    let mut publisher = Publisher::new(&endpoint.name, &location, &key, progress)?.with_tagging(tagging);
    if let Some(source) = &source {
        publisher = publisher
            .for_images_of(image, source)
            .allowing_public(flags.allow_public);
    }

    let indexing = async {
        if flags.if_missing && publisher.has_all(image.target(), &wanted).await? {
            tracing::info!(key = key.public().id(), "{image} was indexed already");
            return Ok(Vec::new());
        }
        publisher.index_all(image.target(), &wanted, &work_dir.path).await
    };
    let indexed = tokio::select! {
        indexed = indexing => indexed,
        () = interrupted => Err(anyhow!("interrupted; run the command again")),
    };
    let indexed = indexed
        .map_err(|error| with_auth_hint(error, &[&of_image, &endpoint]))
        .with_context(|| format!("indexing {image}"))?;
    report(image, &key, indexed);
    Ok(())
}

/// Logs for each platform whether its index is new, and how much registry storage it takes.
pub(crate) fn report(image: &Reference, key: &SigningKey, indexed: Vec<Indexed>) {
    for Indexed {
        platform,
        tag,
        digest,
        layers,
        indexes,
        chunks,
        was_there,
        ..
    } in indexed
    {
        let state = if was_there {
            "was indexed already, and is verified"
        } else {
            "is indexed and verified"
        };
        let chunks = if chunks > 0 {
            format!(" and {} of recompressed chunks", Size(chunks))
        } else {
            String::new()
        };
        let storage = format!("{} of layer indexes{chunks} to its {}", Size(indexes), Size(layers));
        let tag = Some(tag).filter(|tag| !tag.is_empty());
        tracing::info!(
            platform,
            key = key.public().id(),
            digest,
            tag,
            "{image} {state}; the artifact adds {storage}"
        );
    }
}

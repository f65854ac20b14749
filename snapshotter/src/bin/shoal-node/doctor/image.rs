//! Checks whether an image loads lazily: its format, and that nydusd's configuration can read it.

use anyhow::{Context as _, Result};
use nydus_host::text;
use nydus_registry::Credential;
use nydus_registry::http::Tls;
use nydus_registry::image::{Descriptor, Manifest};
use nydus_registry::registry::{Client, ClientOptions, Reference, RegistryError, Scheme, headers};
use nydus_snapshotter::auth::credentials::ResolvedCredential;
use nydus_snapshotter::auth::keychain::Keychain;
use nydus_snapshotter::config::{Config, Settings};
use nydus_snapshotter::daemons::template;
use nydus_snapshotter::labels::{IMAGE_REF, NYDUS_BOOTSTRAP, TOC_DIGEST};
use nydusd::config::Template;

use super::{Findings, services};
use crate::Node;
use crate::containerd::Containerd;

pub(super) async fn check(
    found: &mut Findings,
    name: &str,
    template: Template,
    node: &Node,
    settings: &Settings,
) -> Option<()> {
    let config = &settings.config;
    let image: Reference = found.check(name.parse().map_err(Into::into), "name an image as a pod does")?;
    let path = config.template.display();
    if template.has_store() {
        found.note("its blobs in the object store were not read");
    }
    let (origin, mirror) =
        found.check(clients(&image, template.without_store(), &settings.config), format!("correct {path}"))?;

    // The mirror may reach a registry that nydusd alone cannot, such as one without TLS.
    let mut source = &origin;
    let mut fetched = from_registry(source, &image).await;
    if let Some(mirror) = mirror.as_ref().filter(|_| fetched.is_err())
        && let Ok(manifest) = from_registry(mirror, &image).await
    {
        (source, fetched) = (mirror, Ok(manifest));
    }
    let is_denied = |error: &anyhow::Error| matches!(status(error), Some(401 | 403));
    let has_secrets = config.image_service.is_some();
    let is_private = has_secrets && fetched.as_ref().is_err_and(is_denied);
    if is_private && let Ok(manifest) = from_node(node, &image).await {
        found.note("it needs a pull secret, so reading it was not tried");
        fetched = Ok(manifest);
    }
    let fix = |error: &anyhow::Error| match status(error) {
        Some(401 | 403) if has_secrets => format!(
            "check the name; to check a private image, start a pod of it here, or run `docker login {}`",
            image.registry()
        ),
        Some(401 | 403) => format!(
            "check the name; then run `shoal-node install --kubelet` for pull secrets, or `docker login {}`",
            image.registry()
        ),
        Some(404) => "check the name and the tag".to_owned(),
        Some(_) => "check the registry".to_owned(),
        None => format!(
            "check the name and the network; for a private CA or a registry without TLS, set ca_cert_files or scheme in {path}"
        ),
    };
    let Selected { manifest, hides_nydus } = match fetched {
        Ok(Some(selected)) => selected,
        Ok(None) => {
            return found.check(
                Err(anyhow::anyhow!("{image} has no image for linux/{}", architecture())),
                "build it for this platform",
            );
        }
        Err(error) => {
            let fix = fix(&error);
            return found.check(Err(error.context(format!("cannot read {image}"))), fix);
        }
    };

    let format = format(found, &image, &manifest.layers, hides_nydus, settings)?;
    // A Nydus image without files has only its bootstrap, which containerd downloads.
    let blob = manifest.layers.iter().find(|layer| !layer.annotations.contains_key(NYDUS_BOOTSTRAP));
    if let Some(blob) = blob.filter(|_| !is_private) {
        let read = async |client: &Client| anyhow::Ok(client.blob_range(image.repository(), &blob.digest, 0..1).await?);
        if let Err(error) = read(source).await {
            let fix =
                if status(&error) == Some(404) { "convert or copy the image again".to_owned() } else { fix(&error) };
            return found.check(Err(error.context("its containers would get read errors")), fix);
        }
        if let Some(mirror) = &mirror
            && let Err(error) = read(mirror).await
        {
            found.note(format!("but not through the mirror, so without P2P: {}", text::report(&*error)));
        }
    }
    found.notes.insert(0, format!("{image} loads lazily ({format})"));
    Some(())
}

/// Returns the name of a format that is read lazily here.
fn format(
    found: &mut Findings,
    image: &Reference,
    layers: &[Descriptor],
    hides_nydus: bool,
    settings: &Settings,
) -> Option<&'static str> {
    let has = |layer: &Descriptor, key: &str| layer.annotations.contains_key(key);
    let convert = format!("run `nydusify convert --source {image} --target-suffix=-nydus`, and use that image");
    let ((indexes, detects), config) = (settings.lazy_plain_images(), &settings.config);
    let or_index = format!("set experimental.enable_cluster_index on all nodes, or {convert}");
    let (why, fix) = if layers.iter().any(|layer| has(layer, NYDUS_BOOTSTRAP)) {
        return Some("Nydus");
    } else if hides_nydus && detects {
        return Some("by the Nydus image in its image index");
    } else if indexes
        && layers.first().is_some_and(|layer| layer.media_type.ends_with("gzip") && !has(layer, TOC_DIGEST))
    {
        return Some("once a node of the cluster has indexed it, unless it is small");
    } else if hides_nydus {
        (
            "containerd takes the original from an image index that has both",
            "set experimental.enable_index_detect, or convert it without --merge-platform, to a tag of its own",
        )
    } else if !layers.iter().any(|layer| has(layer, TOC_DIGEST)) {
        ("it is neither a Nydus nor an eStargz image", &*or_index)
    } else if !has(&layers[0], TOC_DIGEST) {
        ("its lowest layer is not eStargz", &*convert)
    } else if !config.estargz {
        ("eStargz is turned off", "set experimental.enable_stargz = true, and restart the snapshotter")
    } else if services::program(config.nydus_image.as_deref(), "nydus-image").is_none() {
        ("eStargz needs nydus-image, which is missing", "install Shoal again, or correct daemon.nydusimage_path")
    } else {
        return Some(if layers.iter().all(|layer| has(layer, TOC_DIGEST)) {
            "eStargz"
        } else {
            "its lower layers, eStargz"
        });
    };
    found.problem(format!("{image} does not load lazily, and is downloaded whole: {why}"), fix);
    None
}

fn status(error: &anyhow::Error) -> Option<u16> {
    Some(error.downcast_ref::<RegistryError>()?.status()?.as_u16())
}

/// Returns clients of the registry and the first mirror, with the settings that nydusd would get.
fn clients(image: &Reference, template: Template, config: &Config) -> Result<(Client, Option<Client>)> {
    let labels = [(IMAGE_REF.to_owned(), image.to_string())].into();
    let filled = template::fill(template, 0, &labels, &config.root, config.skip_verify, &Keychain::default(), None)?;
    let filled = Template::parse(&filled.text)?;
    let table = filled.backend_table().context("the template has no backend")?;
    let backend: nydus_registry::config::Registry = serde_json::from_value(table.clone())?;
    let tls =
        Tls { skip_verify: backend.skip_verify, ca_cert_files: backend.ca_cert_files.iter().map(Into::into).collect() };
    let scheme = match &*backend.scheme {
        "http" => Scheme::Http,
        _ if backend.skip_verify => Scheme::Auto,
        _ => Scheme::Https,
    };
    let credential = match template::credential(&filled) {
        Some(ResolvedCredential::Basic { user, password }) if user == nydus_registry::credentials::IDENTITY => {
            Credential::Identity(password)
        }
        Some(ResolvedCredential::Basic { user, password }) => Credential::Basic { user, password },
        Some(ResolvedCredential::Token(token)) => Credential::Bearer(token),
        None => Credential::Anonymous,
    };
    let origin = Client::for_reference(
        image,
        ClientOptions { scheme, tls: tls.clone(), credential, ..ClientOptions::default() },
    )?;
    let Some(mirror) = backend.mirrors.first() else { return Ok((origin, None)) };
    let url = mirror.url().map_err(anyhow::Error::msg)?;
    let scheme = if url.scheme() == "http" { Scheme::Http } else { Scheme::Https };
    let headers = headers(&mirror.headers).map_err(|name| anyhow::anyhow!("the mirror's header {name} is invalid"))?;
    let mirror = origin.mirror(url.authority(), ClientOptions { scheme, tls, headers, ..ClientOptions::default() })?;
    Ok((origin, Some(mirror)))
}

/// The manifest that containerd takes.
struct Selected {
    manifest: Manifest,
    /// Its index also has a Nydus image for this platform.
    hides_nydus: bool,
}

/// Whether an index marks an entry as a Nydus image, in the current or the older way.
fn is_nydus(entry: &Descriptor) -> bool {
    entry.artifact_type.contains("vnd.nydus.") || entry.features().any(|feature| feature == "nydus.remoteimage.v1")
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

async fn select(target: &str, read: impl AsyncFn(&str) -> Result<Vec<u8>>) -> Result<Option<Selected>> {
    let (mut target, mut hides_nydus) = (target.to_owned(), false);
    // Digests cannot form a cycle.
    loop {
        let mut manifest: Manifest = text::from_json(read(&target).await?).context("its manifest is invalid")?;
        if manifest.config.is_some() {
            return Ok(Some(Selected { manifest, hides_nydus }));
        }
        manifest.manifests.retain(|child| {
            child.platform.as_ref().is_none_or(|own| own.os == "linux" && own.architecture == architecture())
        });
        hides_nydus |= manifest.manifests.iter().any(is_nydus);
        let Some(first) = manifest.manifests.into_iter().next() else { return Ok(None) };
        target = first.digest;
    }
}

async fn from_registry(client: &Client, image: &Reference) -> Result<Option<Selected>> {
    select(image.target(), async |target| Ok(client.manifest(image.repository(), target).await?.bytes.to_vec())).await
}

async fn from_node(node: &Node, image: &Reference) -> Result<Option<Selected>> {
    let client = Containerd::find(node).await?.client();
    let record = client.images().await?.into_iter().find(|record| record.name == image.to_string());
    let target = record.and_then(|record| record.target).context("it is not on this node")?;
    select(&target.digest, async |digest| client.read(digest).await?.context("its manifest is missing")).await
}

//! Checks whether an image loads lazily: its format, and that nydusd's configuration can read it.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_control::socket::unshared::has_chart;
use nydus_host::text;
use nydus_node::auth::keychain::Keychain;
use nydus_node::auth::providers::Providers;
use nydus_node::config::Config;
use nydus_node::estargz::{IndexError, Indexer};
use nydus_node::labels::{IMAGE_REF, NYDUS_BOOTSTRAP, STARGZ_LAYER, TOC_DIGEST};
use nydus_node::layout::Layout;
use nydus_node::template;
use nydus_node::unconverted::NotLazy;
use nydus_rafs::{Algorithm, bootstrap};
use nydus_registry::image::{Descriptor, Manifest, host_architecture};
use nydus_registry::registry::{Reference, RegistryError};
use nydus_registry::{Avoid, Priority, Route, RouteOptions, Served, SourceError, Urgency};
use nydusd_api::config::Template;

use super::{Findings, setting};
use crate::containerd::Containerd;
use crate::images::SNAPSHOT_REF;
use crate::node::Node;
use crate::settings::NYDUS;

const READ_TIMEOUT: Duration = Duration::from_secs(15);

const FS_VERSION: &str = "containerd.io/snapshot/nydus-fs-version";

/// Reads an image's manifest and one byte of a layer as nydusd would, and reports whether it loads lazily. Returns
/// its format if it does.
pub(super) async fn check(
    found: &mut Findings,
    name: &str,
    template: Template,
    node: &Node,
    settings: &Config,
) -> Option<&'static str> {
    let image: Reference = found.check(name.parse().map_err(Into::into), "name an image as a pod does")?;
    let path = settings.daemon.nydusd_config.display();
    if template.has_store() {
        found.note("its blobs in the object store were not read");
    }
    let template = template.without_store();
    let has_mirror = template
        .backend("mirrors")
        .is_some_and(|mirrors| mirrors.get(0).is_some());
    let route = found.check(route(&image, template, settings), format!("correct {path}"))?;

    let mut fetched = from_registry(&route, &image).await;
    let is_denied = |error: &anyhow::Error| matches!(status(error), Some(401 | 403));

    // This command has no pull secret, but nydusd gets kubelet's through the image service. A denial is then no fault,
    // and the manifest is taken from containerd.
    let has_secrets = settings.image_service().is_some();
    let is_private = has_secrets && fetched.as_ref().is_err_and(is_denied);
    if is_private && let Ok(manifest) = from_node(node, &image).await {
        found.note("it needs a pull secret, so reading it was not tried");
        fetched = Ok(manifest);
    }
    let fix = |error: &anyhow::Error| fix_for_read(error, &image, settings);
    let selected = match fetched {
        Ok(Some(selected)) => selected,
        Ok(None) => {
            let what = format!("{image} has no image for linux/{}", host_architecture());
            return found.check(Err(anyhow::Error::msg(what)), "build it for this platform");
        }
        Err(error) => {
            let fix = fix(&error);
            return found.check(Err(error.context(format!("cannot read {image}"))), fix);
        }
    };

    let takes_token = |providers: Providers| providers.takes_token(&image);
    if is_private && settings.credential_providers().is_some_and(takes_token) {
        let why = "only kubelet can renew its password (tokenAttributes), and the node's own identity may not read it";
        found.notes.insert(0, format!("{image} is downloaded whole: {why}"));
        return None;
    }
    let usable_route = (!is_private).then_some(&route);
    let format = format(found, &image, &selected, usable_route, node, settings).await?;

    // A Nydus image without files has only its bootstrap, which containerd downloads.
    let blob = selected.manifest.layers.iter().find(|layer| !is_bootstrap(layer));
    if let Some(blob) = blob.filter(|_| !is_private) {
        match read_byte(&route, blob).await {
            Ok(served) if has_mirror && !served.from_mirror => found.note(format!(
                "but not through the mirror, so without P2P: the mirror does not serve it from {}",
                image.registry()
            )),
            Ok(_) => {}
            Err(error) => {
                let fix = if status(&error) == Some(404) {
                    "convert or copy the image again".to_owned()
                } else {
                    fix(&error)
                };
                return found.check(Err(error.context("its containers would get read errors")), fix);
            }
        }
    }
    found.notes.insert(0, format!("{image} loads lazily ({format})"));
    Some(format)
}

/// Returns what the operator can do about a failed request to the registry.
fn fix_for_read(error: &anyhow::Error, image: &Reference, settings: &Config) -> String {
    let has_secrets = settings.image_service().is_some();
    let path = settings.daemon.nydusd_config.display();
    match status(error) {
        Some(401 | 403) if has_secrets => format!(
            "check the name, and the snapshotter's log for a credential provider that fails; to check a private \
             image, start a pod of it here, or run `docker login {}`",
            image.registry()
        ),
        Some(401 | 403) => format!(
            "check the name, and the snapshotter's log for a credential provider that fails; then run `shoal-node \
             install --kubelet` for pull secrets, or `docker login {}`",
            image.registry()
        ),
        Some(404) => "check the name and the tag".to_owned(),
        Some(_) => "check the registry".to_owned(),
        None => format!(
            "check the name and the network; for a private CA or a registry without TLS, correct containerd's \
             hosts.toml, or set {}",
            setting(&format!("ca_cert_files or scheme in {path}"), "registries[].ca")
        ),
    }
}

/// Returns the name of the format in which the image is read lazily here, or else reports why it is not.
async fn format(
    found: &mut Findings,
    image: &Reference,
    selected: &Selected,
    route: Option<&Route>,
    node: &Node,
    settings: &Config,
) -> Option<&'static str> {
    let Selected { manifest, digest, .. } = selected;
    if let Some(bootstrap) = manifest.layers.iter().find(|layer| is_bootstrap(layer)) {
        // Not every image of a later format can be mounted, and only its bootstrap tells.
        let version = bootstrap.annotations.get(FS_VERSION);
        if version.is_none_or(|version| ["5", "6"].contains(&version.as_str())) {
            return Some("Nydus");
        }
        if let Some(route) = route {
            let checked = check_bootstrap(route, bootstrap).await;
            let checked = checked.with_context(|| format!("a pull of {image} would fail"));
            found.check(checked, "convert the image again")?;
        }
        return Some("Nydus 3");
    }

    // If the snapshotter has unpacked the image, it has saved the reason. Otherwise the outcome of a pull is predicted.
    let saved = found.check(
        NotLazy::saved(&Layout::new(&settings.root), digest),
        "check the snapshotter's root",
    )?;
    let estargz = estargz_format(image, selected, saved.as_ref(), route.is_some(), node, settings).await;
    let estargz_failure = match found.check(estargz, "check the snapshotter's root and containerd")? {
        Ok(format) => return unless_stored(found, image, node, manifest, format).await,
        Err(failure) => failure,
    };

    // `detects` says whether the snapshotter looks for a Nydus image beside the plain one in an image index.
    let detects = settings.experimental.enable_index_detect;
    let forecast = async || settings.forecaster().forecast(route, image, digest, manifest).await;
    let was_pulled = saved.is_some();
    let (verdict, reason) = match saved {
        Some(NotLazy::Stored) => ("was unpacked", NotLazy::Stored),
        Some(reason) => ("was downloaded whole when this node pulled it", reason),
        None if selected.hides_nydus && detects => return Some("by the Nydus image in its image index"),
        None => match forecast().await {
            Ok(format) => return unless_stored(found, image, node, manifest, format).await,
            Err(reason) => ("does not load lazily, and is downloaded whole", reason),
        },
    };

    if reuses_lazy_layers(found, node, manifest, &reason).await {
        return Some("by layers that are lazy on this node already");
    }

    // The image may have been signed since this node pulled it.
    let lacked_index = matches!(
        reason,
        NotLazy::Unsigned | NotLazy::NotIndexed(_) | NotLazy::OtherKey(_) | NotLazy::BadSignature(_)
    );
    if was_pulled && lacked_index && forecast().await.is_ok() {
        let problem = format!("{image} {verdict}, because it had no valid index then");
        found.problem(
            problem,
            "it has one now; remove the image from this node, and pull it again",
        );
        return None;
    }
    if let Some((why, fix)) = estargz_failure {
        found.problem(format!("{image} {verdict}: {why}"), fix);
        return None;
    }
    report_not_lazy(found, image, selected, settings, verdict, reason);
    None
}

/// Returns `format`, unless containerd has all layers already: the snapshotter then unpacks them.
async fn unless_stored(
    found: &mut Findings,
    image: &Reference,
    node: &Node,
    manifest: &Manifest,
    format: &'static str,
) -> Option<&'static str> {
    let is_stored = async {
        let mut missing = Vec::from_iter(&manifest.layers);
        for client in Containerd::find(node).await?.client().impatient().namespaces().await? {
            let blobs = client.blobs().await?;
            missing.retain(|layer| !blobs.contains_key(&layer.digest));
        }
        anyhow::Ok(missing.is_empty() && !has_lazy_layers(node, manifest).await?)
    };
    if is_so(found, is_stored.await) {
        let note = format!("{image} is unpacked: {}", NotLazy::Stored);
        found.notes.insert(0, note);
        return None;
    }
    Some(format)
}

/// Takes an answer about the layers on this node. A failure is only noted: containerd and the snapshotter have their
/// own findings.
fn is_so(found: &mut Findings, answer: Result<bool>) -> bool {
    answer.unwrap_or_else(|error| {
        let error = text::report(&*error);
        found.note(format!("its layers on this node were not checked: {error}"));
        false
    })
}

/// Why the snapshotter unpacks an eStargz image that its settings would let be lazy, and the fix.
type EstargzFailure = (String, String);

/// Returns the name of the format if the image, or its lower layers, are read lazily as eStargz. Unless the image
/// `is_readable`, only its pull can tell.
async fn estargz_format(
    image: &Reference,
    selected: &Selected,
    saved: Option<&NotLazy>,
    is_readable: bool,
    node: &Node,
    settings: &Config,
) -> Result<Result<&'static str, Option<EstargzFailure>>> {
    let Selected { manifest, digest, .. } = selected;
    let builder = nydus_node::programs::companion(&settings.daemon.nydusimage_path);
    if !manifest.layers.first().is_some_and(has_toc) || !settings.experimental.enable_stargz || builder.is_none() {
        return Ok(Err(None));
    }

    // Even eStargz is unpacked if containerd has the layers already, or a runtime handler has its own snapshotter.
    let forecast = settings.forecaster().forecast(None, image, digest, manifest).await;
    if matches!(saved, Some(NotLazy::Stored | NotLazy::ForeignHandler(_)))
        || matches!(forecast, Err(NotLazy::ForeignHandler(_)))
    {
        return Ok(Err(None));
    }

    // The snapshotter saves a reason with the first layer that it unpacks.
    let format = |is_whole| {
        if is_whole {
            "eStargz"
        } else {
            "its lower layers, eStargz"
        }
    };
    if (saved.is_some() || !is_readable) && has_lazy_layers(node, manifest).await? {
        return Ok(Ok(format(saved.is_none())));
    }
    let convert = format!("run `nydusify convert --source {image} --target-suffix=-nydus`, and use that image");
    if !is_readable {
        let why = "the snapshotter's log says why, at `an eStargz layer is unpacked`";
        return Ok(Err(Some((why.to_owned(), convert))));
    }

    let scratch = tempfile::tempdir().context("creating a temporary directory")?;
    let indexer = Indexer {
        builder,
        template: Template::load(&settings.daemon.nydusd_config)?,
        work_dir: settings.root.clone(),
        skip_verify: settings.remote.skip_ssl_verify,
        keychain: keychain(image, settings),
        scratch: scratch.path().to_owned(),
    };
    Ok(match indexer.rehearse(image, manifest).await {
        // The blob is missing or refused, which the read of a byte reports.
        (0, Some(IndexError::Source(error))) if saved.is_none() && (error.is_missing() || error.is_denied()) => {
            Ok(format(true))
        }
        (0, error) => Err(error.map(|error| (format!("as eStargz, {}", text::report(&error)), convert))),
        _ if saved.is_some() => {
            let fix = "it can be lazy now; remove the image from this node, and pull it again";
            Err(Some((
                "eStargz was off, or its registry failed".to_owned(),
                fix.to_owned(),
            )))
        }
        (count, _) => Ok(format(count == manifest.layers.len())),
    })
}

/// Returns whether the image has layers that are lazy on this node already, and notes why it depends on them.
async fn reuses_lazy_layers(found: &mut Findings, node: &Node, manifest: &Manifest, reason: &NotLazy) -> bool {
    let reuses = is_so(found, has_lazy_layers(node, manifest).await);
    if reuses && *reason != NotLazy::Unasked {
        found.note(format!("without them it would not: {reason}"));
        found.note("such layers are downloaded after its pull");
    }
    reuses
}

fn is_bootstrap(layer: &Descriptor) -> bool {
    layer.annotations.contains_key(NYDUS_BOOTSTRAP)
}

/// Whether a layer is eStargz.
fn has_toc(layer: &Descriptor) -> bool {
    layer.annotations.contains_key(TOC_DIGEST)
}

/// Reports why an image is not lazy: as a note if that is expected, and otherwise as a problem with its fix.
fn report_not_lazy(
    found: &mut Findings,
    image: &Reference,
    selected: &Selected,
    settings: &Config,
    verdict: &str,
    reason: NotLazy,
) {
    let manifest = &selected.manifest;
    let is_estargz = manifest.layers.first().is_some_and(has_toc);

    let convert = format!("run `nydusify convert --source {image} --target-suffix=-nydus`, and use that image");
    let sign = format!(
        "run `nydusify index {image} --key FILE` with a key of {}",
        setting("image.index_keys", "indexKeys")
    );
    let sign_again = format!("{sign}; a node that has the image must then remove it and pull it again");
    let or_sign = format!("{sign}, or {convert}");
    let or_index = format!(
        "{sign}; or set {}; or {convert}",
        setting("experimental.enable_cluster_index on all nodes", "lazyPlainImages")
    );
    let detect = "experimental.enable_index_detect";
    let detect = setting(detect, &format!("snapshotter.config.{detect}"));
    let detect = format!("set {detect}, or convert it without --merge-platform, to a tag of its own");
    let estargz = setting(
        "experimental.enable_stargz = true, and restart the snapshotter",
        "lazyEstargz=true",
    );
    let estargz = format!("set {estargz}");

    let mut text = reason.to_string();
    if has_chart() {
        text = text
            .replace("experimental.enable_cluster_index", "lazyPlainImages")
            .replace("image.index_keys", "indexKeys");
    }

    let (why, fix) = match reason {
        NotLazy::OwnImage
        | NotLazy::Stored
        | NotLazy::Unasked
        | NotLazy::Small
        | NotLazy::LargeIndexes
        | NotLazy::DiscardedBase
        | NotLazy::NoIndex(_) => {
            found.notes.insert(0, format!("{image} {verdict}: {reason}"));
            if matches!(reason, NotLazy::NoIndex(_)) {
                found.note("the first node that pulls a layer indexes it, or logs `a layer gets no index`");
            }
            return;
        }
        NotLazy::NotIndexed(repository) => {
            found.notes.insert(0, format!("{image} {verdict}: {text}"));
            found.note(if has_chart() {
                "`nydusify indexer status` in the indexer's pod says why".to_owned()
            } else {
                format!("to make it lazy, run `nydusify index {image} --key FILE --to {repository}`")
            });
            return;
        }
        NotLazy::Off if selected.hides_nydus => (
            "containerd takes the original from an image index that has both",
            &*detect,
        ),
        NotLazy::Off if is_estargz && settings.experimental.enable_stargz => (
            "eStargz needs nydus-image, which is missing",
            "install Shoal again, or correct daemon.nydusimage_path",
        ),
        NotLazy::Off if is_estargz => ("eStargz is turned off", &*estargz),
        NotLazy::Off if manifest.layers.iter().any(has_toc) => ("its lowest layer is not eStargz", &*convert),
        // An ordinary image is as it should be.
        NotLazy::Off | NotLazy::Unsigned | NotLazy::NotGzip(_) => {
            let advice = match reason {
                NotLazy::Off => &or_index,
                NotLazy::Unsigned => &sign_again,
                _ => &or_sign,
            };
            found.notes.insert(0, format!("{image} {verdict}: {text}"));
            found.note(format!("to make it lazy, {advice}"));
            return;
        }
        NotLazy::ForeignHandler(_) => (&*text, &*convert),
        NotLazy::OtherKey(_) | NotLazy::BadSignature(_) => (&*text, &*sign_again),
        _ => (
            &*text,
            "correct that; an image that the node has is lazy only after you remove it and pull it again",
        ),
    };
    found.problem(format!("{image} {verdict}: {why}"), fix);
}

/// Whether the node has the image on layers that were not downloaded. containerd reuses those of any image with the
/// same files.
async fn has_lazy_layers(node: &Node, manifest: &Manifest) -> Result<bool> {
    let Some(config) = &manifest.config else {
        return Ok(false);
    };
    for client in Containerd::find(node).await?.client().impatient().namespaces().await? {
        let mut labels = client.blobs().await?.remove(&config.digest).unwrap_or_default();
        let mut key = labels.remove(&format!("{SNAPSHOT_REF}{NYDUS}")).unwrap_or_default();
        while !key.is_empty()
            && let Some(layer) = client.snapshot(NYDUS, &key).await?
        {
            if layer.labels.contains_key(STARGZ_LAYER) {
                return Ok(true);
            }
            key = layer.parent;
        }
    }
    Ok(false)
}

fn status(error: &anyhow::Error) -> Option<u16> {
    let error = match error.downcast_ref() {
        Some(
            SourceError::Denied { source, .. }
            | SourceError::Missing { source, .. }
            | SourceError::Unavailable { source, .. },
        ) => &**source,
        _ => error.downcast_ref::<RegistryError>()?,
    };
    Some(error.status()?.as_u16())
}

/// Returns the credentials that the snapshotter has for `image` without a pull.
fn keychain(image: &Reference, settings: &Config) -> Keychain {
    let keychain = Keychain::with_providers(settings.credential_providers());
    // A mount would not wait for a slow provider, and ask it again later.
    if let Some(credential) = keychain.provided(image) {
        keychain.keep(image, credential.into());
    }
    keychain
}

/// Opens the route that nydusd would get.
fn route(image: &Reference, template: Template, settings: &Config) -> Result<Route> {
    let keychain = keychain(image, settings);
    let labels = [(IMAGE_REF.to_owned(), image.to_string())].into();
    let skip_verify = settings.remote.skip_ssl_verify;
    let filled = template::fill(template, 0, &labels, &settings.root, skip_verify, &keychain, None)?;
    let config = nydusd_api::config::parse(&filled.text)?.config;
    let options = RouteOptions {
        deadline: READ_TIMEOUT,
        ..RouteOptions::default()
    };
    Ok(Route::open(&config.backend, options)?)
}

async fn read_byte(route: &Route, layer: &Descriptor) -> Result<Served> {
    let blob = layer.sha256().context("a layer has no sha256 digest")?.into();
    // A prefetch gives up after two rounds.
    let priority = Priority::high();
    let read = route.read_with_priority(&blob, 0..1, Urgency::Prefetch, &priority, Avoid::Nothing, &|_| {});
    Ok(read.await?)
}

/// Downloads a bootstrap layer, and checks it as the snapshotter does at a pull.
async fn check_bootstrap(route: &Route, layer: &Descriptor) -> Result<()> {
    let blob = layer.sha256().context("a layer has no sha256 digest")?.into();
    let size = layer.size.filter(|size| *size <= bootstrap::MAX_SIZE);
    let size = size.context("its bootstrap layer has no size within the limit of 2 GiB")?;
    let stored = route.read(&blob, 0..size, Urgency::Prefetch).await?;
    let directory = tempfile::tempdir().context("making a temporary directory")?;
    nydusd_api::bootstrap::unpack(flate2::read::MultiGzDecoder::new(&stored[..]), directory.path())?;
    Ok(nydusd_api::bootstrap::check(
        &directory.path().join(nydusd_api::bootstrap::FILE_NAME),
    )?)
}

/// The manifest that containerd takes.
struct Selected {
    manifest: Manifest,
    digest: String,
    /// Its index also has a Nydus image for this platform.
    hides_nydus: bool,
}

/// Whether an index marks an entry as a Nydus image, in the current or the older way.
fn is_nydus(entry: &Descriptor) -> bool {
    entry.artifact_type.contains("vnd.nydus.") || entry.features().any(|feature| feature == "nydus.remoteimage.v1")
}

/// Follows image indexes from `target` to the manifest that containerd would take for this platform, if any.
async fn select(target: &str, read: impl AsyncFn(&str) -> Result<Vec<u8>>) -> Result<Option<Selected>> {
    let mut target = target.to_owned();
    let mut hides_nydus = false;
    // Digests cannot form a cycle.
    loop {
        let bytes = read(&target).await?;
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
        let mut manifest: Manifest = text::from_json(bytes).context("its manifest is invalid")?;
        if manifest.config.is_some() {
            return Ok(Some(Selected {
                manifest,
                digest,
                hides_nydus,
            }));
        }
        manifest.manifests.retain(|child| {
            let platform = child.platform.as_ref();
            platform.is_none_or(|own| own.os == "linux" && own.architecture == host_architecture())
        });

        // containerd takes the first match, and so passes over a Nydus image that is listed after it.
        hides_nydus |= manifest.manifests.iter().any(is_nydus);
        let Some(first) = manifest.manifests.into_iter().next() else {
            return Ok(None);
        };
        target = first.digest;
    }
}

async fn from_registry(route: &Route, image: &Reference) -> Result<Option<Selected>> {
    select(image.target(), async |target| {
        let manifest = route.manifest(target).await?;
        Ok(manifest
            .context("the template's backend is no registry")?
            .bytes
            .to_vec())
    })
    .await
}

async fn from_node(node: &Node, image: &Reference) -> Result<Option<Selected>> {
    let client = Containerd::find(node).await?.client();
    let records = client.images().await?;
    let record = records.into_iter().find(|record| record.name == image.to_string());
    let target = record
        .and_then(|record| record.target)
        .context("it is not on this node")?;
    select(&target.digest, async |digest| {
        client.read(digest).await?.context("its manifest is missing")
    })
    .await
}

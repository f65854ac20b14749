//! Gives the snapshotter the layers that overlayfs has unpacked, so that images run without their compressed layers or
//! a registry.
//!
//! An adopted layer is a snapshot whose directory is a symbolic link to overlayfs's. It takes no space, the files keep
//! their link counts, and removing it removes only the link. Its label [`SNAPSHOT_REF`] makes containerd keep
//! overlayfs's layer for as long as it exists.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use containerd_snapshots::api::types::Mount;
use nydus_node::layout::Layout;
use tonic::Code;

use crate::client::{self, Client, Labels};
use crate::containerd::Containerd;
use crate::files;
use crate::images::{self, BASE, SNAPSHOT_REF};
use crate::journal::Lock;
use crate::node::Node;
use crate::purge;
use crate::service;
use crate::settings::{Dump, NYDUS, OVERLAYFS};

/// containerd's longest pause before it connects to a restarted snapshotter again.
const RECONNECT: Duration = Duration::from_secs(150);

pub(crate) async fn run(node: &Node) -> Result<()> {
    let _lock = Lock::take()?;
    let client = match &node.containerd {
        Some(socket) => Client::at(socket),
        None => Containerd::find(node).await?.client(),
    };
    ensure!(
        client.has_snapshotter(NYDUS).await?,
        "containerd has no snapshotter nydus: run `shoal-node install`"
    );
    if all(&client).await? == 0 {
        say!("no layers to adopt");
    }
    Ok(())
}

/// Whether pods could fail on the snapshotter before the adoption. Otherwise containerd unpacks what they need
/// meanwhile.
pub(crate) async fn must_come_first(client: &Client, dump: &Dump, root: &Path) -> Result<bool> {
    // An earlier installation may have left snapshots or their records, which have to be cleared.
    let label = format!("{SNAPSHOT_REF}{NYDUS}");
    let has_leftovers = !files::list(&Layout::new(root).snapshots())?.is_empty()
        || client.blobs().await?.values().any(|labels| labels.contains_key(&label));
    Ok(has_leftovers
        || dump.cri_switch("discard_unpacked_layers") == Some(true)
        || images::stranded(client, NYDUS)
            .await?
            .iter()
            .any(|image| image.holders.contains(OVERLAYFS)))
}

/// Adopts the layers of all unpacked images, and returns their number.
pub(crate) async fn all(client: &Client) -> Result<usize> {
    let mut count = 0;
    let has_overlayfs = client.has_snapshotter(OVERLAYFS).await?;
    for client in client.namespaces().await? {
        let adopt = async || {
            forget_lost(&client).await?;
            if has_overlayfs { namespace(&client).await } else { Ok(0) }
        };
        let adopted = service::retry(RECONNECT, client::is_unavailable, adopt).await;
        count += adopted.with_context(|| format!("adopting the layers of namespace {}", client.namespace))?;
    }
    if count > 0 {
        say!("adopted {count} layers of overlayfs");
    }
    Ok(count)
}

/// Returns the configurations whose snapshots containerd remembers and the snapshotter has lost, as after a forced
/// purge.
pub(crate) async fn lost(client: &Client) -> Result<Vec<String>> {
    // In this order: a pull commits the snapshot before it sets the label.
    let blobs = client.blobs().await?;
    let ours = client.snapshots(NYDUS).await?;
    let label = format!("{SNAPSHOT_REF}{NYDUS}");
    let lost = blobs
        .into_iter()
        .filter(|(_, labels)| labels.get(&label).is_some_and(|top| !ours.contains_key(top)));
    Ok(lost.map(|(digest, _)| digest).collect())
}

/// Makes containerd forget lost snapshots, which it could neither use nor create again.
async fn forget_lost(client: &Client) -> Result<()> {
    let lost = lost(client).await?;
    if lost.is_empty() {
        return Ok(());
    }
    say!(
        "the snapshotter has lost {} images of namespace {}: clearing their records",
        lost.len(),
        client.namespace
    );
    let ours = client.snapshots(NYDUS).await?;
    client.unlease(NYDUS, |key| ours.contains_key(key)).await?;
    for container in client.containers().await? {
        let is_lost = async || anyhow::Ok(!client.snapshots(NYDUS).await?.contains_key(&container.snapshot));
        if container.snapshotter == NYDUS && !ours.contains_key(&container.snapshot) && is_lost().await? {
            client.detach(&container.id).await?;
        }
    }
    for digest in lost {
        client.label(&digest, &format!("{SNAPSHOT_REF}{NYDUS}"), "").await?;
    }
    client.lease().await?.release().await
}

/// Makes a containerd that was wiped delete its earlier snapshots, whose names it would use again. It looks for them
/// only after a removal.
pub(crate) async fn collect_unknown(client: &Client, root: &Path) -> Result<()> {
    let Some(client) = client.namespaces().await?.pop() else {
        return Ok(());
    };
    let known = service::retry(RECONNECT, client::is_unavailable, async || {
        client.snapshots(NYDUS).await
    })
    .await?;
    if !known.is_empty() || purge::user_of(root)?.is_some() {
        return Ok(());
    }
    let made = client.lease().await?.create("View", NYDUS, "shoal-collect", "").await;
    made.and(client.release().await)
}

/// Links the overlayfs layers of one namespace's images into the snapshotter. Returns the number of new layers.
async fn namespace(client: &Client) -> Result<usize> {
    let own_label = format!("{SNAPSHOT_REF}{NYDUS}");
    let their_label = format!("{SNAPSHOT_REF}{OVERLAYFS}");
    let blobs = client.blobs().await?;

    // A label on an image's configuration names its top snapshot in each snapshotter. An image is pending if it has
    // overlayfs's label and lacks ours. The suffix `BASE` marks one of which overlayfs has only the lower layers.
    let pending = |labels: &Labels| {
        ["", BASE]
            .into_iter()
            .find(|end| labels.contains_key(&format!("{their_label}{end}")))
            .filter(|end| !labels.contains_key(&format!("{own_label}{end}")))
    };
    let blobs = Vec::from_iter(
        blobs
            .iter()
            .filter_map(|(config, labels)| Some((config, labels, pending(labels)?))),
    );
    if blobs.is_empty() {
        // A killed run may have left its lease.
        return client.release().await.map(|()| 0);
    }

    // The lease keeps the new snapshots from garbage collection until the label refers to them.
    let leased = client.lease().await?;
    let theirs = client.snapshots(OVERLAYFS).await?;
    let mut ours = client.snapshots(NYDUS).await?;
    let mut count = 0;
    let adopt = async {
        for (index, (config, labels, end)) in blobs.iter().enumerate() {
            let top = &labels[&format!("{their_label}{end}")];
            // The view also keeps the layers, should the image be removed meanwhile.
            let view = leased
                .create("View", OVERLAYFS, &format!("shoal-adopt-{index}"), top)
                .await;
            let Some(view) = client::found(view)? else { continue };
            let layers = chain(&theirs, top);
            let directories = lower_directories(&view);
            ensure!(
                layers.len() == directories.len(),
                "overlayfs mounts {top} in an unknown way: {view:?}"
            );
            for (layer, directory) in layers.into_iter().zip(directories).rev() {
                if !ours.contains_key(layer) {
                    link(&leased, layer, &theirs[layer], &directory)
                        .await
                        .with_context(|| format!("layer {layer}"))?;
                    ours.insert(layer.to_owned(), theirs[layer].clone());
                    count += 1;
                }
            }
            client.label(config, &format!("{own_label}{end}"), top).await?;
        }
        Ok(())
    };
    let adopted = adopt.await;
    adopted.and(client.release().await).map(|()| count)
}

/// Returns a snapshot and its ancestors, the topmost first.
fn chain<'a>(parents: &'a HashMap<String, String>, top: &'a str) -> Vec<&'a str> {
    let names = std::iter::successors(Some(top), |name| parents.get(*name).map(String::as_str));
    names.take_while(|name| parents.contains_key(*name)).collect()
}

/// Returns the layers of a view, the topmost first.
fn lower_directories(mounts: &[Mount]) -> Vec<PathBuf> {
    match mounts {
        [mount] if mount.r#type == "bind" => vec![mount.source.clone().into()],
        [mount] => option(mount, "lowerdir=")
            .into_iter()
            .flat_map(|list| list.split(':'))
            .map(PathBuf::from)
            .collect(),
        _ => Vec::new(),
    }
}

fn option<'a>(mount: &'a Mount, prefix: &str) -> Option<&'a str> {
    mount.options.iter().find_map(|option| option.strip_prefix(prefix))
}

/// Commits the snapshot `layer` with a symbolic link to overlayfs's `directory` in place of its own files.
async fn link(client: &Client, layer: &str, parent: &str, directory: &Path) -> Result<()> {
    ensure!(
        directory.is_dir(),
        "{} is missing: run this on the node, and remove images that are damaged",
        directory.display()
    );
    let key = format!("shoal-adopt-{layer}");
    let mounts = client.create("Prepare", NYDUS, &key, parent).await?;
    let mount = mounts.first().context("the snapshotter returned no mount")?;
    let upper = Path::new(option(mount, "upperdir=").unwrap_or(&mount.source));
    let replace = || {
        fs::remove_dir(upper)?;
        std::os::unix::fs::symlink(directory, upper)?;
        // After a power cut, a committed snapshot without its link would be an empty layer.
        upper
            .ancestors()
            .skip(1)
            .take(2)
            .try_for_each(|above| File::open(above)?.sync_all())
    };
    replace().with_context(|| format!("linking {} to {}", upper.display(), directory.display()))?;

    // The label makes containerd keep overlayfs's layer for as long as this snapshot exists.
    let labels = [(format!("{SNAPSHOT_REF}{OVERLAYFS}"), layer.to_owned())].into();
    match client.commit(NYDUS, layer, &key, labels).await {
        // A pull has unpacked it meanwhile.
        Err(error) if client::code(&error) == Some(Code::AlreadyExists) => {
            ensure!(
                client.snapshots(NYDUS).await?.contains_key(layer),
                "containerd remembers a snapshot that the snapshotter has lost: remove the containers and images \
                 that use it"
            );
            Ok(())
        }
        other => other,
    }
}

//! The move from the snapshotter of Nydus 3, whose snapshots Shoal cannot open.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::client::Client;
use crate::images::{self, Stranded};
use crate::settings::{Dump, NYDUS, OVERLAYFS};

/// The name of its socket. That of Nydus 2, which Shoal keeps, is another.
const SOCKET: &str = "nydus-snapshotter.sock";

/// Returns whether it is containerd's plugin `nydus`, instead of the snapshotter at one of the sockets `ours`.
pub(super) fn is_plugin(dump: &Dump, ours: &[&Path]) -> bool {
    dump.other_plugin(ours)
        .is_some_and(|address| Path::new(address).ends_with(SOCKET))
}

/// Fails if a container has its files in that plugin.
pub(super) async fn ensure_unused(client: &Client) -> Result<()> {
    for client in client.namespaces().await? {
        let mut containers = client.containers().await?;
        containers.retain(|container| container.snapshotter == NYDUS && !container.snapshot.is_empty());
        ensure!(
            containers.is_empty(),
            "Nydus 3 has the files of {} containers in the namespace {namespace}, such as {}, and they would lose \
             them. Remove these containers, or drain the node. `ctr -n {namespace} containers ls` lists them",
            containers.len(),
            containers[0].id,
            namespace = client.namespace
        );
    }
    Ok(())
}

/// Returns the images whose layers only that plugin has, by namespace. kubelet would never pull them again.
async fn images_of(client: &Client) -> Result<Vec<(Client, Vec<Stranded>)>> {
    let mut all = Vec::new();
    for client in client.namespaces().await? {
        let mut images = images::stranded(&client, OVERLAYFS).await?;
        images.retain(|image| image.holders.contains(NYDUS));
        all.extend((!images.is_empty()).then_some((client, images)));
    }
    Ok(all)
}

/// Says which images [`remove_images`] would remove.
pub(super) async fn print_images(client: &Client) -> Result<()> {
    for (_, images) in images_of(client).await? {
        say!("would remove these images of Nydus 3: {}", images::summary(&images));
    }
    Ok(())
}

/// Removes those images, so that they are pulled again.
pub(super) async fn remove_images(client: &Client) -> Result<()> {
    for (client, images) in images_of(client).await? {
        for image in &images {
            client.remove_image(&image.name).await?;
        }
        // This makes containerd collect their snapshots now, while Nydus 3 still gets the calls.
        client.lease().await?.release().await?;
        say!(
            "removed these images of Nydus 3; pull them again: {}",
            images::summary(&images)
        );
    }
    Ok(())
}

//! Mounts through `nydus-overlayfs` (`enable_nydus_overlayfs`).
//!
//! containerd hands a mount of the type `fuse.PROGRAM` to `mount.fuse`, which runs the program. That drops
//! `extraoption`, which describes the image to a runtime that mounts it in a virtual machine, and mounts the overlay.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_host::input;
use nydus_node::layout::Layout;
use nydus_node::template::ConfigureError;
use nydusd_api::config::Template;
use serde_json::json;

use super::Result;
use super::mounts::Mount;
use crate::daemons::{ServeError, bootstrap};
use crate::meta::Meta;
use crate::status::SnapshotError;

/// Turns the overlay of snapshot `id` on `image` into a mount of the type `kind`. Its `extraoption` describes the image
/// to a runtime that mounts it in a virtual machine.
pub(super) fn through_helper(
    meta: &Meta,
    layout: &Layout,
    mount: &mut Mount,
    kind: &str,
    id: u64,
    image: u64,
) -> Result<()> {
    let failed = |error: ServeError| error.status(image);
    let unmounted = || SnapshotError::Unavailable(format!("image {image} was unmounted meanwhile: try again"));
    let instance = meta.instance(image)?.ok_or_else(unmounted)?;
    let config = Template::load(&layout.image_config(&instance.daemon, image)).and_then(|it| it.resolve());
    // Secrets are left out, because containerd shows the options of a mount in its API and in its errors.
    let config = config
        .map_err(|error| failed(ConfigureError::from(error).into()))?
        .config
        .echo();

    let source = bootstrap::find(&layout.upper(image))
        .map_err(|error| failed(error.into()))?
        .path;
    let mut magic = [0; 4];
    let read = input::open(&source).and_then(|(mut file, _)| file.read_exact(&mut magic));
    read.map_err(SnapshotError::io("reading", &source))?;

    let description = json!({
        "source": source.to_string_lossy(),
        "config": config.to_string(),
        "snapshotdir": layout.snapshot(id).to_string_lossy(),
        "fs_version": if magic == bootstrap::V5_MAGIC { "v5" } else { "v6" },
    });
    mount.kind = kind.to_owned();
    mount
        .options
        .push(format!("extraoption={}", STANDARD.encode(description.to_string())));
    Ok(())
}

//! The names of repositories, images and layers.

use nydus_rafs::Algorithm;
use nydus_registry::registry::Reference;

/// Returns the name of containerd's record for a pull of `image`, which is the same for all spellings. A tag beside a
/// digest does not count.
pub(crate) fn record_name(image: &Reference) -> String {
    // A digest has a colon, and a tag has none.
    let separator = if image.target().contains(':') { '@' } else { ':' };
    format!("{}{separator}{}", image.name(), image.target())
}

/// Turns diff IDs into chain IDs, as the OCI image specification defines them.
pub(crate) fn chain(mut ids: Vec<String>) -> Vec<String> {
    for at in 1..ids.len() {
        ids[at] = format!(
            "sha256:{}",
            Algorithm::Sha256.digest(format!("{} {}", ids[at - 1], ids[at]).as_bytes())
        );
    }
    ids
}

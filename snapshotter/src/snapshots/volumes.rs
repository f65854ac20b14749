//! Keeps the owners of an image's `VOLUME` in a user namespace.
//!
//! CRI fills the volume from the container's mounts, and the runtime then maps its IDs, so the copy must have those of
//! the image. From overlayfs's mounts CRI drops the option `uidmap` for that. The option cannot serve here: containerd
//! applies it to the common parent of the lower directories, which fails for nydusd's mount and does not reach adopted
//! layers. But CRI makes the copy before it records the container, and asks for the mounts again to start it. So the
//! layers are mapped only once that record exists.

use nydus_node::containerd::CRI_NAMESPACE;
use nydus_node::hosts::Runtime;

use super::Result;
use crate::repositories::Repositories;

/// Whether CRI may be asking for the mounts of the snapshot `key` to fill volumes that will be mapped.
pub(super) async fn may_fill_volumes(repositories: &Repositories, runtime: &Runtime, key: &str) -> Result<bool> {
    let Some(id) = cri_container(key).filter(|_| runtime.maps_volumes) else {
        return Ok(false);
    };
    Ok(repositories.has_container(CRI_NAMESPACE, id).await? == Some(false))
}

/// Returns the ID in the key of a container of CRI, `k8s.io/NUMBER/ID`. The key of an image that a pod mounts ends in a
/// path.
fn cri_container(key: &str) -> Option<&str> {
    let (_, id) = key.strip_prefix(CRI_NAMESPACE)?.strip_prefix('/')?.split_once('/')?;
    (id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_containers_of_cri_fill_volumes() {
        let id = "ab".repeat(32);
        assert_eq!(cri_container(&format!("k8s.io/7/{id}")), Some(&*id));
        for before in [
            "moby/7/",
            "k8s.io.other/7/",
            "k8s.io/7//run/image-volumes/",
            "k8s.io/7/sha256:",
            "",
        ] {
            assert_eq!(cri_container(&format!("{before}{id}")), None, "{before}");
        }
    }
}

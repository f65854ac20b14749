//! Confirms, at each Prepare of a pull, that the layer comes from the repository that its labels name.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use nydus_host::private;
use nydus_host::sync::lock;
use nydus_node::containerd::namespace_of;
use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;

use super::Result;
use crate::repositories::Repositories;
use crate::repositories::origins::{self, Origin};
use crate::status::SnapshotError;

/// The manifests that are remembered for the further layers of their pulls.
const RECENT: usize = 16;

#[derive(derive_more::Debug)]
#[debug("Pulls(..)")]
pub(super) struct Pulls {
    repositories: Arc<Repositories>,
    /// With their namespaces, the latest first.
    recent: Mutex<VecDeque<(String, Origin)>>,
}

impl Pulls {
    pub(super) fn new(repositories: Arc<Repositories>) -> Self {
        Self {
            repositories,
            recent: Mutex::default(),
        }
    }

    /// Returns the manifest of the pull that prepares the layer `chain_id` as `key`, and removes the labels that it
    /// belies.
    pub(super) async fn confirm(&self, key: &str, chain_id: &str, labels: &mut Labels) -> Option<Origin> {
        let origin = self.origin(key, chain_id, labels).await?;
        // Its placeholder would have to be filled in the same pull.
        if origin.is_false_data(chain_id) {
            labels.remove(labels::NYDUS_BLOB);
        }
        Some(origin)
    }

    /// Removes the labels of a repository that containerd does not confirm. They stay if another program is the caller,
    /// or containerd is not found.
    async fn origin(&self, key: &str, chain_id: &str, labels: &mut Labels) -> Option<Origin> {
        let image = labels::image(labels)?.clone();
        let namespace = namespace_of(key)?;
        let is_same = |(of, origin): &&(String, Origin)| of == namespace && origin.confirms(chain_id, labels);
        if let Some((_, origin)) = lock(&self.recent).iter().find(is_same) {
            return Some(origin.clone());
        }
        let containerd = self.repositories.client().await?;
        let why = match origins::of_labels(&containerd, namespace, chain_id, labels).await {
            Ok(Some(origin)) => {
                let mut recent = lock(&self.recent);
                recent.push_front((namespace.to_owned(), origin.clone()));
                recent.truncate(RECENT);
                return Some(origin);
            }
            Ok(None) => "containerd has not pulled the layer from there".to_owned(),
            Err(status) => format!("containerd cannot confirm it: {}", status.message()),
        };
        tracing::warn!(image, why, "the image in the labels of a layer is ignored");
        labels.retain(|label, _| !labels::ORIGIN.contains(&label.as_str()));
        None
    }
}

/// Notes that the repository in a snapshot's labels is confirmed. After a power cut that may have to be done again.
/// Blocks.
pub(super) fn mark_confirmed(layout: &Layout, id: u64) -> Result<()> {
    let mark = confirmed_mark(layout, id);
    private::write(&mark, "").map_err(SnapshotError::io("creating", &mark))
}

/// Blocks.
pub(super) fn is_confirmed(layout: &Layout, id: u64) -> bool {
    confirmed_mark(layout, id).exists()
}

fn confirmed_mark(layout: &Layout, id: u64) -> PathBuf {
    layout.snapshot(id).join("confirmed")
}

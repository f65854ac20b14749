//! Looks after the layers of unconverted images whose download was skipped.
//!
//! | file | job |
//! | --- | --- |
//! | `files` | has the files in the snapshot of such a layer |
//! | `bootstraps`, `next_release` | make its bootstrap when another image ends or goes on there |
//! | `check` | compares a bootstrap that an image has brought along with the layers |
//! | `lookups`, `signers` | search for signed indexes, and remember the keys that have signed a layer |
//! | `indexing` | indexes the layers that this node has unpacked, for other nodes |
//! | `proof` | checks the indexes of other nodes |
//! | `builder`, `copies` | run `nydus-image index`, and find a layer for it among the sources of its images |

mod bootstraps;
mod builder;
pub(super) mod check;
mod copies;
pub(super) mod files;
pub(super) mod indexing;
pub(super) mod lookups;
mod next_release;
mod proof;
pub(super) mod signers;

use std::sync::Arc;

use anyhow::{Context as _, Result};
use nydus_node::estargz::Indexer;
use nydus_node::jobs;
use nydus_node::labels::Labels;
use nydus_node::layout::Layout;
use nydus_node::mirror::MirrorClient;
use nydus_node::unconverted::Options;
use nydus_node::unconverted::manifest::Pulled;

use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::Meta;
use bootstraps::Bootstraps;
use builder::Builder;
use indexing::Indexing;
use lookups::Lookups;
use proof::Proofs;

#[derive(Debug)]
pub(crate) struct SkippedLayers {
    pub(super) layout: Layout,
    pub(super) daemons: Daemons,
    pub(super) mirror: MirrorClient,
    pub(super) builder: Arc<Builder>,
    pub(super) bootstraps: Arc<Bootstraps>,
    pub(super) proofs: Arc<Proofs>,
    pub(crate) indexing: Arc<Indexing>,
    pub(crate) lookups: Arc<Lookups>,
}

impl SkippedLayers {
    /// Starts the tasks that index layers, and check the indexes of other nodes. They run even if all options are off,
    /// because the node may still have images that were pulled with other options.
    pub(crate) fn start(
        options: Options,
        indexer: &Indexer,
        mirror: MirrorClient,
        layout: Layout,
        meta: Arc<Meta>,
        daemons: Daemons,
    ) -> Arc<Self> {
        if let Some(repository) = options.index_repository.clone() {
            daemons.locations().set_index_repository(repository);
        }
        let builder = Arc::new(Builder {
            program: indexer.builder.clone(),
            scratch: indexer.scratch.clone(),
        });
        let indexing = Indexing::start(options.cluster_index, builder.clone(), mirror.clone(), meta.clone());
        let proofs = Arc::new(Proofs {
            layout: layout.clone(),
            meta: meta.clone(),
            daemons: daemons.clone(),
            builder: builder.clone(),
            mirror: mirror.clone(),
            indexing: indexing.clone(),
            unproved: Default::default(),
        });
        jobs::spawn(
            proofs
                .clone()
                .keep_proving(indexer.template.extensions().complete_after),
        );
        let bootstraps = Arc::new(Bootstraps {
            layout: layout.clone(),
            meta,
            daemons: daemons.clone(),
            builder: builder.clone(),
            merges: Default::default(),
        });
        let lookups = Arc::new(Lookups::new(options, layout.clone(), daemons.clone()));
        Arc::new(Self {
            layout,
            daemons,
            mirror,
            builder,
            bootstraps,
            proofs,
            indexing,
            lookups,
        })
    }
}

/// Reads the image that is being pulled with these labels from containerd's content store.
pub(super) async fn read_pulled(daemons: &Daemons, labels: &Labels) -> Result<Pulled> {
    let store = daemons.repositories().blob_directory().await?;
    let store = store.context("containerd's content store is not known")?;
    let labels = labels.clone();
    blocking::run(move || Pulled::read(&store, &labels)).await
}

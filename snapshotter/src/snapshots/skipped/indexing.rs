//! Indexes the gzip layers that this node has whole, one at a time, and hands the indexes to the mirror.
//!
//! A layer is opened when it is committed, because containerd may delete it as soon as the pull ends.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use nydus_control::socket::layers::MAX_INDEX;
use nydus_host::sync::lock;
use nydus_host::{input, text};
use nydus_node::jobs;
use nydus_node::labels::{self, Content};
use nydus_node::mirror::{IndexLookup, MirrorClient};
use nydus_node::scratch::Scratch;
use tokio::sync::mpsc;

use super::builder::{Builder, Built, Input};
use crate::blocking;
use crate::meta::{Meta, Record};

/// Each keeps a file open. Further layers are indexed when the content store is next shared.
const MAX_WAITING: usize = 256;

type Waiting = (String, File);

/// None unless the store has the blob, and it is gzip.
async fn open_gzip(store: &Path, digest: &str) -> Option<File> {
    let path = store.join(digest);
    let open = move || {
        let file = input::open(&path)?.0;
        let mut magic = [0; 3];
        file.read_exact_at(&mut magic, 0)?;
        Ok((magic == [0x1f, 0x8b, 8]).then_some(file))
    };
    blocking::run(open).await.ok()?
}

#[derive(Debug)]
pub(crate) struct Indexing {
    is_enabled: bool,
    builder: Arc<Builder>,
    mirror: MirrorClient,
    meta: Arc<Meta>,
    sender: mpsc::Sender<Waiting>,
    /// The layers that wait, and those that can have no index.
    known: Mutex<HashSet<String>>,
}

impl Indexing {
    pub(super) fn start(is_enabled: bool, builder: Arc<Builder>, mirror: MirrorClient, meta: Arc<Meta>) -> Arc<Self> {
        let (sender, layers) = mpsc::channel(MAX_WAITING);
        let this = Arc::new(Self {
            is_enabled,
            builder,
            mirror,
            meta,
            sender,
            known: Mutex::default(),
        });
        jobs::spawn(this.clone().keep_indexing(layers));
        this
    }

    fn push(&self, digest: String, file: File) {
        let mut known = lock(&self.known);
        if !known.contains(&digest) && self.sender.try_send((digest.clone(), file)).is_ok() {
            known.insert(digest);
        }
    }

    /// Queues the layer of a snapshot that was just committed.
    pub(crate) async fn index_unpacked(&self, record: &Record) {
        let is_wanted = self.is_enabled && labels::content(&record.labels) == Content::Files;
        let digest = record.labels.get(labels::LAYER_DIGEST).filter(|_| is_wanted);
        let Some(digest) = digest.and_then(|it| labels::hex_of(it)) else {
            return;
        };

        // Not through containerd's API, which waits for this commit.
        let store = blocking::on(&self.meta, |meta| meta.content_store()).await;
        if let Ok(Some(store)) = store
            && let Some(file) = open_gzip(&store, &digest).await
        {
            self.push(digest, file);
        }
    }

    /// Queues a blob of the content store, unless the cluster has its index. An own one that the mirror has lost is
    /// built again.
    pub(crate) async fn index_if_unknown(&self, digest: &str, store: &Path) -> Result<()> {
        if self.is_enabled
            && let Some(file) = open_gzip(store, digest).await
            && let known = self.mirror.claim_of(digest, IndexLookup::Background).await?
            && known.iter().all(|claim| claim.signer.is_none() && !claim.is_held)
        {
            self.push(digest.to_owned(), file);
        }
        Ok(())
    }

    async fn keep_indexing(self: Arc<Self>, mut layers: mpsc::Receiver<Waiting>) {
        while let Some((layer, file)) = jobs::idle(layers.recv()).await {
            match self.index(&layer, file).await {
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => {
                    tracing::warn!(
                        layer,
                        error = text::report(&*error),
                        "cannot index a layer for the cluster"
                    );
                }
            }
            lock(&self.known).remove(&layer);
        }
    }

    /// Returns false if the layer can have no index.
    async fn index(&self, layer: &str, file: File) -> Result<bool> {
        let known = self.mirror.claim_of(layer, IndexLookup::Background).await?;
        if known.is_some_and(|claim| claim.is_held) {
            return Ok(true);
        }
        let scratch = Scratch::new(&self.builder.scratch)?;
        let index = scratch.path().join("index");
        let built = self.builder.build(Input::File(file), &index, None).await?;
        ensure!(built.layer == layer, "containerd's copy does not match its digest");
        self.publish(&built, &index).await
    }

    /// Hands a layer's index to the mirror, for other nodes. Returns false if the layer can have no index.
    pub(super) async fn publish(&self, built: &Built, index: &Path) -> Result<bool> {
        let layer = &built.layer;
        let index = index.to_owned();
        let read = async {
            let diff_id = built.require_index()?;
            let bytes = blocking::run(move || Ok(input::read(&index, MAX_INDEX)?)).await?;
            anyhow::Ok((diff_id, bytes))
        };
        match read.await {
            Ok((diff_id, bytes)) => {
                let size = bytes.len();
                self.mirror.publish(layer, diff_id, bytes).await?;
                tracing::info!(layer, size, "layer indexed for the cluster");
                Ok(true)
            }
            Err(error) => {
                tracing::info!(
                    layer,
                    reason = text::report(&*error),
                    "a layer gets no index, so nodes unpack it"
                );
                Ok(false)
            }
        }
    }
}

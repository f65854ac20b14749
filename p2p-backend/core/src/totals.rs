//! Keeps the mirror's count of bytes over its restarts. The metrics begin at zero, as Prometheus expects.

use std::sync::{Arc, Mutex};

use nydus_control::socket::status::Traffic;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use crate::cache::document::{Document, seconds_since_1970};
use crate::counters::{Metrics, SourceLabel};
use crate::documents::Documents;

#[derive(Debug)]
pub(crate) struct Totals {
    metrics: Arc<Metrics>,
    documents: Arc<Documents>,
    /// Of earlier runs.
    earlier: Traffic,
    saved: Mutex<Traffic>,
}

impl Totals {
    /// Without a saved count, a new one begins.
    pub(crate) async fn load(metrics: Arc<Metrics>, documents: Arc<Documents>) -> Arc<Self> {
        let saved = documents.get(key()).await.unwrap_or_default();
        let earlier = serde_json::from_slice(&saved.body).unwrap_or(Traffic {
            since: seconds_since_1970(),
            ..Traffic::default()
        });
        Arc::new(Self {
            metrics,
            documents,
            earlier,
            saved: earlier.into(),
        })
    }

    pub(crate) fn now(&self) -> Traffic {
        let metrics = &self.metrics;
        let bytes = |source| metrics.bytes.get_or_create(&SourceLabel { source }).get();
        self.earlier.plus(Traffic {
            served: metrics.served.get(),
            cache: bytes("cache"),
            peers: bytes("peer"),
            origin: bytes("registry") + bytes("mirror"),
            sent: metrics.to_peers.get(),
            indexer: metrics.indexer.get(),
            since: 0,
        })
    }

    /// Keeps the count as a private document, if it has changed.
    pub(crate) async fn save(&self) {
        let now = self.now();
        if std::mem::replace(&mut *lock(&self.saved), now) != now {
            let document = Document {
                body: serde_json::to_vec(&now).expect("numbers can be encoded").into(),
                ..Document::default()
            };
            self.documents.keep(key(), &document, None).await;
        }
    }
}

fn key() -> Digest {
    Digest(blake3::derive_key(
        "shoal documents: the count of bytes, version 1",
        &[],
    ))
}

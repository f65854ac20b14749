//! containerd's snapshots service, which translates between the wire types and [`Snapshots`].
//!
//! Each call runs as a separate task, so a client that disconnects does not interrupt it. Disk operations have no
//! timeout, because an early error makes containerd abort a pull or a garbage collection. Only the wait for nydusd is
//! limited ([`Daemons::serve`](crate::daemons::Daemons::serve)). A snapshot is not created once its caller has
//! disconnected, so that a retry finds its key free.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use containerd_snapshots as ctd;
use containerd_snapshots::api::types::Mount as WireMount;
use futures::Stream;
use nydus_node::jobs;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::api::metrics::{Metrics, Operation};
use crate::meta::{Kind, Record};
use crate::snapshots::Snapshots;
use crate::snapshots::mounts::Mount;
use crate::status::SnapshotError;

type Result<T> = std::result::Result<T, SnapshotError>;

/// The service.
#[derive(Debug, Clone)]
pub(crate) struct Service {
    snapshots: Snapshots,
    metrics: Arc<Metrics>,
}

impl Service {
    /// Serves `snapshots`.
    pub(crate) fn new(snapshots: Snapshots, metrics: Arc<Metrics>) -> Self {
        Self { snapshots, metrics }
    }

    /// Runs a call to completion, even if the caller disconnects.
    async fn run<T, F>(&self, span: tracing::Span, operation: Option<Operation>, call: F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let started = Instant::now();
        let metrics = Arc::clone(&self.metrics);
        // Logged and counted inside the task, because the caller may be gone when it ends.
        let task = async move {
            let result = call.await;
            if let Some(operation) = operation {
                metrics.took(operation, started.elapsed());
            }
            log_result(&result, started);
            result
        };
        match jobs::spawn(task.instrument(span.clone())).await {
            Ok(result) => result,
            Err(error) => {
                let result = Err(SnapshotError::Task(error.to_string()));
                span.in_scope(|| log_result(&result, started));
                result
            }
        }
    }

    async fn create(
        &self,
        kind: Kind,
        key: String,
        parent: String,
        labels: HashMap<String, String>,
    ) -> Result<Vec<WireMount>> {
        let span = match kind {
            Kind::View => tracing::info_span!("view", key, parent),
            _ => tracing::info_span!("prepare", key, parent),
        };
        let snapshots = self.snapshots.clone();
        let labels = labels.into_iter().collect();
        let gone = CancellationToken::new();
        // Dropped when the caller disconnects.
        let _waiting = gone.clone().drop_guard();
        let call = async move { snapshots.create(kind, key, parent, labels, gone).await };
        let mounts = self.run(span, Some(Operation::Prepare), call).await?;
        Ok(mounts.into_iter().map(to_wire).collect())
    }
}

#[tonic::async_trait]
impl ctd::Snapshotter for Service {
    type Error = SnapshotError;
    type InfoStream = Pin<Box<dyn Stream<Item = Result<ctd::Info>> + Send>>;

    async fn stat(&self, key: String) -> Result<ctd::Info> {
        let snapshots = self.snapshots.clone();
        let owned_key = key.clone();
        let span = tracing::debug_span!("stat", key);
        let record = self.run(span, None, async move { snapshots.stat(&owned_key) }).await?;
        Ok(info(key, record))
    }

    async fn update(&self, requested: ctd::Info, fields: Option<Vec<String>>) -> Result<ctd::Info> {
        let snapshots = self.snapshots.clone();
        let name = requested.name.clone();
        let span = tracing::debug_span!("update", name);
        let labels = requested.labels.into_iter().collect();
        let fields = fields.unwrap_or_default();
        let call = async move { snapshots.update(requested.name, labels, fields).await };
        Ok(info(name, self.run(span, None, call).await?))
    }

    async fn usage(&self, key: String) -> Result<ctd::Usage> {
        let snapshots = self.snapshots.clone();
        let span = tracing::debug_span!("usage", key);
        let usage = self.run(span, None, async move { snapshots.usage(key).await }).await?;
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        Ok(ctd::Usage {
            inodes: number(usage.inodes),
            size: number(usage.size),
        })
    }

    async fn mounts(&self, key: String) -> Result<Vec<WireMount>> {
        let snapshots = self.snapshots.clone();
        let span = tracing::info_span!("mounts", key);
        let call = async move { snapshots.mounts(key).await };
        let mounts = self.run(span, Some(Operation::Mounts), call).await?;
        Ok(mounts.into_iter().map(to_wire).collect())
    }

    async fn prepare(&self, key: String, parent: String, labels: HashMap<String, String>) -> Result<Vec<WireMount>> {
        self.create(Kind::Active, key, parent, labels).await
    }

    async fn view(&self, key: String, parent: String, labels: HashMap<String, String>) -> Result<Vec<WireMount>> {
        self.create(Kind::View, key, parent, labels).await
    }

    async fn commit(&self, name: String, key: String, labels: HashMap<String, String>) -> Result<()> {
        let snapshots = self.snapshots.clone();
        let span = tracing::info_span!("commit", name, key);
        let labels = labels.into_iter().collect();
        self.run(span, None, async move { snapshots.commit(name, key, labels).await })
            .await
    }

    async fn remove(&self, key: String) -> Result<()> {
        let snapshots = self.snapshots.clone();
        let span = tracing::info_span!("remove", key);
        let call = async move { snapshots.remove(key).await };
        self.run(span, Some(Operation::Remove), call).await
    }

    async fn clear(&self) -> Result<()> {
        let snapshots = self.snapshots.clone();
        let span = tracing::info_span!("cleanup");
        self.run(span, Some(Operation::Cleanup), async move { snapshots.cleanup().await })
            .await
    }

    async fn list(&self, _snapshotter: String, filters: Vec<String>) -> Result<Self::InfoStream> {
        let snapshots = self.snapshots.clone();
        let span = tracing::debug_span!("list", ?filters);
        let call = async move { snapshots.list(filters).await };
        let found = self.run(span, None, call).await?;
        let infos = found.into_iter().map(|(name, record)| Ok(info(name, record)));
        Ok(Box::pin(futures::stream::iter(infos)))
    }
}

/// Logs the result and duration of a call.
fn log_result<T>(result: &Result<T>, started: Instant) {
    match result {
        Ok(_) => tracing::debug!(took = ?started.elapsed(), "done"),
        // These are part of the protocol, not failures.
        Err(
            error @ (SnapshotError::NotFound(_)
            | SnapshotError::AlreadyExists(_)
            | SnapshotError::FailedPrecondition(_)),
        ) => tracing::debug!(took = ?started.elapsed(), answer = %error, "done"),
        Err(error) => tracing::warn!(took = ?started.elapsed(), error = error.full_text(), "snapshot operation failed"),
    }
}

fn info(name: String, record: Record) -> ctd::Info {
    ctd::Info {
        kind: match record.kind {
            Kind::View => ctd::Kind::View,
            Kind::Active => ctd::Kind::Active,
            Kind::Committed => ctd::Kind::Committed,
        },
        created_at: record.created_at(),
        updated_at: record.updated_at(),
        name,
        parent: record.parent,
        labels: record.labels.into_iter().collect(),
    }
}

fn to_wire(mount: Mount) -> WireMount {
    WireMount {
        r#type: mount.kind,
        source: mount.source,
        target: String::new(),
        options: mount.options,
    }
}

//! Writes and reads the objects of a bucket. The tests of the mirror use this too.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::TryStreamExt as _;
use nydus_registry::store::Bucket as Client;
use nydus_registry::{Backend, Route, RouteOptions};
use serde_json::Value;

pub(crate) fn with(mut table: Value, changes: Value) -> Value {
    table
        .as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    table
}

pub(crate) fn route(kind: &str, table: Value) -> Route {
    Route::open(&Backend::from_parts(kind, table).unwrap(), RouteOptions::default()).unwrap()
}

pub(crate) async fn put(client: &Client, name: &str, bytes: &[u8]) -> Result<(), String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let stored = AtomicU64::new(0);
    std::fs::write(&file, bytes).unwrap();
    let count = |bytes| _ = stored.fetch_add(bytes, Ordering::Relaxed);
    client
        .put(name, file.path(), &count)
        .await
        .map_err(|error| error.to_string())?;
    assert_eq!(stored.into_inner(), bytes.len() as u64);
    Ok(())
}

pub(crate) async fn get(client: &Client, name: &str) -> Vec<u8> {
    let size = client.size(name).await.unwrap().unwrap();
    client
        .pieces(name, size)
        .try_collect::<Vec<_>>()
        .await
        .unwrap()
        .concat()
}

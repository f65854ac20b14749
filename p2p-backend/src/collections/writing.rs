//! Takes a caller's bytes into the cache.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::BytesMut;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_backend_core::cache::store::{Pin, Store};
use nydus_backend_core::services::Services;
use nydus_backend_core::transfer::Driver;

use super::Error;
use super::listing::File;

/// An upload without a request for this long gives up its room.
pub(crate) const IDLE: Duration = Duration::from_secs(60);

/// Stores files that have no origin.
#[derive(Debug)]
pub(crate) struct Writer {
    driver: Arc<Driver>,
    store: Arc<Store>,
}

impl Writer {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
        })
    }

    pub(crate) async fn pin_of(&self, file: &File) -> Result<Pin, Error> {
        self.driver.wake(file.object.0).await;
        let is_other = self
            .store
            .pin_if_awake(&file.object.0)
            .is_some_and(|pin| pin.proved() && pin.size() != file.size);
        let pin = (!is_other).then(|| self.store.pin(file.object.0, file.size)).flatten();
        pin.ok_or_else(|| Error::Invalid(format!("{:?} has the sha256 of a file of another size", file.path)))
    }

    /// Writes an uploaded body into the cache from piece `first` on. Fails unless the file then matches its hash.
    pub(crate) async fn store(&self, file: &File, first: u64, body: Body) -> Result<(), Error> {
        let pin = self.pin_of(file).await?;
        let mut body = body.into_data_stream();
        let mut buffer = BytesMut::new();
        let changed =
            || Error::Invalid("its bytes do not match the stated size and sha256; was it changed meanwhile?".into());

        let mut writing = None;
        for piece in first..pin.pieces() {
            let length = pin.length(piece) as usize;
            while buffer.len() < length {
                let next = tokio::time::timeout(IDLE, body.next())
                    .await
                    .map_err(|_| Error::Invalid("its upload has stalled".into()))?;
                buffer.extend_from_slice(&next.and_then(Result::ok).ok_or_else(changed)?);
            }
            let driver = self.driver.clone();
            let pin = pin.clone();
            let bytes = buffer.split_to(length).freeze();
            // The write runs in the background, so that the next piece arrives meanwhile.
            let next = tokio::task::spawn_blocking(move || driver.insert(&pin, piece, &bytes));
            if let Some(previous) = writing.replace(next) {
                written(previous).await?;
            }
        }
        if let Some(last) = writing {
            written(last).await?;
        }

        // The body must end at the stated size. `is_whole` then checks the hash, and offers the file to peers.
        let rest = tokio::time::timeout(IDLE, body.try_any(|bytes| std::future::ready(!bytes.is_empty()))).await;
        if buffer.is_empty() && matches!(rest, Ok(Ok(false))) && self.driver.checker().is_whole(&pin).await {
            Ok(())
        } else {
            Err(changed())
        }
    }
}

async fn written(task: tokio::task::JoinHandle<std::io::Result<bool>>) -> Result<(), Error> {
    let is_stored = task.await.map_err(std::io::Error::other)??;
    is_stored
        .then_some(())
        .ok_or_else(|| Error::NoRoom("the mirror's disk is full; free some space".into()))
}

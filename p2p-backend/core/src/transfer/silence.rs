//! Frees a caller from the silent read of another repository.
//!
//! Two repositories may have the same blob, and their callers share its pieces in flight. Only the repository of the
//! first caller is asked, and that one may hang while the other answers.

use std::sync::Arc;
use std::time::Duration;

use nydus_scheduler::port::ReaderId;

use super::Driver;
use super::context::FetchContext;
use super::readers::LocalReader;
use crate::cache::narrow;

/// For so long such a read may bring no byte. That doubles each time, so that one of two slow repositories can finish.
const PATIENCE: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Has the scheduler read a piece at a caller's own repository, until it is dropped.
#[derive(Debug)]
pub(super) struct OwnRead {
    driver: Arc<Driver>,
    reader: ReaderId,
    patience: Duration,
}

impl OwnRead {
    /// Returns how long a caller waits for a silent read. `earlier` is its last replacement of one.
    pub(crate) fn patience(earlier: Option<&Self>) -> Duration {
        earlier.map_or(PATIENCE, |earlier| earlier.patience.saturating_mul(2))
    }

    /// Waits until another repository's read of `piece` is silent, and replaces it. Cancel-safe.
    pub(super) async fn after_silence(
        driver: &Arc<Driver>,
        context: &Arc<FetchContext>,
        piece: u64,
        patience: Duration,
    ) -> Option<Self> {
        let number = narrow(piece)?;
        let reading = loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let since = driver.now() - patience;
            if let Some(reading) = driver.state().scheduler.silent_read(&context.access, number, since) {
                break reading;
            }
        };
        tracing::debug!(digest = %context.digest(), piece, "silent read of another repository replaced");
        let own = LocalReader::new(context, piece..piece + 1, None);
        let (reader, want) = driver.state().add_reader(own, None);
        driver.feed(want);
        driver.with_scheduler(|scheduler, now| scheduler.replace_read(now, reading));
        Some(Self {
            driver: driver.clone(),
            reader,
            patience,
        })
    }
}

impl Drop for OwnRead {
    fn drop(&mut self) {
        self.driver.remove_reader(&mut self.driver.state(), self.reader);
    }
}

//! Finds out whether a registry that keeps a read waiting can be reached at all. Peers wait for a late one, and
//! otherwise read it themselves.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_registry::http::Contact;
use nydus_scheduler::protocol::Origin;
use tokio::time::timeout;

use super::Driver;
use super::registry_reads::Transfer;

/// A read without bytes for this long causes a check.
const QUIET: Duration = Duration::from_millis(150);
/// A connection is prompt within this time, plus twice that of the last one.
const PROMPT: Duration = Duration::from_millis(300);
/// Between two checks of a registry, and the longest that one takes.
const INTERVAL: Duration = Duration::from_secs(2);
/// A registry without a check for this long is forgotten.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Debug)]
struct Check {
    began: Instant,
    connect_time: Duration,
}

/// The last check of each registry.
#[derive(Debug, Default)]
pub(super) struct ConnectChecks(Mutex<HashMap<String, Check>>);

impl ConnectChecks {
    /// Returns the time limit of a check, if one is due.
    fn begin(&self, registry: &str) -> Option<Duration> {
        let mut checks = lock(&self.0);
        checks.retain(|_, check| check.began.elapsed() < MEMORY);
        let connect_time = match checks.get(registry) {
            Some(last) if last.began.elapsed() < INTERVAL => return None,
            Some(last) => last.connect_time,
            None => Duration::ZERO,
        };
        let check = Check {
            began: Instant::now(),
            connect_time,
        };
        checks.insert(registry.to_owned(), check);
        Some(PROMPT + 2 * connect_time)
    }

    fn connected(&self, registry: String) {
        lock(&self.0)
            .entry(registry)
            .and_modify(|check| check.connect_time = check.began.elapsed());
    }
}

/// Runs beside a read, whose requests `contact` follows.
pub(crate) async fn watch(read: &Transfer, contact: &Contact) -> Infallible {
    let driver = &read.driver;
    let registry = read.context.registry();
    loop {
        tokio::time::sleep(QUIET).await;
        let is_quiet = driver
            .state()
            .scheduler
            .keeps_peers_waiting(read.request.reading, driver.now() - QUIET);
        if is_quiet && let Some(limit) = driver.connect_checks.begin(registry) {
            // It outlives the read, which its result may end.
            driver.tasks.spawn(check(
                driver.clone(),
                contact.clone(),
                registry.to_owned(),
                read.request.origin.clone(),
                limit,
            ));
        }
    }
}

async fn check(driver: Arc<Driver>, contact: Contact, registry: String, origin: Origin, limit: Duration) {
    let mut connecting = std::pin::pin!(contact.connect());
    let mut outcome = timeout(limit, &mut connecting).await;
    if !matches!(outcome, Ok(Ok(()))) {
        tracing::debug!(
            registry,
            ?outcome,
            "no prompt connection; peers read in place of this node"
        );
        driver.with_scheduler(|scheduler, now| scheduler.cannot_connect(now, &origin));
    }
    if outcome.is_err() {
        outcome = timeout(INTERVAL.saturating_sub(limit), connecting).await;
    }
    if let Ok(Ok(())) = outcome {
        driver.connect_checks.connected(registry);
        driver.state().scheduler.can_connect(&origin);
    }
}

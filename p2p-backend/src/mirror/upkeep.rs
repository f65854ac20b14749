//! Keeps the data directory within its limits, and fills it again after it was deleted.

use std::sync::Arc;
use std::time::Duration;

use nydus_backend_core::cache::store::{Caretaker, Condition};
use nydus_backend_core::services::Services;
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

const INTERVAL: Duration = Duration::from_secs(1);

/// The periodic work on the data directory.
#[derive(Debug)]
pub(crate) struct Upkeep {
    services: Services,
    lost_data_dir: Notify,
}

impl Upkeep {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            services: services.clone(),
            lost_data_dir: Notify::new(),
        })
    }

    pub(super) fn start(self: &Arc<Self>) {
        self.services.tasks.spawn_service(self.clone().tend_store());
        self.services.tasks.spawn_service(self.clone().follow_daemons());
    }

    /// Waits until the data directory is gone and cannot be made again.
    pub(super) async fn data_dir_lost(&self) {
        self.lost_data_dir.notified().await;
    }

    async fn tend_store(self: Arc<Self>) {
        let mut interval = tokio::time::interval(INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut condition = if self.services.store.owns_data_dir() {
            Condition::Intact
        } else {
            Condition::Unusable
        };
        loop {
            interval.tick().await;
            let own = self.clone();
            condition = self
                .services
                .tasks
                .spawn_blocking(move || own.tend_once(condition))
                .await
                .unwrap_or(condition);
            if condition == Condition::Forbidden {
                self.lost_data_dir.notify_one();
            }
        }
    }

    /// A task of its own, because it may wait for nydusd.
    async fn follow_daemons(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let own = self.clone();
            let follow = move || {
                Caretaker::of(&own.services.store)
                    .follow_daemons(|digest, pieces| own.services.driver.advertise_again(digest, pieces));
            };
            // It fails only when the runtime shuts down.
            drop(self.services.tasks.spawn_blocking(follow).await);
        }
    }

    fn tend_once(&self, before: Condition) -> Condition {
        let condition = Caretaker::of(&self.services.store).run_upkeep(before);
        self.services.upstreams.close_idle(
            condition != Condition::Intact || self.services.store.space().used() > self.services.store.space().room(),
        );
        if condition == Condition::Restored {
            self.services.documents.disk().load();
        }
        self.services.documents.disk().trim();
        if let Some(identity) = self
            .services
            .peers
            .identity()
            .filter(|_| condition == Condition::Restored)
        {
            if let Err(error) = identity.save_again() {
                tracing::warn!(%error, "could not save the node identity; the next start makes a new one");
            }
            self.services.driver.save_again();
        }
        condition
    }
}

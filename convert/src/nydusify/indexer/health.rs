//! Tells the node's mirror that the indexer runs, what is wrong, and how much it has read.

use std::sync::atomic::Ordering;

use anyhow::Result;
use axum::http::Method;
use nydus_control::client::Client;
use nydus_control::socket::status::{BEHIND, Program, REFUSED, REPORT_INTERVAL, REPOSITORY, Report, Troubles};

use super::report::Knowledge;
use super::repository::Ability;
use super::signer::{Signer, report_change};
use super::{MINUTE, Time, now};
use crate::nydusify::transfer::location::BYTES_READ;

/// After so long, an image without its index counts as late, and so does a survey.
const LATE: u64 = 30 * MINUTE;

impl Signer<'_> {
    pub(super) async fn keep_reporting(&self) {
        let started = now();
        let mut failure = String::new();
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            report_change(&mut failure, "report to this node's mirror", self.report(started).await);
        }
    }

    async fn report(&self, started: Time) -> Result<()> {
        let report = Report {
            program: Program::Indexer,
            troubles: troubles(&self.knowledge(), started, now()),
            read: BYTES_READ.load(Ordering::Relaxed),
        };
        let mirror = Client::mirror(&self.settings.mirror_dir);
        mirror
            .call(Method::POST, "/status/reports", serde_json::to_vec(&report)?.into())
            .await?;
        BYTES_READ.fetch_sub(report.read, Ordering::Relaxed);
        Ok(())
    }
}

fn troubles(Knowledge { catalog, troubles, .. }: &Knowledge, started: Time, now: Time) -> Troubles {
    let mut found = Troubles::new();
    let waiting = Vec::from_iter(catalog.entries.values().filter_map(|entry| entry.missing_since));
    // These two harm only an image that waits.
    let matters = |ability: &Ability| !matches!(ability, Ability::Push | Ability::Privacy) || !waiting.is_empty();
    if let Some((_, advice)) = troubles.iter().find(|(ability, _)| matters(ability)) {
        found.insert(REPOSITORY.into(), (*advice).into());
    }

    let refused = catalog
        .entries
        .values()
        .filter(|entry| entry.is_wrongly_denied())
        .count();
    if refused > 0 {
        let text = format!(
            "has an indexer to which registries refuse {refused} of the running images; renew indexer.secret, and see \
             `nydusify indexer status`"
        );
        found.insert(REFUSED.into(), text);
    }

    let late = waiting.iter().filter(|since| **since + LATE <= now).count();
    if catalog.surveyed.max(started) + LATE <= now {
        found.insert(
            BEHIND.into(),
            "has an indexer that cannot list the workloads; see its log".into(),
        );
    } else if late > 0 && !found.contains_key(REPOSITORY) {
        let text = format!(
            "has an indexer that is behind by over {} minutes with {late} of the images; see `nydusify indexer status`",
            LATE / MINUTE
        );
        found.insert(BEHIND.into(), text);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::catalog::{Demand, Outcome};
    use super::super::records::Records;
    use super::*;

    #[test]
    fn only_what_the_operator_can_mend_is_trouble() {
        let denied = |is_expected| Outcome::Denied {
            reason: String::new(),
            is_expected,
        };
        for (outcome, runs, surveyed, kinds) in [
            (Outcome::Found, true, LATE, &[][..]),
            (Outcome::Unfit("small".into()), true, LATE, &[]),
            (Outcome::Failed("no tar".into()), true, LATE, &[]),
            (denied(true), true, LATE, &[]),
            (denied(false), false, LATE, &[]),
            (denied(false), true, LATE, &[REFUSED]),
            (Outcome::Missing, false, LATE, &[BEHIND]),
            (Outcome::Found, true, 1, &[BEHIND]),
        ] {
            let mut knowledge = Knowledge {
                catalog: Default::default(),
                records: Records::new(1),
                platforms: Vec::new(),
                troubles: Default::default(),
            };
            let demand = Demand {
                running: runs.then(|| "d".to_owned()).into_iter().collect(),
                ..Demand::default()
            };
            knowledge.catalog.update([("r/a".to_owned(), demand)].into(), surveyed);
            knowledge.catalog.settle("r/a", outcome.clone(), 1);
            assert!(!troubles(&knowledge, 1, LATE).contains_key(BEHIND), "{outcome:?}");
            assert_eq!(
                Vec::from_iter(troubles(&knowledge, 1, 1 + LATE).into_keys()),
                kinds,
                "{outcome:?}"
            );
        }
    }
}

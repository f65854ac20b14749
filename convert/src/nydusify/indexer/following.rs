//! Follows repositories: those that the operator lists, and those in which a workload has changed its image.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_host::sync::lock;
use nydus_registry::registry::Reference;
use tokio::time::sleep;

use super::catalog::State;
use super::cluster::{Survey, Versions};
use super::now;
use super::signer::{STEP_PAUSE, Signer, report_change};
use super::tags::Tags;
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::referrers::Repository;

const PAUSE: Duration = Duration::from_secs(60);
/// Repositories that are followed without being listed.
const MAX_CHANGED: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Following {
    /// Of the last survey.
    versions: Versions,
    /// The repositories in which a workload has changed its image, for as long as any workload names them.
    changed: BTreeSet<String>,
    /// By repository.
    tags: BTreeMap<String, Tags>,
}

fn repository_in(name: &str) -> Option<String> {
    Some(name.parse::<Reference>().ok()?.name())
}

impl Following {
    /// Finds the workloads that have changed their image in `registry`, and adds the new tags to the survey's names.
    pub(super) fn extend(&mut self, survey: &mut Survey, registry: &str) {
        let before = std::mem::replace(&mut self.versions, std::mem::take(&mut survey.versions));
        for (container, names) in &self.versions {
            let names = BTreeSet::from_iter(names.iter().chain(before.get(container).into_iter().flatten()));
            let mut seen = BTreeSet::new();
            let repositories = names.into_iter().filter_map(|name| repository_in(name));
            self.changed
                .extend(repositories.filter(|repository| !seen.insert(repository.clone())));
        }
        let named = BTreeSet::from_iter(survey.images.keys().filter_map(|name| repository_in(name)));
        // Other registries may count requests, or charge for the traffic of tags that no pod will run.
        self.changed
            .retain(|one| named.contains(one) && one.split('/').next() == Some(registry));

        for (repository, tags) in &self.tags {
            for tag in tags.wanted() {
                survey.images.entry(format!("{repository}:{tag}")).or_default();
            }
        }
    }
}

impl Signer<'_> {
    pub(super) async fn keep_following(&self, listed: &[Reference]) {
        let mut failures = BTreeMap::<String, String>::new();
        loop {
            let followed = self.followed(listed);
            failures.retain(|name, _| followed.contains(name));
            lock(&self.following).tags.retain(|name, _| followed.contains(name));
            for name in &followed {
                if self.knowledge().catalog.is_paused(name, now()) {
                    continue;
                }
                let outcome = self.list_tags(name).await;
                report_change(
                    failures.entry(name.clone()).or_default(),
                    &format!("follow {name}"),
                    outcome,
                );
                sleep(STEP_PAUSE).await;
            }
            // A repository that has just changed need not wait for the next round.
            let news = async {
                while self.followed(listed).is_subset(&followed) {
                    sleep(PAUSE / 10).await;
                }
            };
            tokio::select! {
                () = sleep(PAUSE) => {}
                () = news => {}
            }
        }
    }

    /// Returns the repositories to follow. Those whose images get no index are not worth the requests.
    fn followed(&self, listed: &[Reference]) -> BTreeSet<String> {
        let changed = lock(&self.following).changed.clone();
        let knowledge = self.knowledge();
        let indexed = knowledge
            .catalog
            .entries
            .iter()
            .filter(|(_, entry)| entry.state == State::Indexed);
        let indexed = BTreeSet::from_iter(indexed.filter_map(|(name, _)| repository_in(name)));
        let changed = changed.intersection(&indexed).take(MAX_CHANGED).cloned();
        listed.iter().map(Reference::name).chain(changed).collect()
    }

    async fn list_tags(&self, name: &str) -> Result<()> {
        let repository = Reference::of_repository(name)?;
        let list = async |location: &Location| {
            let tags = Repository::of(location)?.tags().await?;
            Ok(Some(tags).filter(|tags| !tags.is_empty()))
        };
        let tags = self.registries.find(&repository, list).await;
        let tags = tags.map_err(|error| self.explain(&repository, error))?;
        let tags = tags.context("it has no tags, or does not exist")?;
        lock(&self.following)
            .tags
            .entry(name.to_owned())
            .or_default()
            .update(tags);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_is_followed_from_a_change_until_no_workload_names_it() {
        let mut following = Following::default();
        let mut changed = |workloads: &[(&str, &str)]| {
            let mut survey = Survey::default();
            for (uid, name) in workloads {
                survey.images.entry(name.to_string()).or_default();
                let container = (uid.to_string(), "main".to_owned());
                survey.versions.entry(container).or_default().insert(name.to_string());
            }
            following.extend(&mut survey, "own.example");
            Vec::from_iter(following.changed.clone())
        };
        let two_tags = [
            ("a", "own.example/app:1"),
            ("b", "own.example/app:2"),
            ("c", "far.example/app:1"),
        ];
        assert!(changed(&two_tags).is_empty());
        assert!(changed(&[("a", "own.example/other:1"), ("c", "far.example/app:2")]).is_empty());
        assert_eq!(changed(&[("a", "own.example/other:2")]), ["own.example/other"]);
        assert_eq!(changed(&[("a", "own.example/other:2")]), ["own.example/other"]);
        // A rollout that is under way, or an earlier ReplicaSet, shows a change to an indexer that has just started.
        assert_eq!(
            changed(&[("d", "own.example/app:1"), ("d", "own.example/app:2")]),
            ["own.example/app"]
        );
    }
}

//! `nydusctl cache prune`: has the daemons evict an image, what is unused, or what exceeds a size.
//!
//! Of data in use, the mirror's copy goes first: containers read from nydusd's, which stays if no source has the blob
//! any more. If that keeps an idle image's blob, the mirror keeps it too, because it may have the rest.

use std::collections::{BTreeMap, BTreeSet};

use nydus_control::socket;
use nydus_host::space::Size;
use nydusd_api::Client;
use nydusd_api::cache::{Prune, Pruned};
use nydusd_api::client::ClientError;
use serde_json::json;

use super::select::Selection;
use super::survey::{Cache, Kind, Survey, call};
use super::terminal::{count, escape};
use super::{BLOBS_PER_REQUEST, Outcome, short_id};

pub(super) enum Goal {
    Image(Selection),
    Unused,
    /// Of all caches together, in bytes.
    Size(u64),
}

/// What one step may evict.
#[derive(Clone, Copy)]
enum Scope<'a> {
    Blobs(&'a BTreeSet<String>),
    /// What no image with containers has; these are their blobs.
    Unused(&'a BTreeSet<&'a String>),
    All,
}

/// The pruning of one cache.
struct Progress<'a> {
    survey: &'a Survey,
    cache: &'a Cache,
    freed: u64,
    /// The blobs that should have gone, each with the reason.
    kept: BTreeMap<String, String>,
    errors: BTreeSet<String>,
}

pub(super) async fn run(survey: &Survey, goal: &Goal) -> Outcome {
    run_after(survey, goal, 0).await
}

/// Prunes all caches towards `goal`, and reports what was freed and what was kept.
/// The mirror has freed `by_mirror` bytes since the survey.
pub(super) async fn run_after(survey: &Survey, goal: &Goal, by_mirror: u64) -> Outcome {
    let freed = |cache: &Cache| if cache.kind == Kind::Mirror { by_mirror } else { 0 };
    let start = |cache| Progress {
        survey,
        cache,
        freed: freed(cache),
        kept: BTreeMap::new(),
        errors: BTreeSet::new(),
    };
    let mut all: Vec<Progress<'_>> = survey.caches.iter().map(start).collect();

    let in_use = survey
        .images
        .iter()
        .filter(|image| image.is_in_use())
        .flat_map(|image| &image.blobs)
        .collect();
    let (blobs, shared) = match goal {
        Goal::Image(selection) => split_shared(survey, selection),
        Goal::Unused | Goal::Size(_) => Default::default(),
    };

    // Each step prunes one kind of cache. To reach a size, unused blobs go before those of images in use.
    let unused = [
        (Kind::Nydusd, Scope::Unused(&in_use)),
        (Kind::Mirror, Scope::Unused(&in_use)),
    ];
    let (steps, size) = match goal {
        Goal::Image(_) => (
            vec![
                (Kind::Mirror, Scope::Blobs(&blobs)),
                (Kind::Nydusd, Scope::Blobs(&blobs)),
            ],
            0,
        ),
        Goal::Unused => (unused.into(), 0),
        Goal::Size(size) => (
            [unused, [(Kind::Mirror, Scope::All), (Kind::Nydusd, Scope::All)]].concat(),
            *size,
        ),
    };

    // The caches of a step share the excess that the earlier steps have left.
    for (kind, scope) in steps {
        let excess = all.iter().map(Progress::used).sum::<u64>().saturating_sub(size);
        let spared = BTreeSet::from_iter(all.iter().flat_map(|progress| progress.kept.keys().cloned()));
        let mut caches: Vec<_> = all.iter_mut().filter(|progress| progress.cache.kind == kind).collect();
        let sizes: Vec<_> = caches.iter().map(|progress| progress.used()).collect();

        // The largest caches shrink to one common size.
        let to = level(&sizes, excess);
        for progress in &mut caches {
            // If the survey may have missed an image with containers, only a running nydusd knows which blobs are
            // unused. Other caches then skip this step.
            let is_blind = survey.hidden_images && (kind == Kind::Mirror || progress.cache.servers.is_empty());
            match (scope, goal) {
                (Scope::Unused(_), Goal::Unused) if is_blind => {
                    progress
                        .errors
                        .insert("the images in use are unknown: start or upgrade the snapshotter".to_owned());
                }
                (Scope::Unused(_), _) if is_blind => {}
                _ => progress.prune(scope, &spared, to).await,
            }
        }
    }

    // Once the size is reached, a blob that was kept is no failure.
    let size = matches!(goal, Goal::Size(_)).then_some(size);
    if size.is_some_and(|size| all.iter().map(Progress::used).sum::<u64>() <= size) {
        for progress in all.iter_mut() {
            progress.kept.clear();
        }
    }
    report(&all, &shared, size)
}

/// Returns the blobs of a selection that may go, and those that stay, each with another image that has containers.
fn split_shared(survey: &Survey, selection: &Selection) -> (BTreeSet<String>, BTreeMap<String, String>) {
    let mut blobs = selection.blobs.clone();
    let mut shared = BTreeMap::new();
    for other in survey
        .images
        .iter()
        .filter(|image| image.is_in_use() && !selection.images.contains(&image.id))
    {
        shared.extend(
            other
                .blobs
                .iter()
                .filter_map(|blob| Some((blobs.take(blob)?, other.title()))),
        );
    }
    (blobs, shared)
}

/// Returns the largest size to which directories can be cut so that they lose `excess`: a daemon takes one size for all
/// that it has.
fn level(sizes: &[u64], excess: u64) -> u64 {
    let mut sizes = sizes.to_vec();
    sizes.sort_unstable_by(|one, other| other.cmp(one));
    let mut sum = 0;
    let levels = sizes.iter().zip(1..).map(|(size, directories)| {
        sum += size;
        sum.saturating_sub(excess) / directories
    });
    levels.max().unwrap_or(0)
}

impl Progress<'_> {
    fn used(&self) -> u64 {
        self.cache.used.saturating_sub(self.freed)
    }

    /// Evicts from `scope` until the cache has at most `to` bytes. Unused blobs stay if an earlier step has `spared` them.
    async fn prune(&mut self, scope: Scope<'_>, spared: &BTreeSet<String>, to: u64) {
        let cache = self.cache;
        let mut blobs: Vec<String> = cache.blobs.keys().cloned().collect();
        let is_kept = |id: &String| {
            self.survey
                .items
                .iter()
                .any(|item| (item.pinned || item.replica) && item.blobs.contains(id))
        };
        blobs.retain(|id| match scope {
            Scope::Blobs(blobs) => blobs.contains(id),
            Scope::Unused(in_use) => !in_use.contains(id) && !is_kept(id) && !spared.contains(id),
            Scope::All => true,
        });
        blobs.sort_by_key(|id| cache.blobs[id].last_read);

        // A directory that no daemon serves is pruned by deleting its files.
        if cache.servers.is_empty() {
            return self.delete(&blobs, to);
        }

        let request = |blobs, unused| Prune { blobs, unused, to };
        let requests = match (scope, cache.kind) {
            (Scope::All, _) => vec![request(None, false)],
            (Scope::Unused(_), Kind::Nydusd) => vec![request(None, true)],
            _ => {
                let parts = blobs.chunks(BLOBS_PER_REQUEST);
                parts.map(|part| request(Some(part.to_vec()), false)).collect()
            }
        };

        // The daemon whose blobs have been idle for longest is asked first.
        let mut servers: Vec<_> = cache.servers.iter().enumerate().collect();
        servers.sort_by_key(|(_, server)| {
            server
                .blobs
                .iter()
                .filter_map(|id| cache.blobs.get(id)?.last_read)
                .max()
        });
        for (index, server) in servers {
            for request in &requests {
                if self.used() <= to {
                    return;
                }
                match send(cache.kind, &server.client, request).await {
                    Ok(Pruned { freed, kept }) => {
                        self.freed += freed;
                        self.kept
                            .extend(kept.into_iter().filter(|(blob, _)| cache.concerns(index, blob)));
                    }
                    Err(error) => {
                        self.errors.insert(error.to_string());
                        break;
                    }
                }
            }
        }
    }

    /// Deletes whole blobs from a directory that no daemon can prune. Those of images stay: nothing has checked their
    /// sources.
    fn delete(&mut self, blobs: &[String], to: u64) {
        let blobs: BTreeSet<&String> = blobs.iter().collect();
        let listed =
            nydusd_api::cache_files::usage(&self.cache.path).map_err(|error| self.errors.insert(error.to_string()));
        for files in listed.into_iter().flatten().filter(|files| blobs.contains(&files.blob)) {
            if self.used() <= to {
                return;
            }
            let mut users = self.survey.images.iter();
            if self.survey.hidden_images || users.any(|image| image.blobs.contains(&files.blob)) {
                self.kept.insert(
                    files.blob,
                    "an image may need it, and no nydusd can check its source".to_owned(),
                );
                continue;
            }
            let reason = match files.is_named_by_digest().then(|| files.remove()) {
                Some(Ok(true)) => {
                    self.freed += files.bytes;
                    continue;
                }
                Some(Ok(false)) => "a nydusd that cannot prune has it open".to_owned(),
                Some(Err(error)) => error.to_string(),
                None => "it is not named by a digest, so it may belong to another program".to_owned(),
            };
            self.kept.insert(files.blob, reason);
        }
    }
}

async fn send(kind: Kind, client: &Client, request: &Prune) -> Result<Pruned, ClientError> {
    if kind == Kind::Nydusd {
        return client.prune_cache(request).await;
    }
    let request = socket::Prune {
        blobs: request.blobs.clone(),
        to: request.to,
    };
    call(client, "/cache/prune", Some(json!(request))).await
}

/// Kept blobs that are named for each reason.
const MAX_LISTED: usize = 10;

/// Describes a finished prune as text and as JSON. `shared` maps each spared blob to an image that still uses it, and
/// `size` is the size that was to be reached.
fn report(all: &[Progress<'_>], shared: &BTreeMap<String, String>, size: Option<u64>) -> Outcome {
    let mut users: BTreeMap<&String, u64> = BTreeMap::new();
    for image in shared.values() {
        *users.entry(image).or_default() += 1;
    }
    let mut lines: Vec<String> = users
        .iter()
        .map(|(image, blobs)| format!("kept {} that {image} uses", count(*blobs, "blob")))
        .collect();

    let mut caches = Vec::new();
    for progress in all {
        let Cache { kind, path, .. } = progress.cache;
        let Progress { kept, errors, .. } = progress;
        let freed = progress.freed;
        let mut by_reason: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
        for (blob, reason) in kept {
            by_reason.entry(reason).or_default().push(blob);
        }
        for (reason, blobs) in by_reason {
            lines.extend(
                blobs
                    .iter()
                    .take(MAX_LISTED)
                    .map(|blob| format!("{kind}: kept blob {}: {reason}", short_id(blob))),
            );
            if blobs.len() > MAX_LISTED {
                lines.push(format!("{kind}: and {} more", blobs.len() - MAX_LISTED));
            }
        }
        lines.extend(errors.iter().map(|error| format!("{kind}: not pruned: {error}")));
        lines.push(format!("{kind}: freed {}, {} left", Size(freed), Size(progress.used())));
        caches.push(json!({
            "cache": kind, "path": path.to_string_lossy(), "freed": freed, "used": progress.used(), "kept": kept,
            "errors": errors,
        }));
    }
    if all.is_empty() {
        lines.push("nothing is cached".to_owned());
    }

    let freed: u64 = all.iter().map(|it| it.freed).sum();
    let used: u64 = all.iter().map(Progress::used).sum();
    let is_done = all
        .iter()
        .all(|progress| progress.kept.is_empty() && progress.errors.is_empty());
    // An empty cache still has directories and an index.
    if is_done && size.is_some_and(|size| used > size) {
        lines.push(format!(
            "{} cannot be evicted: bookkeeping, or data that is being read",
            Size(used)
        ));
    }
    Outcome {
        text: lines.iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n"),
        json: json!({"ok": is_done, "freed": freed, "used": used, "shared": shared, "caches": caches}),
        failure: (!is_done).then(|| "not everything could be freed".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::select::select;
    use super::*;

    #[test]
    fn blobs_of_running_images_stay() {
        let survey = Survey::example(&[("one", "abc", 1), ("running", "b", 1), ("idle", "c", 0)]);
        let (blobs, shared) = split_shared(&survey, &select(&survey, "one").unwrap());
        assert_eq!(blobs, ["a".repeat(64), "c".repeat(64)].into());
        assert_eq!(shared, [("b".repeat(64), "running (ID 2)".to_owned())].into());
    }

    #[test]
    fn level_cuts_largest_directories_first() {
        assert_eq!(
            [0, 30, 80, 500].map(|excess| level(&[40, 100], excess)),
            [100, 70, 30, 0]
        );
        assert_eq!(level(&[], 1), 0);
    }

    #[tokio::test]
    async fn closed_files_go_without_a_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let [used, open, closed] = ["a", "b", "c"].map(|id| dir.path().join(format!("{}.blob.data", id.repeat(64))));
        [&used, &open, &closed]
            .iter()
            .for_each(|path| std::fs::write(path, "x").unwrap());
        let lock = std::fs::File::open(&open).unwrap();
        lock.lock().unwrap();
        let mut survey = Survey {
            hidden_images: true,
            ..Survey::example(&[("one", "a", 1)])
        };
        survey.caches.truncate(1);
        survey.caches[0].path = dir.path().to_owned();
        assert!(run(&survey, &Goal::Unused).await.failure.is_some() && closed.exists());

        assert!(run(&survey, &Goal::Size(0)).await.failure.is_some() && closed.exists());

        survey.hidden_images = false;
        let pruned = run(&survey, &Goal::Size(0)).await;
        assert_eq!([used, open, closed].map(|path| path.exists()), [true, true, false]);
        assert!(
            pruned.failure.is_some() && pruned.text.contains("kept blob bbbbbbbbbbbb"),
            "{}",
            pruned.text
        );
    }
}

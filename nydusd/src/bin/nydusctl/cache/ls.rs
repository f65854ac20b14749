//! `nydusctl cache ls`: both caches by image, model, package and file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use nydus_control::socket::collections::Item;
use nydus_host::space::Size;
use nydus_host::text;
use serde::Serialize;
use serde_json::{Value, json};

use super::Outcome;
use super::short_id;
use super::survey::{Cache, Image, Kind, Survey};
use super::terminal::{count, table};

/// The table has so many blobs of no image, the largest ones.
const MAX_BLOB_ROWS: usize = 10;

/// What the caches have of some blobs, in allocated bytes; `None` for a cache that was not found.
#[derive(Debug, Default, Serialize)]
struct Cached {
    nydusd: Option<u64>,
    mirror: Option<u64>,
    last_read: Option<u64>,
}

impl Cached {
    fn of<'a>(survey: &Survey, blobs: impl IntoIterator<Item = &'a String> + Clone) -> Self {
        let mut cached = Self::default();
        for cache in &survey.caches {
            let used = if cache.kind == Kind::Nydusd {
                &mut cached.nydusd
            } else {
                &mut cached.mirror
            };
            let used = used.get_or_insert(0);
            for blob in blobs.clone().into_iter().filter_map(|id| cache.blobs.get(id)) {
                *used += blob.used;
                cached.last_read = cached.last_read.max(blob.last_read);
            }
        }
        cached
    }

    /// Returns the columns NYDUSD, MIRROR and LAST READ.
    fn columns(&self, now: u64) -> [String; 3] {
        let read = self
            .last_read
            .map_or_else(|| "-".into(), |time| ago(now.saturating_sub(time)));
        [bytes(self.nydusd), bytes(self.mirror), read]
    }
}

pub(super) fn run(survey: &Survey) -> Outcome {
    list(survey, now())
}

pub(super) fn now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Says why an item stays, and for how long.
pub(super) fn kept(item: &Item, now: u64) -> String {
    let why = [(item.pinned, "pinned"), (item.replica, "replica")]
        .into_iter()
        .filter(|(is, _)| *is)
        .map(|(_, why)| why.to_owned());
    let words: Vec<String> = why
        .chain(
            item.expires
                .map(|end| format!("{} left", span(end.saturating_sub(now)))),
        )
        .collect();
    if words.is_empty() { "-".into() } else { words.join(", ") }
}

/// Names the containers of the images that were made from a peer's false checksums.
fn falsified_images_error(survey: &Survey) -> Option<String> {
    let images = survey
        .images
        .iter()
        .filter(|image| survey.items.iter().any(|item| !item.refuted.is_disjoint(&image.blobs)));
    let describe = |image: &Image| format!("{}, with the containers {:?}", image.title(), image.snapshots);
    let images: Vec<String> = images.map(describe).collect();
    (!images.is_empty()).then(|| {
        format!(
            "a peer has signed false checksums; stop the containers of these images, and remove the images: {}",
            images.join("; ")
        )
    })
}

/// Builds the tables of images, items and caches, and the same as JSON.
fn list(survey: &Survey, now: u64) -> Outcome {
    let all: BTreeSet<&String> = survey.caches.iter().flat_map(|cache| cache.blobs.keys()).collect();
    let named: BTreeSet<&String> = survey.items.iter().flat_map(|item| &item.blobs).collect();
    let others = other_blobs(survey, &all, &named);
    let total = Cached::of(survey, all.iter().copied());

    let mut rows = vec![
        [
            "ID",
            "IMAGE",
            "SIZE",
            "NYDUSD",
            "MIRROR",
            "LAST READ",
            "CONTAINERS",
            "COMPLETE",
            "REUSED",
        ]
        .map(String::from),
    ];
    let images = list_images(survey, now, &mut rows);
    let sources = list_sources(survey, &named, now, &mut rows);
    list_other_blobs(survey, &others, now, &mut rows);
    let mut last = blobs_row("total (shared blobs once)", &total, now);
    // The total has no time of a last read.
    last[5].clear();
    rows.push(last);

    let mut caches = vec![["CACHE", "USED", "QUOTA", "KEEP FREE", "MIN FREE", "DISK FREE", "PATH"].map(String::from)];
    caches.extend(survey.caches.iter().map(cache_row));
    let mut item_rows = vec![["URL", "SIZE", "NYDUSD", "MIRROR", "LAST READ", "KEPT"].map(String::from)];
    let items = list_items(survey, now, &mut item_rows);
    let item_table = if items.is_empty() {
        String::new()
    } else {
        table(&item_rows, 1..5) + "\n\n"
    };

    let thresholds = thresholds_text(&survey.caches);
    let json = json!({
        "images": images,
        "items": items,
        "sources": sources,
        "other_blobs": others.iter().map(blob_json).collect::<Vec<_>>(),
        "total": total,
        "caches": survey.caches.iter().map(cache_json).collect::<Vec<_>>(),
    });
    Outcome {
        // The ranges select the columns that are aligned to the right.
        text: format!(
            "{}\n\n{item_table}{}{thresholds}",
            table(&rows, 2..),
            table(&caches, 1..6)
        ),
        json,
        failure: falsified_images_error(survey),
    }
}

/// Returns the blobs that belong to no image, source or item, the largest first. `named` has the blobs of the items.
fn other_blobs<'a>(
    survey: &'a Survey,
    all: &BTreeSet<&'a String>,
    named: &BTreeSet<&'a String>,
) -> Vec<(&'a String, Cached)> {
    let owned: BTreeSet<&String> = survey
        .images
        .iter()
        .map(|image| &image.blobs)
        .chain(survey.sources.values())
        .flatten()
        .collect();
    let owned = &owned | named;
    let mut others: Vec<_> = all
        .difference(&owned)
        .map(|id| (*id, Cached::of(survey, [*id])))
        .collect();
    others.sort_by_key(|(_, cached)| std::cmp::Reverse(cached.nydusd.unwrap_or(0) + cached.mirror.unwrap_or(0)));
    others
}

/// Returns the row of some blobs that are not an image.
fn blobs_row(name: &str, cached: &Cached, now: u64) -> [String; 9] {
    row("", name, String::new(), cached, Default::default(), now)
}

/// Adds a row for each source with blobs that no item names, and returns the JSON of all sources.
fn list_sources(survey: &Survey, named: &BTreeSet<&String>, now: u64, rows: &mut Vec<[String; 9]>) -> Vec<Value> {
    let mut sources = Vec::new();
    for (name, blobs) in &survey.sources {
        let cached = Cached::of(survey, blobs);
        let unnamed: Vec<&String> = blobs.iter().filter(|blob| !named.contains(blob)).collect();
        if !unnamed.is_empty() {
            let name = format!("source {name} ({})", count(unnamed.len() as u64, "file"));
            rows.push(blobs_row(&name, &Cached::of(survey, unnamed), now));
        }
        sources.push(json!({ "name": name, "mirror": cached.mirror, "last_read": cached.last_read, "blobs": blobs }));
    }
    sources
}

/// Adds a row for each of the first [`MAX_BLOB_ROWS`] blobs, and one for the rest.
fn list_other_blobs(survey: &Survey, others: &[(&String, Cached)], now: u64, rows: &mut Vec<[String; 9]>) {
    let owner = if survey.hidden_images {
        "no known image"
    } else {
        "no image"
    };
    let (shown, rest) = others.split_at(others.len().min(MAX_BLOB_ROWS));
    rows.extend(
        shown
            .iter()
            .map(|(id, cached)| blobs_row(&format!("blob {} ({owner})", short_id(id)), cached, now)),
    );
    if !rest.is_empty() {
        let name = format!("{} ({owner})", count(rest.len() as u64, "more blob"));
        rows.push(blobs_row(
            &name,
            &Cached::of(survey, rest.iter().map(|(id, _)| *id)),
            now,
        ));
    }
}

fn blob_json((id, cached): &(&String, Cached)) -> Value {
    json!({
        "id": id,
        "nydusd": cached.nydusd,
        "mirror": cached.mirror,
        "last_read": cached.last_read,
    })
}

fn cache_json(cache: &Cache) -> Value {
    json!({
        "cache": cache.kind,
        "path": cache.path.to_string_lossy(),
        "used": cache.used,
        "limits": cache.limits,
        "disk": cache.disk,
        "thresholds": cache.thresholds,
    })
}

/// Returns a paragraph with the thresholds that the automatic limits follow. Caches with the same share a line.
fn thresholds_text(caches: &[Cache]) -> String {
    let mut followers: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for cache in caches {
        let is_automatic = cache.limits.is_some_and(|limits| limits.follows_kubelet());
        if let Some(report) = cache.thresholds.as_ref().filter(|_| is_automatic) {
            followers
                .entry(report.to_string())
                .or_default()
                .push(cache.kind.to_string());
        }
    }
    let line = |(report, mut kinds): (String, Vec<String>)| {
        kinds.dedup();
        format!("\nFor {}, {}", kinds.join(" and "), text::printable(&report))
    };
    let lines: String = followers.into_iter().map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// Adds the rows of all images, with one more for each further name, and returns their JSON.
fn list_images(survey: &Survey, now: u64, rows: &mut Vec<[String; 9]>) -> Vec<Value> {
    let mut images = Vec::new();
    for image in &survey.images {
        // CRI adds a name with the digest to each tag.
        let has_tag = |repository: &str| {
            image
                .names
                .iter()
                .any(|name| name.starts_with(&format!("{repository}:")))
        };
        let mut names = image
            .names
            .iter()
            .filter(|name| !name.split_once('@').is_some_and(|(name, _)| has_tag(name)));

        let cached = Cached::of(survey, &image.blobs);
        let containers = image
            .containers
            .map_or_else(|| "?".into(), |containers| containers.to_string());
        let complete = image
            .complete
            .map_or("-", |is| if is { "yes" } else { "no" })
            .to_owned();
        rows.push(row(
            &image.id,
            names.next().map_or("-", String::as_str),
            bytes(image.size),
            &cached,
            [containers, complete, bytes(image.reused)],
            now,
        ));
        rows.extend(names.map(|name| ["", name, "", "", "", "", "", "", ""].map(String::from)));

        images.push(json!({
            "id": image.id,
            "names": image.names,
            "digests": image.digests,
            "size": image.size,
            "nydusd": cached.nydusd,
            "mirror": cached.mirror,
            "last_read": cached.last_read,
            "complete": image.complete,
            "containers": image.containers,
            "snapshots": image.snapshots,
            "blobs": image.blobs,
            "reused": image.reused,
        }));
    }
    images
}

/// Adds the rows of all items, and returns their JSON. Unpinned files of servers share one row if there are many.
fn list_items(survey: &Survey, now: u64, rows: &mut Vec<[String; 6]>) -> Vec<Value> {
    let mut items = Vec::new();
    let is_loose = |item: &&Item| item.url.starts_with("http") && !item.pinned;
    let loose: Vec<&Item> = survey.items.iter().filter(is_loose).collect();
    let folds = loose.len() > MAX_BLOB_ROWS;

    for item in &survey.items {
        let cached = Cached::of(survey, &item.blobs);
        if !(folds && is_loose(&item)) {
            let [nydusd, mirror, read] = cached.columns(now);
            let size = bytes(Some(item.size));
            rows.push([item.url.clone(), size, nydusd, mirror, read, kept(item, now)]);
        }
        let mut json = json!(item);
        json["nydusd"] = json!(cached.nydusd);
        json["mirror"] = json!(cached.mirror);
        json["last_read"] = json!(cached.last_read);
        items.push(json);
    }

    if folds {
        let [nydusd, mirror, _] = Cached::of(survey, loose.iter().flat_map(|item| &item.blobs)).columns(now);
        let name = format!("{} files of servers (see --raw)", loose.len());
        let size = loose.iter().map(|item| item.size).sum();
        rows.push([name, bytes(Some(size)), nydusd, mirror, "-".into(), "-".into()]);
    }
    items
}

fn row(
    id: &str,
    name: &str,
    size: String,
    cached: &Cached,
    [containers, complete, reused]: [String; 3],
    now: u64,
) -> [String; 9] {
    let [nydusd, mirror, read] = cached.columns(now);
    [
        id.into(),
        name.into(),
        size,
        nydusd,
        mirror,
        read,
        containers,
        complete,
        reused,
    ]
}

/// Formats a cache's row of the table: its usage, its limits and the free space of its disk.
fn cache_row(cache: &Cache) -> [String; 7] {
    let disk = cache.disk;
    let [quota, keep_free, min_free] = match cache.limits {
        Some(limits) => [
            limits
                .quota
                .map_or_else(|| "none".into(), |quota| Size(quota).to_string()),
            limits.keep_free.to_string(),
            if limits.follows_kubelet() {
                "auto".into()
            } else {
                limits.min_free.to_string()
            },
        ],
        None => ["?"; 3].map(String::from),
    };

    let free = match disk.size {
        0 => "-".to_owned(),
        size => format!(
            "{} ({}%)",
            Size(disk.available),
            u128::from(disk.available) * 100 / u128::from(size)
        ),
    };
    let used = Size(cache.used).to_string();
    let path = cache.path.display().to_string();
    [cache.kind.to_string(), used, quota, keep_free, min_free, free, path]
}

fn bytes(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".into(), |bytes| Size(bytes).to_string())
}

fn ago(seconds: u64) -> String {
    span(seconds) + " ago"
}

fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_blobs_count_once_in_totals() {
        let mut survey = Survey::example(&[("one:1 one@sha256:1 alias:1", "abc", 2), ("two:1", "cd", 0)]);
        survey.images[1].reused = Some(1 << 20);
        let listed = list(&survey, 1300);
        let expected = "\
ID  IMAGE                         SIZE   NYDUSD   MIRROR  LAST READ  CONTAINERS  COMPLETE   REUSED
1   one:1                            -  3.0 MiB  3.0 MiB  5 min ago           2         -        -
    alias:1
2   two:1                            -  2.0 MiB  2.0 MiB  5 min ago           0         -  1.0 MiB
    blob eeeeeeeeeeee (no image)        1.0 MiB  1.0 MiB  5 min ago
    total (shared blobs once)           5.0 MiB  5.0 MiB

CACHE      USED  QUOTA  KEEP FREE  MIN FREE      DISK FREE  PATH
nydusd  5.0 MiB   none        20%      auto  1.0 GiB (25%)  /nydusd
mirror  5.0 MiB   none        20%      auto  1.0 GiB (25%)  /mirror";
        assert_eq!(listed.text, expected);
        assert_eq!(listed.json["total"]["mirror"], 5 << 20);
    }

    #[test]
    fn files_count_for_their_source() {
        let mut survey = Survey::example(&[("one:1", "abc", 0)]);
        survey
            .sources
            .insert("hub".into(), ["d", "e"].map(|blob| blob.repeat(64)).into());
        let listed = list(&survey, 1300);
        assert!(
            listed.text.contains("source hub (2 files)") && !listed.text.contains("no image"),
            "{}",
            listed.text
        );
        assert_eq!(listed.json["sources"][0]["mirror"], 2 << 20);
    }
}

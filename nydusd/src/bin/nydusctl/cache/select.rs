//! Finds what a user means by IMAGE.

use std::collections::BTreeSet;

use anyhow::bail;
use nydus_control::socket::collections::Item;
use nydus_registry::registry::Reference;

use super::survey::{Image, Survey};
use super::terminal::escape;

/// Fewer digits of a digest are too easily a name or an id.
const MIN_DIGITS: usize = 6;
const MAX_CANDIDATES: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// Several if they have the same blobs, as one image in two namespaces does. None for a single blob.
    pub(super) images: Vec<String>,
    pub(super) blobs: BTreeSet<String>,
}

/// Resolves what the user has `typed` to blobs: those of an image, those of a URL in the mirror, or a single one.
pub(super) fn select(survey: &Survey, typed: &str) -> anyhow::Result<Selection> {
    let reference = typed.parse::<Reference>().ok();
    let is_name = |name: &String| name == typed || (reference.is_some() && name.parse().ok() == reference);
    let digits = typed.rsplit_once('@').map_or(typed, |(_, digest)| digest);
    let digits = digits.strip_prefix("sha256:").unwrap_or(digits);
    let is_digest = |id: &String| digits.len() >= MIN_DIGITS && id.trim_start_matches("sha256:").starts_with(digits);

    // The first rule that matches decides: ID, name, digest, then abbreviated name. Several matches are ambiguous only
    // if their blobs differ.
    let rules: [&dyn Fn(&Image) -> bool; 4] = [
        &|image| image.id.trim_start_matches('/') == typed.trim_start_matches('/') && !typed.is_empty(),
        &|image| image.names.iter().any(is_name),
        &|image| image.digests.iter().any(is_digest),
        &|image| image.names.iter().any(|name| abbreviates(typed, name)),
    ];
    for rule in rules {
        let found: Vec<&Image> = survey.images.iter().filter(|image| rule(image)).collect();
        let Some(first) = found.first() else { continue };
        if found.iter().any(|image| image.blobs != first.blobs) {
            bail!(
                "{typed:?} is ambiguous; use one of these names or IDs: {}",
                list(found.iter().map(|it| it.title()))
            );
        }
        let images = found.iter().map(|image| image.id.clone()).collect();
        return Ok(Selection {
            images,
            blobs: first.blobs.clone(),
        });
    }

    if let Some(item) = item(survey, typed)? {
        return Ok(Selection {
            images: Vec::new(),
            blobs: item.blobs.clone(),
        });
    }

    // The last possibility is the beginning of a blob's ID.
    let blobs: BTreeSet<String> = survey
        .caches
        .iter()
        .flat_map(|cache| cache.blobs.keys())
        .filter(|id| is_digest(id))
        .cloned()
        .collect();
    match blobs.len() {
        1 => Ok(Selection {
            images: Vec::new(),
            blobs,
        }),
        2.. => bail!(
            "{typed:?} is ambiguous; it begins these blobs: {}",
            list(blobs.into_iter())
        ),
        0 if survey.images.is_empty() => bail!("no image {typed:?}: no lazy image is known"),
        0 => {
            // The likeliest candidates first.
            let word = without_tag(typed).rsplit('/').next().unwrap_or_default();
            let mut titles: Vec<String> = survey.images.iter().map(Image::title).collect();
            titles.sort_by_key(|title| !title.contains(word));
            bail!("no image {typed:?}; there are: {}", list(titles.into_iter()))
        }
    }
}

/// Finds a model, package, file or put by its URL, or by the end of that without the revision.
pub(super) fn item<'a>(survey: &'a Survey, typed: &str) -> anyhow::Result<Option<&'a Item>> {
    let names = |item: &'a Item| item.aliases.iter().chain([&item.url]);
    let is_named = |url: &String| url == typed || abbreviates(typed, url) || url.split('@').next() == Some(typed);
    let found: Vec<&Item> = survey.items.iter().filter(|item| names(item).any(is_named)).collect();
    if found.len() > 1 {
        bail!(
            "{typed:?} is ambiguous; use one of these URLs: {}",
            list(found.iter().map(|item| item.url.clone()))
        );
    }
    Ok(found.first().copied())
}

/// Whether `typed` is `name` without its first components, its tag or its digest.
fn abbreviates(typed: &str, name: &str) -> bool {
    let tagged = name.split('@').next().unwrap_or(name);
    [name, tagged, without_tag(tagged)].iter().any(|name| {
        name.strip_suffix(typed)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
    }) && !typed.is_empty()
}

fn without_tag(name: &str) -> &str {
    // A colon before the last slash is that of a port.
    name.rsplit_once(':')
        .filter(|(_, tag)| !tag.contains('/'))
        .map_or(name, |(name, _)| name)
}

fn list(candidates: impl ExactSizeIterator<Item = String>) -> String {
    let more = candidates.len().saturating_sub(MAX_CANDIDATES);
    let text = escape(&candidates.take(MAX_CANDIDATES).collect::<Vec<_>>().join(", "));
    if more == 0 {
        text
    } else {
        format!("{text} and {more} more")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_match_what_users_type() {
        let survey = Survey::example(&[
            ("docker.io/library/nginx:latest r.example:5000/web:1", "a", 0),
            ("docker.io/library/nginx:1.27", "b", 0),
            ("r.example:5000/team/app:1", "c", 0),
            ("r.example:5000/team/app:2", "d", 0),
            ("r.example:5000/team/app:2", "d", 0),
        ]);
        let found = |typed: &str| {
            select(&survey, typed)
                .map(|found| found.images.join(" "))
                .map_err(|e| e.to_string())
        };
        let pinned = format!("nginx@sha256:{}", "2".repeat(64));
        for (typed, ids) in [
            ("nginx", "1"),
            ("web", "1"),
            ("r.example:5000/web", "1"),
            ("library/nginx:1.27", "2"),
            (&pinned, "2"),
            ("3", "3"),
            ("333333", "3"),
            ("app:1", "3"),
            ("team/app:2", "4 5"),
            ("sha256:eeeeee", ""),
        ] {
            assert_eq!(found(typed).as_deref(), Ok(ids), "{typed}");
        }
        let ambiguous = found("app").unwrap_err();
        assert!(ambiguous.contains("app:1 (ID 3), r.example:5000/team/app:2 (ID 4)") && !ambiguous.contains("nginx"));
        for typed in ["", "/", "pp", "app:3", "33", "sha256:", "5000/web"] {
            assert!(found(typed).unwrap_err().contains("(ID 1)"), "{typed}");
        }
    }
}

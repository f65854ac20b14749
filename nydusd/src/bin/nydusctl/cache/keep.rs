//! `nydusctl cache pin`, `unpin` and `rm`.

use anyhow::{Context as _, bail};
use nydus_control::socket::collections::{Item, Named, Pin, Released, Removed, WithOmissions};
use nydus_host::space::Size;
use serde_json::json;

use super::prune::{self, Goal};
use super::select;
use super::survey::Survey;
use super::terminal::escape;
use super::{Outcome, ls};
use crate::filter::Filter;
use crate::mirror::{Login, MirrorSocket, warn_of};

/// Returns the URL of what a user has typed: an item or an image of `cache ls`, a URL, or the name of an image that is
/// not here.
fn url_of(survey: &Survey, typed: &str) -> anyhow::Result<String> {
    if typed.contains("://") {
        return Ok(typed.to_owned());
    }
    if let Some(image) = select::select(survey, typed)
        .ok()
        .and_then(|found| survey.images.iter().find(|image| found.images.contains(&image.id)))
    {
        // Its tag may have moved.
        let name = image
            .names
            .iter()
            .find(|name| name.contains('@'))
            .or(image.names.first());
        return Ok(format!(
            "oci://{}",
            name.with_context(|| format!("{} has no name; give its URL", image.title()))?
        ));
    }
    Ok(select::item(survey, typed)?.map_or_else(|| format!("oci://{typed}"), |item| item.url.clone()))
}

/// Runs `nydusctl cache pin`: the mirror fetches what the user has `typed`, and protects it from eviction.
pub(super) async fn pin(
    survey: &Survey,
    mirror: MirrorSocket,
    typed: &str,
    filter: &Filter,
    expires: Option<u64>,
    login: &Login,
) -> anyhow::Result<Outcome> {
    let url = url_of(survey, typed)?;
    let mirror = login.log_in(mirror, &url).await?;
    let url = filter.apply(&mirror, url).await?;
    let mut pinned: WithOmissions<Item> = mirror.follow("/cache/pin", &Pin { url, expires }, "fetched").await?;

    // This URL is set if only some of a model's weight files were selected.
    if let Some(all) = &pinned.omissions.all_weights {
        let warning =
            format!("the key `weights` leaves files out; for `hf download` of all files in an outage, pin {all}");
        pinned.omissions.warnings.push(warning);
    }
    let item = warn_of(pinned);
    let text = escape(&format!(
        "{}: {}, {}",
        item.url,
        Size(item.size),
        ls::kept(&item, ls::now())
    ));
    Ok(Outcome {
        text,
        json: json!(item),
        failure: None,
    })
}

pub(super) async fn unpin(survey: &Survey, mirror: MirrorSocket, typed: &str) -> anyhow::Result<Outcome> {
    let url = url_of(survey, typed)?;
    let released: Released = mirror.call("/cache/unpin", &Named { url }).await?;
    let lines: Vec<String> = released
        .urls
        .iter()
        .map(|url| escape(&format!("unpinned {url}")))
        .collect();
    Ok(Outcome {
        text: lines.join("\n"),
        json: json!(released),
        failure: None,
    })
}

/// Runs `nydusctl cache rm`. The mirror releases the data and drops its copy, and then nydusd's copy is pruned.
pub(super) async fn remove(survey: &Survey, mirror: Option<MirrorSocket>, typed: &str) -> anyhow::Result<Outcome> {
    let selection = select::select(survey, typed);
    let url = url_of(survey, typed)?;
    let released = match mirror {
        Some(mirror) => mirror
            .call::<Removed>("/cache/rm", &Named { url })
            .await
            .map_err(anyhow::Error::from),
        None => Err(anyhow::anyhow!("there is no mirror")),
    };

    // The mirror's error counts only for a URL that selects no image. Anything else is pruned without the mirror.
    let (mut selection, Removed { released, unreached }) = match (selection, released) {
        (Ok(selection), Err(_)) if !selection.images.is_empty() || !typed.contains("://") => {
            (selection, Removed::default())
        }
        (Err(unknown), Err(_)) if !typed.contains("://") => return Err(unknown),
        (_, Err(error)) => bail!(error),
        (selection, Ok(released)) => (selection.unwrap_or_default(), released),
    };
    // Blobs that other pinned or uploaded data shares are kept.
    let kept = survey
        .items
        .iter()
        .filter(|item| (item.pinned || item.replica) && !released.urls.contains(&item.url));
    for item in kept {
        selection.blobs.retain(|blob| !item.blobs.contains(blob));
    }

    let mut outcome = prune::run_after(survey, &Goal::Image(selection), released.freed).await;
    let removed = released.urls.iter().map(|url| format!("removed {url}"));
    let missed = unreached
        .iter()
        .map(|node| format!("not reached: {node}; it deletes its copy when it is back"));
    outcome.text = removed
        .chain(missed)
        .map(|line| escape(&line) + "\n")
        .collect::<String>()
        + &outcome.text;
    outcome.json["unreached"] = json!(unreached);
    outcome.json["removed"] = json!(released.urls);
    Ok(outcome)
}

//! `nydusctl image`: makes the image of a model, an artifact or a put, and prints the name that pins it.

use clap::Args;
use nydus_control::socket::collections::{Image, Listing, Named, WithOmissions};
use nydus_host::space::Size;
use serde_json::json;

use crate::cache::terminal;
use crate::filter::Filter;
use crate::mirror::{Login, Mirror, Place, url_of, warn_of};
use crate::progress;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[arg(value_parser = url_of)]
    url: String,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    place: Place,
}

pub(super) async fn run(Options { url, filter, login, place }: Options, raw: bool) -> anyhow::Result<()> {
    let image = make(&place.mirror()?.with(login.credential(&url)?), url, &filter).await?;
    terminal::output(&if raw { terminal::json(&json!(image)) } else { terminal::escape(&image.reference) })
}

pub(super) async fn make(mirror: &Mirror, url: String, filter: &Filter) -> anyhow::Result<Image> {
    let named = Named { url: filter.apply(mirror, url).await? };
    // A Nydus image has no such list, and the next request reports any other failure.
    if let Ok(WithOmissions::<Listing> { value, omissions }) = mirror.call("/files/list", &named).await
        && let Some(room) = omissions.lacking_room
    {
        progress::say(&format!(
            "warning: the files have {}, and the mirror has room for {}, beside its pins and nydusd's copy. A node that has to read \
             them for their checksums may download them again for each mount; raise its `quota`, or free some space",
            Size(value.files.iter().map(|file| file.size).sum()),
            Size(room)
        ));
    }
    Ok(warn_of(mirror.follow("/images", &named, "verified").await?))
}

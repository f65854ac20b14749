//! `nydusctl image`: makes the image of a model, an artifact or a put, and prints the name that pins it.

use clap::Args;
use nydus_control::socket::collections::{Image, Listing, Named, WithOmissions};
use nydus_host::space::Size;
use serde_json::json;

use crate::cache::terminal;
use crate::filter::Filter;
use crate::mirror::{Login, MirrorSocket, Place, url_of, warn_of};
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

pub(super) async fn run(options: Options, raw: bool) -> anyhow::Result<()> {
    let mirror = options.place.mirror()?.with(options.login.credential(&options.url)?);
    let Made { image, .. } = make(&mirror, options.url, &options.filter).await?;
    terminal::output(&if raw {
        terminal::json(&json!(image))
    } else {
        terminal::escape(&image.reference)
    })
}

pub(super) struct Made {
    pub(super) image: Image,
    /// Whether the mirror can keep the files beside nydusd's copy.
    pub(super) fits_twice: bool,
}

/// Has the mirror make a mountable image of the files at `url`. `fits_twice` in the result tells whether there is room
/// for the mirror's copy beside nydusd's.
pub(super) async fn make(mirror: &MirrorSocket, url: String, filter: &Filter) -> anyhow::Result<Made> {
    let named = Named {
        url: filter.apply(mirror, url).await?,
    };
    let mut fits_twice = true;
    // A Nydus image has no such list, and the next request reports any other failure.
    if let Ok(WithOmissions::<Listing> { value, omissions }) = mirror.call("/files/list", &named).await
        && let Some(room) = omissions.lacking_room
        && let Some(remedy) = omissions.room_remedy
    {
        fits_twice = false;
        progress::say(&format!(
            "warning: the files have {}, and the mirror has room for {}, beside its pins and nydusd's copy. \
             They may be downloaded again for each mount; {remedy}",
            Size(value.files.iter().map(|file| file.size).sum()),
            Size(room)
        ));
    }
    let image = warn_of(mirror.follow("/images", &named, "verified").await?);
    Ok(Made { image, fits_twice })
}

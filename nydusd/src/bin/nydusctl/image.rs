//! `nydusctl image`: makes the image of a model, an artifact or a put, and prints the name that pins it.

use clap::Args;
use nydus_control::socket::collections::{Image, Named};
use serde_json::json;

use crate::cache::terminal;
use crate::mirror::{Failure, Login, Mirror, Place, url_of, warn_of};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[arg(value_parser = url_of)]
    url: String,
    #[command(flatten)]
    login: Login,
    #[command(flatten)]
    place: Place,
}

pub(super) async fn run(Options { url, login, place }: Options, raw: bool) -> anyhow::Result<()> {
    let image = make(&place.mirror()?.with(login.credential(&url)?), url).await?;
    terminal::output(&if raw { terminal::json(&json!(image)) } else { terminal::escape(&image.reference) })
}

pub(super) async fn make(mirror: &Mirror, url: String) -> Result<Image, Failure> {
    mirror.follow("/images", &Named { url }, "verified").await.map(warn_of)
}

//! `nydusctl cache`: lists, pins, verifies and prunes nydusd's cache and the mirror's.

mod keep;
mod ls;
pub(super) mod places;
mod prune;
mod select;
pub(super) mod survey;
pub(super) mod terminal;
mod verify;

use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use nydus_host::space::Size;
use serde_json::Value;

use crate::filter::Filter;
use crate::mirror::{self, Login, MirrorSocket};
use crate::mount::host;
use places::Places;
use prune::Goal;
use survey::{Severity, Survey};

/// An id has at most 255 bytes, and nydusd accepts bodies of 51,200.
const BLOBS_PER_REQUEST: usize = 190;

pub(super) const AFTER_HELP: &str = "\
The snapshotter, its daemons and the mirror are found through their configuration files. With --sock, only that \
nydusd is used, and the mirror only if it is named.

IMAGE is a name (nginx, nginx:1.27, registry.example/app:1), a digest of an image or blob or its first 6 digits or \
more, or an ID from `cache ls`. It may also be the URL of a model, a package, a file or an upload, or the end of one \
that `cache ls` shows.

Exit status: 0 on success; 1 if a daemon failed, data was corrupt or could not be checked, or data could not be \
freed; 2 for invalid arguments.";

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    places: places::Flags,
    /// Directory of the mounts of `nydusctl mount`
    #[arg(long, global = true, value_name = "DIR", default_value = host::WORK_DIR, help_heading = "Places")]
    work_dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show both caches by image, model, package and file, and their limits
    #[command(visible_alias = "list", after_help = AFTER_HELP)]
    Ls,
    /// Fetch a whole image, model or file into the mirror's cache, and never evict it
    #[command(after_help = AFTER_HELP)]
    Pin {
        image: String,
        /// End the pin after this time, such as 30m or 7d
        #[arg(long, value_name = "TIME", value_parser = mirror::end_of)]
        ttl: Option<u64>,
        #[command(flatten)]
        filter: Filter,
        #[command(flatten)]
        login: Login,
    },
    /// Remove a pin, so that the data can be evicted again
    #[command(after_help = AFTER_HELP)]
    Unpin { image: String },
    /// Unpin and evict an image, a model or a file; an upload is removed from all nodes
    #[command(after_help = AFTER_HELP)]
    Rm { image: String },
    /// Compare cached data with its digests, and drop what is corrupt
    #[command(after_help = AFTER_HELP)]
    Verify {
        /// Only this image [default: everything]
        image: Option<String>,
    },
    /// Free disk space; what is read later is fetched again
    #[command(group = ArgGroup::new("what").required(true), after_help = AFTER_HELP)]
    Prune {
        /// Evict this image, except blobs that other images with containers use
        #[arg(group = "what")]
        image: Option<String>,
        /// Evict everything that no image with containers uses
        #[arg(long, group = "what")]
        unused: bool,
        /// Shrink both caches together to SIZE, such as 10GiB; unused data goes first
        #[arg(long, group = "what", value_name = "SIZE")]
        to: Option<Size>,
    },
}

/// The result of a subcommand.
struct Outcome {
    text: String,
    json: Value,
    /// Why the exit status is 1.
    failure: Option<String>,
}

/// Runs a subcommand of `nydusctl cache` on a survey of this node's caches and images, and prints its outcome.
pub(super) async fn run(options: Options, sock: Option<PathBuf>, raw: bool) -> anyhow::Result<()> {
    let is_single = sock.is_some();
    let places = Places::find(options.places, sock)?;
    let mut survey = Survey::take(&places).await;
    if !is_single {
        survey.add_host_mounts(&options.work_dir).await;
    }

    // Pins concern only the mirror, so these commands omit the survey's minor notes.
    let is_about_mirror = matches!(options.command, Command::Pin { .. } | Command::Unpin { .. });
    for note in survey
        .notes
        .iter()
        .filter(|note| !is_about_mirror || note.severity != Severity::Remark)
    {
        terminal::note(&format!("Note: {}", note.text));
    }
    if survey.caches.is_empty() && survey.images.is_empty() && survey.answered == 0 {
        ensure!(
            !survey.lacks(Severity::Unchecked),
            "no cache can be read: see the notes"
        );
        bail!("no cache found: name its place with --sock, --root or --mirror-dir");
    }

    let mirror = places
        .mirror
        .as_deref()
        .map(MirrorSocket::at)
        .context("only the mirror pins; omit --no-mirror, or give --mirror-dir");
    let mut outcome = match options.command {
        Command::Ls => ls::run(&survey),
        Command::Pin {
            image,
            ttl,
            filter,
            login,
        } => keep::pin(&survey, mirror?, &image, &filter, ttl, &login).await?,
        Command::Unpin { image } => keep::unpin(&survey, mirror?, &image).await?,
        Command::Rm { image } => keep::remove(&survey, mirror.ok(), &image).await?,
        Command::Verify { image } => {
            let selection = image.map(|image| select::select(&survey, &image)).transpose()?;
            verify::run(&survey, selection.as_ref()).await
        }
        Command::Prune { image, to, .. } => {
            let goal = match (image, to) {
                (Some(image), _) => Goal::Image(select::select(&survey, &image)?),
                (None, Some(Size(bytes))) => Goal::Size(bytes),
                (None, None) => Goal::Unused,
            };
            prune::run(&survey, &goal).await
        }
    };

    outcome.json["notes"] = survey.notes.iter().map(|note| note.text.as_str()).collect();
    // A closed pipe must not hide the failure.
    let printed = terminal::output(&if raw {
        terminal::json(&outcome.json)
    } else {
        outcome.text
    });
    match outcome.failure {
        Some(failure) => bail!(failure),
        None if survey.lacks(Severity::Failed) => bail!("the result is incomplete: see the notes"),
        None => printed,
    }
}

/// Returns enough of a blob's ID to tell it from others. The names that a mirror makes up share a mark of up to 24
/// digits.
fn short_id(id: &str) -> String {
    /// "shoal" in hex.
    const MARK: &str = "73686f616c";
    if id.starts_with(MARK) {
        format!("{id:.36}")
    } else {
        format!("{id:.12}")
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::Digest;

    use super::short_id;

    #[test]
    fn files_of_sources_have_distinct_short_ids() {
        let names = [
            *b"shoal:gitsha11111111111111111111",
            *b"shoal:gitsha22222222222222222222",
        ];
        let [one, other] = names.map(|name| short_id(&Digest(name).to_string()));
        assert_ne!(one, other);
        assert_eq!(short_id(&"ab".repeat(32)), "abababababab");
    }
}

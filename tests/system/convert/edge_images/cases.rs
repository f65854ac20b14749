//! The edge-case images and their verdicts.

mod entries;
mod manifests;
mod paths;
mod streams;
mod whiteouts;

use nydus_test_support::registry::Repository;
use nydus_tests::image::rawtar::Entry;

use super::builder::{Image, Layer};

/// The expected behavior of containerd and `nydusify`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Both accept the image and give the same tree.
    Same,
    /// Both reject it; the text is part of `nydusify`'s error.
    Refused(&'static str),
    /// containerd rejects it, and `nydusify` accepts it.
    Tolerated,
}

#[derive(Debug, Clone)]
pub(crate) struct Case {
    /// Unique; lowercase letters, digits and spaces.
    pub(crate) name: &'static str,
    pub(crate) verdict: Verdict,
    pub(crate) source: Source,
    /// More arguments for `nydusify convert`.
    pub(crate) arguments: &'static [&'static str],
}

#[derive(Debug, Clone)]
pub(crate) enum Source {
    /// Pushed to a real registry.
    Pushed(Image),
    /// Served without validation.
    Static(fn(&Repository)),
}

fn of(name: &'static str, verdict: Verdict, image: Image) -> Case {
    Case {
        name,
        verdict,
        source: Source::Pushed(image),
        arguments: &[],
    }
}

/// An image of layers that are lists of entries.
fn case(name: &'static str, verdict: Verdict, layers: &[&[Entry]]) -> Case {
    of(
        name,
        verdict,
        Image::new(layers.iter().map(|entries| Layer::of(entries)).collect()),
    )
}

pub(crate) fn all() -> Vec<Case> {
    [
        paths::paths(),
        paths::links(),
        whiteouts::whiteouts(),
        whiteouts::replacements(),
        paths::hard_links(),
        entries::attributes(),
        entries::kinds(),
        entries::size_fields(),
        entries::sparse(),
        streams::streams(),
        streams::manifests(),
        manifests::all(),
    ]
    .concat()
}

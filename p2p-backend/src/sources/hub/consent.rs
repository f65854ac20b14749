//! The rules of a hub's consent, as functions of what it has said. Their facts are of one caller, or of anonymous
//! callers.

use nydus_backend_core::cache::document::Document;

use super::{ERROR_CODE, GATED, NO_REPOSITORY};

/// In the path of a file that a hub may show before the terms are accepted.
const OPEN_WORDS: [&str; 11] = [
    "readme",
    "licen",
    "notice",
    "copying",
    "copyright",
    "policy",
    "terms",
    "eula",
    "agreement",
    "card",
    "citation",
];
/// What a card may embed or link to.
const MEDIA: &str = "md rst html pdf png jpg jpeg gif svg webp avif ico mp4 webm mov mp3 wav flac ogg";
/// The files that a gate is known to leave open.
const OPEN_FILES: [&str; 2] = ["README.md", "LICENSE"];

fn is_card(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    path.starts_with('.') || OPEN_WORDS.iter().any(|word| path.contains(word))
}

/// Guesses whether a gate would protect a file. That chooses what the hub is asked, and by itself opens nothing.
pub(crate) fn protects(path: &str) -> bool {
    let is_media = |(_, end): (&str, &str)| MEDIA.split(' ').any(|own| own.eq_ignore_ascii_case(end));
    !is_card(path) && !path.rsplit_once('.').is_some_and(is_media)
}

/// What an answer says about its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerStatus {
    /// Nothing against it, as when a file is missing.
    Other,
    /// It is the 403 of a firewall or a CDN, which replaces no earlier answer.
    Blocked,
    /// It has not passed the gate.
    Gated,
    /// It may not see the repository.
    Closed,
}

impl CallerStatus {
    pub(crate) fn of(answer: &Document) -> Self {
        match (answer.head.status, answer.header(ERROR_CODE)) {
            (_, Some(GATED)) => Self::Gated,
            (401 | 451, _) | (_, Some(NO_REPOSITORY)) => Self::Closed,
            (403, None) if answer.header("x-error-message").is_none() => Self::Blocked,
            // The hub explains itself without a code when a token lacks a permission.
            (403, _) => Self::Closed,
            _ => Self::Other,
        }
    }

    pub(crate) fn refuses_repository(self) -> bool {
        matches!(self, Self::Gated | Self::Closed)
    }
}

/// What a stored answer is about.
#[derive(Debug, Clone, Copy)]
pub(crate) enum About<'a> {
    /// A revision, a tree or the branches.
    Listing,
    /// The file with this path, or with an empty one all files of a commit.
    File(&'a str),
}

/// A stored consent, and the last refusal in its repository of the caller that got it. Times are in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stored<'a> {
    pub(super) about: About<'a>,
    pub(super) is_public: bool,
    pub(super) fetched: u64,
    pub(super) refusal: Option<(CallerStatus, u64)>,
}

impl Stored<'_> {
    pub(super) fn holds(self) -> bool {
        match (self.refusal, self.about) {
            (None, _) => true,
            (Some((_, refused)), _) if refused < self.fetched => true,
            (Some((CallerStatus::Gated, _)), About::Listing) => self.is_public,
            (Some((CallerStatus::Gated, _)), About::File(path)) => self.is_public && OPEN_FILES.contains(&path),
            (Some(_), _) => false,
        }
    }
}

/// A file that the hub has just given to a caller.
#[derive(Debug, Clone, Copy)]
pub(super) struct Given<'a> {
    pub(super) path: &'a str,
    pub(super) has_account: bool,
    /// As the hub has lately said of its commit.
    pub(super) has_gate: Option<bool>,
    /// The hub's recent answer about this file to an anonymous caller.
    pub(super) anonymous: CallerStatus,
}

impl Given<'_> {
    /// Whether it shows the caller's right to all files of its commit.
    pub(super) fn opens_commit(self) -> bool {
        match (self.has_gate, self.anonymous) {
            (_, CallerStatus::Gated) => self.has_account,
            // The repository may have got a gate since.
            (Some(false), _) => !is_card(self.path),
            (_, CallerStatus::Closed) => self.has_account && protects(self.path),
            _ => false,
        }
    }
}

/// What the cluster has last heard of an LFS object in a repository whose tree lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Unknown,
    Recent,
    Earlier,
    Missing,
}

/// When the bytes of a listed file may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Servable {
    Now,
    /// If the hub says so, or fails.
    InOutage,
    /// Only if the hub says so.
    IfHubConfirms,
}

impl Delivery {
    pub(super) fn servable(self) -> Servable {
        match self {
            Self::Recent => Servable::Now,
            Self::Earlier => Servable::InOutage,
            Self::Unknown | Self::Missing => Servable::IfHubConfirms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::CallerStatus::{Blocked, Closed, Gated, Other};
    use super::*;

    #[test]
    fn only_the_hub_refuses_a_repository() {
        for (status, header, value, expected) in [
            (200, "etag", "e", Other),
            (404, ERROR_CODE, "EntryNotFound", Other),
            (404, ERROR_CODE, "RevisionNotFound", Other),
            (404, "content-type", "text/plain", Other),
            (403, "content-type", "text/html", Blocked),
            (401, ERROR_CODE, GATED, Gated),
            (403, ERROR_CODE, GATED, Gated),
            (404, ERROR_CODE, NO_REPOSITORY, Closed),
            (401, "content-type", "text/plain", Closed),
            (451, "content-type", "text/plain", Closed),
            (403, "x-error-message", "This token lacks a permission", Closed),
        ] {
            let mut answer = Document::default();
            answer.head.status = status;
            answer.set_header(header, Some(value.into()));
            assert_eq!(CallerStatus::of(&answer), expected, "{status} {value}");
        }
    }

    #[test]
    fn refusal_ends_earlier_consent_whatever_the_name() {
        // For a public answer, and for an account's.
        for (about, refusal, expected) in [
            (About::File("w"), None, [true, true]),
            (About::File("w"), Some((Closed, 4)), [true, true]),
            (About::File("w"), Some((Gated, 5)), [false, false]),
            (About::File(""), Some((Gated, 6)), [false, false]),
            (
                About::File("policy/model.safetensors"),
                Some((Gated, 6)),
                [false, false],
            ),
            (About::File(".hidden/README.md"), Some((Gated, 6)), [false, false]),
            (About::File("README.md"), Some((Gated, 6)), [true, false]),
            (About::File("README.md"), Some((Closed, 6)), [false, false]),
            (About::Listing, Some((Gated, 6)), [true, false]),
            (About::Listing, Some((Closed, 6)), [false, false]),
        ] {
            let found = [true, false].map(|is_public| {
                Stored {
                    about,
                    is_public,
                    fetched: 5,
                    refusal,
                }
                .holds()
            });
            assert_eq!(found, expected, "{about:?} {refusal:?}");
        }
    }

    #[test]
    fn name_alone_is_no_proof() {
        // Without an account, and with one.
        for (path, has_gate, anonymous, expected) in [
            ("w", None, Other, [false, false]),
            ("w", Some(true), Other, [false, false]),
            ("w", Some(true), Blocked, [false, false]),
            ("w", Some(false), Other, [true, true]),
            ("README.md", Some(false), Other, [false, false]),
            ("w", Some(false), Gated, [false, true]),
            ("policy/w", Some(true), Gated, [false, true]),
            ("w", None, Closed, [false, true]),
            ("README.md", None, Closed, [false, false]),
        ] {
            let found = [false, true].map(|has_account| {
                Given {
                    path,
                    has_account,
                    has_gate,
                    anonymous,
                }
                .opens_commit()
            });
            assert_eq!(found, expected, "{path} {has_gate:?} {anonymous:?}");
        }
    }

    #[test]
    fn tree_opens_only_what_was_delivered() {
        let found = [
            Delivery::Recent,
            Delivery::Earlier,
            Delivery::Unknown,
            Delivery::Missing,
        ]
        .map(Delivery::servable);
        assert_eq!(
            found,
            [
                Servable::Now,
                Servable::InOutage,
                Servable::IfHubConfirms,
                Servable::IfHubConfirms
            ]
        );
    }
}

//! The hub's routes that the mirror understands.

/// A path in a revision of a repository. All parts are canonical.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place<'a> {
    /// `models`, or one of [`OTHER_KINDS`].
    pub(crate) kind: &'a str,
    /// One or two segments.
    pub(crate) repo: &'a str,
    /// One segment.
    pub(crate) revision: &'a str,
    pub(crate) path: &'a str,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route<'a> {
    File(Place<'a>),
    /// Without a name it is `main`.
    Revision {
        place: Place<'a>,
        is_named: bool,
    },
    Tree(Place<'a>),
    /// Its revision is `main`.
    Refs(Place<'a>),
    PathsInfo(Place<'a>),
    Commits(Place<'a>),
    Other,
}

const MODELS: &str = "models";
pub(crate) const OTHER_KINDS: [&str; 3] = ["datasets", "spaces", "kernels"];

/// Splits `REPO/VERB/REVISION/PATH`, of which the end may be missing.
fn split<'a>(kind: &'a str, text: &'a str, verbs: &[&str]) -> Option<(&'a str, Place<'a>)> {
    [2, 1].into_iter().find_map(|segments| {
        let (repo, rest) = text.split_at(text.match_indices('/').nth(segments - 1)?.0);
        let mut rest = rest[1..].splitn(3, '/');
        let verb = rest
            .next()
            .filter(|verb| verbs.contains(verb) && !repo.split('/').any(str::is_empty))?;
        Some((
            verb,
            Place {
                kind,
                repo,
                revision: rest.next().unwrap_or_default(),
                path: rest.next().unwrap_or_default(),
            },
        ))
    })
}

impl<'a> Route<'a> {
    /// Parses a canonical path of a Hugging Face hub: `[KIND/]REPO/resolve/REVISION/PATH` for a file, or
    /// `api/KIND/REPO/VERB/REVISION/PATH`.
    pub(crate) fn of(path: &'a str) -> Self {
        let Some(api) = path.strip_prefix("api/") else {
            let (kind, rest) = path
                .split_once('/')
                .filter(|(kind, _)| OTHER_KINDS.contains(kind))
                .unwrap_or((MODELS, path));
            let place = split(kind, rest, &["resolve"]).map(|(_, place)| place);
            return place
                .filter(|place| !place.revision.is_empty() && !place.path.is_empty())
                .map_or(Self::Other, Self::File);
        };

        let Some((kind, rest)) = api
            .split_once('/')
            .filter(|(kind, _)| *kind == MODELS || OTHER_KINDS.contains(kind))
        else {
            return Self::Other;
        };
        match split(
            kind,
            rest.trim_end_matches('/'),
            &["revision", "tree", "refs", "paths-info", "commits"],
        ) {
            Some(("refs", place @ Place { revision: "", .. })) => Self::Refs(Place {
                revision: "main",
                ..place
            }),
            Some((_, Place { revision: "", .. })) => Self::Other,
            Some(("revision", place @ Place { path: "", .. })) => Self::Revision { place, is_named: true },
            Some(("tree", place)) => Self::Tree(place),
            Some(("paths-info", place)) => Self::PathsInfo(place),
            Some(("commits", place)) => Self::Commits(place),
            // A repository's name without a verb asks for its `main` revision.
            None if !rest.is_empty() && rest.matches('/').count() < 2 => Self::Revision {
                place: Place {
                    kind,
                    repo: rest,
                    revision: "main",
                    path: "",
                },
                is_named: false,
            },
            _ => Self::Other,
        }
    }
}

pub(crate) fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Place<'_> {
    /// Returns the path of the file at the hub.
    pub(crate) fn locator(&self) -> String {
        let locator = format!("{}/resolve/{}/{}", self.repo, self.revision, self.path);
        match self.kind {
            MODELS => locator,
            kind => format!("{kind}/{locator}"),
        }
    }

    /// Returns the path of an API route.
    pub(crate) fn api(&self, verb: &str) -> String {
        let route = format!("api/{}/{}/{verb}/{}/{}", self.kind, self.repo, self.revision, self.path);
        route.trim_end_matches('/').to_owned()
    }

    /// Returns the root of its repository in another revision.
    pub(crate) fn root_at<'r>(&'r self, revision: &'r str) -> Place<'r> {
        Place {
            revision,
            path: "",
            ..*self
        }
    }

    /// Returns the same path at another revision.
    pub(crate) fn at<'r>(&'r self, revision: &'r str) -> Place<'r> {
        Place { revision, ..*self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_have_one_or_two_segments() {
        let place = |kind, repo, revision, path| Place {
            kind,
            repo,
            revision,
            path,
        };
        for (path, expected) in [
            (
                "gpt2/resolve/main/a/resolve/b",
                Route::File(place("models", "gpt2", "main", "a/resolve/b")),
            ),
            (
                "o/resolve/resolve/main/a",
                Route::File(place("models", "o/resolve", "main", "a")),
            ),
            (
                "datasets/o/d/resolve/refs%2Fpr%2F1/a",
                Route::File(place("datasets", "o/d", "refs%2Fpr%2F1", "a")),
            ),
            (
                "api/models/o/m",
                Route::Revision {
                    place: place("models", "o/m", "main", ""),
                    is_named: false,
                },
            ),
            (
                "api/spaces/m/revision/v1",
                Route::Revision {
                    place: place("spaces", "m", "v1", ""),
                    is_named: true,
                },
            ),
            (
                "api/models/o/m/tree/main/",
                Route::Tree(place("models", "o/m", "main", "")),
            ),
            (
                "api/datasets/d/tree/v1/a/b",
                Route::Tree(place("datasets", "d", "v1", "a/b")),
            ),
            ("api/models/o/m/refs", Route::Refs(place("models", "o/m", "main", ""))),
            (
                "api/models/o/m/paths-info/main",
                Route::PathsInfo(place("models", "o/m", "main", "")),
            ),
            (
                "kernels/o/k/resolve/v1/a",
                Route::File(place("kernels", "o/k", "v1", "a")),
            ),
        ] {
            assert_eq!(Route::of(path), expected, "{path}");
        }
        for path in [
            "",
            "api/models",
            "api/whoami-v2",
            "api/models/o/m/xet-read-token/main",
            "o/m/resolve/main/",
            "/m/resolve/main/a",
        ] {
            assert_eq!(Route::of(path), Route::Other, "{path}");
        }
    }
}

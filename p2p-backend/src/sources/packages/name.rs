//! The names of projects, and how the name of a file tells its project.

use crate::sources::source::path;

/// Pages that are searched for one file.
const MAX_CANDIDATES: usize = 3;

/// Returns the normalized form of PEP 503; none if it is not a project's name.
pub(crate) fn normalize(name: &str) -> Option<String> {
    let words: Vec<&str> = name.split(['-', '_', '.']).filter(|word| !word.is_empty()).collect();
    let is_name = !words.is_empty()
        && words
            .iter()
            .all(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    is_name.then(|| words.join("-").to_ascii_lowercase())
}

/// Returns the projects that the file at a path may belong to, the likeliest first: its name ends where a version
/// begins.
pub(crate) fn projects_of(path: &str) -> Vec<String> {
    let file = path.rsplit('/').next().unwrap_or_default();
    let ends = file
        .match_indices('-')
        .map(|(at, _)| at)
        .filter(|at| file[at + 1..].starts_with(|next: char| next.is_ascii_digit()));
    let mut names: Vec<String> = ends
        .take(MAX_CANDIDATES)
        .filter_map(|end| normalize(&file[..end]))
        .collect();
    // A wheel's name has no dash, and its build tag begins with a digit too. An sdist's version comes last.
    if file.contains(".whl") {
        names.truncate(1);
    }
    names.reverse();
    names
}

/// Splits a canonical locator into the project that it names, if any, and `HOST/PATH`.
pub(crate) fn split_locator(locator: &str) -> (Option<String>, &str) {
    let named = locator
        .split_once(&path::encode(b"@"))
        .and_then(|(project, address)| Some((normalize(project)?, address)));
    named.map_or((None, locator), |(project, address)| (Some(project), address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_tell_projects() {
        for (file, projects) in [
            (
                "a/Typing_Extensions-4.1-1-py3-none-any.whl.metadata",
                &["typing-extensions"][..],
            ),
            ("torch-2.4.0+cpu-cp311-cp311-linux_x86_64.whl", &["torch"]),
            ("zope.interface-6.0.tar.gz", &["zope-interface"]),
            ("python-3parclient-4.2.tar.gz", &["python-3parclient", "python"]),
            ("setup.zip", &[]),
        ] {
            assert_eq!(projects_of(file), projects);
        }
        assert_eq!(split_locator("Odd_One%40h/a%40b"), (Some("odd-one".into()), "h/a%40b"));
        assert_eq!(split_locator("h/a%40b"), (None, "h/a%40b"));
    }
}

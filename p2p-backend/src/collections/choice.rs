//! Any files of a commit as a `WORD`, which fits into a URL, a tag and the name of an image.
//!
//! `files-CHECK-2-1-4-3` skips two of the sorted paths, takes one, skips four and takes three. `CHECK` begins the hash
//! of all paths, so the word never chooses from another list. Users pin such names: the same word chooses the same
//! files in every release.

use std::collections::BTreeSet;

use super::Error;

/// Chooses every file.
pub(crate) const ALL: &str = "files-all";
const PREFIX: &str = "files-";
/// Hex digits of `CHECK`.
const CHECK_LENGTH: usize = 8;

fn check_of(paths: &BTreeSet<&str>) -> String {
    let mut hash = blake3::Hasher::new_derive_key("shoal collections: the paths of a commit");
    for path in paths {
        hash.update(path.as_bytes()).update(b"\0");
    }
    hash.finalize().to_hex()[..CHECK_LENGTH].to_owned()
}

/// Returns the word for those of `paths` that are chosen. There must be one.
pub(super) fn word_of(paths: &BTreeSet<&str>, is_chosen: impl Fn(&str) -> bool) -> String {
    let verdicts = Vec::from_iter(paths.iter().map(|path| is_chosen(path)));
    if !verdicts.contains(&false) {
        return ALL.to_owned();
    }
    let mut word = format!("{PREFIX}{}", check_of(paths));
    if verdicts[0] {
        word += "-0";
    }
    let end = verdicts
        .iter()
        .rposition(|is_chosen| *is_chosen)
        .map_or(0, |last| last + 1);
    for run in verdicts[..end].chunk_by(|one, next| one == next) {
        word += &format!("-{}", run.len());
    }
    word
}

/// Returns the check and the lengths of the runs; none for a word of another kind.
fn parse(word: &str) -> Option<(&str, Vec<u32>)> {
    let (check, runs) = word.strip_prefix(PREFIX)?.split_once('-')?;
    let runs = runs.split('-').map(|run| run.parse().ok()).collect::<Option<_>>()?;
    (check.len() == CHECK_LENGTH && check.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some((check, runs))
}

pub(super) fn is_choice(word: &str) -> bool {
    word == ALL || parse(word).is_some()
}

/// Returns a revision without its choice. The files of an image show that choice, and its digest does not depend on how
/// they were named.
pub(crate) fn without_choice(revision: &str) -> &str {
    revision
        .rsplit_once("--")
        .filter(|(_, word)| is_choice(word))
        .map_or(revision, |(commit, _)| commit)
}

/// Returns the paths that a choice names.
pub(super) fn chosen<'p>(word: &str, paths: &BTreeSet<&'p str>) -> Result<BTreeSet<&'p str>, Error> {
    let Some((check, runs)) = parse(word) else {
        return Ok(paths.clone());
    };
    let mut rest = paths.iter().copied();
    let mut chosen = BTreeSet::new();
    for (number, length) in runs.into_iter().enumerate() {
        chosen.extend(rest.by_ref().take(length as usize).filter(|_| number % 2 == 1));
    }
    if check != check_of(paths) || chosen.is_empty() {
        let fix = "name the commit that it was made for, or choose again with --include";
        return Err(Error::Missing(format!(
            "`--{word}` is a choice from another list of files; {fix}"
        )));
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::spelling::is_part;

    const PATHS: [&str; 5] = ["README.md", "a/b", "m-Q2.gguf", "m-Q4.gguf", "mmproj.gguf"];

    #[test]
    fn every_choice_has_a_word_that_names_it() {
        let paths = BTreeSet::from(PATHS);
        for mask in 1..1 << PATHS.len() {
            let wanted = BTreeSet::from_iter((0..PATHS.len()).filter(|at| mask >> at & 1 == 1).map(|at| PATHS[at]));
            let word = word_of(&paths, |path| wanted.contains(path));
            assert!(
                is_part(&word) && without_choice(&format!("commit--{word}")) == "commit",
                "{word}"
            );
            assert_eq!(chosen(&word, &paths).unwrap(), wanted);
        }
        assert_eq!(without_choice("commit--files-q4-1"), "commit--files-q4-1");
    }

    /// Users have pinned such words.
    #[test]
    fn words_never_change_and_fit_no_other_list() {
        let word = word_of(&BTreeSet::from(PATHS), |path| {
            path == "README.md" || path == "m-Q4.gguf"
        });
        assert_eq!(word, "files-6d65d495-0-1-2-1");
        assert!(chosen(&word, &PATHS[1..].iter().copied().collect()).is_err());
    }
}

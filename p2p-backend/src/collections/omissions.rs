//! Says what a listing leaves out.

use std::collections::BTreeSet;

use super::listing::File;
use super::weights;

/// Names in one warning.
const MAX_NAMES: usize = 30;

fn enumerate(names: &[String]) -> Option<String> {
    let shown = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("{name:?}"))).join(", ");
    match names.len() {
        0 => None,
        1..=MAX_NAMES => Some(shown),
        all => Some(format!("{shown} and {} more", all - MAX_NAMES)),
    }
}

/// Names the entries whose paths cannot be used.
pub(super) fn of_paths(odd: &[String]) -> Option<String> {
    Some(format!(
        "left out {}: a path cannot have a control character, a backslash, or a name that is empty, `.`, `..`, \
         longer than 255 bytes or that of a folder too. Rename these at the source, or download them directly",
        enumerate(odd)?
    ))
}

/// Names the folders and parts below `folder` that had weights among `all`, and have none among `kept`.
pub(super) fn of_weights(all: &[String], kept: &[File], folder: &str, selection: &str) -> Option<String> {
    let mut lost = weights::lost(all.iter().map(String::as_str), kept.iter().map(|file| &*file.path));
    lost.retain(|path| is_within(path, folder));
    Some(format!(
        "{selection} leaves no weights for {}; if the model needs them, append `--.` to the revision for all weight \
         files, or choose files with --include",
        enumerate(&lost)?
    ))
}

/// The empty folder is the root.
pub(super) fn is_within(path: &str, folder: &str) -> bool {
    folder.is_empty()
        || path
            .strip_prefix(folder)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Makes `paths` relative to `folder`, as those of a listing are.
pub(super) fn below(paths: Vec<String>, folder: &str) -> Vec<String> {
    let folder = format!("{folder}/");
    let relative = |path: String| path.strip_prefix(&folder).map(str::to_owned).unwrap_or(path);
    paths.into_iter().map(relative).collect()
}

/// Removes the keys of a bucket that other keys have as a folder. Returns those that are more than its empty marker.
pub(super) fn remove_markers(files: &mut Vec<File>) -> Vec<String> {
    let above = |file: &File| Vec::from_iter(file.path.match_indices('/').map(|(at, _)| file.path[..at].to_owned()));
    let folders: BTreeSet<String> = files.iter().flat_map(above).collect();
    files
        .extract_if(.., |file| folders.contains(&file.path))
        .filter(|file| file.size > 0)
        .map(|file| file.path)
        .collect()
}

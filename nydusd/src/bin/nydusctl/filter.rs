//! Chooses files by `--include` and `--exclude`, with the patterns of `hf download`, and tells the user which they are.

use anyhow::bail;
use clap::Args;
use glob::{MatchOptions, Pattern};
use nydus_control::socket::collections::{Choice, File, Listing, Named, WithOmissions};
use nydus_host::space::Size;

use crate::cache::terminal::{count, table};
use crate::mirror::MirrorSocket;
use crate::progress;

/// Chosen files that are shown, the largest ones.
const MAX_ROWS: usize = 50;

#[derive(Debug, Args)]
pub(super) struct Filter {
    /// Only the files whose path matches a PATTERN. `*` also matches `/`, and `DIR/` all below DIR
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    include: Vec<Pattern>,
    /// Without the files whose path matches a PATTERN. Both options can be repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    exclude: Vec<Pattern>,
}

fn pattern(text: &str) -> Result<Pattern, String> {
    let mut signs = Vec::from_iter(text.replace('\\', "/").chars());
    signs.extend((signs.last() == Some(&'/')).then_some('*'));
    // `**` means no more than `*`.
    signs.dedup_by(|next, last| (*last, *next) == ('*', '*'));
    Pattern::new(&String::from_iter(signs)).map_err(|error| format!("{}; write a plain `[` as `[[]`", error.msg))
}

impl Filter {
    fn is_set(&self) -> bool {
        !(self.include.is_empty() && self.exclude.is_empty())
    }

    fn keeps(&self, path: &str) -> bool {
        let matches = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(path));
        (self.include.is_empty() || matches(&self.include)) && !matches(&self.exclude)
    }

    /// Warns of each pattern that matches none of `files`. That is no error, because one list of patterns may serve
    /// many models.
    fn warn_of_unmatched(&self, files: &[File], unusable: &[String]) {
        for (flag, patterns) in [("--include", &self.include), ("--exclude", &self.exclude)] {
            for pattern in patterns {
                let mut paths = files.iter().map(|file| &file.path).chain(unusable);
                if !paths.any(|path| pattern.matches(path)) {
                    progress::say(&format!(
                        "warning: {flag} '{pattern}' matches no file; {}",
                        advice(pattern, files)
                    ));
                }
            }
        }
    }

    /// Lists the chosen files at a URL. A filter takes the place of the key `weights`.
    pub(super) async fn list(&self, mirror: &MirrorSocket, url: &str) -> anyhow::Result<WithOmissions<Listing>> {
        let mut listed: WithOmissions<Listing> = mirror.call("/files/list", &Named { url: url.to_owned() }).await?;
        if let Some(url) = listed.omissions.all_weights.take().filter(|_| self.is_set()) {
            listed = mirror.call("/files/list", &Named { url }).await?;
        }
        let listing = &mut listed.value;
        self.warn_of_unmatched(&listing.files, &listed.omissions.unusable);
        listed.omissions.unusable.retain(|path| self.keeps(path));
        let dropped = Vec::from_iter(listing.files.extract_if(.., |file| !self.keeps(&file.path)));
        if let Some(File { path, .. }) = dropped.first().filter(|_| listing.files.is_empty()) {
            bail!(
                "--include and --exclude leave no file of {}; a pattern must match a whole path, such as {path:?}",
                listing.url
            );
        }
        if self.is_set() || listed.omissions.is_selection {
            progress::say(&describe(&listing.files));
        }
        Ok(listed)
    }

    /// Returns a URL that names the chosen files alone.
    pub(super) async fn apply(&self, mirror: &MirrorSocket, url: String) -> anyhow::Result<String> {
        if !self.is_set() && !url.starts_with("hf://") {
            return Ok(url);
        }
        let files = self.list(mirror, &url).await?.value.files;
        if !self.is_set() {
            return Ok(url);
        }
        let paths = files.into_iter().map(|file| file.path).collect();
        Ok(mirror.call::<Named>("/files/choose", &Choice { url, paths }).await?.url)
    }
}

/// Names the likely mistake in a pattern that matches nothing.
fn advice(pattern: &Pattern, files: &[File]) -> String {
    let any_case = MatchOptions {
        case_sensitive: false,
        ..MatchOptions::new()
    };
    if let Some(file) = files.iter().find(|file| pattern.matches_with(&file.path, any_case)) {
        return format!("its case differs from that of {:?}", file.path);
    }
    let folder = format!("{pattern}/");
    if files.iter().any(|file| file.path.starts_with(&folder)) {
        return format!("write the folder as '{folder}'");
    }
    "a pattern must match a whole path".to_owned()
}

fn describe(files: &[File]) -> String {
    let mut shown = Vec::from_iter(files);
    shown.sort_by_key(|file| std::cmp::Reverse(file.size));
    shown.truncate(MAX_ROWS);
    shown.sort_by_key(|file| &file.path);
    let mut rows = Vec::from_iter(
        shown
            .iter()
            .map(|file| [format!("  {}", Size(file.size)), file.path.clone()]),
    );
    if files.len() > shown.len() {
        rows.push([String::new(), format!("and {} smaller ones", files.len() - shown.len())]);
    }
    let total = Size(files.iter().map(|file| file.size).sum());
    format!(
        "chosen: {}, {total}\n{}",
        count(files.len() as u64, "file"),
        table(&rows, ..1)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_those_of_fnmatch() {
        for (text, matched, other) in [
            ("*.json", "a/.b/c.json", "c.JSON"),
            ("onnx/", "onnx/a/b", "a/onnx/b"),
            ("**/*.bin", "a/b/c.bin", "c.bin"),
            ("a\\?[!0-4]", "a/ü5", "a/ü4"),
            ("config.json", "config.json", "a/config.json"),
            ("{a,b}", "{a,b}", "a"),
        ] {
            let pattern = pattern(text).unwrap();
            assert!(pattern.matches(matched) && !pattern.matches(other), "{text}");
        }
    }
}

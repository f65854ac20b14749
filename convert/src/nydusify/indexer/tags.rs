//! Finds the new tags of a repository. A list of tags has no dates, so a tag is new if the last list lacked it.

use std::collections::{HashSet, VecDeque};

/// The newest tags that stay wanted.
const KEPT: usize = 5;
/// The characters of an abbreviated commit hash, of which one in 27 has only digits.
const SHORT_HASH: usize = 7;

#[derive(Debug, Default)]
pub(super) struct Tags {
    /// None before the first list.
    known: Option<HashSet<String>>,
    /// The newest first.
    newest: VecDeque<String>,
}

impl Tags {
    /// Takes the current list. Of the first one, only the highest version counts as new.
    pub(super) fn update(&mut self, mut listed: Vec<String>) {
        // Signatures and other attachments have such tags.
        listed.retain(|tag| !tag.starts_with("sha256-"));
        listed.sort_by_cached_key(|tag| version(tag));
        let new = match &self.known {
            Some(known) => Vec::from_iter(listed.iter().filter(|tag| !known.contains(*tag))),
            None => Vec::from_iter(listed.last().filter(|tag| !version(tag).1.is_empty())),
        };
        for tag in new {
            self.newest.push_front(tag.clone());
        }

        let known = self.known.insert(HashSet::from_iter(listed));
        self.newest.retain(|tag| known.contains(tag));
        self.newest.truncate(KEPT);
    }

    /// Returns the newest tags, and `latest`, which moves and so is never new.
    pub(super) fn wanted(&self) -> impl Iterator<Item = &String> {
        let latest = self.known.as_ref().and_then(|known| known.get("latest"));
        self.newest.iter().chain(latest)
    }
}

/// Orders tags as versions. Those with a dot are above plain numbers, and one with a suffix, such as `-rc1`, is below
/// the same without. A tag that is no version has no numbers.
fn version(tag: &str) -> (bool, Vec<u64>, bool) {
    let (release, suffix) = tag.split_once('-').unwrap_or((tag, ""));
    let numbers = release.trim_start_matches('v').split('.').map(str::parse);
    let mut numbers: Vec<u64> = numbers.collect::<Result<_, _>>().unwrap_or_default();
    if numbers.len() == 1 && release.len() >= SHORT_HASH {
        numbers.clear();
    }
    (numbers.len() > 1, numbers, suffix.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_tags_are_wanted_and_old_ones_are_not() {
        let mut tags = Tags::default();
        let mut wanted = |list: &str| {
            tags.update(list.split(' ').map(str::to_owned).collect());
            Vec::from_iter(tags.wanted().cloned()).join(" ")
        };
        let old = "99f00d latest v0.10.0 v0.10.0-rc1 v0.9.2";
        assert_eq!(wanted(old), "v0.10.0 latest");
        assert_eq!(wanted(&format!("{old} 1abc sha256-1.sig")), "1abc v0.10.0 latest");
        assert_eq!(wanted("v0.10.0"), "v0.10.0");
        assert_eq!(wanted("1 2 3 4 5 6 10"), "10 6 5 4 3");
    }

    #[test]
    fn commit_hash_is_no_version() {
        for (list, wanted) in [
            ("4821937 v2.3.0 17", "v2.3.0"),
            ("4821937 17", "17"),
            ("4821937 99f00d1", ""),
        ] {
            let mut tags = Tags::default();
            tags.update(list.split(' ').map(str::to_owned).collect());
            assert_eq!(String::from_iter(tags.wanted().cloned()), wanted);
        }
    }
}

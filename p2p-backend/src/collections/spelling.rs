//! Spells a hub's names as parts of an image's name, which has no capitals. No hub name contains `--`.

use nydus_registry::registry::Reference;

/// Ends a name in hex digits: one whose punctuation no image name allows.
const HEX: &str = "--x";

pub(crate) fn is_part(text: &str) -> bool {
    !text.contains(['/', ':', '@']) && format!("registry.example/{text}").parse::<Reference>().is_ok()
}

/// Returns the name in lower case, then `--` and the positions of its capitals.
pub(crate) fn spelled(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    if !is_part(&lower) || lower.contains("--") {
        return hex::encode(name) + HEX;
    }
    let capitals = name.bytes().zip(1_u32..).filter(|(byte, _)| byte.is_ascii_uppercase());
    let positions: String = capitals.map(|(_, position)| format!("-{position}")).collect();
    if positions.is_empty() {
        lower
    } else {
        format!("{lower}-{positions}")
    }
}

/// None if a position is not that of a letter.
pub(crate) fn plain(part: &str) -> Option<String> {
    if let Some(digits) = part.strip_suffix(HEX) {
        return String::from_utf8(hex::decode(digits).ok()?)
            .ok()
            .filter(|name| !name.is_empty() && !name.contains('/'));
    }
    let Some((lower, positions)) = part.split_once("--") else {
        return is_part(part).then(|| part.to_owned());
    };
    let mut name = lower.as_bytes().to_vec();
    for position in positions.split('-') {
        let letter = name.get_mut(position.parse::<usize>().ok()?.checked_sub(1)?)?;
        letter.is_ascii_lowercase().then(|| letter.make_ascii_uppercase())?;
    }
    String::from_utf8(name).ok()
}

/// Spells `COMMIT` or `COMMIT--WORD`. A word that no image name allows is written in hex digits.
pub(crate) fn spelled_revision(revision: &str) -> String {
    match revision.split_once("--") {
        Some((commit, word)) if !is_part(revision) => format!("{commit}--{}{HEX}", hex::encode(word)),
        _ => revision.to_owned(),
    }
}

pub(crate) fn plain_revision(part: &str) -> String {
    let decoded = || {
        let (commit, digits) = part.strip_suffix(HEX)?.split_once("--")?;
        let revision = format!("{commit}--{}", String::from_utf8(hex::decode(digits).ok()?).ok()?);
        (spelled_revision(&revision) == part).then_some(revision)
    };
    decoded().unwrap_or_else(|| part.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_has_a_spelling() {
        for (name, expected) in [
            ("gpt2", "gpt2"),
            ("all-MiniLM-L6-v2", "all-minilm-l6-v2--5-9-10-12"),
            ("Qwen2.5-7B", "qwen2.5-7b--1-10"),
            ("a_-b", "615f2d62--x"),
        ] {
            assert_eq!(
                (spelled(name).as_str(), plain(expected).as_deref()),
                (expected, Some(name))
            );
            assert!(is_part(expected));
        }
        assert_eq!(
            ["a--0", "a--2", "a1--2", "a--b", "zz--x", "2f--x"].map(plain),
            [const { None }; 6]
        );
    }

    #[test]
    fn every_word_has_a_spelling() {
        for (revision, expected) in [
            ("c1", "c1"),
            ("c1--q4_k", "c1--q4_k"),
            ("c1--.", "c1--2e--x"),
            ("c1--61--x", "c1--61--x"),
        ] {
            assert_eq!(
                [spelled_revision(revision), plain_revision(expected)],
                [expected, revision]
            );
        }
    }
}

//! Finds the attributes of HTML tags by their place in the page, so that all other bytes can stay as they are, in any
//! encoding.

use std::ops::Range;

/// An opening tag.
#[derive(Debug)]
pub(super) struct Tag<'p> {
    page: &'p [u8],
    name: &'p [u8],
    /// Each name, and the place of its value with the quotes.
    attributes: Vec<(&'p [u8], Range<usize>)>,
    /// Its place in the page.
    pub(super) whole: Range<usize>,
}

/// Further attributes of a tag are ignored.
const MAX_ATTRIBUTES: usize = 64;

impl Tag<'_> {
    pub(super) fn is(&self, name: &str) -> bool {
        self.name.eq_ignore_ascii_case(name.as_bytes())
    }

    /// Returns the place and the text of a value.
    pub(super) fn get(&self, name: &str) -> Option<(Range<usize>, String)> {
        let (_, place) = self
            .attributes
            .iter()
            .find(|(own, _)| own.eq_ignore_ascii_case(name.as_bytes()))?;
        let value = match &self.page[place.clone()] {
            [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner,
            bare => bare,
        };
        Some((place.clone(), unescape(&String::from_utf8_lossy(value))))
    }
}

/// Returns the opening tags outside of comments.
pub(super) fn tags(page: &[u8]) -> impl Iterator<Item = Tag<'_>> {
    // This finds the first position from `from` on whose byte satisfies `ends`, or else the end of the page.
    let until = move |from: usize, ends: &dyn Fn(u8) -> bool| {
        (from..page.len()).find(|at| ends(page[*at])).unwrap_or(page.len())
    };
    let ends_name = |byte: u8| byte.is_ascii_whitespace() || b"/>=".contains(&byte);
    let mut at = 0;
    std::iter::from_fn(move || {
        // Only `<` before a letter opens a tag, which rules out closing tags and declarations.
        let start = loop {
            let start = until(at, &|byte| byte == b'<');
            at = start + 1;
            match page.get(at..)? {
                [b'!', b'-', b'-', rest @ ..] => at += rest.windows(3).position(|end| end == b"-->")?,
                [letter, ..] if letter.is_ascii_alphabetic() => break start,
                _ => {}
            }
        };
        at = until(at, &ends_name);
        let name = &page[start + 1..at];

        // Attributes without a value are skipped, and a tag that the page cuts off ends the iteration.
        let mut attributes = Vec::new();
        loop {
            at = until(at, &|byte| byte == b'>' || !ends_name(byte));
            if *page.get(at)? == b'>' {
                return Some(Tag {
                    page,
                    name,
                    attributes,
                    whole: start..at + 1,
                });
            }
            let name = &page[at..until(at, &ends_name)];
            at = until(at + name.len(), &|byte| !byte.is_ascii_whitespace());
            if *page.get(at)? == b'=' {
                let value = until(at + 1, &|byte| !byte.is_ascii_whitespace());
                at = match *page.get(value)? {
                    quote @ (b'"' | b'\'') => until(value + 1, &|byte| byte == quote) + 1,
                    _ => until(value, &|byte| byte.is_ascii_whitespace() || byte == b'>'),
                };
                if attributes.len() < MAX_ATTRIBUTES {
                    attributes.push((name, value..at));
                }
            }
        }
    })
}

/// Resolves the character references that occur in links.
fn unescape(text: &str) -> String {
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let character = |name: &str| match name {
            "amp" => Some('&'),
            "quot" => Some('"'),
            "apos" => Some('\''),
            "lt" => Some('<'),
            "gt" => Some('>'),
            _ => {
                let number = name.strip_prefix('#')?;
                let hex = number.strip_prefix(['x', 'X']).map(|hex| u32::from_str_radix(hex, 16));
                char::from_u32(hex.unwrap_or_else(|| number.parse()).ok()?)
            }
        };
        let (first, rest) = part
            .split_once(';')
            .and_then(|(name, rest)| Some((character(name)?, rest)))
            .unwrap_or(('&', part));
        plain.push(first);
        plain.push_str(rest);
    }
    plain
}

/// Returns a value in quotes.
pub(super) fn quote(text: &str) -> String {
    format!(
        "\"{}\"",
        text.replace('&', "&amp;").replace('"', "&quot;").replace('<', "&lt;")
    )
}

//! `If-Match` and `If-None-Match` (RFC 9110, section 13), and which requests are revalidated at the origin.

use http::header::{CACHE_CONTROL, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::range::is_all;

/// Whether the origin is asked for the caller's right again, whatever it has granted before. That is so if the answer
/// may be the whole content, as after a failed `If-Range`, or if the caller wants it.
pub fn revalidates(is_head: bool, request: &HeaderMap) -> bool {
    let text = |name| request.get(name).and_then(|value| value.to_str().ok());
    let may_be_whole = !is_head && (is_all(text(RANGE)) || request.contains_key(IF_RANGE));
    may_be_whole || has_directive(request, "no-cache") || has_directive(request, "max-age=0")
}

/// Whether `Cache-Control` has this word.
pub fn has_directive(request: &HeaderMap, directive: &str) -> bool {
    let lines = request
        .get_all(CACHE_CONTROL)
        .iter()
        .filter_map(|line| line.to_str().ok());
    lines.flat_map(members).any(|word| word.eq_ignore_ascii_case(directive))
}

/// The result of evaluating a request's preconditions against an existing representation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    Holds,
    NotModified,
    Failed,
}

impl Precondition {
    pub fn of(request: &HeaderMap, etag: Option<&HeaderValue>) -> Self {
        let current = etag.and_then(|etag| etag.to_str().ok()).map(entity_tag);
        let lists = |name: HeaderName, is_strong: bool| {
            let mut tags = request
                .get_all(name)
                .iter()
                .filter_map(|line| line.to_str().ok())
                .flat_map(members);
            tags.any(|tag| {
                let (is_weak, opaque) = entity_tag(tag);
                tag == "*" || current.is_some_and(|own| own.1 == opaque && !(is_strong && (is_weak || own.0)))
            })
        };
        if request.contains_key(IF_MATCH) && !lists(IF_MATCH, true) {
            Self::Failed
        } else if lists(IF_NONE_MATCH, false) {
            Self::NotModified
        } else {
            Self::Holds
        }
    }
}

/// Splits a list at the commas outside of quotes.
fn members(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let separates = move |sign| {
        is_quoted ^= sign == '"';
        sign == ',' && !is_quoted
    };
    list.split(separates).map(str::trim)
}

/// Returns whether a tag is weak, and its text. Docker's clients send digests without quotes.
fn entity_tag(tag: &str) -> (bool, &str) {
    (
        tag.starts_with("W/"),
        tag.strip_prefix("W/").unwrap_or(tag).trim_matches('"'),
    )
}

#[cfg(test)]
mod tests {
    use super::Precondition::{Failed, Holds, NotModified};
    use super::*;

    #[test]
    fn if_match_is_strong_and_takes_precedence() {
        for (if_match, if_none_match, etag, expected) in [
            (None, None, Some(r#""a""#), Holds),
            (Some(r#""b", "a""#), None, Some(r#""a""#), Holds),
            (Some("*"), None, None, Holds),
            (Some(r#""a""#), None, None, Failed),
            (Some(r#"W/"a""#), None, Some(r#""a""#), Failed),
            (Some(r#""a""#), None, Some(r#"W/"a""#), Failed),
            (Some(r#""b""#), Some(r#""a""#), Some(r#""a""#), Failed),
            (Some(r#""a""#), Some(r#""b",W/"a""#), Some(r#""a""#), NotModified),
            (None, Some("a"), Some(r#""a""#), NotModified),
            (None, Some("*"), None, NotModified),
            (None, Some(r#""b,a""#), Some(r#""a""#), Holds),
            (None, Some(r#""b,a""#), Some(r#""b,a""#), NotModified),
        ] {
            let headers = [(IF_MATCH, if_match), (IF_NONE_MATCH, if_none_match)].into_iter();
            let request = headers
                .filter_map(|(name, value)| Some((name, HeaderValue::from_static(value?))))
                .collect();
            let etag = etag.map(HeaderValue::from_static);
            assert_eq!(
                Precondition::of(&request, etag.as_ref()),
                expected,
                "{request:?} {etag:?}"
            );
        }
    }
}

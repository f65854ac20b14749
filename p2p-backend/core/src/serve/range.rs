//! Parses the Range header.

use std::ops::Range;

use axum::response::Response;
use http::StatusCode;
use http::header::CONTENT_RANGE;

use crate::transfer::context::ENDLESS;
use crate::upstream::content_range_of;

/// The requested part of a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// No Range header, an invalid one, or multiple ranges (for which a full response is allowed).
    Whole,
    /// These bytes, at least one.
    Part(Range<u64>),
    /// The range is outside the body.
    Unsatisfiable,
}

impl Wanted {
    /// Reads the value of a Range header, if there is one, for a body of `size` bytes.
    pub fn of(header: Option<&str>, size: u64) -> Self {
        let Some(spec) = header.and_then(|header| {
            let (unit, spec) = header.split_once('=')?;
            unit.trim().eq_ignore_ascii_case("bytes").then(|| spec.trim())
        }) else {
            return Self::Whole;
        };
        let Some((first, last)) = spec.split_once('-') else {
            return Self::Whole;
        };
        match (number(first), number(last)) {
            (Number::Is(first), Number::Is(last)) if first > last => Self::Whole,
            (Number::Is(first), Number::Is(last)) => Self::part(first..last.saturating_add(1).min(size), size),
            (Number::Is(first), Number::Absent) => Self::part(first..size, size),
            (Number::Absent, Number::Is(length)) => Self::part(size.saturating_sub(length)..size, size),
            _ => Self::Whole,
        }
    }

    fn part(range: Range<u64>, size: u64) -> Self {
        if range.start >= size || range.is_empty() {
            Self::Unsatisfiable
        } else {
            Self::Part(range)
        }
    }
}

/// Returns the requested range when the size is unknown; none if its start depends on the size.
pub fn begins(header: Option<&str>) -> Option<Range<u64>> {
    match (Wanted::of(header, ENDLESS), Wanted::of(header, ENDLESS - 1)) {
        (Wanted::Whole, _) => Some(0..ENDLESS),
        // The start of a suffix range depends on the size.
        (Wanted::Part(one), Wanted::Part(other)) if one.start == other.start => Some(one),
        _ => None,
    }
}

/// Whether a request wants a body of any size whole. containerd's parallel fetch begins with `bytes=0-`.
pub fn is_all(header: Option<&str>) -> bool {
    begins(header) == Some(0..ENDLESS)
}

/// Whether a request wants a body of any size from some byte to its end, as a resumed download does.
pub fn is_open_ended(header: Option<&str>) -> bool {
    begins(header).is_some_and(|range| range.end == ENDLESS)
}

/// Makes a response the answer to a request for `part`.
pub fn mark_partial(answer: &mut Response, part: &Range<u64>, size: u64) {
    *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
    answer.headers_mut().insert(CONTENT_RANGE, content_range_of(part, size));
}

enum Number {
    Absent,
    Is(u64),
    Not,
}

fn number(text: &str) -> Number {
    let text = text.trim();
    if text.is_empty() {
        Number::Absent
    } else if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        Number::Not
    } else {
        // Saturate: an overflowing number is past the end either way.
        Number::Is(text.parse().unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_headers_follow_standard() {
        let cases = [
            (None, 10, Wanted::Whole),
            (Some("bytes=0-3"), 10, Wanted::Part(0..4)),
            (Some("Bytes = 0-3"), 10, Wanted::Part(0..4)),
            (Some("bytes=4-"), 10, Wanted::Part(4..10)),
            (Some("bytes=-4"), 10, Wanted::Part(6..10)),
            (Some("bytes=-40"), 10, Wanted::Part(0..10)),
            (Some("bytes=8-99999999999999999999999"), 10, Wanted::Part(8..10)),
            (Some("bytes=10-"), 10, Wanted::Unsatisfiable),
            (Some("bytes=99999999999999999999999-"), 10, Wanted::Unsatisfiable),
            (Some("bytes=-0"), 10, Wanted::Unsatisfiable),
            (Some("bytes=0-0"), 0, Wanted::Unsatisfiable),
            (Some("bytes=-1"), 0, Wanted::Unsatisfiable),
            (Some("bytes=0-1,4-5"), 10, Wanted::Whole),
            (Some("bytes=5-4"), 10, Wanted::Whole),
            (Some("bytes=-"), 10, Wanted::Whole),
            (Some("bytes=+1-2"), 10, Wanted::Whole),
            (Some("lines=1-2"), 10, Wanted::Whole),
            (Some("nonsense"), 10, Wanted::Whole),
        ];
        for (header, size, wanted) in cases {
            assert_eq!(Wanted::of(header, size), wanted, "{header:?} of {size}");
        }
    }

    #[test]
    fn size_dependent_range_is_not_guessed() {
        let begin = |header| begins(header).map(|range| range.start);
        for (header, start) in [
            (None, Some(0)),
            (Some("bytes=7-9"), Some(7)),
            (Some("bytes=7-"), Some(7)),
            (Some("bytes=-7"), None),
            (Some("bytes = -7"), None),
            (Some("nonsense"), Some(0)),
        ] {
            assert_eq!(begin(header), start, "{header:?}");
        }
        assert_eq!(begins(Some("bytes=7-9")), Some(7..10));
    }
}

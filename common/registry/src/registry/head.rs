//! Interprets response headers: what the body contains, and what follows for the next request.
//!
//! Hosts ignore ranges, return the wrong range, compress, or serve a login page instead of a blob. The headers reveal
//! all of these, so they are validated before the body is used.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LINK, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

/// Set by a mirror that reads the requested bytes before the rest of their pieces.
pub const EXACT_RANGES: &str = "x-shoal-exact-ranges";
/// Dragonfly's priority of a request to a mirror, from 1 to 6. Upstream's nydusd sends 3 for prefetch and 6 for a
/// reader.
pub const PRIORITY: &str = "x-dragonfly-priority";
/// Makes a mirror fetch the range of a HEAD request as it would for GET, which raises a prefetch of the same bytes.
pub const AWAITED: &str = "x-shoal-awaited";
/// Makes a mirror check a HEAD request upstream, whatever it has cached. It then repeats the header with the value `1`.
pub const CONFIRM: &str = "x-shoal-confirm";
/// Makes a mirror answer HEAD with the ranges on its disk, in a header of the same name ([`format_ranges`]).
pub const CACHED: &str = "x-shoal-cached";
/// In a HEAD request, has a mirror see to it that some node of its cluster holds these ranges ([`format_ranges`]). It
/// answers with [`SEED_PENDING`] in the same header for as long as the caller should ask again.
pub const SEED: &str = "x-shoal-seed";
pub const SEED_PENDING: &str = "pending";
/// Bytes of a [hint](crate::route::Hint) that a mirror shares.
pub const MAX_HINT: usize = 1 << 20;
/// So many ranges fit the 8 KiB that proxies allow for a header.
pub(crate) const MAX_RANGES: usize = 256;

/// Writes the longest of these ranges in order, as `first-last,first-last`.
pub fn format_ranges(mut ranges: Vec<Range<u64>>) -> String {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by_key(|range| std::cmp::Reverse(range.end - range.start));
    ranges.truncate(MAX_RANGES);
    ranges.sort_by_key(|range| range.start);
    ranges
        .iter()
        .map(|range| format!("{}-{}", range.start, range.end - 1))
        .collect::<Vec<_>>()
        .join(",")
}

/// Reads what [`format_ranges`] writes; none if it is malformed, or the ranges are out of order.
pub fn parse_ranges(text: &str) -> Option<Vec<Range<u64>>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-')?;
        Some(first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?).filter(|range| !range.is_empty())
    };
    let ranges: Vec<_> = text
        .split_terminator(',')
        .take(MAX_RANGES)
        .map(range)
        .collect::<Option<_>>()?;
    ranges.is_sorted_by(|one, next| one.end <= next.start).then_some(ranges)
}

/// How to extract the requested bytes from a body.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BodyPlan {
    /// Bytes to discard first.
    pub(super) skip: u64,
    /// Bytes to read after them, if known.
    pub(super) left: Option<u64>,
    /// The size of the whole blob, if known.
    pub(super) total: Option<u64>,
    /// The body is the whole blob instead of the range.
    pub(super) ignores_ranges: bool,
}

/// Why a body does not match the request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BodyError {
    Form(String),
    Short { want: u64, have: u64 },
}

/// Validates the response headers against the requested range.
pub(super) fn plan_body(
    status: StatusCode,
    headers: &HeaderMap,
    length: Option<u64>,
    requested: Option<&Range<u64>>,
) -> Result<BodyPlan, BodyError> {
    let form = |reason: &str| Err(BodyError::Form(reason.to_owned()));
    if let Some(reason) = no_blob(headers) {
        return Err(BodyError::Form(reason));
    }
    let Some(requested) = requested else {
        return if status == StatusCode::OK {
            Ok(BodyPlan {
                skip: 0,
                left: length,
                total: length,
                ignores_ranges: false,
            })
        } else {
            form("with a part of the blob where all of it was asked for")
        };
    };

    // A 200 in reply to a range request means that the server has ignored the range.
    if status == StatusCode::OK {
        return plan_whole_body(length, requested);
    }
    plan_partial_body(headers, length, requested)
}

/// Plans how to cut the requested range out of a response that carries the whole blob.
fn plan_whole_body(length: Option<u64>, requested: &Range<u64>) -> Result<BodyPlan, BodyError> {
    let want = requested.end - requested.start;
    if let Some(length) = length.filter(|length| *length < requested.end) {
        return Err(BodyError::Short {
            want,
            have: length.saturating_sub(requested.start),
        });
    }
    let ignores_ranges = requested.start != 0 || length != Some(want);
    Ok(BodyPlan {
        skip: requested.start,
        left: Some(want),
        total: length,
        ignores_ranges,
    })
}

/// Checks that a partial response covers the requested range. It may begin earlier and end later.
fn plan_partial_body(headers: &HeaderMap, length: Option<u64>, requested: &Range<u64>) -> Result<BodyPlan, BodyError> {
    let form = |reason: &str| Err(BodyError::Form(reason.to_owned()));
    let want = requested.end - requested.start;
    if !headers.contains_key(CONTENT_RANGE) {
        // The range is unknown; a matching length is the only hint, and digests verify the rest.
        return if length == Some(want) {
            Ok(BodyPlan {
                skip: 0,
                left: Some(want),
                total: None,
                ignores_ranges: false,
            })
        } else {
            form("with 206 but without `Content-Range`")
        };
    }

    let Some((given, total)) = content_range(headers) else {
        return Err(BodyError::Form(format!(
            "with `Content-Range: {}`",
            text(headers, CONTENT_RANGE).escape_debug()
        )));
    };
    if given.start > requested.start || given.end <= requested.start {
        return Err(BodyError::Form(format!(
            "with bytes {given:?} where {requested:?} were asked for"
        )));
    }
    if given.end < requested.end {
        return Err(BodyError::Short {
            want,
            have: given.end - requested.start,
        });
    }
    if length.is_some_and(|length| length != given.end - given.start) {
        return form("with a `Content-Length` that contradicts its `Content-Range`");
    }
    Ok(BodyPlan {
        skip: requested.start - given.start,
        left: Some(want),
        total,
        ignores_ranges: false,
    })
}

/// Returns why a body cannot be a blob: it is encoded, a web page or multipart.
pub fn no_blob(headers: &HeaderMap) -> Option<String> {
    let encoding = text(headers, CONTENT_ENCODING);
    let kind = text(headers, CONTENT_TYPE).to_ascii_lowercase();
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
        Some(format!(
            "with a body in the encoding `{}`, though none was accepted",
            encoding.escape_debug()
        ))
    } else if is_page(headers) {
        Some("with a web page instead of the blob: is a login page or proxy in between?".to_owned())
    } else if kind.starts_with("multipart/") {
        Some("with several ranges where one was asked for".to_owned())
    } else {
        None
    }
}

/// Returns whether the body is HTML, which registries never send: a login page or a proxy's error.
pub fn is_page(headers: &HeaderMap) -> bool {
    is_page_type(text(headers, CONTENT_TYPE))
}

/// The same for the value of `Content-Type`.
pub fn is_page_type(kind: &str) -> bool {
    let kind = kind.to_ascii_lowercase();
    kind.starts_with("text/html") || kind.starts_with("application/xhtml")
}

/// Parses `Content-Length`, the only source of the size in a HEAD response.
pub fn length(headers: &HeaderMap) -> Option<u64> {
    let digits = text(headers, CONTENT_LENGTH);
    digits
        .bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| digits.parse().ok())?
}

/// Parses `Content-Range: bytes first-last/total` into the range, and the total unless that is `*`.
pub fn content_range(headers: &HeaderMap) -> Option<(Range<u64>, Option<u64>)> {
    let text = text(headers, CONTENT_RANGE);
    let (unit, rest) = text.split_once(|character: char| character.is_ascii_whitespace() || character == '=')?;
    let (range, total) = rest.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let first: u64 = first.trim().parse().ok()?;
    let last: u64 = last.trim().parse().ok()?;
    let end = last.checked_add(1)?;
    let total = match total.trim() {
        "*" => None,
        digits => Some(digits.parse().ok()?),
    };
    let is_valid = unit.eq_ignore_ascii_case("bytes") && first < end && total.is_none_or(|total| end <= total);
    is_valid.then_some((first..end, total))
}

pub(super) fn text(headers: &HeaderMap, name: HeaderName) -> &str {
    headers
        .get(name)
        .and_then(|value: &HeaderValue| value.to_str().ok())
        .unwrap_or("")
        .trim()
}

/// Parses `Retry-After`, which is a number of seconds or a date.
pub fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = text(headers, RETRY_AFTER);
    let wait = match text.parse::<u64>() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = httpdate::parse_http_date(text).ok()?;
            date.duration_since(now).unwrap_or_default()
        }
    };
    // Capped at one day.
    Some(wait.min(Duration::from_secs(86_400)))
}

/// Returns the query of the link to the next page.
pub fn next_query(headers: &HeaderMap) -> Option<String> {
    let links = headers
        .get_all(LINK)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split('<'));
    let mut links = links.filter_map(|link| link.split_once('>'));
    let (url, _) = links.find(|(_, parameters)| parameters.replace(['"', ' '], "").contains("rel=next"))?;
    Some(url.split_once('?')?.1.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let pair = |&(name, value): &(&str, &str)| {
            (
                HeaderName::try_from(name).unwrap(),
                HeaderValue::try_from(value).unwrap(),
            )
        };
        pairs.iter().map(pair).collect()
    }

    fn plan(skip: u64, left: u64, total: Option<u64>, ignores_ranges: bool) -> Result<BodyPlan, BodyError> {
        Ok(BodyPlan {
            skip,
            left: Some(left),
            total,
            ignores_ranges,
        })
    }

    #[test]
    fn headers_determine_body_plan() {
        let ok = StatusCode::OK;
        let partial = StatusCode::PARTIAL_CONTENT;
        let range = |text| headers(&[("content-range", text)]);
        let table = [
            // A host that ignores ranges.
            (ok, headers(&[]), Some(100), 10..20, plan(10, 10, Some(100), true)),
            (ok, headers(&[]), None, 10..20, plan(10, 10, None, true)),
            (ok, headers(&[]), Some(100), 0..100, plan(0, 100, Some(100), false)),
            (
                ok,
                headers(&[]),
                Some(15),
                10..20,
                Err(BodyError::Short { want: 10, have: 5 }),
            ),
            // Exact, wider, narrower and unstated ranges.
            (
                partial,
                range("bytes 10-19/100"),
                Some(10),
                10..20,
                plan(0, 10, Some(100), false),
            ),
            (partial, range("bytes 10-19/*"), None, 10..20, plan(0, 10, None, false)),
            (
                partial,
                range("bytes 0-99/100"),
                Some(100),
                10..20,
                plan(10, 10, Some(100), false),
            ),
            (
                partial,
                range("bytes 10-14/15"),
                Some(5),
                10..20,
                Err(BodyError::Short { want: 10, have: 5 }),
            ),
            (partial, headers(&[]), Some(10), 10..20, plan(0, 10, None, false)),
        ];
        for (status, headers, length, requested, expected) in table {
            assert_eq!(
                plan_body(status, &headers, length, Some(&requested)),
                expected,
                "{headers:?}"
            );
        }
        for (status, pairs, length) in [
            (partial, &[("content-range", "bytes 11-20/100")][..], Some(10)),
            (partial, &[("content-range", "bytes 0-9/100")], Some(10)),
            (partial, &[("content-range", "bytes 19-10/100")], Some(10)),
            (partial, &[("content-range", "bytes 10-19/12")], Some(10)),
            (partial, &[("content-range", "items 10-19/100")], Some(10)),
            (partial, &[("content-range", "bytes 10-18446744073709551615/*")], None),
            (partial, &[("content-range", "bytes 10-19/100")], Some(11)),
            (partial, &[], None),
            (partial, &[], Some(11)),
            (
                partial,
                &[("content-type", "multipart/byteranges; boundary=x")],
                Some(10),
            ),
            (ok, &[("content-type", "Text/HTML; charset=utf-8")], Some(100)),
            (ok, &[("content-encoding", "gzip")], Some(100)),
        ] {
            let planned = plan_body(status, &headers(pairs), length, Some(&(10..20)));
            assert!(matches!(planned, Err(BodyError::Form(_))), "{pairs:?}: {planned:?}");
        }
    }

    #[test]
    fn range_lists_are_bounded_and_sorted() {
        assert_eq!(parse_ranges(&format_ranges(vec![7..9, 0..5])), Some(vec![0..5, 7..9]));
        assert_eq!(parse_ranges(""), Some(Vec::new()));
        let many = (0..1000).map(|at| at * 2000..at * 2001 + 1).collect();
        let longest = parse_ranges(&format_ranges(many)).unwrap();
        assert_eq!((longest.len(), longest[0].start), (MAX_RANGES, 744 * 2000));
        assert_eq!(
            ["1", "5-4", "4-9,0-1", "0-18446744073709551615"].map(parse_ranges),
            [None, None, None, None]
        );
    }

    #[test]
    fn only_query_of_next_link_is_taken() {
        let link = r#"<https://h/p?cursor=0>; rel="prev", <https://other/q?a=1,2&cursor=x%3D>; rel="next""#;
        assert_eq!(
            next_query(&HeaderMap::from_iter([(LINK, link.parse().unwrap())])).unwrap(),
            "a=1,2&cursor=x%3D"
        );
    }

    #[test]
    fn retry_after_parses_seconds_and_dates() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000);
        for (text, expected) in [
            ("7", Some(7)),
            (" 0 ", Some(0)),
            ("99999999999", Some(86_400)),
            ("Tue, 14 Nov 2023 22:13:50 GMT", Some(30)),
            ("Tue, 14 Nov 2023 22:13:10 GMT", Some(0)),
            ("Mon, 14 Nov 2033 22:13:10 GMT", Some(86_400)),
            ("soon", None),
            ("-3", None),
            ("1.5", None),
        ] {
            let found = retry_after(&headers(&[("retry-after", text)]), now);
            assert_eq!(found.map(|wait| wait.as_secs()), expected, "{text}");
        }
        assert_eq!(retry_after(&HeaderMap::new(), now), None);
    }

    proptest! {
        #[test]
        fn arbitrary_headers_never_panic(value in prop::collection::vec(any::<u8>(), 0..60), requested in 0_u64..100) {
            let Ok(value) = HeaderValue::from_bytes(&value) else { return Ok(()) };
            let map: HeaderMap =
                [CONTENT_RANGE, CONTENT_LENGTH, CONTENT_TYPE, CONTENT_ENCODING, RETRY_AFTER].map(|name| (name, value.clone())).into_iter().collect();
            let wait = retry_after(&map, SystemTime::now());
            prop_assert!(wait.is_none_or(|wait| wait <= Duration::from_secs(86_400)));
            for status in [StatusCode::OK, StatusCode::PARTIAL_CONTENT] {
                let _ = plan_body(status, &map, length(&map), Some(&(requested..requested + 10)));
            }
        }

        #[test]
        fn plan_yields_only_requested_bytes(
            (first, size, total) in (0_u64..50, 1_u64..50, prop::option::of(0_u64..120)),
            (start, want) in (0_u64..50, 1_u64..50),
            (status, length) in (prop::sample::select(vec![200_u16, 206]), prop::option::of(0_u64..120)),
        ) {
            let total_text = total.map_or("*".to_owned(), |total| total.to_string());
            let map = headers(&[("content-range", &format!("bytes {first}-{}/{total_text}", first + size - 1))]);
            let status = StatusCode::from_u16(status).unwrap();
            if let Ok(plan) = plan_body(status, &map, length, Some(&(start..start + want))) {
                let begins = if status == StatusCode::OK { 0 } else { first };
                prop_assert_eq!(begins + plan.skip, start);
                prop_assert_eq!(plan.left, Some(want));
                prop_assert!(status == StatusCode::OK || first + size >= start + want);
            }
        }

        #[test]
        fn content_range_round_trips(first in 0..u64::MAX / 3, size in 1..u64::MAX / 3, more in 0..u64::MAX / 3) {
            let end = first + size;
            let total = first + size + more;
            let map = headers(&[("content-range", &format!("bytes {first}-{}/{total}", end - 1))]);
            prop_assert_eq!(content_range(&map), Some((first..end, Some(total))));
        }
    }
}

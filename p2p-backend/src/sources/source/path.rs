//! Paths below a source, in one spelling: all nodes then name a file alike, and no path leads out of the source.

use nydus_control::socket::collections::is_unambiguous;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use url::Url;

/// All but the unreserved characters of RFC 3986, as S3 signs them.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the one spelling of a percent-encoded path; none if a server could take it for a step upwards.
pub(crate) fn canonical(path: &str) -> Option<String> {
    let segment = |segment| {
        let plain: Vec<u8> = percent_decode_str(segment).collect();
        // Some servers decode `%2F` first.
        is_unambiguous(&plain).then(|| encode(&plain))
    };
    Some(path.split('/').map(segment).collect::<Option<Vec<_>>>()?.join("/"))
}

/// Encodes one segment.
pub(crate) fn encode(plain: &[u8]) -> String {
    percent_encode(plain, RESERVED).to_string()
}

pub(crate) fn decode(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Returns the canonical spelling of a path that is not encoded.
pub(crate) fn of_plain(path: &str) -> String {
    path.split('/')
        .map(|segment| encode(segment.as_bytes()))
        .collect::<Vec<_>>()
        .join("/")
}

/// Appends a path that [`canonical`] accepts to a source's URL.
pub(crate) fn below(base: &Url, path: &str) -> Url {
    let mut url = base.clone();
    url.set_path(&format!("{}{path}", base.path()));
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_become_one_and_steps_are_refused() {
        for (path, expected) in [
            ("a/b.txt", "a/b.txt"),
            ("torch-2+cpu.whl", "torch-2%2Bcpu.whl"),
            ("torch-2%2bcpu%2Ewhl", "torch-2%2Bcpu.whl"),
            ("refs%2Fpr%2F1/ü ?/", "refs%2Fpr%2F1/%C3%BC%20%3F/"),
            ("/a//..b/100%/%252e%252e", "/a//..b/100%25/%252e%252e"),
        ] {
            assert_eq!(canonical(path).as_deref(), Some(expected));
        }
        for path in [
            "..", "a/../b", "./a", "%2e%2E/a", "a/..%2fb", "a%2F..", "..;x/a", "a\\b", "a%5Cb", "a%00", "a%0Ab",
        ] {
            assert_eq!(canonical(path), None, "{path}");
        }
    }
}

//! Whether a ranged request fetches the rest of its blob.

use http::HeaderMap;

/// Declares that the caller verifies data against its own digests, so wrong bytes cannot harm it.
pub const VERIFIES: &str = "x-shoal-verifies";

/// `X-Dragonfly-Prefetch` decides, else the key `prefetch`. Our nydusd always sends that header, for Dragonfly's sake.
pub fn is_wanted(headers: &HeaderMap, configured: bool) -> bool {
    match headers
        .get("x-dragonfly-prefetch")
        .filter(|_| !headers.contains_key(VERIFIES))
    {
        Some(value) => value.as_bytes().eq_ignore_ascii_case(b"true"),
        None => configured,
    }
}

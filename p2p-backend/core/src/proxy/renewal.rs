//! Makes containerd renew a token that has expired during a download.
//!
//! A direct download shows its token once, and the mirror with every range. containerd resumes the response that ends
//! there, but asks for a new token only if the challenge names an error, which not every registry's does.

use http::HeaderMap;
use http::header::{AUTHORIZATION, Entry, RANGE, WWW_AUTHENTICATE};

use super::outage::is_bearer;

pub(super) fn resumes_with_token(request: &HeaderMap) -> bool {
    is_bearer(request.get(AUTHORIZATION)) && request.get(RANGE).is_some_and(|range| range.as_bytes().ends_with(b"-"))
}

/// Adds the error of RFC 6750, section 3.1, to the challenges that have none.
pub(super) fn blame_token(response: &mut HeaderMap) {
    let Entry::Occupied(mut challenges) = response.entry(WWW_AUTHENTICATE) else {
        return;
    };
    for challenge in challenges.iter_mut().filter(|challenge| is_bearer(Some(challenge))) {
        if let Ok(text) = challenge.to_str()
            && !text.to_ascii_lowercase().contains("error=")
            && let Ok(longer) = format!("{text},error=\"invalid_token\"").parse()
        {
            *challenge = longer;
        }
    }
}

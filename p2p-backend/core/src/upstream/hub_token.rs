//! Recognizes the tokens of huggingface.co, which must reach no other registry.

use base64::Engine as _;
use http::HeaderValue;

/// The registries that take the tokens of huggingface.co.
pub(super) const REGISTRIES: [&str; 3] = ["hf.co", "huggingface.co", "registry.hf.space"];

/// Whether an `Authorization` holds a token of huggingface.co, by itself or as a password.
pub(super) fn is_token(authorization: &HeaderValue) -> bool {
    let Some((scheme, value)) = authorization.to_str().ok().and_then(|text| text.split_once(' ')) else {
        return false;
    };
    let password = || {
        let account = base64::engine::general_purpose::STANDARD.decode(value.trim()).ok()?;
        Some(String::from_utf8(account).ok()?.split_once(':')?.1.to_owned())
    };
    let secret = if scheme.eq_ignore_ascii_case("basic") {
        password()
    } else {
        Some(value.to_owned())
    };
    secret.is_some_and(|secret| secret.trim_start().starts_with("hf_"))
}

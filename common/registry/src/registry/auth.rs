//! Parses `WWW-Authenticate` challenges.
//!
//! One header may hold several challenges, and one response several headers. Values may be quoted or not, and a comma
//! separates both parameters and challenges, so a word is a new scheme only if no `=` follows it.

use http::HeaderMap;
use http::header::WWW_AUTHENTICATE;

/// An authentication challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Challenge {
    /// A user and password.
    Basic,
    /// A token from a token service.
    Bearer {
        /// The URL of the token service.
        realm: String,
        /// The registry's name at the token service, if given.
        service: Option<String>,
        /// The scopes to request, separated by spaces, if given.
        scope: Option<String>,
    },
}

/// Returns the supported challenges of a response, in order.
pub fn challenges(headers: &HeaderMap) -> Vec<Challenge> {
    headers
        .get_all(WWW_AUTHENTICATE)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(parse)
        .collect()
}

/// Returns the supported challenges of one `WWW-Authenticate` header, in order.
fn parse(text: &str) -> Vec<Challenge> {
    let mut found: Vec<(String, Vec<(String, String)>)> = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([',', ' ', '\t']);
        if rest.is_empty() {
            break;
        }
        let word = take_word(&mut rest);
        if word.is_empty() {
            // Not a word: skip one character, so that the loop ends.
            let mut characters = rest.chars();
            characters.next();
            rest = characters.as_str();
            continue;
        }
        let after = rest.trim_start();
        match after.strip_prefix('=') {
            // A word before `=` is a parameter of the latest scheme. Any other word begins a new challenge.
            Some(value) if !found.is_empty() => {
                rest = value.trim_start();
                let value = take_value(&mut rest);
                if let Some((_, parameters)) = found.last_mut() {
                    parameters.push((word.to_ascii_lowercase(), value));
                }
            }
            _ => found.push((word.to_ascii_lowercase(), Vec::new())),
        }
    }
    found
        .into_iter()
        .filter_map(|(scheme, parameters)| challenge(&scheme, parameters))
        .collect()
}

fn challenge(scheme: &str, parameters: Vec<(String, String)>) -> Option<Challenge> {
    let take = |wanted: &str| {
        parameters
            .iter()
            .find(|(name, value)| name == wanted && !value.is_empty())
            .map(|(_, value)| value.clone())
    };
    match scheme {
        "basic" => Some(Challenge::Basic),
        "bearer" => Some(Challenge::Bearer {
            realm: take("realm")?,
            service: take("service"),
            scope: take("scope"),
        }),
        _ => None,
    }
}

fn take_word<'t>(rest: &mut &'t str) -> &'t str {
    let end = rest.find([',', ' ', '\t', '=', '"']).unwrap_or(rest.len());
    let (word, remainder) = rest.split_at(end);
    *rest = remainder;
    word
}

fn take_value(rest: &mut &str) -> String {
    let Some(quoted) = rest.strip_prefix('"') else {
        // Unquoted URLs contain `=`, so only separators end a value.
        let end = rest.find([',', ' ', '\t']).unwrap_or(rest.len());
        let (value, remainder) = rest.split_at(end);
        let value = value.to_owned();
        *rest = remainder;
        return value;
    };
    let mut value = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => break,
            '\\' => value.extend(characters.next()),
            other => value.push(other),
        }
    }
    *rest = characters.as_str();
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn bearer(realm: &str, service: Option<&str>, scope: Option<&str>) -> Challenge {
        Challenge::Bearer {
            realm: realm.to_owned(),
            service: service.map(str::to_owned),
            scope: scope.map(str::to_owned),
        }
    }

    #[test]
    fn challenge_variants_parse() {
        let full = bearer(
            "https://a.example/token?x=1",
            Some("r"),
            Some("repository:a/b:pull,push"),
        );
        for (text, expected) in [
            (
                r#"Bearer realm="https://a.example/token?x=1",service="r",scope="repository:a/b:pull,push""#,
                vec![full.clone()],
            ),
            (
                r#"bearer  REALM = "https://a.example/token?x=1" , service=r , scope="repository:a/b:pull,push""#,
                vec![full.clone()],
            ),
            (
                "Bearer realm=https://a.example/t,service=r",
                vec![bearer("https://a.example/t", Some("r"), None)],
            ),
            (
                r#"Basic realm="x, y", Bearer realm="https://t",service="s""#,
                vec![Challenge::Basic, bearer("https://t", Some("s"), None)],
            ),
            (r#"Negotiate, Basic"#, vec![Challenge::Basic]),
            (r#"Bearer service="without realm""#, vec![]),
            (r#"Bearer realm="a\"b""#, vec![bearer("a\"b", None, None)]),
            ("", vec![]),
            (
                r#"Bearer realm="unterminated"#,
                vec![bearer("unterminated", None, None)],
            ),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in "\\PC{0,80}") {
            parse(&text);
        }

        #[test]
        fn quoted_challenge_round_trips(realm in "[a-z:/.?=,\" ]{1,30}", service in "[a-z. ,=]{1,10}") {
            let quoted = realm.replace('"', "\\\"");
            let text = format!("Basic realm=\"q\", Bearer realm=\"{quoted}\",service=\"{service}\"");
            prop_assert_eq!(parse(&text), vec![Challenge::Basic, bearer(&realm, Some(&service), None)]);
        }
    }
}

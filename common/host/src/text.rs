//! Text that enters and leaves a program: documents as editors save them, errors without secrets, one log line per
//! event.

use std::borrow::Cow;
use std::error::Error;
use std::io::{self, Write};

use encoding_rs::{Encoding, UTF_8};
use serde::de::{DeserializeOwned, Error as _};
use serde_json::Value;

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. The mark is dropped.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark..]);
    text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "not UTF-8 text: save it as UTF-8"))
}

/// Drops a byte order mark.
pub fn without_bom(text: &str) -> &str {
    text.trim_start_matches('\u{feff}')
}

/// Parses JSON that may have a byte order mark. The error quotes no value, and names a comment as such.
pub fn from_json<T: DeserializeOwned>(bytes: impl AsRef<[u8]>) -> Result<T, serde_json::Error> {
    let bytes = bytes.as_ref();
    // The parser tolerates invalid UTF-8 in values that it skips, and says where the rest is.
    let decoded = decode(bytes);
    let bytes = decoded.as_ref().map_or(bytes, |text| text.as_bytes());
    serde_json::from_slice(bytes).map_err(|error| {
        let line = error.line();
        let column = error.column();
        let row = bytes
            .split(|&byte| byte == b'\n')
            .nth(line.saturating_sub(1))
            .unwrap_or_default();
        match row.get(column.saturating_sub(1)..) {
            Some([b'#', ..] | [b'/', b'/' | b'*', ..]) if error.is_syntax() => serde_json::Error::custom(format!(
                "JSON allows no comments: remove the comment at line {line} column {column}"
            )),
            _ if error.is_data() => serde_json::Error::custom(without_value(&error.to_string())),
            _ => error,
        }
    })
}

/// Parses TOML. The error names line, column and key, and quotes neither the line nor a value.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    let text = without_bom(text);
    toml::from_str(text).map_err(|mut error| {
        let place = error.span().and_then(|span| text.get(..span.start)).map(|before| {
            let row = before.rsplit('\n').next().unwrap_or_default();
            format!(
                "line {}, column {}: ",
                before.matches('\n').count() + 1,
                row.chars().count() + 1
            )
        });
        // Without its input the error prints the message and, on a second line, the key.
        error.set_input(None);
        let message = without_value(error.to_string().trim_end()).replace('\n', " ");
        toml::de::Error::custom(place.unwrap_or_default() + &message)
    })
}

/// Removes the value from serde's `invalid type: string "…", expected …`: it may be a secret under the wrong key.
pub fn without_value(message: &str) -> String {
    let cut = || {
        let rest = message.strip_prefix("invalid type: ");
        // A number that is out of range is in a numeric key, and no secret.
        let rest = rest.or(message
            .strip_prefix("invalid value: ")
            .filter(|rest| rest.starts_with("string")))?;
        let (found, expected) = rest.rsplit_once(", expected ")?;
        // Nor is a number in quotes there, and the quotes are the mistake.
        let quoted = found.strip_prefix("string \"").and_then(|text| text.strip_suffix('"'));
        if matches!(expected, "u8" | "u16" | "u32" | "u64" | "usize")
            && quoted.is_some_and(|text| text.parse::<u32>().is_ok())
        {
            return None;
        }
        let kind = found.split(['"', '`']).next()?.trim_end();
        Some(format!(
            "{}{kind}, expected {expected}",
            &message[..message.len() - rest.len()]
        ))
    };
    cut().unwrap_or_else(|| message.to_owned())
}

/// Returns the paths of the keys in `given` that are not in `known`, below the path `at`. Empty keys do not count.
pub fn unknown_keys(at: &str, given: &Value, known: &Value) -> Vec<String> {
    let mut found = Vec::new();
    for (key, value) in given.as_object().filter(|_| known.is_object()).into_iter().flatten() {
        let path = if at.is_empty() {
            key.clone()
        } else {
            format!("{at}.{key}")
        };
        match known.get(key) {
            Some(known) => found.extend(unknown_keys(&path, value, known)),
            None if value.is_null() => {}
            None => found.push(path),
        }
    }
    if let (Value::Array(given), Value::Array(known)) = (given, known) {
        for (index, (value, known)) in given.iter().zip(known).enumerate() {
            found.extend(unknown_keys(&format!("{at}[{index}]"), value, known));
        }
    }
    found
}

/// Masks user and password in a URL or host that did not parse, so that an error can quote it.
pub fn without_userinfo(url: &str) -> Cow<'_, str> {
    let Some((before, host)) = url.rsplit_once('@') else {
        return url.into();
    };
    let scheme = before
        .split_once("://")
        .filter(|(scheme, _)| scheme.chars().all(char::is_alphanumeric));
    format!(
        "{}***@{host}",
        scheme.map_or(String::new(), |(scheme, _)| format!("{scheme}://"))
    )
    .into()
}

/// Returns the messages of an error and its causes, each on one line, without those that an earlier message includes.
pub fn causes(error: &dyn Error) -> Vec<String> {
    let mut messages: Vec<String> = Vec::new();
    for cause in std::iter::successors(Some(error), |&error| error.source()) {
        let message = escape(cause.to_string().trim_end(), false);
        if !messages.iter().any(|earlier| earlier.contains(&message)) {
            messages.push(message);
        }
    }
    messages
}

/// Returns an error on one line, with each cause once.
pub fn report(error: &dyn Error) -> String {
    causes(error).join(": ")
}

/// Whether a character moves the cursor, begins a line or changes the direction of text.
pub fn is_unsafe(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the [unsafe](is_unsafe) characters of a text for a terminal, and keeps its lines.
pub fn printable(text: &str) -> String {
    text.split('\n')
        .map(|line| escape(line, false))
        .collect::<Vec<_>>()
        .join("\n")
}

/// Escapes the [unsafe](is_unsafe) characters, but for tabs.
fn escape(text: &str, colors: bool) -> String {
    let is_color = |after: &str| {
        let code = after
            .strip_prefix('[')
            .map(|code| code.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';'));
        code.is_some_and(|rest| rest.starts_with('m'))
    };
    let mut line = String::with_capacity(text.len() + 1);
    for (at, c) in text.char_indices() {
        match c {
            '\t' => line.push(c),
            '\x1b' if colors && is_color(&text[at + 1..]) => line.push(c),
            _ if is_unsafe(c) => line.extend(c.escape_default()),
            _ => line.push(c),
        }
    }
    line
}

/// A log writer that makes one line of each write. `tracing-subscriber` writes each event at once, so no text in it can
/// forge another.
#[derive(Debug)]
pub struct OneLine<W> {
    out: W,
    colors: bool,
}

impl<W: Write> OneLine<W> {
    /// Escapes all control characters and direction marks.
    pub fn new(out: W) -> Self {
        Self::with_colors(out, false)
    }

    /// Lets color codes pass, if `colors` is set.
    pub fn with_colors(out: W, colors: bool) -> Self {
        Self { out, colors }
    }
}

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut line = escape(String::from_utf8_lossy(event).trim_end_matches('\n'), self.colors);
        line.push('\n');
        self.out.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn json_accepts_byte_order_marks() {
        let text = "\u{feff}{\"a\": \"é\"}\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        for bytes in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(from_json::<Value>(bytes).unwrap(), json!({"a": "é"}));
        }
    }

    #[test]
    fn comments_and_trailing_commas_are_reported() {
        for (text, expected) in [
            ("// a\n{}", "comment at line 1 column 1"),
            ("{\n  \"a\": 1, # b\n}", "comment at line 2 column 11"),
            ("{\"a\": 1 /* b */}", "comment at line 1 column 9"),
            ("{\"a\": /* b */ 1}", "comment at line 1 column 7"),
            ("{}\n// a", "comment at line 2 column 1"),
            ("{\"a\": \"http://b\",}", "trailing comma at line 1"),
            ("[1,\n]", "trailing comma at line 2"),
        ] {
            let error = from_json::<Value>(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn errors_give_position_without_value() {
        type Flags = BTreeMap<String, bool>;
        for value in [
            "\"7777\"",
            "7777",
            "77.77",
            "\"x, expected 7777\"",
            "\"7777",
            "x7777",
            "\"7777\" x",
        ] {
            let json = from_json::<Flags>(format!("{{\n\"key\": {value}}}"))
                .unwrap_err()
                .to_string();
            let toml = from_toml::<Flags>(&format!("\nkey = {value}")).unwrap_err().to_string();
            for error in [json, toml] {
                assert!(error.contains("line 2") && !error.contains("77"), "{value}: {error}");
            }
        }
        let error = from_toml::<Flags>("key = 1").unwrap_err();
        assert_eq!(
            report(&error),
            "line 1, column 7: invalid type: integer, expected a boolean in `key`"
        );
        assert_eq!(without_userinfo("ftp://user:p@ss@host/a"), "ftp://***@host/a");
        assert_eq!(without_userinfo("user:p://ss@host"), "***@host");
    }

    #[test]
    fn causes_are_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("{0}")]
        struct Link(&'static str, #[source] Option<Box<dyn Error>>);
        let chain = ["starting", "file: gone\nERROR x", "gone\nERROR x", "disk"];
        let error = chain
            .into_iter()
            .rev()
            .fold(None, |source, text| Some(Link(text, source).into()));
        assert_eq!(report(&*error.unwrap()), r"starting: file: gone\nERROR x: disk");
    }

    #[test]
    fn direction_marks_are_escaped() {
        for mark in
            "\u{61c}\u{200e}\u{200f}\u{202a}\u{202b}\u{202c}\u{202d}\u{202e}\u{2066}\u{2067}\u{2068}\u{2069}".chars()
        {
            let text = format!("é{mark}\n");
            let expected = format!("é{}\n", mark.escape_unicode());
            let mut log = Vec::new();
            OneLine::new(&mut log).write_all(text.as_bytes()).unwrap();
            assert_eq!(log, expected.as_bytes());
            assert_eq!(printable(&text), expected);
            assert_eq!(report(&io::Error::other(text)), expected.trim_end());
        }
    }

    #[test]
    fn log_event_is_one_line() {
        let event = "\x1b[32mINFO\x1b[0m é\nERROR\r\u{85}\u{2028}\x1b[2K\n";
        let written = |colors| {
            let mut out = Vec::new();
            OneLine::with_colors(&mut out, colors)
                .write_all(event.as_bytes())
                .unwrap();
            String::from_utf8(out).unwrap()
        };
        let rest = r" é\nERROR\r\u{85}\u{2028}\u{1b}[2K";
        assert_eq!(written(true), format!("\x1b[32mINFO\x1b[0m{rest}\n"));
        assert_eq!(written(false), format!("\\u{{1b}}[32mINFO\\u{{1b}}[0m{rest}\n"));
    }
}

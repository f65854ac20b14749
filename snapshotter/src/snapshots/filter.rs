//! containerd's filter syntax, as used by List.
//!
//! All conditions of a filter such as `kind==active,labels."a/b"==c` must hold. Several filters are alternatives, and
//! none matches everything. A condition is a field alone (present), or `==` or `!=` with a value, bare or quoted as in
//! Go. Pulls depend on this: containerd finds a layer by such a filter after Prepare returned `AlreadyExists`.

use nydus_node::labels::Labels;

/// The fields that a filter can test.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subject<'a> {
    /// `active`, `view` or `committed`.
    pub kind: &'a str,
    /// Key or name.
    pub name: &'a str,
    /// Name of the parent, or empty.
    pub parent: &'a str,
    /// Labels.
    pub labels: &'a Labels,
}

/// A filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("filter {filter:?} is not valid: {why}")]
pub(crate) struct FilterError {
    filter: String,
    why: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operator {
    Present,
    Equal(String),
    NotEqual(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Condition {
    field: Vec<String>,
    test: Operator,
}

/// Alternative filters, each a list of conditions that must all hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filters(Vec<Vec<Condition>>);

impl Filters {
    /// Parses the filters of a request.
    ///
    /// # Errors
    /// If one is malformed or uses a regular expression.
    pub(crate) fn parse<S: AsRef<str>>(filters: &[S]) -> Result<Self, FilterError> {
        let read = |filter: &S| {
            let filter = filter.as_ref();
            Parser { rest: filter }.filter().map_err(|why| FilterError {
                filter: filter.to_owned(),
                why,
            })
        };
        Ok(Self(filters.iter().map(read).collect::<Result<_, _>>()?))
    }

    /// Whether `subject` matches.
    pub(crate) fn admit(&self, subject: Subject<'_>) -> bool {
        self.0.is_empty() || self.0.iter().any(|parts| parts.iter().all(|part| part.holds(subject)))
    }

    /// Returns the value that every match has for a label, if there is one.
    pub(super) fn required_label(&self, label: &str) -> Option<&str> {
        let [conditions] = &self.0[..] else { return None };
        conditions
            .iter()
            .find_map(|condition| match (&condition.field[..], &condition.test) {
                ([first, rest @ ..], Operator::Equal(value)) if first == "labels" && rest.join(".") == label => {
                    Some(&**value)
                }
                _ => None,
            })
    }
}

impl Condition {
    fn holds(&self, subject: Subject<'_>) -> bool {
        let value = match &self.field[..] {
            [first, ..] if first == "kind" => Some(subject.kind),
            [first, ..] if first == "name" => Some(subject.name),
            [first, ..] if first == "parent" => Some(subject.parent),
            [first, rest @ ..] if first == "labels" => subject.labels.get(&rest.join(".")).map(String::as_str),
            _ => None,
        };
        match &self.test {
            Operator::Present => value.is_some(),
            Operator::Equal(expected) => value == Some(expected),
            // As in containerd, an absent field counts as the empty string here.
            Operator::NotEqual(other) => value.unwrap_or_default() != other,
        }
    }
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn filter(mut self) -> Result<Vec<Condition>, &'static str> {
        let mut parts = Vec::new();
        if self.rest.is_empty() {
            return Ok(parts);
        }
        loop {
            parts.push(self.part()?);
            if self.rest.is_empty() {
                return Ok(parts);
            }
            if !self.take(",") {
                return Err("a comma must follow a condition");
            }
        }
    }

    fn part(&mut self) -> Result<Condition, &'static str> {
        let mut field = vec![self.name()?];
        while self.take(".") {
            field.push(self.name()?);
        }
        let test = if self.take("==") {
            Operator::Equal(self.value()?)
        } else if self.take("!=") {
            Operator::NotEqual(self.value()?)
        } else if self.rest.starts_with("~=") {
            return Err("regular expressions are not supported");
        } else {
            Operator::Present
        };
        Ok(Condition { field, test })
    }

    fn take(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn name(&mut self) -> Result<String, &'static str> {
        let ends = |c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == '-');
        self.word(ends, "a field's name is missing")
    }

    fn value(&mut self) -> Result<String, &'static str> {
        self.word(|c| c == ',' || c.is_whitespace(), "a value is missing")
    }

    /// Reads a quoted text, or else up to the first character that `ends` it.
    fn word(&mut self, ends: fn(char) -> bool, missing: &'static str) -> Result<String, &'static str> {
        if self.rest.starts_with(['"', '`']) {
            return self.quoted();
        }

        let (word, rest) = self.rest.split_at(self.rest.find(ends).unwrap_or(self.rest.len()));
        if word.is_empty() {
            return Err(missing);
        }
        self.rest = rest;
        Ok(word.to_owned())
    }

    /// Parses a string in the format of Go's `%q`.
    fn quoted(&mut self) -> Result<String, &'static str> {
        let mut text = Vec::new();
        let mut chars = self.rest.chars();
        let quote = chars.next();
        loop {
            match chars.next() {
                None => return Err("a quote is not closed"),
                c if c == quote => break,
                Some('\\') if quote == Some('"') => escape(&mut chars, &mut text).ok_or("an escape is not valid")?,
                Some(c) => text.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        self.rest = chars.as_str();
        String::from_utf8(text).map_err(|_| "an escape does not give UTF-8")
    }
}

fn escape(chars: &mut std::str::Chars<'_>, text: &mut Vec<u8>) -> Option<()> {
    let byte = match chars.next()? {
        c @ ('\\' | '"' | '\'') => c as u8,
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        'x' => u8::try_from(number(chars, 2)?).ok()?,
        long @ ('u' | 'U') => {
            let code = number(chars, if long == 'u' { 4 } else { 8 })?;
            text.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(());
        }
        _ => return None,
    };
    text.push(byte);
    Some(())
}

/// Parses exactly `count` hex digits.
fn number(chars: &mut std::str::Chars<'_>, count: usize) -> Option<u32> {
    (0..count).try_fold(0, |value, _| Some(value << 4 | chars.next()?.to_digit(16)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matched(filters: &[&str]) -> Result<bool, FilterError> {
        let labels: Labels = [
            ("containerd.io/snapshot.ref", "sha256:ab"),
            ("odd\"key", "x y"),
            ("a.b", "dotted"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        let subject = Subject {
            kind: "committed",
            name: "k8s/1/sha256:ab",
            parent: "",
            labels: &labels,
        };
        Ok(Filters::parse(filters)?.admit(subject))
    }

    #[test]
    fn remote_snapshot_filter_matches() {
        let filter = r#"labels."containerd.io/snapshot.ref"==sha256:ab,parent=="""#;
        assert_eq!(matched(&[filter]), Ok(true));
        assert_eq!(matched(&[&filter.replace("sha256:ab", "sha256:ac")]), Ok(false));
        assert_eq!(
            matched(&[&filter.replace(r#"parent=="""#, r#"parent=="x""#)]),
            Ok(false)
        );
    }

    #[test]
    fn conditions_match_like_containerd() {
        let table: &[(&[&str], bool)] = &[
            (&[], true),
            (&[""], true),
            (&["kind==committed"], true),
            (&["kind==active"], false),
            (&["kind==active", "kind==committed"], true),
            (&["kind!=active,name==k8s/1/sha256:ab"], true),
            (&["name"], true),
            (&["nothing"], false),
            (&["nothing!=x"], true),
            (&["labels.missing"], false),
            (&["labels.missing==x"], false),
            (&[r#"labels."odd\"key"=="x y""#], true),
            (&[r#"labels."odd\x22key"=="x\u0020y""#], true),
            (&["labels.`odd\"key`==`x y`"], true),
            (&["labels.a.b==dotted"], true),
            (&["labels"], false),
        ];
        for (filters, expected) in table {
            assert_eq!(matched(filters), Ok(*expected), "{filters:?}");
        }
    }

    #[test]
    fn malformed_filter_is_rejected() {
        for filter in [
            "==x",
            "kind==",
            "kind==a b",
            r#"name=="x"#,
            r#"name=="\q""#,
            "name~=x",
            "kind=active",
            ",",
            "kind==a,",
        ] {
            matched(&[filter]).expect_err(filter);
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_filter_never_panics(filter in ".{0,60}") {
            let _ = Filters::parse(&[filter]);
        }
    }
}

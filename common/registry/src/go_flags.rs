//! Accepts the flag syntax of Go programs, which Shoal's binaries replace.
//!
//! In Go a long flag may have one hyphen, and a boolean flag may have a value: `--oci=true`, `-oci=0`. [`normalized`]
//! rewrites such arguments into GNU syntax.

use std::ffi::OsString;

/// The kind of value that a flag takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    /// No value: a boolean flag.
    Nothing,
    /// A value, after `=` or as the next argument.
    Value,
    /// A value, after `=` only.
    OwnValue,
}

/// A command line argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Word<'w> {
    /// A long flag, without its hyphens.
    Flag(&'w str),
    /// Any other argument, such as a subcommand.
    Other(&'w str),
}

/// Parses a boolean as Go does.
pub(crate) fn truth(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Rewrites Go-style flags (`-name`, `-name=true`) in `args`, which start with the program name, to GNU style. `takes`
/// is called for the arguments in order, and returns `None` for an unknown flag. Fails if a boolean flag has a
/// non-boolean value.
pub fn normalized(
    args: impl IntoIterator<Item = OsString>,
    mut takes: impl FnMut(Word<'_>) -> Option<Takes>,
) -> Result<Vec<OsString>, String> {
    let mut args = args.into_iter();
    let mut kept: Vec<OsString> = args.next().into_iter().collect();
    while let Some(arg) = args.next() {
        if arg == "--" {
            kept.push(arg);
            kept.extend(args);
            break;
        }
        let Some(text) = arg.to_str() else {
            kept.push(arg);
            continue;
        };
        let Some(body) = text
            .strip_prefix("--")
            .or_else(|| text.strip_prefix('-'))
            .filter(|body| !body.is_empty())
        else {
            takes(Word::Other(text));
            kept.push(arg);
            continue;
        };
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };

        // A single letter is a short flag; only the form `-D=true` needs rewriting.
        let short = name.len() == 1;
        let known = if short && value.is_none() {
            None
        } else {
            takes(Word::Flag(name))
        };

        let hyphens = if short { "-" } else { "--" };
        match (known.filter(|takes| !short || *takes == Takes::Nothing), value) {
            (None, _) => kept.push(arg),
            (Some(Takes::Nothing), Some(value)) => match truth(value) {
                Some(true) => kept.push(format!("{hyphens}{name}").into()),
                Some(false) => {}
                None => {
                    return Err(format!(
                        "{hyphens}{name} is on or off, and `{value}` is neither: write true or false"
                    ));
                }
            },
            (Some(takes), value) => {
                kept.push(format!("--{body}").into());
                // The next argument is this flag's value, and must not be rewritten even if it looks like a flag.
                if takes == Takes::Value && value.is_none() {
                    kept.extend(args.next());
                }
            }
        }
    }
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal(args: &[&str]) -> Result<Vec<String>, String> {
        let takes = |word: Word<'_>| match word {
            Word::Flag("oci" | "all" | "D") => Some(Takes::Nothing),
            Word::Flag("source") => Some(Takes::Value),
            Word::Flag("log") => Some(Takes::OwnValue),
            _ => None,
        };
        let args = std::iter::once("program")
            .chain(args.iter().copied())
            .map(OsString::from);
        let kept = normalized(args, takes)?;
        Ok(kept.into_iter().skip(1).map(|arg| arg.into_string().unwrap()).collect())
    }

    #[test]
    fn go_flags_are_normalized() {
        for (given, expected) in [
            (&["convert", "--oci"][..], &["convert", "--oci"][..]),
            (&["--oci=true", "-all=1", "--all=T"], &["--oci", "--all", "--all"]),
            (&["--oci=false", "-all=0", "x"], &["x"]),
            (&["-source", "-oci=true", "-oci"], &["--source", "-oci=true", "--oci"]),
            (
                &["-source=a=b", "-D", "-l", "info"],
                &["--source=a=b", "-D", "-l", "info"],
            ),
            (&["-D=true", "-D=0", "-l=info"], &["-D", "-l=info"]),
            (&["--log", "x", "--log=false"], &["--log", "x", "--log=false"]),
            (&["--", "--oci=true"], &["--", "--oci=true"]),
            (
                &["-", "--unknown=true", "-unknown"],
                &["-", "--unknown=true", "-unknown"],
            ),
        ] {
            assert_eq!(normal(given).unwrap(), expected, "{given:?}");
        }
        assert!(normal(&["--oci=maybe"]).unwrap_err().contains("--oci"));
    }
}

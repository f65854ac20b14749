//! Command lines as they are written for programs in Go, which Shoal's programs take the place of.
//!
//! There a flag may have one hyphen, and one that is on or off may say which: `--oci=true`, `-oci=0`. [`normalized`] puts such words into the
//! form that other parsers know.

use std::ffi::OsString;

/// What a flag wants to be followed by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takes {
    /// Nothing: it is on where it stands.
    Nothing,
    /// A value, after `=` or as the next word.
    Value,
    /// A value, after `=` only.
    OwnValue,
}

/// A word of a command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Word<'w> {
    /// A long flag, without its hyphens.
    Flag(&'w str),
    /// Something else, such as the name of a command.
    Other(&'w str),
}

/// Reads what is true or false in Go.
pub fn truth(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Rewrites `args`, of which the first is the program. `takes` knows the flags, and is told of the words in order; none: there is no such
/// flag.
///
/// # Errors
///
/// What is wrong with a flag that is on or off and has another value.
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
        let Some(body) = text.strip_prefix("--").or_else(|| text.strip_prefix('-')).filter(|body| !body.is_empty())
        else {
            takes(Word::Other(text));
            kept.push(arg);
            continue;
        };
        let (name, value) = body.split_once('=').map_or((body, None), |(name, value)| (name, Some(value)));
        // One letter is a short flag, which others know but for `-D=true`.
        let short = name.len() == 1;
        let known = if short && value.is_none() { None } else { takes(Word::Flag(name)) };
        let hyphens = if short { "-" } else { "--" };
        match (known.filter(|takes| !short || *takes == Takes::Nothing), value) {
            (None, _) => kept.push(arg),
            (Some(Takes::Nothing), Some(value)) => match truth(value) {
                Some(true) => kept.push(format!("{hyphens}{name}").into()),
                Some(false) => {}
                None => {
                    return Err(format!("{hyphens}{name} is on or off, and `{value}` is neither: write true or false"));
                }
            },
            (Some(takes), value) => {
                kept.push(format!("--{body}").into());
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
        let args = std::iter::once("program").chain(args.iter().copied()).map(OsString::from);
        let kept = normalized(args, takes)?;
        Ok(kept.into_iter().skip(1).map(|arg| arg.into_string().unwrap()).collect())
    }

    #[test]
    fn flags_of_go_are_put_into_the_usual_form() {
        for (given, wanted) in [
            (&["convert", "--oci"][..], &["convert", "--oci"][..]),
            (&["--oci=true", "-all=1", "--all=T"], &["--oci", "--all", "--all"]),
            (&["--oci=false", "-all=0", "x"], &["x"]),
            (&["-source", "-oci=true", "-oci"], &["--source", "-oci=true", "--oci"]),
            (&["-source=a=b", "-D", "-l", "info"], &["--source=a=b", "-D", "-l", "info"]),
            (&["-D=true", "-D=0", "-l=info"], &["-D", "-l=info"]),
            (&["--log", "x", "--log=false"], &["--log", "x", "--log=false"]),
            (&["--", "--oci=true"], &["--", "--oci=true"]),
            (&["-", "--unknown=true", "-unknown"], &["-", "--unknown=true", "-unknown"]),
        ] {
            assert_eq!(normal(given).unwrap(), wanted, "{given:?}");
        }
        assert!(normal(&["--oci=maybe"]).unwrap_err().contains("--oci"));
    }
}

//! `--include` and `--exclude`, with the patterns of `hf download`.

use clap::Args;
use glob::Pattern;

#[derive(Debug, Args)]
pub(super) struct Filter {
    /// Only the files whose path matches a PATTERN. `*` also matches `/`, and `DIR/` all below DIR
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    include: Vec<Pattern>,
    /// Without the files whose path matches a PATTERN. Both options can be repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    exclude: Vec<Pattern>,
}

fn pattern(text: &str) -> Result<Pattern, String> {
    let mut signs = Vec::from_iter(text.replace('\\', "/").chars());
    signs.extend((signs.last() == Some(&'/')).then_some('*'));
    // `**` means no more than `*`.
    signs.dedup_by(|next, last| (*last, *next) == ('*', '*'));
    Pattern::new(&String::from_iter(signs)).map_err(|error| format!("{}; write a plain `[` as `[[]`", error.msg))
}

impl Filter {
    pub(super) fn is_set(&self) -> bool {
        !(self.include.is_empty() && self.exclude.is_empty())
    }

    pub(super) fn keeps(&self, path: &str) -> bool {
        let matches = |patterns: &[Pattern]| patterns.iter().any(|pattern| pattern.matches(path));
        (self.include.is_empty() || matches(&self.include)) && !matches(&self.exclude)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_those_of_fnmatch() {
        for (text, matched, other) in [
            ("*.json", "a/.b/c.json", "c.JSON"),
            ("onnx/", "onnx/a/b", "a/onnx/b"),
            ("**/*.bin", "a/b/c.bin", "c.bin"),
            ("a\\?[!0-4]", "a/ü5", "a/ü4"),
            ("config.json", "config.json", "a/config.json"),
            ("{a,b}", "{a,b}", "a"),
        ] {
            let pattern = pattern(text).unwrap();
            assert!(pattern.matches(matched) && !pattern.matches(other), "{text}");
        }
    }
}

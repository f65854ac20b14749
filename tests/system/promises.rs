//! Keeps `promises.txt`, the index from the guarantees of SEMANTICS.md to their tests, true.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).context(path.to_owned())
}

#[test]
fn index_covers_guarantees_with_existing_tests() -> Result<()> {
    let (semantics, index) = (read("SEMANTICS.md")?, read("tests/promises.txt")?);
    let guarantees: BTreeSet<_> =
        semantics.lines().filter_map(|line| Some(line.strip_prefix("- **")?.split_once('.')?.0)).collect();
    let mut tested = BTreeSet::new();
    for line in index.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        ensure!(words.len() >= 3 && guarantees.contains(words[0]), "incomplete, or not in SEMANTICS.md: {line}");
        if matches!(words[1], "untested:" | "bench:") {
            continue;
        }
        let source = read(words[1])?;
        for test in &words[2..] {
            let name = test.trim_end_matches("(slow)");
            let (before, _) =
                source.split_once(&format!("fn {name}(")).with_context(|| format!("{} has no {name}", words[1]))?;
            let attributes = before.rsplit("\n\n").next().unwrap_or_default();
            ensure!(attributes.contains("test]") || attributes.contains("::test("), "{name} is not a test");
            ensure!(
                attributes.contains("#[ignore") == (name != *test),
                "(slow) marks exactly the ignored tests: {test}"
            );
        }
        tested.insert(words[0]);
    }
    let missing: Vec<_> = guarantees.difference(&tested).collect();
    ensure!(!guarantees.is_empty() && missing.is_empty(), "tests/promises.txt has no test for {missing:?}");
    Ok(())
}

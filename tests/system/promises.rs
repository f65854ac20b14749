//! Keeps `promises.txt`, the index from the guarantees of docs/dev/guarantees.md to their tests, true.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};

pub(crate) fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).context(path.to_owned())
}

#[test]
fn index_covers_guarantees_with_existing_tests() -> Result<()> {
    let semantics = read("docs/dev/guarantees.md")?;
    let index = read("tests/promises.txt")?;
    let guarantees: BTreeSet<_> = semantics
        .lines()
        .filter_map(|line| Some(line.strip_prefix("- **")?.split_once('.')?.0))
        .collect();
    for line in semantics.lines().filter(|line| line.starts_with("- **")) {
        if let Some((_, name)) = line.strip_suffix("`).").and_then(|line| line.rsplit_once("(`")) {
            ensure!(
                index.split_whitespace().any(|word| word == name),
                "promises.txt lacks {name}"
            );
        }
    }
    let mut tested = BTreeSet::new();
    for line in index.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        ensure!(
            words.len() >= 3 && guarantees.contains(words[0]),
            "incomplete, or no such guarantee: {line}"
        );
        if matches!(words[1], "untested:" | "bench:") {
            continue;
        }
        let source = read(words[1])?;
        for name in &words[2..] {
            let (before, _) = source
                .split_once(&format!("fn {name}("))
                .with_context(|| format!("{} has no {name}", words[1]))?;
            let attributes = before.rsplit("\n\n").next().unwrap_or_default();
            ensure!(
                attributes.contains("test]") || attributes.contains("::test("),
                "{name} is not a test"
            );
        }
        tested.insert(words[0]);
    }
    let missing: Vec<_> = guarantees.difference(&tested).collect();
    ensure!(
        !guarantees.is_empty() && missing.is_empty(),
        "tests/promises.txt has no test for {missing:?}"
    );
    Ok(())
}

#[test]
fn security_checks_name_existing_tests() -> Result<()> {
    let page = read("docs/dev/audit.md")?;
    let (_, checks) = page.split_once("## Checks").context("no checks")?;
    let is_test =
        |word: &&str| word.contains('_') && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let names: BTreeSet<&str> = checks.split('`').skip(1).step_by(2).filter(is_test).collect();
    let mut grep = std::process::Command::new("grep");
    grep.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    grep.args([
        "-rhoP",
        "--include=*.rs",
        r"fn \K\w+(?=\()",
        "common",
        "p2p-backend",
        "nydusd",
        "snapshotter",
        "tests/system",
    ]);
    let functions = nydus_tests::process::run(&mut grep)?;
    let functions: BTreeSet<&str> = functions.lines().collect();
    let missing: Vec<_> = names.difference(&functions).collect();
    ensure!(
        names.len() > 19 && missing.is_empty(),
        "docs/dev/audit.md names {missing:?}"
    );
    Ok(())
}

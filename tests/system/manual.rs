//! Keeps the manual in step with the programs and the chart. `package::manual` runs its commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::process::{bin, run};

use crate::promises::read;

/// All but `nydus-overlayfs`, which only `mount` calls.
const PROGRAMS: [&str; 7] = [
    "containerd-nydus-grpc",
    "nydus-image",
    "nydus-p2p",
    "nydusctl",
    "nydusd",
    "nydusify",
    "shoal-node",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns the files with this extension in the directories, down to `depth`.
fn files(directories: &[&str], depth: u8, extension: &str) -> Result<Vec<String>> {
    let filter = ["-maxdepth", &depth.to_string(), "-name", &format!("*.{extension}")];
    let found = run(Command::new("find").current_dir(root()).args(directories).args(filter))?;
    Ok(found.lines().map(str::to_owned).collect())
}

/// Drops the fenced blocks of a page.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns what a page has in backticks.
fn quoted(page: &str) -> BTreeSet<String> {
    prose(page).split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the help of a command, and a section for each of its subcommands.
fn help(words: &[&str]) -> Result<String> {
    // The help shows the values of variables, and wraps at `COLUMNS`.
    let text = run(Command::new(bin(words[0])?).args(&words[1..]).arg("--help").env_clear())?;
    let lines: Vec<_> = text.trim_end().lines().map(str::trim_end).collect();
    let mut page = format!("```text\n{}\n```\n", lines.join("\n"));
    let listed = lines
        .iter()
        .skip_while(|line| **line != "Commands:")
        .take_while(|line| !line.is_empty());
    // Unsupported subcommands refuse every argument.
    let listed = listed.filter(|line| !line.contains("Not supported"));
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !matches!(*name, "" | "help")) {
        let words = [words, &[name]].concat();
        page.extend(["\n## ", &words.join(" "), "\n\n", &help(&words)?]);
    }
    Ok(page)
}

#[test]
fn command_pages_equal_help() -> Result<()> {
    for program in PROGRAMS {
        let path = format!("docs/reference/commands/{program}.md");
        let page = format!(
            "# {program}\n\nThis page is generated from `{program} --help`.\n\n{}",
            help(&[program])?
        );
        if std::env::var_os("SHOAL_UPDATE").is_some() {
            std::fs::write(root().join(&path), &page)?;
        }
        ensure!(
            read(&path)? == page,
            "{path} is stale; run this test with SHOAL_UPDATE=1"
        );
    }
    Ok(())
}

/// Returns the field names of the structs that derive `Deserialize` in these modules. Most are private, so this reads
/// their source.
fn serde_keys(modules: &[&str]) -> Result<BTreeSet<String>> {
    let mut keys = BTreeSet::new();
    for file in files(modules, 1, "rs")? {
        let source = read(&file)?;
        for item in source.split("#[derive(").skip(1) {
            let (head, body) = item.split_once(" {\n").unwrap_or_default();
            if !head.contains("Deserialize")
                || !head.contains("struct ")
                || head.contains(";\n")
                || head.contains("serde(from")
            {
                continue;
            }
            let mut attribute = "";
            for line in body.lines().map(str::trim).take_while(|line| *line != "}") {
                if line.starts_with("#[serde") {
                    attribute = line;
                } else if let Some((field, _)) = line.split_once(": ").filter(|_| !line.starts_with(['/', '#'])) {
                    let renamed = attribute
                        .split_once("rename = \"")
                        .and_then(|(_, rest)| rest.split('"').next());
                    if !matches!(attribute, "#[serde(skip)]" | "#[serde(flatten)]") {
                        keys.extend(renamed.or(field.rsplit(' ').next()).map(str::to_owned));
                    }
                    attribute = "";
                }
            }
        }
    }
    Ok(keys)
}

/// Returns a program's section of the configuration reference.
fn section(heading: &str) -> Result<String> {
    let page = read("docs/reference/configuration.md")?;
    let found = page
        .split("\n## ")
        .find(|section| section.lines().next() == Some(heading));
    found
        .map(str::to_owned)
        .with_context(|| format!("no section {heading}"))
}

/// `least` guards against a scan that no longer finds the keys.
fn ensure_entries(keys: &BTreeSet<String>, least: usize, entries: &BTreeSet<String>) -> Result<()> {
    ensure!(keys.len() >= least, "found only {keys:?}");
    let missing: Vec<_> = keys.difference(entries).collect();
    ensure!(missing.is_empty(), "nothing describes {missing:?}");
    Ok(())
}

/// Returns the parts of the dotted keys that a page names.
fn key_parts(page: &str) -> BTreeSet<String> {
    quoted(page)
        .iter()
        .flat_map(|key| key.split(|c| !is_word(c)))
        .map(str::to_owned)
        .collect()
}

/// Tells a description from an example that is commented out, which has a colon or more spaces after its `#`.
fn is_comment(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with("# ") && !line.starts_with("#  ")
}

/// Returns the tables of a TOML sample, and the keys that have a comment above or beside them. A comment that ends in
/// a quote is another key that is commented out.
fn sample_keys(sample: &str) -> Result<BTreeSet<String>> {
    let text = read(sample)?;
    let mut keys = BTreeSet::new();
    for (above, line) in text.lines().zip(text.lines().skip(1)) {
        let line = line.trim_start_matches(['#', ':', ' ']);
        if line.starts_with('[') && line.ends_with(']') {
            keys.extend(line.split(|c| !is_word(c)).map(str::to_owned));
        } else if let Some((key, value)) = line.split_once(" = ")
            && (value.contains(" # ") || (is_comment(above) && !above.ends_with('"')))
        {
            keys.insert(key.to_owned());
        }
    }
    Ok(keys)
}

#[test]
fn mirror_keys_have_entries() -> Result<()> {
    let modules = [
        "p2p-backend/core/src/settings.rs",
        "p2p-backend/core/src/settings",
        "p2p-backend/core/src/cluster/config.rs",
        "p2p-backend/scheduler/src/config.rs",
    ];
    ensure_entries(&serde_keys(&modules)?, 80, &sample_keys("config/nydus-p2p.toml")?)
}

#[test]
fn nydusd_keys_have_entries() -> Result<()> {
    let modules = [
        "common/daemon/src/config",
        "common/registry/src/config.rs",
        "common/registry/src/config",
    ];
    let pages = section("nydusd")? + &read("docs/guides/buckets.md")?;
    ensure_entries(&serde_keys(&modules)?, 80, &key_parts(&pages))
}

#[test]
fn snapshotter_keys_have_entries() -> Result<()> {
    let modules = ["common/node/src/config.rs", "common/node/src/config"];
    let mut entries = sample_keys("config/config.toml")?;
    entries.extend(key_parts(&section("Snapshotter")?));
    ensure_entries(&serde_keys(&modules)?, 40, &entries)
}

#[test]
fn chart_values_have_entries() -> Result<()> {
    let text = read("config/kubernetes/values.yaml")?;
    let mut path = Vec::new();
    let mut values = BTreeSet::new();
    let mut described = BTreeSet::new();
    for (above, line) in text.lines().zip(text.lines().skip(1)) {
        let Some((indented, _)) = line.split_once(':') else {
            continue;
        };
        let key = indented.trim_start();
        if key.chars().all(is_word) {
            path.truncate((indented.len() - key.len()) / 2);
            // Kubernetes defines what is below `resources`.
            if !path.contains(&"resources") {
                values.remove(&path.join("."));
                path.push(key);
                values.insert(path.join("."));
                if is_comment(above) {
                    described.insert(path.join("."));
                }
            }
        }
    }
    ensure_entries(&values, 40, &described)
}

/// The mirror's metrics have such a test beside their definition.
#[test]
fn snapshotter_metrics_have_entries() -> Result<()> {
    let source = read("snapshotter/src/api/metrics.rs")?;
    let is_metric =
        |text: &&str| (text.starts_with("snapshotter_") || text.starts_with("nydusd_")) && text.chars().all(is_word);
    let family = |name: &str| name.trim_end_matches("_total").to_owned();
    let entries = key_parts(&read("docs/operate/monitoring.md")?)
        .iter()
        .map(|name| family(name))
        .collect();
    ensure_entries(&source.split('"').filter(is_metric).map(family).collect(), 15, &entries)
}

#[test]
fn programs_and_chart_have_one_version() -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let chart = read("config/kubernetes/Chart.yaml")?;
    for key in ["version", "appVersion"] {
        ensure!(
            chart.contains(&format!("\n{key}: {version}\n")),
            "{key} in Chart.yaml is not {version}"
        );
    }
    for program in PROGRAMS {
        let said = run(Command::new(bin(program)?).arg("--version"))?;
        ensure!(
            said.split(|c: char| !c.is_ascii_digit() && c != '.')
                .any(|word| word == version),
            "{program}: {said}"
        );
    }
    Ok(())
}

/// Follows GitHub's rule for the anchor of a heading.
fn has_anchor(page: &str, anchor: &str) -> bool {
    prose(page).lines().filter(|line| line.starts_with('#')).any(|heading| {
        let title = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        title.chars().filter(|c| is_word(*c) || *c == '-').eq(anchor.chars())
    })
}

#[test]
fn links_and_anchors_exist() -> Result<()> {
    let mut count = 0;
    let mut broken = Vec::new();
    for name in [
        files(&[".", "tests"], 1, "md")?,
        files(&["docs", "config", "systemd"], 9, "md")?,
    ]
    .concat()
    {
        let page = root().join(&name);
        let text = prose(&read(&name)?);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.clone()
            } else {
                page.with_file_name(file)
            };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&std::fs::read_to_string(target)?, anchor)) {
                broken.push(format!("{name}: {link}"));
            }
            count += 1;
        }
    }
    ensure!(
        count > 100 && broken.is_empty(),
        "of {count} links, these are broken:\n{}",
        broken.join("\n")
    );
    Ok(())
}

//! `upgrade`: brings the files that an earlier release has written up to date. Each installation of a package runs it
//! before the services restart.

use std::path::Path;

use anyhow::{Context as _, Result};
use nydus_host::text;

use crate::differ;
use crate::document::Document;
use crate::edits::wants_differ;
use crate::files;
use crate::files::{CHART_HEADER, Change};
use crate::journal;
use crate::node::Node;
use crate::pulls::engines;
use crate::records;

/// Lies beside the configuration once that has nothing left to reset.
const STAMP: &str = ".defaults-reset";
/// A removal leaves these and the configuration.
const STATE: [&str; 2] = ["/var/lib/nydus-p2p", journal::DIRECTORY];

/// A switch that the samples or the upgrades of releases up to 0.1.4 have turned on.
#[derive(Debug)]
pub(crate) struct Switch {
    file: &'static str,
    key: &'static [&'static str],
    /// What holds while it is off.
    effect: &'static str,
}

pub(crate) const ESTARGZ: Switch = Switch {
    file: "config.toml",
    key: &["experimental", "enable_stargz"],
    effect: "eStargz images are downloaded whole",
};
const STALE_TAGS: Switch = Switch {
    file: "nydus-p2p.toml",
    key: &["stale_tags"],
    effect: "a pull by tag fails while its registry is down",
};

impl Switch {
    pub(crate) fn is_on(&self, file: &Document) -> bool {
        file.holds(self.key, &true.into())
    }

    /// Tells the operator that it is off, and how to `restore` it.
    pub(crate) fn announce(&self, restore: &str) {
        let Self { file, key, effect } = self;
        say!(
            "the upgrade has reset {} in {file} to false, so {effect}; for the earlier behavior, {restore}",
            key.join(".")
        );
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The package replaces an earlier one
    #[arg(long)]
    replaces: bool,
}

pub(crate) async fn run(node: &Node, options: &Options) -> Result<()> {
    let had_shoal = options.replaces || STATE.iter().any(|path| Path::new(path).exists());
    let directory = node.config.parent().context("--config names no file")?;
    // This comes first, because Docker's certificate check must not wait for a file that cannot be reset.
    if had_shoal && let Err(error) = engines::renew(node).await {
        // The services must still get their new programs.
        say!(
            "the files of Docker and podman are not up to date: {}; correct that, and repeat your `shoal-node mirror`",
            text::report(&*error)
        );
    }
    reset_defaults(directory, had_shoal)?;

    // containerd gets the differ's settings when it next starts. Pulls work without it.
    let install_differ = || match records::open()?.kept.has_snapshotter && wants_differ(&node.snapshotter()?) {
        true => differ::unit::install(),
        false => Ok(()),
    };
    if let Err(error) = install_differ() {
        say!(
            "the differ is not up to date: {}; correct that, and run `shoal-node install`",
            text::report(&*error)
        );
    }
    Ok(())
}

/// Turns the switches in `directory` off, if an earlier release may have turned them on.
fn reset_defaults(directory: &Path, had_shoal: bool) -> Result<()> {
    let stamp = directory.join(STAMP);
    if stamp.exists() {
        return Ok(());
    }
    let mut changes = Vec::new();
    for switch in [ESTARGZ, STALE_TAGS].into_iter().filter(|_| had_shoal) {
        let path = directory.join(switch.file);
        // The chart writes its files from its values.
        let Some(before) = files::read(&path)?.filter(|text| !text.starts_with(CHART_HEADER)) else {
            continue;
        };
        let mut file = Document::parse(&before).with_context(|| format!("{} is invalid", path.display()))?;
        if switch.is_on(&file) {
            file.set(switch.key, false.into())?;
        }
        changes.push((Change::new(&path, Some(before), Some(file.text())), switch));
    }
    for (change, switch) in changes {
        if let Some(change) = change {
            let advice = || {
                format!(
                    "set {} = false in {} yourself",
                    switch.key.join("."),
                    change.path.display()
                )
            };
            files::replace(&change.path, change.after.as_deref(), 0o644).with_context(advice)?;
            switch.announce("set it to true again, which later upgrades keep");
        } else {
            // The file lacks the key, or dpkg has replaced it.
            say!(
                "{} is off unless {} sets it, so {}",
                switch.key.join("."),
                switch.file,
                switch.effect
            );
        }
    }
    let text = "Upgrades of Shoal reset no key of these files while this one exists.\n";
    files::replace(&stamp, Some(text), 0o644)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const SNAPSHOTTER: &str =
        "# enable_stargz = true\r\n[experimental]\r\nenable_stargz  = true # Ours.\r\nother = true";
    const MIRROR: &str = "stale_tags = true\n\n[swarm]\nmdns = true\n";

    /// Writes both files with this first line, runs the reset, and returns them.
    fn reset(directory: &Path, first_line: &str, had_shoal: bool) -> [String; 2] {
        let paths = [ESTARGZ.file, STALE_TAGS.file].map(|name| directory.join(name));
        for (path, text) in paths.iter().zip([SNAPSHOTTER, MIRROR]) {
            fs::write(path, format!("{first_line}{text}")).unwrap();
        }
        reset_defaults(directory, had_shoal).unwrap();
        paths.map(|path| fs::read_to_string(path).unwrap().replacen(first_line, "", 1))
    }

    #[test]
    fn upgrade_resets_only_the_two_values_and_only_once() {
        let directory = tempfile::tempdir().unwrap();
        let expected = [
            SNAPSHOTTER.replace("true # Ours", "false # Ours"),
            MIRROR.replacen("true", "false", 1),
        ];
        assert_eq!(reset(directory.path(), "", true), expected);
        assert_eq!(reset(directory.path(), "", true), [SNAPSHOTTER, MIRROR]);
    }

    #[test]
    fn first_installation_and_chart_keep_their_values() {
        for (first_line, had_shoal) in [("", false), (CHART_HEADER, true)] {
            let directory = tempfile::tempdir().unwrap();
            assert_eq!(reset(directory.path(), first_line, had_shoal), [SNAPSHOTTER, MIRROR]);
            assert_eq!(reset(directory.path(), first_line, true), [SNAPSHOTTER, MIRROR]);
        }
    }

    #[test]
    fn broken_file_postpones_the_whole_reset() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(STALE_TAGS.file), "broken").unwrap();
        assert!(reset_defaults(directory.path(), true).is_err());
        assert!(reset(directory.path(), "", true)[1].starts_with("stale_tags = false"));
    }
}

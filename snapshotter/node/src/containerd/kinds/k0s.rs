//! k0s generates containerd's main file, and imports a directory beside it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use nydus_host::text;
use toml::Value;

use super::{Facts, Kind, KubeletSettings};
use crate::containerd::Containerd;
use crate::containerd::drop_ins::{DropIns, Merge, PULLS, SNAPSHOTTER, print, values};
use crate::files::{self, Change};
use crate::records::Journal;
use crate::service::{self, Service};

/// An operator takes the file over from k0s by deleting this line.
const HEADER: &str = "# k0s_managed=true";
const DIRECTORY: &str = "containerd.d";
/// k0s takes the last of these, so ours must join the operator's.
const EXTRA_ARGS: &str = "--kubelet-extra-args";

#[derive(Debug)]
pub(super) struct K0s;

/// Whether k0s generates the main file that has this text, or is missing.
pub(super) fn generates(containerd: &Service, config: Option<&str>) -> bool {
    match config {
        // k0s takes its mark on any line, and before 1.30 wrote an empty line first.
        Some(text) => text.lines().any(|line| line.starts_with(HEADER)),
        None => containerd.distribution() == Some("k0s"),
    }
}

impl Kind for K0s {
    fn facts(&self) -> Facts {
        Facts {
            is_generated: true,
            restarts_for_drop_ins: true,
            kubelet: KubeletSettings::AsFlag,
            ..Facts::default()
        }
    }

    fn drop_ins(&self, containerd: &Containerd) -> Result<Option<DropIns>> {
        let (_, main) = containerd.load(&containerd.config)?;
        let directory = containerd.config.with_file_name(DIRECTORY);
        Ok(Some(DropIns::new(containerd, &main, directory, Merge::ByDistribution)))
    }

    /// An upgraded k0s has not unpacked its containerd yet, but tells its version.
    fn renewals(&self, containerd: &Service, config: &Path, _: &Journal) -> Result<Option<Vec<Change>>> {
        let Some(k0s) = containerd.unit.as_deref().map(Service::of_unit).transpose()?.flatten() else {
            return Ok(Some(Vec::new()));
        };
        let parts: serde_json::Value =
            text::from_json(service::output(Command::new(k0s.program).args(["version", "--json"]))?)?;
        let (major, _) = parts["containerd"]
            .as_str()
            .and_then(service::version)
            .context("k0s names no version of containerd")?;
        rewritten_drop_ins(config, major).map(Some)
    }

    fn with_kubelet_flag(&self, command: &str, flag: &str) -> String {
        let has_value = |(_, rest): &(&str, &str)| {
            !matches!(
                rest.split_whitespace().next(),
                None | Some("=" | "=''" | "=\"\"" | "''" | "\"\"")
            )
        };
        let Some((head, rest)) = command.rsplit_once(EXTRA_ARGS).filter(has_value) else {
            return format!("{command} {EXTRA_ARGS}={flag}");
        };
        let (separator, tail) = rest.split_at(rest.len() - rest.trim_start_matches(['=', ' ', '"', '\'']).len());
        format!(r"{head}{EXTRA_ARGS}{separator}{flag}\x20{tail}")
    }
}

/// Returns the changes that rewrite our drop-ins for a k0s with containerd `major`.x. It does not start with those for
/// another.
pub(crate) fn rewritten_drop_ins(config: &Path, major: u32) -> Result<Vec<Change>> {
    let version = Value::from(if major == 1 { 2 } else { 3 });
    let mut changes = Vec::new();
    for path in [PULLS, SNAPSHOTTER].map(|name| config.with_file_name(DIRECTORY).join(name)) {
        let Some(before) = files::read(&path)? else { continue };
        let mut own = values(Some(&before))?;
        if own.insert(vec!["version".to_owned()], version.clone()).as_ref() != Some(&version) {
            let moved = own.into_iter().map(|(key, value)| (key_for(major, &key), value));
            changes.extend(Change::new(&path, Some(before), Some(print(moved.collect())?)));
        }
    }
    Ok(changes)
}

/// Returns where containerd `major`.x has one of the settings that we write.
fn key_for(major: u32, key: &[String]) -> Vec<String> {
    const OLD: &str = "io.containerd.grpc.v1.cri";
    const NEW: &str = "io.containerd.cri.v1.images";
    let key: Vec<&str> = key.iter().map(String::as_str).collect();
    let moved = match (major, &key[..]) {
        (1, ["plugins", NEW, name]) => vec!["plugins", OLD, "containerd", name],
        (1, ["plugins", NEW, "registry", name]) => vec!["plugins", OLD, "registry", name],
        (2.., ["plugins", OLD, "containerd", name]) => vec!["plugins", NEW, name],
        (2.., ["plugins", OLD, "registry", name]) => vec!["plugins", NEW, "registry", name],
        _ => key,
    };
    moved.into_iter().map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_joins_the_operators() {
        for (before, after) in [
            ("k0s", "k0s EXTRA=OURS"),
            (r"k0s EXTRA=--a\x20--b --c", r"k0s EXTRA=OURS\x20--a\x20--b --c"),
            ("k0s EXTRA '--a --b'", r"k0s EXTRA 'OURS\x20--a --b'"),
            ("k0s EXTRA='' --c", "k0s EXTRA='' --c EXTRA=OURS"),
            ("k0s EXTRA= --c", "k0s EXTRA= --c EXTRA=OURS"),
        ] {
            let spelled = |text: &str| {
                text.replace("EXTRA", EXTRA_ARGS)
                    .replace("OURS", "--image-service-endpoint=e")
            };
            assert_eq!(
                K0s.with_kubelet_flag(&spelled(before), &spelled("OURS")),
                spelled(after)
            );
        }
    }
}

//! Gives the image endpoint to a kubelet that has no file for it, in a drop-in that repeats its unit's command with one
//! more flag.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::FLAG;
use crate::journal::{self, Change};
use crate::service::{self, Distribution, Service};

pub(super) const DROP_IN: &str = "zz-shoal-flag.conf";
/// k0s takes the last of these, so ours must join the operator's.
const K0S_FLAG: &str = "--kubelet-extra-args";

pub(super) fn drop_in(unit: &str) -> PathBuf {
    Path::new("/etc/systemd/system").join(format!("{unit}.d")).join(DROP_IN)
}

/// Whether a flag of the unit's command arrives. A script between the two might drop it.
pub(super) fn passes_flags(unit: &str, kubelet: &Service) -> Result<bool> {
    let program = Service::of_unit(unit)?.and_then(|started| started.program.canonicalize().ok());
    Ok(kubelet.pid.is_some() && program.as_ref() == Some(&kubelet.program))
}

/// Returns the change that makes the drop-in follow the unit's other files.
pub(super) fn changes(unit: &str, kubelet: &Service, endpoint: &str) -> Result<Vec<Change>> {
    let own = drop_in(unit);
    let paths = [
        service::property(unit, "FragmentPath")?,
        service::property(unit, "DropInPaths")?,
    ]
    .join(" ");
    let mut files = Vec::new();
    for path in paths.split_whitespace().map(Path::new).filter(|path| *path != own) {
        files.extend(journal::read(path)?);
    }
    let command = last_command(&files.join("\n")).with_context(|| format!("{unit} has no ExecStart"))?;
    let command = with_flag(&command, kubelet.distribution(), endpoint);
    let text = format!(
        "# Written by shoal-node, which renews it from the unit's other files at each \
         start.\n[Service]\nExecStart=\nExecStart={command}\n"
    );
    Ok(Vec::from_iter(Change::new(&own, journal::read(&own)?, Some(text))))
}

/// Returns it as written, with its quotes and variables.
fn last_command(files: &str) -> Option<String> {
    let lines: Vec<&str> = files
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .collect();
    let joined = format!("{}\n", lines.join("\n")).replace("\\\n", " ");
    let (_, command) = joined
        .lines()
        .filter_map(|line| line.split_once('='))
        .rfind(|(key, _)| key.trim() == "ExecStart")?;
    Some(command.trim().to_owned()).filter(|command| !command.is_empty())
}

fn with_flag(command: &str, distribution: Option<Distribution>, endpoint: &str) -> String {
    let flag = format!("--{FLAG}={}", endpoint.replace('%', "%%").replace(' ', r"\x20"));
    let has_value = |(_, rest): &(&str, &str)| {
        !matches!(
            rest.split_whitespace().next(),
            None | Some("=" | "=''" | "=\"\"" | "''" | "\"\"")
        )
    };
    match (distribution, command.rsplit_once(K0S_FLAG).filter(has_value)) {
        (Some(Distribution::K0s), Some((head, rest))) => {
            let (separator, tail) = rest.split_at(rest.len() - rest.trim_start_matches(['=', ' ', '"', '\'']).len());
            format!(r"{head}{K0S_FLAG}{separator}{flag}\x20{tail}")
        }
        (Some(Distribution::K0s), None) => format!("{command} {K0S_FLAG}={flag}"),
        (Some(Distribution::K3s | Distribution::Rke2), _) => {
            format!("{command} --kubelet-arg={}", flag.trim_start_matches('-'))
        }
        (None, _) => format!("{command} {flag}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_command_keeps_its_spelling() {
        let files =
            "ExecStart=/old\nExecStart=\nExecStart = /k \\\r\n# note\n  --l=\"${L}\" \\\n $F \\\n\nExecStartPost=/p";
        assert_eq!(last_command(files).unwrap(), "/k  --l=\"${L}\"  $F");
        assert_eq!(last_command("ExecStart=/old\nExecStart=\n"), None);
    }

    #[test]
    fn flag_joins_those_of_k0s() {
        for (before, after) in [
            ("k0s", "k0s EXTRA=OURS"),
            (r"k0s EXTRA=--a\x20--b --c", r"k0s EXTRA=OURS\x20--a\x20--b --c"),
            ("k0s EXTRA '--a --b'", r"k0s EXTRA 'OURS\x20--a --b'"),
            ("k0s EXTRA='' --c", "k0s EXTRA='' --c EXTRA=OURS"),
            ("k0s EXTRA= --c", "k0s EXTRA= --c EXTRA=OURS"),
        ] {
            let spelled = |text: &str| {
                text.replace("EXTRA", K0S_FLAG)
                    .replace("OURS", "--image-service-endpoint=e")
            };
            assert_eq!(
                with_flag(&spelled(before), Some(Distribution::K0s), "e"),
                spelled(after)
            );
        }
    }
}

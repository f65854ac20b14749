//! Gives the image endpoint to a kubelet that has no file for it, in a drop-in that repeats its unit's command with one
//! more flag.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::FLAG;
use crate::containerd::kinds;
use crate::files;
use crate::files::Change;
use crate::service::{self, Service};

pub(super) const DROP_IN: &str = "zz-shoal-flag.conf";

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
        files.extend(files::read(path)?);
    }
    let command = last_command(&files.join("\n")).with_context(|| format!("{unit} has no ExecStart"))?;
    let flag = format!("--{FLAG}={}", endpoint.replace('%', "%%").replace(' ', r"\x20"));
    let command = kinds::of_unit(kubelet).with_kubelet_flag(&command, &flag);
    let text = format!(
        "# Written by shoal-node, which renews it from the unit's other files at each \
         start.\n[Service]\nExecStart=\nExecStart={command}\n"
    );
    Ok(Vec::from_iter(Change::new(&own, files::read(&own)?, Some(text))))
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
}

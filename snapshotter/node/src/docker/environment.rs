//! Expands the variables in the command of a unit that does not run, such as Debian's `$DOCKER_OPTS`.

use std::path::Path;

use anyhow::Result;

use crate::files;
use crate::service;

pub(super) fn expand(unit: &str, args: Vec<String>) -> Result<Vec<String>> {
    let mut assignments = shlex::split(&service::property(unit, "Environment")?).unwrap_or_default();
    // Each line is `EnvironmentFiles=PATH (ignore_errors=yes)`.
    for line in service::systemctl(&["show", "--property", "EnvironmentFiles", unit])?.lines() {
        if let Some((path, _)) = line.trim_start_matches("EnvironmentFiles=").rsplit_once(" (") {
            assignments.extend(assignments_in(&files::read(Path::new(path))?.unwrap_or_default()));
        }
    }
    Ok(substitute(args, &assignments))
}

/// A value may be in quotes, and may go on in the next line.
fn assignments_in(file: &str) -> Vec<String> {
    let assignment = |line: &str| {
        let (name, value) = line.split_once('=')?;
        Some(format!("{}={}", name.trim(), value.trim().trim_matches(['"', '\''])))
    };
    file.replace("\\\n", " ").lines().filter_map(assignment).collect()
}

/// The last assignment counts.
fn substitute(args: Vec<String>, assignments: &[String]) -> Vec<String> {
    let words = |arg: String| {
        let Some(name) = arg.strip_prefix('$') else {
            return vec![arg];
        };
        let prefix = format!("{}=", name.trim_matches(['{', '}']));
        let value = assignments.iter().rev().find_map(|it| it.strip_prefix(&prefix));
        value
            .unwrap_or_default()
            .split_whitespace()
            .map(str::to_owned)
            .collect()
    };
    args.into_iter().flat_map(words).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_come_from_the_last_assignment() {
        let file =
            "DOCKER_OPTS=--old\r\nDOCKER_OPTS=\"--debug \\\n --registry-mirror=https://m\"\r\n#DOCKER_OPTS=--off\n";
        let args = ["-H", "$DOCKER_OPTS", "${UNSET}"].map(String::from).into();
        assert_eq!(
            substitute(args, &assignments_in(file)),
            ["-H", "--debug", "--registry-mirror=https://m"]
        );
    }
}

//! What SELinux has denied, and the labels that pods and systemd need on the chart's files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use xattr::FileExt as _;

use crate::service;

const ENFORCE: &str = "/sys/fs/selinux/enforce";
/// Refuses a label that the policy lacks.
const CONTEXT: &str = "/sys/fs/selinux/context";
const AUDIT_LOG: &str = "/var/log/audit/audit.log";
/// As `ausearch -ts recent`, so that a mended policy soon shows.
const RECENT: Duration = Duration::from_secs(600);
const ATTRIBUTE: &str = "security.selinux";
/// The chart gives its unprivileged pods this level.
const POD_LABEL: &str = "system_u:object_r:container_file_t:s0:c400,c401,c411";

pub(crate) fn is_enforcing() -> bool {
    fs::read_to_string(ENFORCE).is_ok_and(|text| text.trim() == "1")
}

/// Whether the node has SELinux, with a policy that knows a label.
fn knows(label: &str) -> bool {
    let check = File::options().write(true).open(CONTEXT);
    match check.and_then(|mut check| check.write(label.as_bytes())) {
        Ok(_) => true,
        Err(error) => ![ErrorKind::NotFound, ErrorKind::InvalidInput].contains(&error.kind()),
    }
}

/// Gives a `new` file the label of the one at `path`, which it is to replace.
pub(crate) fn keep_label(path: &Path, new: &File) -> io::Result<()> {
    if !Path::new(ENFORCE).exists() || !path.exists() {
        return Ok(());
    }
    match xattr::get(path, ATTRIBUTE)? {
        // A file system with one label for all files refuses even that one.
        Some(label) if new.get_xattr(ATTRIBUTE)?.as_ref() != Some(&label) => new.set_xattr(ATTRIBUTE, &label),
        _ => Ok(()),
    }
}

/// Opens a tree to the chart's pods, if the node's policy confines containers. The runtime does not label a `hostPath`.
pub(crate) fn label_for_pods(path: &Path) -> Result<()> {
    if !knows(POD_LABEL) {
        return Ok(());
    }
    let label = xattr::get(path, ATTRIBUTE).with_context(|| format!("reading the label of {}", path.display()))?;
    if label.is_some_and(|label| label.starts_with(POD_LABEL.as_bytes())) {
        return Ok(());
    }
    // It follows no link, and comes to the top last.
    chcon(["-R", POD_LABEL], path)
}

/// Lets systemd run a file outside the directories of programs. Red Hat's policy lets it run no file of `var_lib_t`.
pub(crate) fn label_as_program(path: &Path) -> Result<()> {
    set_type("bin_t", path)
}

/// Lets systemd open a file in `/run` as a unit's output. Red Hat's policy lets it write only some types there.
pub(crate) fn label_as_output(path: &Path) -> Result<()> {
    set_type("var_run_t", path)
}

fn set_type(name: &str, path: &Path) -> Result<()> {
    if !Path::new(ENFORCE).exists() {
        return Ok(());
    }
    chcon(["--type", name], path)
}

fn chcon(arguments: [&str; 2], path: &Path) -> Result<()> {
    let mut command = Command::new("chcon");
    command.env("PATH", service::PATH).args(arguments).arg(path);
    service::output(&mut command).map(drop)
}

/// Describes the recent denials that concern Shoal's programs, or files on FUSE and EROFS.
pub(crate) fn denials() -> Result<BTreeSet<String>> {
    let since = UNIX_EPOCH.elapsed()?.saturating_sub(RECENT).as_secs();
    let mut found = BTreeSet::new();
    match File::open(AUDIT_LOG) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        log => {
            let context = || format!("reading {AUDIT_LOG}");
            for line in BufReader::new(log.with_context(context)?).split(b'\n') {
                found.extend(denial(&String::from_utf8_lossy(&line.with_context(context)?), since));
            }
        }
    }
    // They go there without auditd.
    let kernel = service::output(&mut Command::new("dmesg"))?;
    found.extend(kernel.lines().filter_map(|line| denial(line, since)));
    Ok(found)
}

fn denial(record: &str, since: u64) -> Option<String> {
    let between = |start: &str, end: char| record.split_once(start)?.1.split(end).next();
    let field = |name: &str| Some(between(&format!(" {name}="), ' ')?.trim_matches('"'));
    let kind = |context: &str| field(context)?.split(':').nth(2);
    let is_ours = ["nydu", "shoal", "dev=\"fuse\"", "dev=\"erofs\""]
        .iter()
        .any(|word| record.contains(word));
    if !is_ours || !record.contains(" permissive=0") || between("audit(", '.')?.parse::<u64>().ok()? < since {
        return None;
    }
    let action = between("{", '}')?.trim();
    Some(format!(
        "{} ({}) may not {action} a {} of {}",
        field("comm")?,
        kind("scontext")?,
        field("tclass")?,
        kind("tcontext")?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_enforced_denials_of_ours_count() {
        let record = "type=AVC msg=audit(1000.5:7): avc:  denied  { read } for  pid=9 comm=\"cat\" name=\"a\" dev=\"fuse\" \
                      scontext=system_u:system_r:container_t:s0 tcontext=system_u:object_r:fusefs_t:s0 tclass=file permissive=0";
        assert_eq!(
            denial(record, 1000).unwrap(),
            "cat (container_t) may not read a file of fusefs_t"
        );
        assert_eq!(denial(record, 1001), None);
        assert_eq!(denial(&record.replace("permissive=0", "permissive=1"), 0), None);
        assert_eq!(denial(&record.replace("fuse", "vda"), 0), None);
    }

    #[test]
    fn chart_has_the_level_of_the_label() {
        let level = POD_LABEL.splitn(4, ':').last().unwrap();
        assert!(include_str!("../../../config/kubernetes/templates/_helpers.tpl").contains(level));
    }
}

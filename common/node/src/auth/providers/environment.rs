//! kubelet's environment, which its providers inherit: proxies, regions, the paths of keys.

use std::ffi::OsString;
use std::io;
use std::sync::Mutex;

use nydus_host::processes::{self, Process};
use nydus_host::sync::lock;

/// k3s has kubelet built in.
const KUBELETS: [&str; 4] = ["kubelet", "k3s", "k3s-server", "k3s-agent"];

type Variables = Vec<(OsString, OsString)>;

/// Keeps the variables that it found last, for the time in which kubelet restarts.
#[derive(Default)]
pub(crate) struct Environment(Mutex<Variables>);

impl Environment {
    /// Blocks.
    pub(crate) fn of_kubelet(&self) -> Variables {
        self.of(&KUBELETS)
    }

    fn of(&self, names: &[&str]) -> Variables {
        let report = |error: &io::Error| tracing::warn!(%error, "cannot read kubelet's environment in /proc");
        let mut running = processes::named(names).inspect_err(report).into_iter().flatten();
        if let Some(found) = running.find_map(|process| read(&process).inspect_err(report).ok().flatten()) {
            *lock(&self.0) = found;
        }
        lock(&self.0).clone()
    }
}

/// None for a process that only has the name: providers run as root, and their environment decides what they execute.
fn read(process: &Process) -> io::Result<Option<Variables>> {
    // Read before the checks, so that it cannot belong to a program that the process runs after them.
    let variables = process.environment()?;
    let is_trusted = process.is_started_by_root()? && process.has_same_root()?;
    Ok(is_trusted.then(|| variables.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use nydus_test_support::needs::{Need, met};

    use super::*;

    #[test]
    fn only_roots_process_counts_and_is_remembered() -> io::Result<()> {
        if !met(&[Need::Root]) {
            return Ok(());
        }
        let dir = tempfile::tempdir()?;
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755))?;
        let name = format!("agent{}", std::process::id());
        let program = dir.path().join(&name);
        std::os::unix::fs::symlink("/bin/sh", &program)?;
        let environment = Environment::default();
        for (user, wanted) in [(65_534, Variables::new()), (0, vec![("PROXY".into(), "a=b".into())])] {
            let mut command = Command::new(&program);
            command
                .args(["-c", "echo; read line"])
                .uid(user)
                .env_clear()
                .env("PROXY", "a=b");
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            child.stdout.take().expect("it is piped").read_exact(&mut [0])?;
            assert_eq!(environment.of(&[&name]), wanted);
            child.wait()?;
            assert_eq!(environment.of(&[&name]), wanted);
        }
        Ok(())
    }
}

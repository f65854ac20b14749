//! Reruns a test in a child process, with its own environment or `/etc/hosts`.

use std::path::Path;
use std::process::Output;

use tokio::process::Command;

/// Set in the child process.
const MARK: &str = "SHOAL_TEST_CHILD";

/// Returns whether this is the child.
pub(crate) fn is_child() -> bool {
    std::env::var_os(MARK).is_some()
}

/// Reruns the test `name` with additional variables, and without proxy variables.
pub(crate) async fn run(name: &str, variables: &[(&str, &str)]) -> Output {
    finish(Command::new(std::env::current_exe().unwrap()), name, variables).await
}

/// Like [`run`], with `hosts` as `/etc/hosts`, in a network of its own that has only loopback, and `address` on that.
/// Returns `None` if no namespace is available.
pub(crate) async fn run_in_network(name: &str, hosts: &Path, address: &str) -> Option<Output> {
    let inside = || {
        let mut command = Command::new("unshare");
        let script = format!(
            "ip link set lo up && ip address add {address} dev lo && mount --bind \"$0\" /etc/hosts && exec \"$@\""
        );
        command
            .args(["--net", "--mount", "--propagation", "private", "sh", "-c", &script])
            .arg(hosts);
        command
    };
    inside()
        .arg("true")
        .output()
        .await
        .ok()
        .filter(|done| done.status.success())?;
    let mut command = inside();
    command.arg(std::env::current_exe().unwrap());
    Some(finish(command, name, &[]).await)
}

async fn finish(mut command: Command, name: &str, variables: &[(&str, &str)]) -> Output {
    command
        .args(["--exact", name, "--nocapture", "--include-ignored"])
        .env(MARK, "1");
    for proxy in ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"] {
        command.env_remove(proxy).env_remove(proxy.to_ascii_lowercase());
    }
    command.envs(variables.iter().copied()).output().await.unwrap()
}

/// Panics with the child's output, unless it succeeded.
pub(crate) fn succeeded(output: &Output) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let stdout = text(&output.stdout);
    // A name that matches no test succeeds too.
    assert!(
        output.status.success() && stdout.contains("running 1 test"),
        "{stdout}\n{}",
        text(&output.stderr)
    );
    for line in text(&output.stderr)
        .lines()
        .filter(|line| line.starts_with("skipped: "))
    {
        nydus_test_support::needs::skip_optional(line.split_once(" needs ").map_or(line, |(_, need)| need));
    }
}

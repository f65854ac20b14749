//! What the set-up of `make deb`, `make demo` and `make test` changes on a machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::needs::{Need, met, program};
use nydus_tests::process::run;
use nydus_tests::scratch::Scratch;

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

#[test]
#[ignore = "slow: installs a Debian system"]
fn setup_removes_no_package_and_enables_no_unit() -> Result<()> {
    if !met(&[Need::Root, Need::Program("mmdebstrap")]) {
        return Ok(());
    }
    let scratch = Scratch::new("setup")?;
    let source = scratch.dir("src")?;
    let scripts = [
        "Makefile",
        "Cargo.toml",
        "systemd",
        "tests/setup.sh",
        "tests/setup",
        "tests/system/package/setup.sh",
    ];
    run(Command::new("cp")
        .current_dir(top())
        .args(["-r", "--parents"])
        .args(scripts)
        .arg(&source))?;
    let mirrors = run(Command::new("apt-get").args(["indextargets", "--format", "$(REPO_URI)", "Label: Debian"]))?;

    let mut bootstrap = Command::new("mmdebstrap");
    bootstrap
        .env_remove("CARGO_TARGET_DIR")
        .env_remove("MAKEFLAGS")
        .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin");
    bootstrap.args([
        "--quiet",
        "--mode=root",
        "--variant=minbase",
        "--dpkgopt=force-unsafe-io",
        "--format=null",
    ]);
    // Debian's busybox and fuse conflict with the packages that the tests need.
    bootstrap.arg("--include=make,systemd,busybox,fuse");
    bootstrap.arg(format!("--customize-hook=copy-in {} /", source.display()));
    bootstrap.arg("--customize-hook=copy-in /etc/hosts /etc");
    let script = "env -u APT_CONFIG -u TMPDIR chroot \"$1\" bash -euo pipefail /src/tests/system/package/setup.sh";
    bootstrap.arg(format!("--customize-hook={script}"));
    run(bootstrap.args(["bookworm", "/dev/null"]).args(mirrors.lines().next())).map(drop)
}

#[test]
fn setup_without_apt_names_what_is_missing() -> Result<()> {
    let tools = tempfile::tempdir()?;
    for name in ["bash", "dirname", "realpath"] {
        std::os::unix::fs::symlink(program(name).context(name)?, tools.path().join(name))?;
    }
    let setup = || {
        let output = Command::new(top().join("tests/setup.sh"))
            .arg("build")
            .env("PATH", tools.path())
            .output()?;
        anyhow::Ok((output.status.success(), String::from_utf8(output.stderr)?))
    };
    let provide = |name| std::os::unix::fs::symlink("/bin/true", tools.path().join(name));

    let (passed, message) = setup()?;
    ensure!(!passed && message.contains("cargo is not on PATH"), "{message}");

    provide("cargo")?;
    provide("cc")?;
    let (passed, message) = setup()?;
    ensure!(
        !passed && message.contains("protoc (protobuf-compiler)") && !message.contains("gcc"),
        "{message}"
    );

    provide("protoc")?;
    let (passed, message) = setup()?;
    ensure!(passed, "{message}");
    Ok(())
}

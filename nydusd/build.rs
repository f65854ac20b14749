//! Records the commit and the compiler, for `--version` and the API. The snapshotter uses this script too.

use std::path::Path;
use std::process::Command;

fn main() {
    let run = |program: &str, args: &[&str]| {
        let output = Command::new(program)
            .args(args)
            .output()
            .ok()
            .filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()).filter(|text| !text.is_empty())
    };
    let commit = run("git", &["rev-parse", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    // The commit time keeps the build reproducible.
    let time = run("git", &["show", "-s", "--format=%cI", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    let compiler = std::env::var("RUSTC").unwrap_or_else(|_| "rustc".to_owned());
    let compiler = run(&compiler, &["--version"]).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=SHOAL_COMMIT={commit}");
    println!("cargo::rustc-env=SHOAL_TIME={time}");
    println!("cargo::rustc-env=SHOAL_RUSTC={compiler}");
    println!(
        "cargo::rustc-env=SHOAL_PROFILE={}",
        std::env::var("PROFILE").unwrap_or_default()
    );
    println!("cargo::rerun-if-changed=../nydusd/build.rs");
    // A release build must report its exact commit, which decides whether a running nydusd is upgraded. Debug builds
    // skip this, or every commit would cause a rebuild. So does the release build of `make test-all`.
    println!("cargo::rerun-if-env-changed=SHOAL_TEST_BUILD");
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let changes = if is_release && std::env::var_os("SHOAL_TEST_BUILD").is_none() {
        "../.git/logs/HEAD"
    } else {
        "../.git/HEAD"
    };
    if Path::new(changes).exists() {
        println!("cargo::rerun-if-changed={changes}");
    }
}

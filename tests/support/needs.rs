//! Requirements of tests.
//!
//! A test that needs more than a compiler checks that in its first line. If a requirement is missing, the test prints
//! it and returns; with `CI` set, the test fails.

use std::fmt::Display;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// A requirement that a machine may not meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// The effective user is root and may mount.
    Root,
    /// `/dev/fuse` exists.
    Fuse,
    /// A program is on `PATH`.
    Program(&'static str),
    /// The kernel mounts EROFS images from plain files.
    ErofsFiles,
}

/// Everything that a run through containerd needs.
pub const CONTAINERD: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Program("containerd"),
    Need::Program("runc"),
    Need::Program("docker-registry"),
    Need::Program("cc"),
    Need::Program("busybox"),
];

/// Returns whether all `needs` are met, and otherwise calls [`skip`].
pub fn met(needs: &[Need]) -> bool {
    let missing = needs.iter().find(|need| !need.is_met());
    missing.inspect(|need| skip(format_args!("{need:?}"))).is_none()
}

/// Reports that the calling test is skipped for lack of `need`.
///
/// # Panics
///
/// If `CI` is set.
pub fn skip(need: impl Display) {
    assert!(
        std::env::var_os("CI").is_none(),
        "this test needs {need}, and in CI nothing may be skipped"
    );
    skip_optional(need);
}

/// Like [`skip`], but passes under `CI`. Only for what `tests/setup.sh` cannot provide on Debian 12.
pub fn skip_optional(need: impl Display) {
    let line = format!(
        "\nskipped: {} needs {need}\n",
        std::thread::current().name().unwrap_or("a test")
    );
    // What a passing test prints with `eprintln!` is captured, and never shown.
    std::io::stderr()
        .write_all(line.as_bytes())
        .expect("standard error is open");
}

impl Need {
    /// Returns whether this machine meets it.
    pub fn is_met(self) -> bool {
        match self {
            Self::Root => nix::unistd::geteuid().is_root(),
            Self::Fuse => Path::new("/dev/fuse").exists(),
            Self::Program(name) => program(name).is_some(),
            Self::ErofsFiles => std::fs::read_to_string("/proc/filesystems")
                .is_ok_and(|list| list.lines().any(|l| l.ends_with("\terofs"))),
        }
    }
}

/// Finds a program on `PATH` or in the sbin directories.
pub fn program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/local/sbin", "/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path)
        .chain(system)
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Returns a program of the last release, from the directory in `SHOAL_RELEASED`. Skips the test without that.
pub fn released(program: &str) -> Option<PathBuf> {
    let Some(directory) = std::env::var_os("SHOAL_RELEASED") else {
        skip("SHOAL_RELEASED");
        return None;
    };
    Some(Path::new(&directory).join(program))
}

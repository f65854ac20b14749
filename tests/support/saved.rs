//! Directories that earlier releases have written. `tests/fixtures/README.md` lists what they hold.

use std::path::Path;
use std::process::Command;

/// Their commits.
pub const RELEASES: [&str; 2] = ["a148f01", "63265d1"];

/// Puts the directory of one program at `to`, with its modes and its exact times.
pub fn unpack(release: &str, program: &str, to: &Path) {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../fixtures/saved/{release}.tar.gz"));
    std::fs::create_dir_all(to).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "--no-same-owner", "-xzf"])
        .arg(archive);
    tar.arg("-C").arg(to).arg(program);
    assert!(tar.status().unwrap().success(), "{tar:?}");
}

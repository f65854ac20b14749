//! What all programs do with a wrong command line.

use std::process::Command;

use anyhow::{Result, ensure};
use nydus_tests::process::bin;

#[test]
fn direction_marks_are_escaped() -> Result<()> {
    for program in [
        "containerd-nydus-grpc",
        "nydus-image",
        "nydus-p2p",
        "nydusctl",
        "nydusd",
        "nydusify",
        "shoal-node",
    ] {
        let output = Command::new(bin(program)?).arg("--a\u{202e}b").output()?;
        let message = String::from_utf8(output.stderr)?;
        ensure!(
            !output.status.success() && !message.contains('\u{202e}'),
            "{program}: {message:?}"
        );
        ensure!(message.contains(r"a\u{202e}b"), "{program}: {message:?}");
    }
    Ok(())
}

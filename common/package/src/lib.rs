//! Man pages and shell completions for the packages, generated from each program's own command line definition.
#![forbid(unsafe_code)]

pub mod usage;

use std::io;
use std::path::Path;
use std::process::ExitCode;

use clap::Command;
use clap_complete::Shell;

/// Handles `PROGRAM --generate-manual DIR`, where `DIR` is laid out as `/usr/share`. Returns `None` for any other
/// command line.
#[expect(clippy::print_stderr, reason = "logging is not set up yet")]
pub fn generate_if_requested(command: fn() -> Command) -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let share = args
        .next()
        .filter(|flag| flag == "--generate-manual")
        .and(args.next())?;
    Some(match generate(command(), Path::new(&share)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot write man pages and completions to {}: {error}", share.display());
            ExitCode::FAILURE
        }
    })
}

fn generate(command: Command, share: &Path) -> io::Result<()> {
    let directory = |name: &str| std::fs::create_dir_all(share.join(name)).map(|()| share.join(name));
    let name = command.get_name().to_owned();
    for (shell, place) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Fish, "fish/vendor_completions.d"),
        (Shell::Zsh, "zsh/site-functions"),
    ] {
        clap_complete::generate_to(shell, &mut command.clone(), &name, directory(place)?)?;
    }
    // Some programs have a version of several lines, which would break the page's title.
    clap_mangen::generate_to(command.version(env!("CARGO_PKG_VERSION")), directory("man/man1")?)
}

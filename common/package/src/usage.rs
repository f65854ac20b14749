//! Reports a wrong command line. clap repeats the arguments as they are, so one could reorder or overwrite the message.

use std::io::{self, Write as _};

use nydus_host::text;

/// Prints `error` as clap does, with unsafe characters escaped.
///
/// # Errors
/// If the output is closed.
pub fn print(error: &clap::Error) -> io::Result<()> {
    let message = error.render().to_string();
    let escaped = text::printable(&message);
    // Only clap knows whether the terminal has colors.
    if escaped == message {
        error.print()
    } else {
        io::stderr().write_all(escaped.as_bytes())
    }
}

/// Prints `error`, and ends the process with its status. The return type suits `unwrap_or_else`.
pub fn exit<T>(error: clap::Error) -> T {
    // As in clap: `--help | head` is no failure, and there is nowhere left to report one.
    let _closed = print(&error);
    std::process::exit(error.exit_code())
}

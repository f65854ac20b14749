//! What a program does to a file of its container, with a result that can be compared between file systems.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use nydus_rafs::Algorithm;

/// One step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileStep {
    /// Reads all of the file.
    Read,
    /// Adds a line.
    Append,
    /// Sets the length to three bytes.
    Truncate,
    /// Changes the mode.
    Chmod,
    /// Renames a changed copy onto it, as `sed -i` does.
    Edit,
    /// Creates it with `O_EXCL`.
    CreateNew,
    /// Renames it to the spare name.
    RenameAway,
    /// Renames the spare name onto it.
    RenameBack,
    /// Gives it the spare name too.
    LinkAway,
    /// Gives the spare name's file its name too.
    LinkBack,
    /// Removes it.
    Unlink,
}

impl FileStep {
    /// All steps.
    pub const ALL: [Self; 11] = [
        Self::Read,
        Self::Append,
        Self::Truncate,
        Self::Chmod,
        Self::Edit,
        Self::CreateNew,
        Self::RenameAway,
        Self::RenameBack,
        Self::LinkAway,
        Self::LinkBack,
        Self::Unlink,
    ];

    /// Takes the step on `file`, and describes what it has read, or its error.
    pub fn outcome(self, file: &Path, spare: &Path) -> String {
        self.take(file, spare).unwrap_or_else(|error| error.to_string())
    }

    fn take(self, file: &Path, spare: &Path) -> io::Result<String> {
        match self {
            Self::Read => return describe(file),
            Self::Append => File::options().append(true).open(file)?.write_all(b"appended\n")?,
            Self::Truncate => File::options().write(true).open(file)?.set_len(3)?,
            Self::Chmod => fs::set_permissions(file, Permissions::from_mode(0o640))?,
            Self::Edit => edit(file)?,
            Self::CreateNew => drop(File::create_new(file)?),
            Self::RenameAway => fs::rename(file, spare)?,
            Self::RenameBack => fs::rename(spare, file)?,
            Self::LinkAway => fs::hard_link(file, spare)?,
            Self::LinkBack => fs::hard_link(spare, file)?,
            Self::Unlink => fs::remove_file(file)?,
        }
        Ok("done".to_owned())
    }
}

fn describe(file: &Path) -> io::Result<String> {
    let digest = Algorithm::Sha256.digest(&fs::read(file)?);
    let metadata = file.metadata()?;
    let size = metadata.len();
    let mode = metadata.mode();
    Ok(format!("{size} bytes with mode {mode:o} and digest {digest}"))
}

fn edit(file: &Path) -> io::Result<()> {
    let mut bytes = fs::read(file)?;
    bytes.extend(b"edited\n");
    let copy = file.with_file_name("edited-copy");
    fs::write(&copy, bytes)?;
    fs::rename(copy, file)
}

//! Prefetch patterns, as builders read them from standard input.
//!
//! Each line is an absolute path, which includes everything below it. A pattern below an earlier one is dropped. Paths
//! that are not in the image are skipped with a warning.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, BufRead};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;

use nydus_host::{input, text};
use nydus_rafs::Tree;

/// Parses one pattern per line. Relative paths are skipped with a warning.
///
/// # Errors
///
/// If the input cannot be read, or is longer than 16 MiB.
pub fn read(input: impl BufRead) -> io::Result<Vec<PathBuf>> {
    let mut patterns: Vec<PathBuf> = Vec::new();
    let mut taken: HashSet<PathBuf> = HashSet::new();
    let bytes = input::read_stream(input, input::MAX_LIST)?;
    // Paths need not be UTF-8.
    let decoded = text::decode(&bytes);
    for line in decoded
        .as_ref()
        .map_or(&bytes[..], |text| text.as_bytes())
        .split(|&byte| byte == b'\n')
    {
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        if !line.starts_with(b"/") {
            tracing::warn!(
                pattern = %OsString::from_vec(line.to_vec()).display(),
                "prefetch pattern skipped: not an absolute path"
            );
            continue;
        }
        let parts = crate::path::clean(line);
        let pattern: PathBuf = [OsString::from("/")].into_iter().chain(parts).collect();
        // An earlier pattern covers everything below it.
        if !pattern.ancestors().any(|path| taken.contains(path)) {
            taken.insert(pattern.clone());
            patterns.push(pattern);
        }
    }
    Ok(patterns)
}

/// Returns the pattern for one directory.
///
/// # Errors
///
/// If the path is not absolute.
pub fn directory(path: &std::path::Path) -> io::Result<Vec<PathBuf>> {
    let patterns = read(path.as_os_str().as_bytes())?;
    if patterns.is_empty() {
        let why = format!("`{}` is not an absolute path", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    Ok(patterns)
}

/// Warns of each pattern that names nothing in `tree`.
pub(crate) fn warn_of_unmatched(patterns: &[PathBuf], tree: &Tree) {
    for pattern in patterns.iter().filter(|pattern| tree.find(pattern).is_none()) {
        tracing::warn!(
            ?pattern,
            "prefetch pattern matches nothing: give a path without wildcards and symbolic links"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_and_relative_patterns_are_dropped() {
        let patterns = read(&b"/usr/lib\n/usr/lib/python3\n\nrelative\n /usr/library/ \n/../etc//passwd"[..]).unwrap();
        let expected = ["/usr/lib", "/usr/library", "/etc/passwd"].map(PathBuf::from);
        assert_eq!(patterns, expected);
        assert_eq!(read(&b"/\n/a\n"[..]).unwrap(), [PathBuf::from("/")]);
        assert!(directory(std::path::Path::new("a")).is_err());
    }
}

//! Reads the dynamic dependencies of a 64-bit little-endian ELF file. The converter and nydusd use them to predict
//! startup reads.

use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// The first bytes of such a file.
pub const MAGIC: &[u8] = b"\x7fELF\x02\x01";

/// The read limit for the string table.
const MAX_STRTAB_READ: u64 = 4 << 20;
/// The limit of one string; a whole search path is one string.
const MAX_STRING_LEN: usize = 4096;
/// The limit of libraries, and of directories in a search path.
const MAX_ENTRIES: usize = 256;

const PT_LOAD: u32 = 1;
const PT_DYNAMIC: u32 = 2;
const PT_INTERP: u32 = 3;
const DT_NEEDED: u64 = 1;
const DT_STRTAB: u64 = 5;
const DT_STRSZ: u64 = 10;
const DT_RPATH: u64 = 15;
const DT_RUNPATH: u64 = 29;

/// The dynamic dependencies of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The dynamic linker.
    pub interpreter: Option<PathBuf>,
    /// Names of libraries.
    pub libraries: Vec<PathBuf>,
    /// The library search path; entries may begin with `$ORIGIN`.
    pub search: Vec<PathBuf>,
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk::<N>().copied()
}

fn read_u64(bytes: &[u8], at: usize) -> Option<u64> {
    number(bytes, at).map(u64::from_le_bytes)
}

/// Parses a file's dependencies, using `read` to get ranges of it. Returns `None` if it is damaged or in another
/// format.
pub fn needs(read: &mut dyn FnMut(Range<u64>) -> Option<Vec<u8>>) -> Option<Needs> {
    let header = read(0..64)?;
    if !header.starts_with(MAGIC) {
        return None;
    }

    // These fields are `e_phoff`, `e_phentsize` and `e_phnum`, which locate the program headers.
    let table = read_u64(&header, 32)?;
    let size = u16::from_le_bytes(number(&header, 54)?);
    let count = u16::from_le_bytes(number(&header, 56)?);
    let length = Some(u64::from(size) * u64::from(count)).filter(|length| *length <= 1 << 16)?;
    let table = read(table..table.checked_add(length)?)?;

    let mut needs = Needs::default();
    let mut loaded = Vec::new();
    let mut dynamic = None;
    for entry in table.chunks_exact(usize::from(size).max(56)) {
        let offset = read_u64(entry, 8)?;
        let address = read_u64(entry, 16)?;
        let length = read_u64(entry, 32)?;
        let range = offset..offset.checked_add(length)?;
        match u32::from_le_bytes(number(entry, 0)?) {
            PT_LOAD => loaded.push((address, range)),
            PT_DYNAMIC => dynamic = Some(range),
            PT_INTERP if length <= 4096 => needs.interpreter = text(&read(range)?, 0),
            _ => {}
        }
    }

    let Some(dynamic) = dynamic.filter(|range| range.end - range.start <= 1 << 16) else {
        return Some(needs);
    };
    let dynamic = read(dynamic)?;
    add_dynamic_needs(needs, &dynamic, &loaded, read)
}

/// Adds the libraries and search paths that the dynamic section names. `loaded` has the address in memory and the
/// range in the file of each loadable segment.
fn add_dynamic_needs(
    mut needs: Needs,
    dynamic: &[u8],
    loaded: &[(u64, Range<u64>)],
    read: &mut dyn FnMut(Range<u64>) -> Option<Vec<u8>>,
) -> Option<Needs> {
    let tags: Vec<(u64, u64)> = dynamic
        .chunks_exact(16)
        .map_while(|entry| Some((read_u64(entry, 0)?, read_u64(entry, 8)?)))
        .collect();
    let value = |wanted: u64| tags.iter().find(|(tag, _)| *tag == wanted).map(|(_, value)| *value);
    let (Some(address), Some(length)) = (value(DT_STRTAB), value(DT_STRSZ)) else {
        return Some(needs);
    };

    // The string table is given by its address in memory, which its segment maps to an offset in the file.
    let offset = loaded.iter().find_map(|(start, range)| {
        let at = range.start.checked_add(address.checked_sub(*start)?)?;
        range.contains(&at).then_some(at)
    })?;

    // The names are adjacent, usually at the end of a table that may be large.
    let names = tags
        .iter()
        .filter(|(tag, _)| [DT_NEEDED, DT_RPATH, DT_RUNPATH].contains(tag))
        .map(|(_, at)| *at);
    let (Some(first), Some(last)) = (names.clone().min(), names.max()) else {
        return Some(needs);
    };
    let end = last
        .saturating_add(4096)
        .min(length)
        .min(first.saturating_add(MAX_STRTAB_READ));
    let strings = read(offset.checked_add(first)?..offset.checked_add(end)?)?;

    let named = |wanted: &'static [u64]| {
        let tags = &tags;
        let strings = &strings;
        tags.iter()
            .filter(move |(tag, _)| wanted.contains(tag))
            .filter_map(move |(_, at)| text(strings, usize::try_from(at.checked_sub(first)?).ok()?))
    };
    needs.libraries = named(&[DT_NEEDED]).take(MAX_ENTRIES).collect();
    for paths in named(&[DT_RPATH, DT_RUNPATH]).take(2) {
        let paths = paths
            .as_os_str()
            .as_bytes()
            .split(|byte| *byte == b':')
            .take(MAX_ENTRIES);
        needs
            .search
            .extend(paths.map(|path| PathBuf::from(OsStr::from_bytes(path))));
    }
    Some(needs)
}

/// Returns the NUL-terminated string at `at`.
fn text(bytes: &[u8], at: usize) -> Option<PathBuf> {
    let rest = bytes.get(at..)?;
    let text = rest[..rest.len().min(MAX_STRING_LEN)]
        .split(|byte| *byte == 0)
        .next()
        .filter(|text| !text.is_empty())?;
    Some(PathBuf::from(OsStr::from_bytes(text)))
}

/// Replaces `$ORIGIN` with the file's directory.
pub fn origin(path: &Path, directory: &Path) -> PathBuf {
    let rest = ["$ORIGIN", "${ORIGIN}"]
        .into_iter()
        .find_map(|origin| path.strip_prefix(origin).ok());
    rest.map_or_else(|| path.to_owned(), |rest| directory.join(rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn needs_of(file: &[u8]) -> Option<Needs> {
        needs(&mut |range| {
            let place = |at: u64| usize::try_from(at).unwrap_or(usize::MAX).min(file.len());
            Some(file[place(range.start)..place(range.end).max(place(range.start))].to_vec())
        })
    }

    #[test]
    fn own_executable_needs_libc_and_interpreter() {
        let own = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let needs = needs_of(&own).unwrap();
        assert!(needs.interpreter.unwrap().to_str().unwrap().contains("ld-"));
        assert!(
            needs.libraries.contains(&PathBuf::from("libc.so.6")),
            "{:?}",
            needs.libraries
        );
        assert_eq!(
            origin(Path::new("$ORIGIN/../lib"), Path::new("/a/b")),
            Path::new("/a/b/../lib")
        );
    }

    proptest! {
        #[test]
        fn damaged_elf_never_panics(at in 0usize..4096, byte in any::<u8>(), cut in 0usize..8192) {
            let mut own = std::fs::read("/proc/self/exe").unwrap();
            own.truncate(200_000);
            own[at] = byte;
            needs_of(&own);
            own.truncate(cut);
            needs_of(&own);
        }
    }
}

//! Recognizes 32-bit programs. One without large-file support gets `EOVERFLOW` from `stat` and `readdir` if an inode
//! number needs more than 32 bits, so an image notes in its superblock that it has one.

use std::ops::{BitAnd, BitOrAssign};
use std::path::Path;

use crate::flags::Flags;

/// Bits 30 and 31 of the superblock's flags are the last that upstream reserves for compatible features. Its readers
/// accept and ignore them.
const FLAGS_SHIFT: u32 = 30;

/// The identification of a 32-bit little-endian ELF file.
const MAGIC: &[u8] = b"\x7fELF\x01\x01";
const ELFOSABI_SYSV: u8 = 0;
const ELFOSABI_LINUX: u8 = 3;
const ET_EXEC: u16 = 2;
const ET_DYN: u16 = 3;
const EM_386: u16 = 3;
const EM_ARM: u16 = 40;
const PT_INTERP: [u8; 4] = 3_u32.to_le_bytes();
const PROGRAM_HEADER_SIZE: usize = 32;

/// glibc's dynamic linkers. musl's are missing, because its inode numbers have 64 bits on every machine.
const LOADERS: [(&str, Programs32); 3] = [
    ("ld-linux.so.2", Programs32::X86),
    ("ld-linux.so.3", Programs32::ARM),
    ("ld-linux-armhf.so.3", Programs32::ARM),
];

/// The set of machines for which some files include a 32-bit program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Programs32(u8);

impl Programs32 {
    /// No machine.
    pub const NONE: Self = Self(0);
    /// i386.
    pub const X86: Self = Self(1);
    /// 32-bit Arm.
    pub const ARM: Self = Self(2);
    /// Both.
    pub const ALL: Self = Self(3);

    /// [`Self::of_file`] reads no more than these first bytes. No chunk size is smaller.
    pub const HEAD_SIZE: usize = 4096;

    /// Returns the machines whose programs can run on an architecture, as OCI or Rust names it.
    pub fn runnable_on(architecture: &str) -> Self {
        match architecture {
            "amd64" | "386" | "x86_64" => Self::X86,
            "arm64" | "arm" | "aarch64" => Self::ARM,
            _ => Self::NONE,
        }
    }

    /// Returns whether this host can run one of the programs.
    pub fn can_run_here(self) -> bool {
        self & Self::runnable_on(std::env::consts::ARCH) != Self::NONE
    }

    /// Returns whether the content of a regular file matters.
    pub fn may_be_program(mode: u32) -> bool {
        mode & 0o111 != 0
    }

    /// Examines a regular file that begins with `head`.
    pub fn of_file(path: &[u8], mode: u32, head: &[u8]) -> Self {
        let head = &head[..head.len().min(Self::HEAD_SIZE)];
        let machine = machine_of_program(path, head).filter(|_| Self::may_be_program(mode));
        match machine {
            Some(EM_386) => Self::X86,
            Some(EM_ARM) => Self::ARM,
            _ => Self::NONE,
        }
    }

    /// Looks for dynamic linkers, which are all that shows if no builder has examined the files. `exists` need not
    /// follow symbolic links.
    pub fn of_loaders(exists: impl Fn(&Path) -> bool) -> Self {
        let mut found = Self::NONE;
        for (name, machine) in LOADERS {
            if ["lib", "usr/lib"].iter().any(|at| exists(&Path::new(at).join(name))) {
                found |= machine;
            }
        }
        found
    }

    /// Reads the stored form, and ignores unknown machines.
    pub fn from_byte(byte: u8) -> Self {
        Self(byte) & Self::ALL
    }

    /// Returns the stored form.
    pub fn to_byte(self) -> u8 {
        self.0
    }

    pub(crate) fn of_flags(flags: Flags) -> Self {
        Self::from_byte((flags.0 >> FLAGS_SHIFT) as u8)
    }

    pub(crate) fn to_flags(self) -> u64 {
        u64::from(self.0) << FLAGS_SHIFT
    }
}

impl BitAnd for Programs32 {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOrAssign for Programs32 {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

/// Returns `e_machine` if `head` begins a 32-bit Linux program.
fn machine_of_program(path: &[u8], head: &[u8]) -> Option<u16> {
    if !head.starts_with(MAGIC) || ![ELFOSABI_SYSV, ELFOSABI_LINUX].contains(head.get(7)?) {
        return None;
    }
    let half = |at: usize| Some(u16::from_le_bytes(*head.get(at..)?.first_chunk()?));
    let kind = half(16)?;
    let machine = half(18)?;
    let table_at = u32::from_le_bytes(*head.get(28..)?.first_chunk()?);
    let count = half(44)?;

    // A position-independent program has the type of a library, which names no interpreter.
    let table = head.get(table_at as usize..).unwrap_or_default();
    let mut segments = table.chunks(PROGRAM_HEADER_SIZE).take(count.into());
    let has_interpreter = segments.any(|segment| segment.starts_with(&PT_INTERP));
    let is_program = kind == ET_EXEC || kind == ET_DYN && has_interpreter && !is_library(path);
    is_program.then_some(machine)
}

/// Some libraries, such as `libc.so.6`, name an interpreter only to print their version.
fn is_library(path: &[u8]) -> bool {
    let name = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    name.ends_with(b".so") || name.windows(4).any(|part| part == b".so.")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the headers of a file with one segment.
    fn elf(kind: u16, machine: u16, segment: [u8; 4]) -> Vec<u8> {
        let mut file = vec![0; 84];
        file[..6].copy_from_slice(MAGIC);
        file[16..18].copy_from_slice(&kind.to_le_bytes());
        file[18..20].copy_from_slice(&machine.to_le_bytes());
        file[28] = 52;
        file[44] = 1;
        file[52..56].copy_from_slice(&segment);
        file
    }

    #[test]
    fn only_runnable_programs_count() {
        let load = 1_u32.to_le_bytes();
        let fixed = elf(ET_EXEC, EM_386, load);
        let movable = elf(ET_DYN, EM_386, PT_INTERP);
        let patched = |at: usize, byte: u8| [&fixed[..at], &[byte], &fixed[at + 1..]].concat();
        for (path, mode, file, expected) in [
            ("bin/static", 0o755, fixed.clone(), Programs32::X86),
            ("opt/tool.so", 0o755, fixed.clone(), Programs32::X86),
            ("a.so.d/pie", 0o100, movable.clone(), Programs32::X86),
            ("arm", 0o755, elf(ET_EXEC, EM_ARM, load), Programs32::ARM),
            ("testdata/test32", 0o644, fixed.clone(), Programs32::NONE),
            ("lib32/libc.so.6", 0o755, movable, Programs32::NONE),
            ("addon.node", 0o755, elf(ET_DYN, EM_386, load), Programs32::NONE),
            ("crt1.o", 0o755, elf(1, EM_386, load), Programs32::NONE),
            ("x32", 0o755, elf(ET_EXEC, 62, load), Programs32::NONE),
            ("64-bit", 0o755, patched(4, 2), Programs32::NONE),
            ("freebsd", 0o755, patched(7, 9), Programs32::NONE),
        ] {
            assert_eq!(Programs32::of_file(path.as_bytes(), mode, &file), expected, "{path}");
        }
    }

    proptest! {
        #[test]
        fn damaged_file_never_panics(at in 0_usize..84, byte: u8, cut in 0_usize..=84) {
            let mut file = elf(ET_DYN, EM_386, PT_INTERP);
            file[at] = byte;
            Programs32::of_file(b"f", 0o755, &file[..cut]);
        }
    }
}

//! Indexes an image's libraries and programs by name, and its other files by package.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::path::Path;

use nydus_rafs::{Bootstrap, FormatError, Ino, Kind};

/// Directory entries that are indexed, breadth first.
const MAX_ENTRIES: usize = 200_000;
/// Directories that are searched for the modules of one package.
const MAX_DIRECTORIES: usize = 2048;
/// Symbolic links from a library's name to its file.
const MAX_LINKS: usize = 4;
/// Directories that a start rarely imports from.
const UNIMPORTED: [&str; 6] = ["test", "tests", "__tests__", "doc", "docs", "examples"];
/// Files that every dynamically linked program reads, in any directory.
const C_RUNTIME: [&str; 5] = [
    "ld.so.cache",
    "gconv-modules.cache",
    "libc.so.6",
    "ld-musl-x86_64.so.1",
    "ld-musl-aarch64.so.1",
];

/// A language whose programs load many small files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Language {
    Python,
    JavaScript,
    Ruby,
    Php,
    Perl,
    Java,
    /// Any other files with one extension, by its checksum.
    Other(u32),
}

impl Language {
    fn of(name: &str) -> Option<Self> {
        match name.rsplit_once('.')? {
            (_, "py" | "pyc") => Some(Self::Python),
            (stem, "so") if stem.contains(".cpython-") || stem.ends_with(".abi3") => Some(Self::Python),
            (_, "js" | "cjs" | "mjs") | ("package", "json") => Some(Self::JavaScript),
            (_, "rb") => Some(Self::Ruby),
            (_, "php") => Some(Self::Php),
            (_, "pm") => Some(Self::Perl),
            (_, "class") => Some(Self::Java),
            _ => None,
        }
    }
}

/// The modules of one language in a directory and below it.
pub(super) type Package = (Ino, Language);

#[derive(Debug, Default)]
pub(super) struct Index {
    parents: HashMap<Ino, Ino>,
    subdirectories: HashMap<Ino, Vec<Ino>>,
    modules: HashMap<Package, Vec<Ino>>,
    packages: HashMap<Ino, Package>,
    /// By name, the one nearest to the root first.
    libraries: HashMap<OsString, Vec<Ino>>,
    library_directories: HashMap<Ino, Ino>,
    /// The file name that a library's symbolic link leads to.
    links: HashMap<OsString, OsString>,
    /// By name, the one nearest to the root.
    programs: HashMap<OsString, Ino>,
    /// The same as `links`, for the directories of programs.
    program_links: HashMap<OsString, OsString>,
}

impl Index {
    /// Indexes the image's libraries, programs and modules, so that a read of one file can prefetch related ones.
    /// Blocks.
    pub(super) fn of(bootstrap: &Bootstrap<Vec<u8>>) -> Result<Self, FormatError> {
        let mut index = Self::default();
        let root = bootstrap.root();
        let mut left = MAX_ENTRIES;

        // The walk is breadth-first, so the file nearest to the root comes first among those of one name.
        let mut todo = VecDeque::from([(root, root, false)]);
        let mut seen = HashSet::from([root]);
        while let Some((directory, package, is_bin)) = todo.pop_front() {
            for entry in bootstrap.entries(directory, 0)?.take(left) {
                let entry = entry?;
                left -= 1;
                let name = entry.name.to_str().unwrap_or_default();
                let is_library = name.split('.').skip(1).any(|part| part == "so") || C_RUNTIME.contains(&name);
                match entry.kind {
                    Kind::Directory if !seen.insert(entry.ino) => {}
                    // Python's bytecode belongs to the package above its directory.
                    Kind::Directory if name == "__pycache__" => todo.push_back((entry.ino, package, false)),
                    Kind::Directory => {
                        todo.push_back((entry.ino, entry.ino, name == "bin" || name == "sbin"));
                        index.parents.insert(entry.ino, package);
                        if !UNIMPORTED.contains(&name) {
                            index.subdirectories.entry(package).or_default().push(entry.ino);
                        }
                    }
                    Kind::Symlink if is_library || is_bin => {
                        let target = bootstrap.readlink(entry.ino)?;
                        if let Some(target) = Path::new(&target).file_name().filter(|target| *target != name) {
                            let links = if is_library {
                                &mut index.links
                            } else {
                                &mut index.program_links
                            };
                            links.entry(name.into()).or_insert_with(|| target.to_owned());
                        }
                    }
                    Kind::Regular => {
                        if is_library {
                            index.libraries.entry(name.into()).or_default().push(entry.ino);
                            index.library_directories.insert(entry.ino, directory);
                        }

                        // A file of no known language is a program if it is executable, and is otherwise grouped by its
                        // extension.
                        let mut language = Language::of(name);
                        if language.is_none() && !is_library {
                            if bootstrap.attr(entry.ino)?.permissions & 0o111 != 0 {
                                index.programs.entry(name.into()).or_insert(entry.ino);
                            } else if directory != root {
                                let extension = name.rsplit_once('.').unwrap_or_default().1;
                                language = Some(Language::Other(crc32c::crc32c(extension.as_bytes())));
                            }
                        }
                        if let Some(language) = language {
                            index.modules.entry((package, language)).or_default().push(entry.ino);
                            index.packages.insert(entry.ino, (package, language));
                        }
                    }
                    _ => {}
                }
            }
        }

        // Compiled modules were found after their sources, but are the ones that are read.
        let compiled = index
            .modules
            .iter_mut()
            .filter(|((_, language), _)| !matches!(language, Language::Other(_)));
        for (_, modules) in compiled {
            modules.reverse();
        }
        Ok(index)
    }

    pub(super) fn is_library(&self, file: Ino) -> bool {
        self.library_directories.contains_key(&file)
    }

    pub(super) fn directory_of_library(&self, file: Ino) -> Option<Ino> {
        self.library_directories.get(&file).copied()
    }

    /// Finds a library by its file name, preferably beside the library that needs it.
    pub(super) fn library(&self, name: &OsStr, needed_by: Option<Ino>) -> Option<Ino> {
        let names = std::iter::successors(Some(name), |name| self.links.get(*name).map(OsString::as_os_str));
        let found = names.take(MAX_LINKS + 1).find_map(|name| self.libraries.get(name))?;
        let directory = needed_by.and_then(|file| self.library_directories.get(&file));
        found
            .iter()
            .find(|file| self.library_directories.get(file) == directory)
            .or(found.first())
            .copied()
    }

    /// Finds a program by its file name, or that of a link to it.
    pub(super) fn program(&self, name: &OsStr) -> Option<Ino> {
        let names = std::iter::successors(Some(name), |name| {
            self.program_links.get(*name).map(OsString::as_os_str)
        });
        names
            .take(MAX_LINKS + 1)
            .find_map(|name| self.programs.get(name))
            .copied()
    }

    pub(super) fn c_runtime(&self) -> impl Iterator<Item = Ino> {
        C_RUNTIME.iter().filter_map(|name| self.library(OsStr::new(name), None))
    }

    pub(super) fn package_of(&self, module: Ino) -> Option<Package> {
        self.packages.get(&module).copied()
    }

    pub(super) fn parent_of(&self, (directory, language): Package) -> Option<Package> {
        let mut above = std::iter::successors(self.parents.get(&directory), |directory| self.parents.get(directory));
        let parent = *above.next()?;
        // Only an extension relates such files, which says little for `/` or `/usr`.
        (!matches!(language, Language::Other(_)) || above.nth(1).is_some()).then_some((parent, language))
    }

    /// Lists the modules of a package, breadth first.
    pub(super) fn modules(&self, (directory, language): Package) -> impl Iterator<Item = Ino> {
        let mut todo = VecDeque::from([directory]);
        let directories = std::iter::from_fn(move || {
            let next = todo.pop_front()?;
            todo.extend(self.subdirectories.get(&next).into_iter().flatten());
            Some(next)
        });
        directories
            .take(MAX_DIRECTORIES)
            .filter_map(move |next| self.modules.get(&(next, language)))
            .flatten()
            .copied()
    }
}

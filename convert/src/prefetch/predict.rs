//! Predicts the files that an image reads at its first start, so that a node can prefetch them.
//!
//! The prediction starts at the image's command and follows references: from a script to its interpreter and the
//! programs that it runs, from an executable to its shared libraries, and from a module to its imports. The walk is
//! depth first, which approximates the order of a real start. For a Python program that imports numpy and flask, the
//! prediction covers 98 % of the bytes read, and three quarters of the predicted bytes are read.
//!
//! The result becomes the prefetch table. It is only a hint: a wrong guess costs a fetch.

mod command;
mod files;
mod javascript;
mod notes;
mod python;
mod shell;
mod stored;

use std::collections::HashSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

use nydus_rafs::{Digest, NodeId, NodeKind, Tree, elf};
use serde::{Deserialize, Serialize};

pub(crate) use command::Command;
pub(crate) use command::DEFAULT_PATH;
use files::{Files, ReadFile};
pub(crate) use notes::Notes;
use python::Python;
pub(crate) use stored::from_blobs;

/// The limits of references per file, and of queued references.
const MAX_REFERENCES: usize = 4000;
const MAX_QUEUED: usize = 5 * MAX_REFERENCES;
/// The limit of references followed per prediction.
const MAX_FOLLOWED: usize = 100_000;
/// The limit of predicted files.
const MAX_FILES: usize = 2000;
/// The limit of their total uncompressed size.
const MAX_BYTES: u64 = 192 << 20;
/// Larger files are skipped: a start reads little of them, and the prefetch table lists whole files.
const MAX_FILE_SIZE: u64 = 48 << 20;
/// The limit of library search directories.
const MAX_LIBRARY_DIRS: usize = 64;
/// Larger scripts and modules are not scanned.
const MAX_SCRIPT_SIZE: u64 = 1 << 20;

/// Reads parts of the tree's files.
pub(crate) trait Contents {
    /// Reads `range` of a file, clipped to its size; `None` on failure.
    fn read(&mut self, file: NodeId, range: Range<u64>) -> Option<Vec<u8>>;

    /// Returns a digest of a file's content, if that needs no read.
    fn digest(&self, file: NodeId) -> Option<Digest>;
}

/// Returns the files that `command` reads when it starts, in order.
pub(crate) fn predict(tree: &Tree, command: &Command, contents: &mut dyn Contents, notes: &mut Notes) -> Vec<PathBuf> {
    let mut walk = Walk {
        files: Files::new(tree, contents, notes),
        command,
        seen: HashSet::new(),
        order: Vec::new(),
        bytes: 0,
        todo: Vec::new(),
        followed: HashSet::new(),
        libraries: Vec::new(),
        python: None,
        has_dynamic_program: false,
    };
    let first = shell::simple_command(
        &command.words,
        &command.directory,
        shell::CommandPlace::ContainerCommand,
    );
    walk.push(first);
    while let Some(next) = walk.todo.pop().filter(|_| !walk.is_at_limit()) {
        if walk.followed.insert(next.clone()) {
            walk.follow(next);
        }
    }
    walk.order
}

/// A reference from one file to others.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Reference {
    /// A program, looked up on the command's `PATH` unless it is a path.
    Program(PathBuf),
    /// A file that is read if it exists.
    File(PathBuf),
    /// All files of a directory.
    Directory(PathBuf),
    /// A shared library, looked up in these directories first.
    Library { name: PathBuf, search: Vec<PathBuf> },
    /// A Python module, imported by a file in the directory `from`.
    Module { name: String, level: usize, from: PathBuf },
    /// A JavaScript module, imported by a file in the directory `from`.
    Script { name: String, from: PathBuf },
    /// The source of a compiled module: its references are followed, but it is not prefetched.
    Source(PathBuf),
}

impl Reference {
    /// Refers to a Python module by its absolute name.
    fn module(name: &str, from: &Path) -> Self {
        Self::Module {
            name: name.to_owned(),
            level: 0,
            from: from.to_owned(),
        }
    }
}

/// What a file's content says that it needs.
#[derive(Serialize, Deserialize)]
enum Needs {
    Elf(#[serde(with = "ElfNeeds")] elf::Needs),
    Other(Vec<Reference>),
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "elf::Needs")]
struct ElfNeeds {
    interpreter: Option<PathBuf>,
    libraries: Vec<PathBuf>,
    search: Vec<PathBuf>,
}

struct Walk<'t> {
    files: Files<'t>,
    command: &'t Command,
    seen: HashSet<(NodeId, bool)>,
    order: Vec<PathBuf>,
    bytes: u64,
    /// A stack.
    todo: Vec<Reference>,
    followed: HashSet<Reference>,
    /// The library search path so far.
    libraries: Vec<PathBuf>,
    python: Option<Python>,
    /// Whether a dynamically linked program was seen.
    has_dynamic_program: bool,
}

/// What the prediction does with a file that a reference leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Visit {
    ScanAndPrefetch,
    /// Only its references are followed.
    ScanOnly,
}

impl Walk<'_> {
    fn push(&mut self, mut references: Vec<Reference>) {
        references.truncate(MAX_QUEUED.saturating_sub(self.todo.len()));
        self.todo.extend(references.into_iter().rev());
    }

    fn is_at_limit(&self) -> bool {
        self.order.len() >= MAX_FILES || self.bytes >= MAX_BYTES || self.followed.len() >= MAX_FOLLOWED
    }

    /// Resolves a reference to files of the image, adds them to the prediction, and queues what they refer to in turn.
    fn follow(&mut self, reference: Reference) {
        match reference {
            Reference::Program(name) => {
                if let Some(path) = self.program(&name) {
                    self.visit(&path, Visit::ScanAndPrefetch);
                }
            }
            Reference::File(path) => self.visit(&path, Visit::ScanAndPrefetch),
            // The source of a compiled module is scanned for imports, but not prefetched.
            Reference::Source(path) => self.visit(&path, Visit::ScanOnly),
            Reference::Directory(path) => {
                let files = self.files.list(&path);
                self.push(files.into_iter().map(Reference::File).collect());
            }
            Reference::Library { name, search } => {
                if let Some(path) = self.shared_object(&name, search) {
                    self.visit(&path, Visit::ScanAndPrefetch);
                }
            }
            Reference::Module { name, level, from } => {
                if let Some(python) = &self.python {
                    let found = python.resolve(&mut self.files, &name, level, &from);
                    self.push(found);
                }
            }
            Reference::Script { name, from } => {
                let found = javascript::resolve(&mut self.files, &name, &from);
                self.push(found);
            }
        }
    }

    /// Finds an executable as a shell does.
    fn program(&self, name: &Path) -> Option<PathBuf> {
        let executable = |path: PathBuf| {
            let (id, _) = self.files.find(&path)?;
            (self.files.tree.node(id).stat.permissions & 0o111 != 0).then_some(path)
        };
        if name.components().count() > 1 {
            return executable(self.command.directory.join(name));
        }
        self.command
            .path
            .iter()
            .find_map(|directory| executable(directory.join(name)))
    }

    /// Finds a shared library in the dynamic linker's directories.
    fn shared_object(&mut self, name: &Path, search: Vec<PathBuf>) -> Option<PathBuf> {
        if self.libraries.is_empty() {
            self.libraries = self.files.linker_directories();
        }
        let candidates = search
            .iter()
            .chain(&self.libraries)
            .map(|directory| directory.join(name));
        let found = candidates.into_iter().find(|path| self.files.is_file(path));
        // A library's dependencies are often in the same directories.
        let new = search
            .into_iter()
            .filter(|directory| !self.libraries.contains(directory));
        let new: Vec<PathBuf> = new
            .take(MAX_LIBRARY_DIRS.saturating_sub(self.libraries.len()))
            .collect();
        self.libraries.extend(new);
        found
    }

    /// Queues the references of a file, and adds the file itself to the prediction if `visit` says so.
    fn visit(&mut self, path: &Path, visit: Visit) {
        let Some((id, real)) = self.files.find(path) else {
            return;
        };
        let NodeKind::Regular { size, .. } = &self.files.tree.node(id).kind else {
            return;
        };
        let size = *size;
        let is_prefetched = visit == Visit::ScanAndPrefetch;
        if !self.seen.insert((id, is_prefetched)) {
            return;
        }
        if is_prefetched && (1..=MAX_FILE_SIZE).contains(&size) {
            self.bytes += size;
            self.order.push(real.clone());
        }
        let references = self.references(path, &real, id, size);
        self.push(references);
    }

    /// Returns what a file needs when it runs: the libraries of an ELF file, or a script's interpreter and its imports
    /// or commands.
    fn references(&mut self, invoked: &Path, real: &Path, id: NodeId, size: u64) -> Vec<Reference> {
        // The first Python interpreter adds the imports of its own startup, and is kept to resolve later ones.
        let interpreter = self.detect_first_python(invoked, real);
        let directory = &self.command.directory;
        match self
            .files
            .scan(id, (real, directory), |read| Needs::of(read, real, size, directory))
        {
            Some(Needs::Elf(needs)) => [self.linked(real, needs), interpreter].concat(),
            Some(Needs::Other(references)) => references,
            None => interpreter,
        }
    }

    /// Returns the dependencies of an executable or shared library.
    fn linked(&mut self, real: &Path, needs: elf::Needs) -> Vec<Reference> {
        let directory = real.parent().unwrap_or(Path::new("/"));

        // A program with an interpreter is dynamically linked. The first one adds the linker's cache and the locale.
        let mut references = Vec::new();
        references.extend(needs.interpreter.map(Reference::File));
        if !references.is_empty() && !std::mem::replace(&mut self.has_dynamic_program, true) {
            references.push(Reference::File("/etc/ld.so.cache".into()));
            references.extend(self.command.locale.iter().flat_map(|locale| self.files.locale(locale)));
        }

        let search = needs
            .search
            .iter()
            .map(|path| elf::origin(path, directory))
            .chain([directory.to_owned()]);
        let search: Vec<PathBuf> = search.filter(|path| path.is_absolute()).collect();
        references.extend(needs.libraries.into_iter().map(|name| Reference::Library {
            name,
            search: search.clone(),
        }));

        // Some known programs, such as `java`, open files that their ELF headers do not name.
        let name = real.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        references.extend(
            companions(name)
                .iter()
                .map(|path| Reference::File(directory.join(path))),
        );
        references
    }

    /// Returns the imports of Python's own startup if this is the first Python interpreter seen.
    fn detect_first_python(&mut self, invoked: &Path, real: &Path) -> Vec<Reference> {
        let name = real.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let Some(version) = python::version(name).filter(|_| self.python.is_none()) else {
            return Vec::new();
        };
        let python = Python::new(version, [invoked, real], &self.command.python_path);
        self.python.insert(python).first()
    }
}

impl Needs {
    /// Reads the file at `real`. Returns `None` if that fails, or an ELF file is damaged.
    fn of(read: ReadFile<'_>, real: &Path, size: u64, working_directory: &Path) -> Option<Self> {
        let head = read(0..size.min(64))?;
        if head.starts_with(elf::MAGIC) {
            return elf::needs(read).map(Self::Elf);
        }

        let directory = real.parent().unwrap_or(Path::new("/"));
        let extension = real
            .extension()
            .and_then(|extension| extension.to_str())
            .unwrap_or_default();
        let is_script = head.starts_with(b"#!");
        if !(is_script || matches!(extension, "py" | "js" | "cjs" | "mjs" | "sh")) || size > MAX_SCRIPT_SIZE {
            return Some(Self::Other(Vec::new()));
        }
        let text = read(0..size)?;

        // The extension tells the language, or else the last program of the `#!` line does.
        let interpreter = if is_script {
            shell::interpreter(&text)
        } else {
            Vec::new()
        };
        let runs = interpreter.iter().rev().find_map(|word| match word {
            Reference::Program(path) => path.file_name()?.to_str().map(str::to_owned),
            _ => None,
        });
        let runs = runs.unwrap_or_default();
        let mut references = interpreter;
        match extension {
            "py" => references.extend(python::imports(&text, directory)),
            "js" | "cjs" | "mjs" => references.extend(javascript::imports(&text, directory)),
            _ if runs.starts_with("python") => references.extend(python::imports(&text, directory)),
            _ if runs.starts_with("node") => references.extend(javascript::imports(&text, directory)),
            _ if extension == "sh" || runs.ends_with("sh") => {
                references.extend(shell::commands(
                    &text,
                    working_directory,
                    shell::CommandPlace::ScriptFile,
                ));
            }
            _ => {}
        }
        Some(Self::Other(references))
    }
}

/// Returns the files that a known program opens by computed names, relative to its directory.
fn companions(program: &str) -> &'static [&'static str] {
    match program {
        "java" => &[
            "../lib/jvm.cfg",
            "../lib/server/libjvm.so",
            "../lib/server/classes.jsa",
            "../lib/libjava.so",
            "../lib/libjimage.so",
            "../lib/libzip.so",
            "../lib/libnio.so",
            "../lib/libnet.so",
            "../conf/security/java.security",
        ],
        "initdb" | "pg_ctl" => &["postgres"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests;

//! Resolves the imports of Python modules.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use nydus_rafs::NodeKind;

use super::files::Files;
use super::{MAX_REFERENCES, Reference};

/// Imports that are indented further are in methods, which mostly do not run at startup.
const MAX_INDENT: usize = 4;

/// Modules that are frozen into the interpreter since 3.11.
const FROZEN: [&str; 17] = [
    "abc",
    "codecs",
    "io",
    "_collections_abc",
    "_sitebuiltins",
    "genericpath",
    "ntpath",
    "posixpath",
    "os",
    "os.path",
    "site",
    "stat",
    "importlib.util",
    "importlib.machinery",
    "importlib._bootstrap",
    "importlib._bootstrap_external",
    "runpy",
];

/// Modules that each start imports.
const STARTUP_MODULES: [&str; 14] = [
    "encodings",
    "encodings.aliases",
    "encodings.utf_8",
    "codecs",
    "io",
    "abc",
    "site",
    "os",
    "stat",
    "_collections_abc",
    "posixpath",
    "genericpath",
    "_sitebuiltins",
    "sitecustomize",
];

/// An interpreter and its module search path.
#[derive(Debug)]
pub(super) struct Python {
    minor: u32,
    roots: Vec<PathBuf>,
}

/// Returns the minor version of an executable named like `python3.11`.
pub(super) fn version(program: &str) -> Option<u32> {
    program.strip_prefix("python3.")?.parse().ok()
}

impl Python {
    /// `paths` are the invoked path, which may be in a virtual environment, and the real path.
    pub(super) fn new(minor: u32, paths: [&Path; 2], first: &[PathBuf]) -> Self {
        let mut roots = first.to_vec();
        for prefix in paths.into_iter().rev().filter_map(|path| path.parent()?.parent()) {
            let library = prefix.join(format!("lib/python3.{minor}"));
            roots.extend([
                library.clone(),
                library.join("lib-dynload"),
                library.join("site-packages"),
            ]);
        }
        roots.push(format!("/usr/local/lib/python3.{minor}/dist-packages").into());
        roots.push("/usr/lib/python3/dist-packages".into());
        let mut known = HashSet::new();
        roots.retain(|root| known.insert(root.clone()));
        Self { minor, roots }
    }

    /// Returns the modules that the interpreter imports before the program.
    pub(super) fn first(&self) -> Vec<Reference> {
        let module = |name: &&str| Reference::module(name, Path::new("/"));
        STARTUP_MODULES.iter().map(module).collect()
    }

    /// Returns the files that are read to import `name` from the directory `from`. `level` is the number of leading
    /// dots, so 0 for an absolute import.
    pub(super) fn resolve(&self, files: &mut Files<'_>, name: &str, level: usize, from: &Path) -> Vec<Reference> {
        // Since Python 3.11, some modules are frozen into the interpreter and need no file.
        if !is_name(name) && !name.is_empty() || level == 0 && self.minor >= 11 && FROZEN.contains(&name) {
            return Vec::new();
        }
        let parts: Vec<&str> = name.split('.').filter(|part| !part.is_empty()).collect();
        let Some(first) = parts.first() else { return Vec::new() };

        // An absolute import is first looked up beside the importer's top-level package, and then on the module path.
        let relative = from.ancestors().nth(level.saturating_sub(1));
        let own = from.ancestors().find(|path| !files.is_file(&path.join("__init__.py")));
        let roots: Vec<PathBuf> = match level {
            0 => own
                .into_iter()
                .map(Path::to_owned)
                .chain(self.roots.iter().cloned())
                .collect(),
            _ => relative.into_iter().map(Path::to_owned).collect(),
        };
        let Some(mut directory) = roots.into_iter().find(|root| self.has(files, root, first)) else {
            return Vec::new();
        };

        // Importing `a.b` also loads the package `a`.
        let mut references = Vec::new();
        for part in parts {
            references.extend(self.module(files, &directory, part));
            directory.push(part);
        }
        references
    }

    fn has(&self, files: &mut Files<'_>, directory: &Path, name: &str) -> bool {
        files.is_directory(&directory.join(name)) || !self.module(files, directory, name).is_empty()
    }

    /// Returns the files of one module or package in a directory.
    fn module(&self, files: &mut Files<'_>, directory: &Path, name: &str) -> Vec<Reference> {
        let package = directory.join(name);
        if files.is_file(&package.join("__init__.py")) {
            return self.source(files, &package, "__init__");
        }
        if files.is_file(&directory.join(format!("{name}.py"))) {
            return self.source(files, directory, name);
        }
        let tag = format!("{name}.cpython-3{}", self.minor);
        let is_extension = |path: &PathBuf| {
            let file = path.file_name().and_then(|file| file.to_str()).unwrap_or_default();
            let known = file
                .strip_prefix(name)
                .is_some_and(|rest| matches!(rest, ".so" | ".abi3.so"));
            known || file.starts_with(&tag) && file.ends_with(".so")
        };
        let candidates = files.list_prefixed(directory, &format!("{name}."));
        candidates
            .into_iter()
            .find(is_extension)
            .map(Reference::File)
            .into_iter()
            .collect()
    }

    /// Returns the files of a source module. The source is not read if its bytecode is valid.
    fn source(&self, files: &mut Files<'_>, directory: &Path, name: &str) -> Vec<Reference> {
        let source = directory.join(format!("{name}.py"));
        let compiled = directory.join(format!("__pycache__/{name}.cpython-3{}.pyc", self.minor));
        if !files.is_file(&compiled) {
            return vec![Reference::File(source)];
        }
        match is_valid(files, &compiled, &source) {
            true => vec![Reference::File(compiled), Reference::Source(source)],
            false => vec![Reference::File(compiled), Reference::File(source)],
        }
    }
}

/// Returns whether bytecode matches its source by mtime and size, or is marked as unchecked.
fn is_valid(files: &mut Files<'_>, compiled: &Path, source: &Path) -> bool {
    let number = |bytes: &[u8], at: usize| {
        bytes
            .get(at..)
            .and_then(|bytes| bytes.first_chunk())
            .copied()
            .map(u32::from_le_bytes)
    };
    let header = files
        .find(compiled)
        .and_then(|(id, _)| files.scan(id, "bytecode", |read| read(0..16)))
        .unwrap_or_default();
    let Some((id, _)) = files.find(source) else {
        return false;
    };
    let node = files.tree.node(id);
    let NodeKind::Regular { size, .. } = node.kind else {
        return false;
    };

    // The header's second word has the flags: 0 means that mtime and size follow, and 1 an unchecked hash.
    match number(&header, 4) {
        // Python compares the low 32 bits.
        Some(0) => (number(&header, 8), number(&header, 12)) == (Some(node.stat.mtime as u32), Some(size as u32)),
        Some(1) => true,
        _ => false,
    }
}

/// Returns the modules that a source file imports when it is loaded.
pub(super) fn imports(text: &[u8], directory: &Path) -> Vec<Reference> {
    let text = String::from_utf8_lossy(text);
    let module = |name: &str| {
        let plain = name.trim_start_matches('.');
        let level = name.len() - plain.len();
        let name = plain.to_owned();
        Reference::Module {
            name,
            level,
            from: directory.to_owned(),
        }
    };

    let mut references = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next().filter(|_| references.len() < MAX_REFERENCES) {
        let statement = line.trim_start();
        // Deeply indented imports are in methods, which mostly do not run at startup.
        if line.len() - statement.len() > MAX_INDENT {
            continue;
        }
        if let Some(names) = statement.strip_prefix("import ") {
            let names = names.split(',').filter_map(|name| name.split_whitespace().next());
            references.extend(names.filter(|name| is_name(name)).map(module));
        } else if let Some((from, names)) = statement
            .strip_prefix("from ")
            .and_then(|rest| rest.split_once(" import "))
        {
            let from = from.trim();
            if !is_name(from) {
                continue;
            }

            // A list of names in parentheses may continue over several lines.
            let mut names = names.split('#').next().unwrap_or_default().to_owned();
            let mut is_open = names.contains('(') && !names.contains(')');
            while is_open {
                let Some(next) = lines.next() else { break };
                let next = next.split('#').next().unwrap_or_default();
                is_open = !next.contains(')');
                names.push_str(next);
            }

            references.push(module(from));
            let dot = if from.ends_with('.') { "" } else { "." };
            let names = names
                .split(['(', ')', ','])
                .filter_map(|name| name.split_whitespace().next());
            // Each may be a module of that package, too.
            let names = names.filter(|name| is_name(name)).take(MAX_REFERENCES);
            references.extend(names.map(|name| module(&format!("{from}{dot}{name}"))));
        }
    }
    references
}

fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.') || byte >= 128)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_startup_imports_are_found() {
        let text = b"import os, sys as s\nfrom . import (a,  # first\n    b)\nfrom ..up.x import y as z\ntry:\n    import fast\nexcept ImportError:\n    pass\nclass C:\n    def f(self):\n        import late\nimported = 1\n";
        let names: Vec<(String, usize)> = imports(text, Path::new("/d"))
            .into_iter()
            .map(|reference| match reference {
                Reference::Module { name, level, .. } => (name, level),
                other => panic!("{other:?}"),
            })
            .collect();
        let expected = [
            ("os", 0),
            ("sys", 0),
            ("", 1),
            ("a", 1),
            ("b", 1),
            ("up.x", 2),
            ("up.x.y", 2),
            ("fast", 0),
        ];
        assert_eq!(names, expected.map(|(name, level)| (name.to_owned(), level)));
        assert_eq!(
            (version("python3.11"), version("python3"), version("python3.x")),
            (Some(11), None, None)
        );
    }
}

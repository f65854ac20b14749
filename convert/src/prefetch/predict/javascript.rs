//! Resolves the imports of Node.js modules.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::files::{Files, ReadFile};
use super::{MAX_REFERENCES, Reference};

/// The size limit of a `package.json`.
const MAX_PACKAGE_JSON: u64 = 128 << 10;

/// The `exports` conditions that Node.js supports, in the order tried here.
const CONDITIONS: [&str; 5] = [".", "node", "require", "import", "default"];

/// Returns the modules that a source file loads by a constant name.
pub(super) fn imports(text: &[u8], directory: &Path) -> Vec<Reference> {
    let text = String::from_utf8_lossy(text);
    let mut found: Vec<(usize, String)> = Vec::new();
    for before in ["require(", "from ", "import ", "import("] {
        for (at, _) in text.match_indices(before).take(MAX_REFERENCES) {
            let rest = &text[at + before.len()..];
            let Some(quote) = rest.chars().next().filter(|quote| matches!(quote, '"' | '\'')) else {
                continue;
            };
            if let Some((name, _)) = rest[1..]
                .split_once(quote)
                .filter(|(name, _)| name.len() < 256 && !name.contains('\n'))
            {
                found.push((at, name.to_owned()));
            }
        }
    }
    found.sort();
    found
        .into_iter()
        .map(|(_, name)| Reference::Script {
            name,
            from: directory.to_owned(),
        })
        .collect()
}

/// Returns the files that are read to import `name` from the directory `from`.
pub(super) fn resolve(files: &mut Files<'_>, name: &str, from: &Path) -> Vec<Reference> {
    if name.starts_with('.') || name.starts_with('/') {
        return file(files, from.join(name));
    }
    for directory in from.ancestors().map(|path| path.join("node_modules")) {
        let found = file(files, directory.join(name));
        if !found.is_empty() {
            return found;
        }
    }
    Vec::new()
}

fn file(files: &mut Files<'_>, path: PathBuf) -> Vec<Reference> {
    if let Some(known) = files.scripts.get(&path) {
        return known.clone();
    }
    let found = look_up(files, &path);
    files.scripts.insert(path, found.clone());
    found
}

/// Returns the files that Node.js reads to load `path`: a file with a known extension, or else a directory's
/// `package.json` and entry point.
fn look_up(files: &mut Files<'_>, path: &Path) -> Vec<Reference> {
    let with = |extension: &str| {
        let mut path = path.to_owned().into_os_string();
        path.push(extension);
        PathBuf::from(path)
    };
    let known = ["", ".js", ".json", ".cjs", ".mjs", ".node"]
        .into_iter()
        .map(with)
        .find(|path| files.is_file(path));
    if let Some(path) = known {
        return vec![Reference::File(path)];
    }

    let package = path.join("package.json");
    let entry = files
        .find(&package)
        .and_then(|(id, _)| files.scan(id, "package", entry_point));
    let main = entry.iter().flatten().map(|main| path.join(main));
    let candidates = main.flat_map(|main| {
        let mut script = main.clone().into_os_string();
        script.push(".js");
        [main.clone(), script.into(), main.join("index.js")]
    });
    let script = candidates
        .chain([path.join("index.js")])
        .find(|path| files.is_file(path));
    entry
        .map(|_| Reference::File(package))
        .into_iter()
        .chain(script.map(Reference::File))
        .collect()
}

/// Returns the script that a `package.json` names, if any; `None` if the file is too large or cannot be read.
fn entry_point(read: ReadFile<'_>) -> Option<Option<String>> {
    let text = read(0..MAX_PACKAGE_JSON + 1).filter(|text| text.len() as u64 <= MAX_PACKAGE_JSON)?;
    let package: Value = serde_json::from_slice(&text).unwrap_or_default();
    Some(
        main(package.get("exports"))
            .or(package["main"].as_str())
            .map(str::to_owned),
    )
}

/// Returns the script that `exports` gives for the package itself.
fn main(exports: Option<&Value>) -> Option<&str> {
    let mut exports = exports?;
    // Conditions are nested a few times at most.
    for _ in 0..8 {
        match exports {
            Value::String(path) => return Some(path),
            Value::Object(conditions) => exports = CONDITIONS.iter().find_map(|name| conditions.get(*name))?,
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn constant_imports_are_found() {
        let text = b"const a = require('./a'), b = require(name);\nimport c from \"c/d\"\nimport 'e'\nrequire('";
        let names: Vec<String> = imports(text, Path::new("/"))
            .into_iter()
            .map(|reference| match reference {
                Reference::Script { name, .. } => name,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(names, ["./a", "c/d", "e"]);
        let exports = json!({".": {"types": "./a.d.ts", "require": {"default": "./a.cjs"}}, "./b": "./b.js"});
        assert_eq!(main(Some(&exports)), Some("./a.cjs"));
        assert_eq!(main(Some(&json!([]))), None);
    }
}

//! Checks which top-level modules of a crate import which.

use std::path::Path;

/// Returns the names of the modules in a directory.
pub fn modules(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    names
        .filter_map(|name| Some(name.to_str()?.strip_suffix(".rs")?.to_owned()))
        .collect()
}

/// Panics unless each module in `src` is in one of the `layers`, the lowest first, and imports only from lower ones.
pub fn assert_layers(src: &Path, layers: &[&[&str]]) {
    for module in modules(src)
        .iter()
        .filter(|module| !["lib", "main"].contains(&module.as_str()))
    {
        let layer = layers.iter().position(|layer| layer.contains(&module.as_str()));
        let layer = layer.unwrap_or_else(|| panic!("`{module}` is in no layer"));
        assert_imports(src, module, &layers[..layer].concat());
    }
}

/// Panics if the module `layer` in `src` imports anything but itself and the `allowed` ones.
pub fn assert_imports(src: &Path, layer: &str, allowed: &[&str]) {
    for module in imports(&src.join(layer), 1) {
        assert!(
            module == layer || allowed.contains(&&*module),
            "{layer} imports `crate::{module}`"
        );
    }
}

/// Returns what a module, which is `depth` levels below the crate's root, and all modules below it take from that root.
fn imports(module: &Path, depth: usize) -> Vec<String> {
    let source = std::fs::read_to_string(module.with_extension("rs")).unwrap();
    // A link in a comment is no import.
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let root = format!("use {}", "super::".repeat(depth));
    let paths = code.flat_map(|line| line.split("crate::").skip(1).chain(line.strip_prefix(&root)));
    let mut found = Vec::new();
    for path in paths {
        let group = path
            .strip_prefix('{')
            .map_or(vec![path], |group| group.split(", ").collect());
        found.extend(
            group
                .iter()
                .map(|path| path.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()),
        );
    }
    if module.is_dir() {
        found.extend(
            modules(module)
                .iter()
                .flat_map(|child| imports(&module.join(child), depth + 1)),
        );
    }
    found
}

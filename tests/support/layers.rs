//! Checks which modules of a crate import which.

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
    assert_layers_at(src, "crate::", layers);
}

/// Like [`assert_layers`], for the children of the module `parent`, such as `nydusify::convert`.
pub fn assert_layers_within(src: &Path, parent: &str, layers: &[&[&str]]) {
    assert_layers_at(
        &src.join(parent.replace("::", "/")),
        &format!("crate::{parent}::"),
        layers,
    );
}

/// Checks the modules in `dir`, whose paths begin with `prefix`.
fn assert_layers_at(dir: &Path, prefix: &str, layers: &[&[&str]]) {
    for module in modules(dir)
        .iter()
        .filter(|module| !["lib", "main"].contains(&module.as_str()))
    {
        let layer = layers.iter().position(|layer| layer.contains(&module.as_str()));
        let layer = layer.unwrap_or_else(|| panic!("`{module}` is in no layer"));
        assert_imports_at(dir, prefix, module, &layers[..layer].concat());
    }
}

/// Panics if the module `layer` in `src` imports anything but itself and the `allowed` ones.
pub fn assert_imports(src: &Path, layer: &str, allowed: &[&str]) {
    assert_imports_at(src, "crate::", layer, allowed);
}

fn assert_imports_at(dir: &Path, prefix: &str, layer: &str, allowed: &[&str]) {
    for module in imports(&dir.join(layer), prefix, 1) {
        assert!(
            module == layer || allowed.contains(&&*module),
            "{layer} imports `{prefix}{module}`"
        );
    }
}

/// Returns what a module, which is `depth` levels below `prefix`, and all modules below it take from there.
fn imports(module: &Path, prefix: &str, depth: usize) -> Vec<String> {
    let source = std::fs::read_to_string(module.with_extension("rs")).unwrap();
    // A link in a comment is no import.
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let root = format!("use {}", "super::".repeat(depth));
    let paths = code.flat_map(|line| line.split(prefix).skip(1).chain(line.strip_prefix(&root)));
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
                .flat_map(|child| imports(&module.join(child), prefix, depth + 1)),
        );
    }
    found
}

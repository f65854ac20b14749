//! Keeps the layers of the data path in order.

use std::path::Path;

/// Returns the source of a module and of all modules below it.
fn source(module: &Path) -> String {
    let children = std::fs::read_dir(module).into_iter().flatten().map(|entry| entry.unwrap().path());
    let children = children.filter(|path| path.is_file()).map(|path| source(&path.with_extension("")));
    std::fs::read_to_string(module.with_extension("rs")).unwrap() + &children.collect::<String>()
}

#[test]
fn layers_import_only_lower_ones() {
    let layers: [(&str, &[&str]); 3] = [
        ("cache", &["cache"]),
        ("fetch", &["fetch", "cache", "trace"]),
        ("prefetch", &["prefetch", "fetch", "cache", "config"]),
    ];
    for (layer, allowed) in layers {
        let source = source(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(layer));
        for path in source.split("crate::").skip(1) {
            let module = path.split(|c: char| !c.is_alphanumeric()).next().unwrap();
            assert!(allowed.contains(&module), "{layer} imports `crate::{module}`");
        }
    }
}

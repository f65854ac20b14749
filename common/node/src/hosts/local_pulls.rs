//! The settings by which containerd decides that CRI pulls by itself, and not through the transfer service.

use toml_edit::Item;

const DEFAULT_DOWNLOADS: i64 = 3;

/// Names the causes of local pulls in the output of `containerd config dump`. The rules are the same from containerd
/// 2.1 to 2.4.
pub fn local_pull_causes(dump: &Item) -> Vec<&'static str> {
    let images = dump
        .get("plugins")
        .and_then(|plugins| plugins.get("io.containerd.cri.v1.images"));
    let get = |key: &str| key.split('.').try_fold(images?, Item::get);
    if get("use_local_image_pull").is_none() {
        return vec!["a containerd before 2.1"];
    }
    let mut causes = Vec::new();
    for (key, value) in [
        ("use_local_image_pull", true),
        ("disable_snapshot_annotations", false),
        ("discard_unpacked_layers", true),
        ("image_pull_with_sync_fs", true),
    ] {
        if get(key).and_then(Item::as_bool) == Some(value) {
            causes.push(key);
        }
    }
    for key in ["registry.mirrors", "registry.configs", "registry.auths"] {
        if get(key)
            .and_then(Item::as_table_like)
            .is_some_and(|table| !table.is_empty())
        {
            causes.push(key);
        }
    }
    if get("max_concurrent_downloads")
        .and_then(Item::as_integer)
        .is_some_and(|count| count != DEFAULT_DOWNLOADS)
    {
        causes.push("max_concurrent_downloads");
    }
    causes
}

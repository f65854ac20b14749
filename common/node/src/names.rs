//! The names of repositories, images and layers.

use std::collections::HashMap;

use nydus_rafs::Algorithm;
use nydus_registry::registry::Reference;

/// The label by which containerd notes the repositories from which it has pulled a blob. The host follows.
pub const PULLED_FROM: &str = "containerd.io/distribution.source.";

/// Returns the name of containerd's record for a pull of `image`, which is the same for all spellings. A tag beside a
/// digest does not count.
pub fn record_name(image: &Reference) -> String {
    // A digest has a colon, and a tag has none.
    let separator = if image.target().contains(':') { '@' } else { ':' };
    format!("{}{separator}{}", image.name(), image.target())
}

/// Turns diff IDs into chain IDs, as the OCI image specification defines them.
pub fn chain(mut ids: Vec<String>) -> Vec<String> {
    for at in 1..ids.len() {
        ids[at] = format!(
            "sha256:{}",
            Algorithm::Sha256.digest(format!("{} {}", ids[at - 1], ids[at]).as_bytes())
        );
    }
    ids
}

/// Whether the labels of an image's target say that it was pulled by this name. They have the host without its port.
pub fn was_pulled(name: &str, reference: &Reference, labels: &HashMap<String, String>) -> bool {
    let registry = name.split('/').next().unwrap_or_default();
    let host = registry
        .rsplit_once(':')
        .filter(|(_, port)| !port.ends_with(']'))
        .map_or(registry, |(host, _)| host);
    let label = labels.get(&format!("{PULLED_FROM}{}", host.trim_matches(['[', ']'])));
    label.is_some_and(|pulled| pulled.split(',').any(|repository| repository == reference.repository()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pulled_names_count() {
        let labels = [("r.example", "a/b,c"), ("docker.io", "library/app"), ("::1", "d")];
        let labels =
            labels.map(|(host, pulled)| (format!("containerd.io/distribution.source.{host}"), pulled.to_owned()));
        let pulled = |name: &str| was_pulled(name, &name.parse().expect("a reference"), &labels.clone().into());
        for name in [
            "r.example/a/b:1",
            "r.example:5000/c:1",
            "docker.io/library/app:1",
            "[::1]:5000/d",
            "[::1]/d",
        ] {
            assert!(pulled(name), "{name}");
        }
        for name in ["r.example/a:1", "other.example/c:1", "docker.io/library/tagged:1"] {
            assert!(!pulled(name), "{name}");
        }
    }
}

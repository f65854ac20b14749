//! Installs the image's package on the node, and retires it. All of this runs in the node's mount namespace.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::files;
use super::host::{self, Directories};
use super::settings::{Containerd, Snapshotter};

/// The tarball's tree in the pod's image.
const IMAGE_TREE: &str = "/proc/self/root/opt/shoal";
pub(super) const PROGRAM: &str = "/usr/local/bin/shoal-node";
const CONFIGURATION: &str = "/etc/nydus";
/// Begins each TOML file, and tells the chart's installation from one by hand.
pub(super) const HEADER: &str = "# Written by Shoal's Helm chart. Change its values, not this file.\n";
/// The configuration that was last installed. It is missing while an installation is under way, and `purge` deletes it.
const INSTALLED: &str = "/etc/nydus/chart.json";
const CACHES: Directories = Directories("nydusd-directories");

pub(super) fn install(snapshotter: &Snapshotter, containerd: &Containerd, node: &str) -> Result<()> {
    ensure!(
        is_ours() || !Path::new(CONFIGURATION).join("config.toml").exists(),
        "this node has a Shoal or Nydus that the chart did not install: remove it and {CONFIGURATION}/config.toml, or \
         leave the node out with nodeSelector"
    );
    host::await_earlier_step()?;
    let tree = host::state("package");
    if !files::is_copy(Path::new(IMAGE_TREE), &tree)? {
        files::remove(Path::new(INSTALLED))?;
        files::copy(Path::new(IMAGE_TREE), &tree)?;
    }
    host::step(&tree.join("bin/shoal-node"), &["retire".into(), "--cancel".into()])?;
    if let Some(directory) = &snapshotter.cache_directory {
        CACHES.add(directory)?;
    }

    let configuration = render(&snapshotter.files, node)?;
    let wanted = serde_json::to_vec(&configuration)?;
    if !files::holds(Path::new(INSTALLED), &wanted) || !Path::new(PROGRAM).exists() {
        files::remove(Path::new(INSTALLED))?;
        for (name, content) in &configuration {
            files::write(&Path::new(CONFIGURATION).join(name), content.as_bytes(), 0o600)?;
        }
        host::step(&tree.join("install.sh"), &["install".into(), "--no-mirror".into()])?;
        nix::unistd::sync();
        files::write(Path::new(INSTALLED), &wanted, 0o600)?;
    }
    let kubelet = if snapshotter.kubelet { "--kubelet" } else { "--no-kubelet" };
    host::step(Path::new(PROGRAM), &[vec!["install".into(), kubelet.into()], containerd.flags()].concat())
}

/// Retires the chart's installation, if there is one. `last` is deleted with it, or at once without one.
pub(super) fn retire(containerd: &Containerd, last: PathBuf) -> Result<()> {
    let directories = CACHES.list()?.into_iter().chain([last]);
    if is_ours() {
        host::await_earlier_step()?;
        if Path::new(PROGRAM).exists() {
            let remove = directories.flat_map(|directory| [OsString::from("--remove"), directory.into()]);
            return host::step(
                Path::new(PROGRAM),
                &[vec!["retire".into()], containerd.flags(), remove.collect()].concat(),
            );
        }
        files::remove(Path::new(CONFIGURATION))?;
    }
    directories.into_iter().try_for_each(|directory| files::remove(&directory))
}

fn is_ours() -> bool {
    fs::read_to_string(Path::new(CONFIGURATION).join("config.toml")).is_ok_and(|text| text.starts_with(HEADER))
}

/// Returns the text of each configuration file of a node.
fn render(files: &BTreeMap<String, Value>, node: &str) -> Result<BTreeMap<String, String>> {
    let text = |name: &str, mut content: Value| match content {
        Value::String(text) => anyhow::Ok(text),
        _ if name.ends_with(".toml") => {
            if let Some(Value::Object(section)) = content.get_mut("kubernetes") {
                section.insert("node_name".into(), node.into());
            }
            Ok(format!("{HEADER}{}", toml::to_string(&content)?))
        }
        _ => Ok(format!("{content:#}\n")),
    };
    let file = |(name, content): (&String, &Value)| {
        Ok((name.clone(), text(name, content.clone()).with_context(|| format!("making {name} from the values"))?))
    };
    files.iter().map(file).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn configuration_keeps_integers_and_names_node() {
        let files = json!({"config.toml": {"kubernetes": {"events": true}, "version": 1}, "ca.crt": "PEM\n"});
        let rendered = render(&serde_json::from_value(files).unwrap(), "n1").unwrap();
        let expected = format!("{HEADER}version = 1\n\n[kubernetes]\nevents = true\nnode_name = \"n1\"\n");
        assert_eq!([&rendered["config.toml"], &rendered["ca.crt"]], [&expected, "PEM\n"]);
    }
}

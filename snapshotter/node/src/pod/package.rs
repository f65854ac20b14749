//! Installs the image's package on the node, and retires it. All of this runs in the node's mount namespace.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nydus_node::cli::Cli;
use nydus_node::config::{ADDRESS, Config};
use nydusd_api::config::Template;
use serde_json::Value;

use super::deployment::{self, Configuration};
use super::files;
use super::host::{self, Directories};
use super::settings::{Containerd, Snapshotter};
use crate::containerd::SOCKET;
use crate::document::Document;
use crate::files::{CHART_HEADER, NO_CHANGE};
use crate::install::refusals::Request;
use crate::install::{IMAGE_SERVICE, REFUSED};
use crate::kubelet::Kubelet;
use crate::providers::ProviderPaths;
use crate::records;
use crate::root::NAME as ROOT_NAME;
use crate::service;
use crate::settings::Stage;
use crate::upgrade::ESTARGZ;

pub(super) const PROGRAM: &str = "/usr/local/bin/shoal-node";
pub(super) const CONFIGURATION: &str = "/etc/nydus";

const CHECK_UPGRADE: &str = include_str!("../../../../systemd/package/check-upgrade");
const CACHES: Directories = Directories("nydusd-directories");

fn socket_of(snapshotter: &Snapshotter) -> &Path {
    let config = snapshotter.files.get("config.toml");
    Path::new(config.and_then(|file| file["address"].as_str()).unwrap_or(ADDRESS))
}

/// Refuses a node as `install` would, or for a nydusd that is too old, before anything there is changed.
pub(super) fn check_node(snapshotter: &Snapshotter, containerd: &Containerd) -> Result<()> {
    if is_ours() {
        let checked = host::command("sh")
            .args(["-c", CHECK_UPGRADE])
            .output()
            .context("running sh")?;
        ensure!(
            checked.status.success(),
            "{}",
            String::from_utf8_lossy(&checked.stderr).trim()
        );
        return Ok(());
    }
    let socket = socket_of(snapshotter);
    // A snapshotter that has only lost its configuration is still the chart's.
    let has_other = !host::state("package").exists() && UnixStream::connect(socket).is_ok();
    ensure!(
        !has_other && !Path::new(CONFIGURATION).join("config.toml").exists(),
        "it has a Shoal or Nydus that the chart did not install: remove that and {CONFIGURATION}/config.toml, \
         leave the node out with nodeSelector, or run only the mirror with snapshotter.enabled=false"
    );
    // `install` reports a containerd that cannot be inspected.
    let Some((found, dump)) = containerd.inspect() else {
        return Ok(());
    };
    let kubelet = if snapshotter.kubelet { Kubelet::find()? } else { None };
    let request = Request {
        socket,
        kubelet: kubelet.as_ref(),
        edits_containerd: containerd.configure,
        takes_over: containerd.take_over,
    };
    let journal = records::open()?;
    host::block_on(async || request.check(&found, &dump, &journal).await)
}

/// Renders and checks the node's configuration, deploys it with the programs, and runs `shoal-node install`.
pub(super) fn install(snapshotter: &Snapshotter, containerd: &Containerd, node: &str) -> Result<()> {
    host::await_earlier_step()?;
    // With a wrong socket in the snapshotter's configuration, kubelet would start no pod, not even a new installer.
    let socket = containerd.serving_socket();
    let socket = socket.context("see the value containerd.socket").context(REFUSED)?;
    let root = own_root(containerd)?;
    let mut configuration = render(&snapshotter.files, node, root.as_deref())?;
    let mut ends_estargz = false;
    // `install` would add these too, but an upgraded snapshotter must not run without them until then.
    if let Some(text) = configuration.get_mut("config.toml") {
        let mut file = Document::parse(text)?;
        if let Some(providers) = ProviderPaths::find() {
            providers.add_to(&mut file, None)?;
        }
        if socket != Path::new(SOCKET) && file.get(IMAGE_SERVICE).is_none() {
            file.set(IMAGE_SERVICE, (&*socket.to_string_lossy()).into())?;
        }

        let installed = crate::files::read(&Path::new(CONFIGURATION).join("config.toml"))?.unwrap_or_default();
        ends_estargz = ESTARGZ.is_on(&Document::parse(&installed)?) && !ESTARGZ.is_on(&file);
        *text = file.text();
    }
    check(&configuration, &host::state("draft")).context("the values are wrong, and the node is left as it is")?;

    // These directories are noted on the node, so that a retirement deletes them.
    let directories = [snapshotter.cache_directory.as_deref(), root.as_deref().map(Path::new)];
    for directory in directories.into_iter().flatten() {
        CACHES.add(directory)?;
    }

    // This installs the image's programs and this configuration, unless the node has them already.
    deployment::request(&configuration)?;
    if ends_estargz {
        ESTARGZ.announce("set the chart's value lazyEstargz=true");
    }
    host::step(Path::new(PROGRAM), &install_arguments(snapshotter, containerd))
}

/// Returns the snapshotter's root, unless it is the default. All layers go there, so it belongs on containerd's disk;
/// and it never moves.
fn own_root(containerd: &Containerd) -> Result<Option<String>> {
    if let Some(text) = crate::files::read(&Path::new(CONFIGURATION).join("config.toml"))? {
        // Any other is the operator's, and must not be deleted with the chart.
        return Ok(Document::parse(&text)?
            .string(&["root"])
            .filter(|root| root.ends_with(ROOT_NAME))
            .map(str::to_owned));
    }
    // `install` reports a containerd that cannot be inspected.
    let Some((found, dump)) = containerd.inspect() else {
        return Ok(None);
    };
    Ok(found.custom_root(&dump).map(|root| format!("{root}/{ROOT_NAME}")))
}

fn install_arguments(snapshotter: &Snapshotter, containerd: &Containerd) -> Vec<OsString> {
    let kubelet = if snapshotter.kubelet {
        "--kubelet"
    } else {
        "--no-kubelet"
    };
    let take_over = containerd.take_over.then_some("--take-over");
    ["install", kubelet]
        .into_iter()
        .chain(take_over)
        .map(OsString::from)
        .chain(containerd.flags())
        .collect()
}

/// Returns how far the operator has configured containerd. If that is beyond `known`, adopts the node's layers and
/// prints the next changes. Without the adoption a node that discards layers starts no pod, not even a new installer.
pub(super) fn follow_operator(snapshotter: &Snapshotter, containerd: &Containerd, known: Stage) -> Result<Stage> {
    let stage = containerd.inspect().map_or(known, |(_, dump)| dump.stage());
    if stage > known {
        let adopted = service::output(host::command(PROGRAM).arg("adopt").args(containerd.address()));
        let adopted = adopted.context("containerd's file names the snapshotter; has it been restarted?")?;
        say!("{}", adopted.trim_end());
        if stage == Stage::Registered {
            host::step(Path::new(PROGRAM), &install_arguments(snapshotter, containerd))?;
        }
    }
    Ok(stage)
}

/// Fails if something else has rewritten the files of containerd or kubelet, or the operator has yet to change kubelet.
pub(super) fn check_files(snapshotter: &Snapshotter, containerd: &Containerd) -> Result<()> {
    let arguments = install_arguments(snapshotter, containerd);
    let plan = service::output(host::command(PROGRAM).args(arguments).arg("--dry-run"))?;
    let files: Vec<&str> = plan.lines().filter_map(|line| line.strip_prefix("+++ ")).collect();
    ensure!(
        plan.contains(NO_CHANGE),
        "the node's files have lost Shoal's settings; delete this pod to put them back into {}",
        files.join(", ")
    );
    let socket = socket_of(snapshotter);
    if snapshotter.kubelet
        && let Some(kubelet) = Kubelet::find()?
    {
        ensure!(
            kubelet.additions(socket)?.is_some(),
            "lazy images get no pull secrets from this kubelet: {}, or set snapshotter.kubeletEndpoint=false",
            kubelet.manual_step(socket)
        );
    }
    Ok(())
}

/// Loads the configuration as the snapshotter would, from a copy in `draft`.
fn check(configuration: &Configuration, draft: &Path) -> Result<()> {
    configuration
        .iter()
        .try_for_each(|(name, text)| files::write(&draft.join(name), text.as_bytes(), 0o600))?;
    let load = || {
        let cli = Cli {
            config: Some(draft.join("config.toml")),
            ..Cli::default()
        };
        Config::load(&cli).context("snapshotter.config")?;
        Template::load(&draft.join("config.json"))
            .and_then(|template| template.resolve())
            .context("snapshotter.nydusdConfig")
    };
    let loaded = load().map(drop);
    files::remove(draft).and(loaded)
}

/// Retires the chart's installation, if there is one. `last` is deleted with it, or at once without one.
pub(super) fn retire(containerd: &Containerd, last: PathBuf) -> Result<()> {
    let directories = CACHES.list()?.into_iter().chain([deployment::STAGE.into(), last]);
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
    directories
        .into_iter()
        .try_for_each(|directory| files::remove(&directory))
}

pub(super) fn is_installed() -> bool {
    is_ours() && Path::new(PROGRAM).exists()
}

fn is_ours() -> bool {
    fs::read_to_string(Path::new(CONFIGURATION).join("config.toml")).is_ok_and(|text| text.starts_with(CHART_HEADER))
}

/// Returns the text of each configuration file of a node.
fn render(files: &BTreeMap<String, Value>, node: &str, root: Option<&str>) -> Result<Configuration> {
    let text = |name: &str, mut content: Value| match content {
        Value::String(text) => anyhow::Ok(text),
        _ if name.ends_with(".toml") => {
            if let Some(Value::Object(section)) = content.get_mut("kubernetes") {
                section.insert("node_name".into(), node.into());
            }
            if let (Some(root), "config.toml", None) = (root, name, content.get("root")) {
                content["root"] = root.into();
            }
            Ok(format!("{CHART_HEADER}{}", toml::to_string(&content)?))
        }
        _ => Ok(format!("{content:#}\n")),
    };
    let file = |(name, content): (&String, &Value)| {
        let text = text(name, content.clone()).with_context(|| format!("making {name} from the values"))?;
        Ok((name.clone(), text))
    };
    files.iter().map(file).collect()
}

#[cfg(test)]
mod tests {
    use nydus_host::text;
    use serde_json::json;

    use super::*;

    #[test]
    fn configuration_keeps_integers_and_names_node() {
        let files = json!({"config.toml": {"kubernetes": {"events": true}, "version": 1}, "ca.crt": "PEM\n"});
        let rendered = render(&serde_json::from_value(files).unwrap(), "n1", Some("/data")).unwrap();
        let expected =
            format!("{CHART_HEADER}root = \"/data\"\nversion = 1\n\n[kubernetes]\nevents = true\nnode_name = \"n1\"\n");
        assert_eq!([&rendered["config.toml"], &rendered["ca.crt"]], [&expected, "PEM\n"]);
    }

    #[test]
    fn wrong_value_is_named_before_any_change() {
        let dir = tempfile::tempdir().unwrap();
        let checked = |policy, threads| {
            let device = json!({"backend": {"type": "registry", "config": {"ca_cert_files": ["/not/yet.crt"]}}});
            let files = json!({
                "config.toml": {"version": 1, "daemon": {"recover_policy": policy, "nydusd_config": "/not/yet.json"}},
                "config.json": {"device": device, "fs_prefetch": {"enable": true, "threads_count": threads}},
            });
            let configuration = render(&serde_json::from_value(files).unwrap(), "n1", None).unwrap();
            check(&configuration, &dir.path().join("draft")).map_err(|error| text::report(&*error))
        };
        assert_eq!(checked("restart", json!(2)), Ok(()));
        assert!(checked("bogus", json!(2)).unwrap_err().contains("recover_policy"));
        assert!(checked("restart", json!("many")).unwrap_err().contains("threads_count"));
    }
}

//! pip and uv with what the chart gives a pod, beside the settings of an image or a project.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use nydus_test_support::sources::clients;
use nydus_test_support::sources::server::{Response, Server};
use nydus_tests::needs::{Need, met};

use super::*;

const VALUES: &str = "sources[0].name=pypi,sources[0].kind=pypi,sources[0].url=https://public.example,clients.uv=true";
const MIRROR: &str = "release-name-shoal-sources.default.svc";
const PRIVATE: &str = "private.example";
/// What the notes have a pod set and mount.
const FOLDERS: &str = "/etc/shoal:/etc/xdg";
const MOUNT: &str = "/etc/shoal/pip";

/// Makes a copy of `/etc` that has none of the machine's settings for the clients. `put FILE LINE...` writes a file.
const CONTAINER: &str = r#"
    mkdir layer; mount -t tmpfs empty layer; mkdir layer/changes layer/work
    mount -t overlay copy -o lowerdir=/etc,upperdir=layer/changes,workdir=layer/work /etc
    rm -rf /etc/pip.conf /etc/xdg/pip /etc/xdg/uv /etc/uv
    put() { file=$1; shift; mkdir -p "$(dirname "$file")"; printf '%s\n' "$@" >"$file"; }
    "$CLIENTS/python" -m venv --without-pip .venv
    url=https://private.example/simple/
    put requirements.txt demo"#;
const PIP: &str = "pip --python .venv/bin/python install --retries 0 --disable-pip-version-check -r requirements.txt";
const UV_PIP: &str = "uv pip install -r requirements.txt";
const UV_LOCK: &str = "uv lock";

/// Returns the data of the ConfigMap whose name has this ending.
fn config_map(rendered: &str, ending: &str) -> Result<Vec<(String, String)>> {
    let name = format!("\n  name: release-name-shoal-{ending}\n");
    let is_wanted = |object: &&str| object.contains("\nkind: ConfigMap\n") && object.contains(&name);
    let object = rendered.split("\n---").find(is_wanted).context("no such ConfigMap")?;
    let lines = object.split_once("\ndata:\n").unwrap_or_default().1.lines();
    lines
        .filter_map(|line| line.trim().split_once(": "))
        .map(|(key, quoted)| Ok((key.to_owned(), serde_json::from_str(quoted)?)))
        .collect()
}

/// Returns the hosts that a client asks for a package. `image` is a script that makes the image's settings, over which
/// the pod's go.
fn hosts_asked(rendered: &str, image: &str, client: &str) -> Result<BTreeSet<String>> {
    let mut script = format!("{CONTAINER}\n{image}\nexport XDG_CONFIG_DIRS={FOLDERS}\n");
    for (variable, value) in config_map(rendered, "sources")? {
        script += &format!("export {variable}='{value}'\n");
    }
    script += &format!("mkdir -p {MOUNT}; mount -t tmpfs volume {MOUNT}\n");
    for (file, text) in config_map(rendered, "pip")? {
        script += &format!("put {MOUNT}/{file} '{text}'\n");
    }
    script += &format!("exec $CLIENTS/{client}");

    // It refuses everything, so no request leaves the machine.
    let proxy = Server::start(Ipv4Addr::LOCALHOST.into(), |_| Response::new(403))?;
    let home = tempfile::tempdir()?;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-euc", &script]).current_dir(&home);
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.env("HOME", home.path()).env("UV_HTTP_RETRIES", "0");
    command.env("CLIENTS", clients::program("current/bin"));
    command.env("http_proxy", proxy.url()).env("https_proxy", proxy.url());
    let output = command.output()?;

    let host_of = |target: &str| {
        Some(
            target
                .trim_start_matches("http://")
                .split(['/', ':'])
                .next()?
                .to_owned(),
        )
    };
    let hosts = BTreeSet::from_iter(proxy.take_requests().iter().filter_map(|one| host_of(&one.target)));
    ensure!(
        !hosts.is_empty(),
        "{image}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(hosts)
}

#[test]
#[ignore = "slow: it starts pip ten times"]
fn private_index_of_an_image_or_a_project_stays() -> Result<()> {
    if !(has_helm() && clients::installed() && met(&[Need::Root])) {
        return Ok(());
    }
    let rendered = helm("template", VALUES)?;
    ensure!(hosts_asked(&rendered, "", PIP)? == [MIRROR.to_owned()].into());

    let pip_file = |path: &str| format!("put {path} [global] index-url=$url");
    let uv_file = |path: &str| format!(r#"put {path} [[index]] "url='$url'" default=true"#);
    let requirements = || r#"put requirements.txt "--index-url $url" demo"#.to_owned();
    let project = r#"put pyproject.toml [project] "name='app'" "version='1'" "dependencies=['demo']""#;
    let own_index = format!(r#"{project} [[tool.uv.index]] "url='$url'" default=true"#);
    for (client, image) in [
        (PIP, pip_file("/etc/pip.conf")),
        (PIP, pip_file("/etc/xdg/pip/pip.conf")),
        (PIP, pip_file(".config/pip/pip.conf")),
        (PIP, pip_file(".pip/pip.conf")),
        (PIP, pip_file(".venv/pip.conf")),
        (PIP, pip_file("own.conf") + "; export PIP_CONFIG_FILE=own.conf"),
        (PIP, "export PIP_INDEX_URL=$url".to_owned()),
        (PIP, requirements()),
        (
            PIP,
            "export PIP_INDEX_URL=http://private.example PIP_TRUSTED_HOST=private.example".to_owned(),
        ),
        (UV_PIP, uv_file("/etc/uv/uv.toml")),
        (UV_PIP, uv_file("/etc/xdg/uv/uv.toml")),
        (UV_PIP, uv_file(".config/uv/uv.toml")),
        (UV_PIP, uv_file("uv.toml")),
        (UV_PIP, "export UV_DEFAULT_INDEX=$url".to_owned()),
        (UV_PIP, "export UV_INDEX_URL=$url".to_owned()),
        (UV_PIP, requirements()),
        (UV_PIP, own_index.clone()),
        (UV_LOCK, own_index),
    ] {
        let hosts = hosts_asked(&rendered, &image, client)?;
        ensure!(hosts == [PRIVATE.to_owned()].into(), "{image}; {client}: {hosts:?}");
    }
    Ok(())
}

#[test]
fn no_variable_names_an_index_and_env_from_finds_its_config_map() -> Result<()> {
    if has_helm() {
        ensure!(config_map(&helm("template", VALUES)?, "sources")?.is_empty());
        let notes = notes(VALUES)?;
        ensure!(notes.contains(FOLDERS) && notes.contains(MOUNT), "{notes}");
        ensure!(!notes.contains("PIP_") && !notes.contains("UV_"), "{notes}");
    }
    Ok(())
}

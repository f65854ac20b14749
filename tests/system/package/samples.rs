//! The programs accept their sample configurations.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::needs::{Need, met, program};
use nydus_tests::process::{bin, run};
use nydus_tests::scratch::Scratch;

fn top() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The configuration of the Dragonfly guide, as it is printed there.
const GUIDE: &str = r#"{"device":{"backend":{"type":"registry","config":{"mirrors":[{"host":"http://127.0.0.1:4001","auth_through":false,"headers":{"X-Dragonfly-Registry":"https://index.docker.io"},"ping_url":"http://127.0.0.1:4003/healthy"}],"scheme":"https","skip_verify":true,"timeout":10,"connect_timeout":10,"retry_limit":2}},"cache":{"type":"blobcache","config":{"work_dir":"/var/lib/nydus/cache/"}}},"mode":"direct","digest_validate":false,"iostats_files":false,"enable_xattr":true,"fs_prefetch":{"enable":true,"threads_count":10,"merging_size":131072,"bandwidth_rate":1048576}}"#;

#[test]
fn mirror_loads_sample() -> Result<()> {
    run(Command::new(bin("nydus-p2p")?)
        .arg("--config")
        .arg(top().join("config/nydus-p2p.toml"))
        .arg("--check-config"))?;
    Ok(())
}

#[test]
fn snapshotter_loads_sample() -> Result<()> {
    let cli = nydus_node::cli::Cli {
        config: Some(top().join("config/config.toml")),
        ..Default::default()
    };
    let (config, warnings) = nydus_node::config::Config::load(&cli).context("config/config.toml")?;
    ensure!(warnings.is_empty(), "{warnings:?}");
    ensure!(
        config.daemon.nydusd_config == Path::new("/etc/nydus/config.json") && !config.experimental.enable_stargz,
        "{config:?}"
    );
    Ok(())
}

#[test]
fn nydusd_loads_samples_and_guide_config() -> Result<()> {
    let sample = std::fs::read_to_string(top().join("config/nydusd-config.json"))?;
    let by_hand = std::fs::read_to_string(top().join("config/nydusd-config.toml"))?;
    for (name, text) in [
        ("guide", GUIDE),
        ("nydusd-config.json", &sample),
        ("nydusd-config.toml", &by_hand),
    ] {
        nydusd_api::config::parse(text).with_context(|| name.to_owned())?;
    }
    for (name, text) in [("guide", GUIDE), ("nydusd-config.json", &sample)] {
        nydusd_api::config::Template::parse(text).with_context(|| name.to_owned())?;
    }
    Ok(())
}

/// Returns containerd's effective configuration for a file, in that containerd's own schema version.
fn dumped(containerd: &Path, file: &Path) -> Result<toml::Table> {
    let text = run(Command::new(containerd).arg("-c").arg(file).args(["config", "dump"]))?;
    toml::from_str(&text).with_context(|| format!("{} config dump", containerd.display()))
}

/// Returns the table below `path`.
fn below<'a>(dump: &'a toml::Table, path: &[&str]) -> Result<&'a toml::Table> {
    path.iter().try_fold(dump, |table, key| {
        table
            .get(*key)
            .and_then(toml::Value::as_table)
            .with_context(|| format!("containerd has no {path:?}"))
    })
}

/// Checks that pods, `ctr` and nerdctl use the nydus snapshotter, with annotations.
fn is_served(dump: &toml::Table) -> Result<()> {
    let newer = below(dump, &["plugins", "io.containerd.cri.v1.images"]);
    let cri = newer.or_else(|_| below(dump, &["plugins", "io.containerd.grpc.v1.cri", "containerd"]))?;
    for (key, expected) in [
        ("snapshotter", toml::Value::from("nydus")),
        // From containerd 2.1 on, `false` would take CRI off the transfer service.
        (
            "disable_snapshot_annotations",
            cri.contains_key("use_local_image_pull").into(),
        ),
        ("discard_unpacked_layers", false.into()),
    ] {
        ensure!(cri.get(key) == Some(&expected), "CRI's `{key}` is {:?}", cri.get(key));
    }
    let proxy = below(dump, &["proxy_plugins", "nydus"])?;
    ensure!(proxy.get("type") == Some(&"snapshot".into()), "{proxy:?}");
    if let Ok(transfer) = below(dump, &["plugins", "io.containerd.transfer.v1.local"]) {
        let all = transfer
            .get("unpack_config")
            .and_then(toml::Value::as_array)
            .context("no unpack_config")?;
        let configured: Vec<_> = all
            .iter()
            .map(|one| (one["platform"].as_str(), one["snapshotter"].as_str()))
            .collect();
        ensure!(
            configured == [(Some("linux"), Some("overlayfs")), (Some("linux"), Some("nydus"))],
            "{configured:?}"
        );
    }
    Ok(())
}

#[test]
fn containerd_accepts_sample_in_every_version() -> Result<()> {
    if !met(&[Need::Program("containerd")]) {
        return Ok(());
    }
    let scratch = Scratch::new("sample")?;
    let sample = top().join("config/containerd.toml");
    let text = std::fs::read_to_string(&sample)?;
    let installed = program("containerd").context("containerd is not installed")?;
    for containerd in std::iter::once(installed).chain(nydus_tests::node::containerd::custom_binaries()) {
        let case = || containerd.display().to_string();
        is_served(&dumped(&containerd, &sample)?).with_context(case)?;

        // The sample merged by hand into a file of this containerd's schema version.
        let standard = run(Command::new(&containerd).args(["config", "default"]))?;
        let version = standard
            .lines()
            .find(|line| line.starts_with("version"))
            .context("no version")?;
        let file = scratch.path().join("config.toml");
        std::fs::write(&file, text.replace("version = 2", version))?;
        is_served(&dumped(&containerd, &file)?).with_context(case)?;

        // From containerd 2.0 on, importing the sample keeps the node's other settings.
        if below(
            &dumped(&containerd, &file)?,
            &["plugins", "io.containerd.cri.v1.images"],
        )
        .is_ok()
        {
            let own = standard
                .lines()
                .filter(|line| !line.starts_with("imports"))
                .collect::<Vec<_>>()
                .join("\n");
            ensure!(own.contains("SystemdCgroup = false"), "{own}");
            let own = own.replace("SystemdCgroup = false", "SystemdCgroup = true");
            std::fs::write(&file, format!("imports = [{sample:?}]\n{own}\n"))?;
            let dump = dumped(&containerd, &file)?;
            is_served(&dump).with_context(case)?;
            let runtimes = [
                "plugins",
                "io.containerd.cri.v1.runtime",
                "containerd",
                "runtimes",
                "runc",
                "options",
            ];
            ensure!(
                below(&dump, &runtimes)?.get("SystemdCgroup") == Some(&true.into()),
                "{}",
                case()
            );
        }
    }
    Ok(())
}

#[test]
fn systemd_accepts_units() -> Result<()> {
    if !met(&[Need::Program("systemd-analyze")]) {
        return Ok(());
    }
    let mut command = Command::new("systemd-analyze");
    command.args(["verify", "--man=no"]);
    for unit in [
        "nydus-snapshotter.service",
        "nydus-snapshotter.socket",
        "nydus-p2p.service",
        "nydus.slice",
    ] {
        command.arg(top().join("systemd").join(unit));
    }
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The binaries are not installed on the test machine; any other message is an error.
    let wrong: Vec<&str> = stderr
        .lines()
        .filter(|line| !line.contains("is not executable"))
        .collect();
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

//! The refusal of an upgrade under a nydusd that is older than the last release.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::process::bin;
use nydus_tests::scratch::Scratch;
use serde_json::json;

const SCRIPT: &str = include_str!("../../../systemd/package/check-upgrade");
const PREINST: &str = include_str!("../../../systemd/package/debian/preinst");
const ADVICE: &str = "upgrade to 0.2.0 first";

/// Answers two requests as a nydusd of this version.
fn serve(socket: &Path, version: &str) -> Result<()> {
    let listener = UnixListener::bind(socket)?;
    let body = json!({"version": {"package_ver": version}, "state": "RUNNING"}).to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().take(2) {
            let mut stream = stream.expect("a connection");
            BufReader::new(&stream)
                .lines()
                .find(|line| line.as_ref().expect("a header").is_empty());
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .expect("sent");
        }
    });
    Ok(())
}

#[test]
fn upgrade_under_an_old_nydusd_is_refused() -> Result<()> {
    let nydusctl = bin("nydusctl")?;
    for (version, is_refused) in [
        ("v0.1.0", true),
        ("v0.1.4", true),
        ("v0.2.0", false),
        ("v0.10.1", false),
    ] {
        let scratch = Scratch::new("too-old")?;
        let config = scratch.path().join("config.toml");
        fs::write(
            &config,
            format!(
                "\u{feff}'root' = \"{}\"\r\n# root = '/other'\r\n",
                scratch.path().display()
            ),
        )?;
        // The first daemon is dead.
        let [dead, socket] = ["image-1", "image-2"].map(|name| scratch.path().join("socket").join(name));
        [&dead, &socket].into_iter().try_for_each(fs::create_dir_all)?;
        drop(UnixListener::bind(dead.join("api.sock"))?);
        let socket = socket.join("api.sock");
        serve(&socket, version)?;

        let checked = Command::new("sh")
            .args(["-c", SCRIPT, "sh"])
            .args([&nydusctl, &config])
            .output()?;
        ensure!(checked.status.success() != is_refused, "{version}: {checked:?}");
        let replaced = Command::new(&nydusctl)
            .arg("--sock")
            .arg(&socket)
            .arg("upgrade")
            .arg(bin("nydusd")?)
            .output()?;
        for output in [checked, replaced] {
            let has_advice = String::from_utf8_lossy(&output.stderr).contains(ADVICE);
            ensure!(has_advice == is_refused, "{version}: {output:?}");
        }
    }
    Ok(())
}

#[test]
fn root_of_the_unit_wins_over_the_configuration() -> Result<()> {
    let scratch = Scratch::new("too-old")?;
    let root = scratch.path();
    fs::create_dir_all(root.join("socket/shared"))?;
    serve(&root.join("socket/shared/api.sock"), "v0.1.3")?;
    fs::write(root.join("config.toml"), "root = '/other'")?;
    // As systemd prints it.
    let line = format!(
        "ExecStart={{ path=/bin/grpc ; argv[]=/bin/grpc --root {} ; ignore_errors=no }}",
        root.display()
    );
    let checked = Command::new("sh")
        .args(["-c", &format!("systemctl() {{ echo '{line}'; }}\n{SCRIPT}"), "sh"])
        .args([bin("nydusctl")?, root.join("config.toml")])
        .output()?;
    ensure!(String::from_utf8_lossy(&checked.stderr).contains(ADVICE), "{checked:?}");
    Ok(())
}

#[test]
fn debian_package_has_the_same_check() -> Result<()> {
    let function = SCRIPT.split("\n\n").find(|part| part.contains("refuse_old_nydusd() {"));
    ensure!(PREINST.contains(function.context("the function")?));
    Ok(())
}

//! The removal of snapshots, on the `native` snapshotter of the installed containerd and of those in
//! `SHOAL_CONTAINERD`.

use std::fs;
use std::process::{Child, Command, Stdio};

use nydus_test_support::needs::{Need, met, program};

use super::*;
use crate::client::Labels;

const NATIVE: &str = "native";

/// A containerd, until it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("containerd ends");
    }
}

#[tokio::test]
async fn parent_of_collected_snapshot_is_removed() -> Result<()> {
    if !met(&[Need::Root, Need::Program("containerd")]) {
        return Ok(());
    }
    let others = std::env::var_os("SHOAL_CONTAINERD").unwrap_or_default();
    for program in program("containerd")
        .into_iter()
        .chain(std::env::split_paths(&others).filter(|path| path.exists()))
    {
        remove_on(&program)
            .await
            .with_context(|| program.display().to_string())?;
    }
    Ok(())
}

async fn remove_on(program: &Path) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let at = directory.path().display();
    let config = directory.path().join("config.toml");
    let text = format!(
        "version = 2\nroot = '{at}/root'\nstate = '{at}/state'\ngrpc.address = '{at}/c.sock'\n\
         disabled_plugins = ['io.containerd.grpc.v1.cri', 'io.containerd.internal.v1.opt', 'io.containerd.nri.v1.nri']\n"
    );
    fs::write(&config, text)?;
    let _running = Running(
        Command::new(program)
            .arg("--config")
            .arg(config)
            .stderr(Stdio::null())
            .spawn()?,
    );
    let client = Client::at(&directory.path().join("c.sock"));
    service::retry(Duration::from_secs(120), client::is_unavailable, async || {
        client.plugins().await
    })
    .await?;

    let root = ("containerd.io/gc.root".to_owned(), "now".to_owned());
    let commit = async |client: &Client, snapshotter: &str, name: &str, parent: &str, labels: Labels| {
        client.create("Prepare", snapshotter, "new", parent).await?;
        client.commit(snapshotter, name, "new", labels).await
    };
    let leased = client.lease().await?;
    for (name, parent, labels) in [
        ("marked", "", [root.clone()].into()),
        ("child of marked", "marked", Labels::new()),
        ("held", "", Labels::new()),
        ("child of held", "held", Labels::new()),
        ("childless", "", Labels::new()),
    ] {
        commit(&leased, NATIVE, name, parent, labels).await?;
    }
    let holds = ["held", "childless"].map(|name| (format!("{SNAPSHOT_REF}{NATIVE}/{name}"), name.to_owned()));
    commit(
        &leased,
        OVERLAYFS,
        "holder",
        "",
        holds.into_iter().chain([root]).collect(),
    )
    .await?;
    client.release().await?;

    assert_eq!(remove_snapshots(&client, NATIVE, true).await?.as_deref(), Some("held"));
    assert!(!client.snapshots(NATIVE).await?.contains_key("marked"));
    client.remove_snapshot(OVERLAYFS, "holder").await?;
    assert_eq!(remove_snapshots(&client, NATIVE, true).await?, None);
    assert!(client.snapshots(NATIVE).await?.is_empty());
    Ok(())
}

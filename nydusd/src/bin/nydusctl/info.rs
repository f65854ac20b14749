//! `nydusctl info`: the daemon's version, state and mounts.

use std::fmt::Write as _;

use nydusd_api::{Client, DaemonInfo};
use serde_json::to_string as json;

pub(super) async fn run(client: &Client, raw: bool) -> anyhow::Result<()> {
    let info = client.info().await?;
    super::print(&if raw { json(&info)? } else { describe(&info) })
}

fn describe(info: &DaemonInfo) -> String {
    let mut out = String::new();
    let version = &info.version;
    let _ = writeln!(out, "Version:                {}", version.package_ver);
    let _ = writeln!(out, "Status:                 {}", info.state);
    let _ = writeln!(out, "Profile:                {}", version.profile);
    let _ = write!(out, "Git Commit:             {}", version.git_commit);
    for (mountpoint, mount) in info.backend_collection.iter().flatten() {
        let prefetch = &mount.config["rafs"]["prefetch"];
        let _ = write!(
            out,
            "\n\nInstance Mountpoint:    {mountpoint}\nType:                   {}\nMounted Time:           {}\n\
             Backend:                {}\nPrefetch:               {}",
            mount.backend_type,
            mount.mounted_time,
            mount.config["backend"]["type"].as_str().unwrap_or("-"),
            prefetch["enable"],
        );
    }
    out
}

//! A standalone `nydusd fuse` with one mount point.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use nydus_test_support::wait;
use nydusd_api::erofs::ErofsState;

use crate::image::oracle::Erofs;
use crate::process::{Process, bin, run};
use crate::scratch::mounts_below;

/// A mounted image; unmounted when dropped.
#[derive(Debug)]
pub struct Mounted {
    /// nydusd.
    pub process: Process,
    /// The mount point.
    pub path: PathBuf,
    /// The API socket.
    pub socket: PathBuf,
}

impl Mounted {
    /// Mounts `bootstrap` with its blobs in `blobs`; works in `dir`.
    pub fn localfs(bootstrap: &Path, blobs: &Path, dir: &Path) -> Result<Self> {
        Self::start(bootstrap, &Self::local_config(blobs, dir), dir)
    }

    /// Like [`Self::localfs`], and nydusd caches all of the image.
    pub fn whole(bootstrap: &Path, blobs: &Path, dir: &Path) -> Result<Self> {
        let mut config = Self::local_config(blobs, dir);
        config["fs_prefetch"] = serde_json::json!({"enable": true, "prefetch_all": true});
        Self::start(bootstrap, &config, dir)
    }

    /// Has nydusd mount the image as EROFS once it is complete; the inner error is its refusal.
    pub fn erofs(&self) -> Result<Result<Erofs, String>> {
        /// 16 MiB.
        const PROGRESS_BLOCKS: u64 = 32 << 10;
        let path = self.path.with_file_name("on-cache");
        std::fs::create_dir_all(&path)?;
        let request = serde_json::json!({"mountpoint": "/", "target": path}).to_string();
        let ask = || -> Result<ErofsState> {
            let mut curl = Command::new("curl");
            curl.args(["-fsS", "--json", &request, "http://d/api/v1/erofs", "--unix-socket"])
                .arg(&self.socket);
            Ok(serde_json::from_str(&run(&mut curl)?)?)
        };
        // A large image may take any time, as long as its cache grows.
        loop {
            let before = self.cached_blocks()?;
            let state = wait::until("the EROFS mount", || {
                let state = ask()?;
                let is_final = matches!(state, ErofsState::Mounted | ErofsState::Refused(_));
                anyhow::Ok((is_final || self.cached_blocks()? > before + PROGRESS_BLOCKS).then_some(state))
            });
            match state? {
                ErofsState::Mounted => return Ok(Ok(Erofs { path })),
                ErofsState::Refused(reason) => return Ok(Err(reason)),
                ErofsState::Incomplete | ErofsState::Verifying => {}
            }
        }
    }

    fn cached_blocks(&self) -> Result<u64> {
        let entries = std::fs::read_dir(self.path.with_file_name("cache"))?;
        // Temporary files go at any time.
        Ok(entries
            .filter_map(|entry| entry.ok()?.metadata().ok())
            .map(|file| file.blocks())
            .sum())
    }

    fn local_config(blobs: &Path, dir: &Path) -> serde_json::Value {
        let cache = dir.join("cache");
        serde_json::json!({
            "device": {
                "backend": {"type": "localfs", "config": {"dir": blobs}},
                "cache": {"type": "blobcache", "config": {"work_dir": cache, "keep_free": "0%"}},
            },
            "mode": "direct", "digest_validate": false, "enable_xattr": true,
        })
    }

    /// Mounts `bootstrap` with a configuration; works in `dir`.
    pub fn start(bootstrap: &Path, config: &serde_json::Value, dir: &Path) -> Result<Self> {
        Self::launch(Command::new(bin("nydusd")?), bootstrap, config, dir)
    }

    /// Like [`Self::start`], with a custom nydusd command.
    pub fn launch(mut command: Command, bootstrap: &Path, config: &serde_json::Value, dir: &Path) -> Result<Self> {
        let path = dir.join("mnt");
        std::fs::create_dir_all(&path)?;
        let file = dir.join("nydusd.json");
        let socket = dir.join("api.sock");
        std::fs::write(&file, config.to_string())?;
        command
            .arg("fuse")
            .arg("--config")
            .arg(&file)
            .arg("--bootstrap")
            .arg(bootstrap);
        command.arg("--mountpoint").arg(&path).arg("--apisock").arg(&socket);
        let mut process = Process::start("nydusd", command, &dir.join("nydusd.log"))?;
        process.wait_until(|| {
            !mounts_below(&path).is_empty() && std::os::unix::net::UnixStream::connect(&socket).is_ok()
        })?;
        Ok(Self { process, path, socket })
    }
}

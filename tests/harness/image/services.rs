//! Many images on one base, each in a repository of its own.

use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::json;

use super::rawtar::{self, Entry};
use super::signed::Key;
use super::{Layer, client, push, smoke};
use crate::node::Setup;
use crate::process::{nydusify, run};
use crate::registry::Registry;

/// A script that looks up each file of [`tree`], and prints their number.
pub const WALK: &str = "find /modules -name '*.js' | wc -l";

/// How an image becomes lazy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// It does not.
    Ordinary,
    /// By `nydusify convert`.
    Converted,
    /// By `nydusify index`.
    Signed,
}

/// Returns a layer with `files` small files below `/modules`.
pub fn tree(files: usize) -> Result<Layer> {
    let file = |number: usize| rawtar::file(format!("modules/{}/{number}.js", number / 50), number.to_string());
    Layer::of(&Vec::from_iter((0..files).map(file)))
}

/// A registry for such images.
#[derive(Debug)]
pub struct Services {
    registry: Registry,
    key: Key,
    shell: Layer,
    dir: PathBuf,
}

impl Services {
    /// Starts it below `dir`.
    pub async fn start(dir: &Path) -> Result<Self> {
        let storage = dir.join("registry");
        std::fs::create_dir_all(&storage)?;
        let applet = |name: &str| rawtar::symlink(format!("bin/{name}"), "busybox");
        let mut shell: Vec<Entry> = vec![rawtar::file("bin/busybox", smoke::busybox()?).mode(0o755)];
        shell.extend(["sh", "cat", "find", "wc", "sleep", "true"].map(applet));
        let services = Self {
            registry: Registry::start(&storage)?,
            key: Key::generate(dir)?,
            shell: Layer::of(&shell)?,
            dir: dir.to_owned(),
        };
        // With the same layer, all images would stand on an unpacked one.
        shell.push(rawtar::file("pause", ""));
        let config = json!({"Cmd": ["/bin/sleep", "100000"]});
        push(
            &client(&services.registry.host)?,
            "pause",
            "1",
            &[Layer::of(&shell)?],
            config,
        )
        .await?;
        Ok(services)
    }

    /// Returns the settings of a node that runs them.
    pub fn setup(&self) -> Setup {
        let host = &self.registry.host;
        Setup {
            index_keys: vec![self.key.public.clone()],
            ..Setup::new(host, format!("{host}/pause:1"))
        }
    }

    /// Pushes a shell, `base`, and so many layers of its `own`, each with a file `/ownN`. Returns the name to pull.
    pub async fn push(&self, repository: &str, base: &[Layer], own: usize, form: Form) -> Result<String> {
        let mut layers = [std::slice::from_ref(&self.shell), base].concat();
        for number in 0..own {
            layers.push(Layer::of(&[rawtar::file(format!("own{number}"), repository)])?);
        }
        let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
        push(&client(&self.registry.host)?, repository, "1", &layers, config).await?;

        let name = format!("{}/{repository}:1", self.registry.host);
        match form {
            Form::Ordinary => Ok(name),
            Form::Signed => self.key.index(&name).map(|_| name),
            Form::Converted => {
                let converted = format!("{name}-nydus");
                run(nydusify("convert", &name, &converted, &self.dir.join("work"))?.arg("--no-verify"))?;
                Ok(converted)
            }
        }
    }
}

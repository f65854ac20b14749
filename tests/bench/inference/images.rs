//! The inference image in its forms, in the storage of a registry. What an earlier run has left there is used
//! again.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use nydus_tests::image;
use nydus_tests::image::signed::Key;
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;

/// Each has the tags [`PLAIN`], with a signed index, and [`CONVERTED`].
pub(super) const BARE: &str = "bare";
pub(super) const PROFILED: &str = "profiled";
/// Has only [`PLAIN`], whose artifact with a profile is in [`INDEXES`].
pub(super) const FOREIGN: &str = "foreign";
pub(super) const INDEXES: &str = "indexes";
pub(super) const PLAIN: &str = "plain";
pub(super) const CONVERTED: &str = "converted";

pub(super) struct Images {
    /// The root of the registry's storage.
    pub(super) storage: PathBuf,
    pub(super) key: Key,
}

impl Images {
    pub(super) async fn prepare(dir: &Path, with_lazy_forms: bool) -> Result<Self> {
        let registry = Registry::start(&dir.join("registry"))?;
        let key = Key::generate(dir)?;
        let client = image::client(&registry.host)?;
        let lacks = async |repository, tag| anyhow::Ok(client.has_manifest(repository, tag).await?.is_none());
        let name = |repository, tag| format!("{}/{repository}:{tag}", registry.host);
        let work = Scratch::new("inference-work")?;
        let work = work.path();
        let plain = name(BARE, PLAIN);
        if lacks(BARE, PLAIN).await? {
            println!("inference: getting the image");
            run(&mut match std::env::var("IMAGE") {
                Ok(image) => nydusify("copy", &image, &plain, work)?,
                Err(_) => {
                    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("inference/image.sh");
                    run(Command::new(script).arg(work))?;
                    nydusify("copy", &format!("file://{}/image", work.display()), &plain, work)?
                }
            })?;
        }
        let storage = dir.join("registry/data/docker/registry/v2");
        if !with_lazy_forms {
            return Ok(Self { storage, key });
        }
        if lacks(BARE, CONVERTED).await? {
            println!("inference: converting it");
            run(&mut nydusify("convert", &plain, &name(BARE, CONVERTED), work)?)?;
        }
        println!("inference: indexing it, and recording its start");
        key.index(&plain)?;
        for tag in [PLAIN, CONVERTED] {
            run(nydusify("copy", &name(BARE, tag), &name(PROFILED, tag), work)?.arg("--referrers"))?;
            let mut profile = Command::new(bin("nydusify")?);
            profile.args(["profile", &name(PROFILED, tag), "--work-dir"]).arg(work);
            if tag == PLAIN {
                profile.arg("--key").arg(&key.private);
            }
            run(&mut profile)?;
        }
        run(&mut nydusify("copy", &plain, &name(FOREIGN, PLAIN), work)?)?;
        let artifacts = client.tags(PROFILED).await?;
        for tag in artifacts.iter().filter(|tag| tag.ends_with(".index")) {
            let [from, to] = [PROFILED, INDEXES].map(|repository| format!("{}/{repository}:{tag}", registry.host));
            run(&mut nydusify("copy", &from, &to, work)?)?;
        }
        Ok(Self { storage, key })
    }
}

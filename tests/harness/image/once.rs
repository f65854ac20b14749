//! Shares the layers of common images among the tests of one run, each of which is a process of its own.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result};
use nydus_rafs::Digest;

use super::Layer;

/// `tests/run.py` names a new directory in this variable for each run.
const VARIABLE: &str = "SHOAL_BUILT_IMAGES";

/// Returns the layers of the image `name`, which only the first caller builds. They must have no annotations.
pub(super) fn layers(name: &str, build: impl FnOnce() -> Result<Vec<Layer>>) -> Result<Vec<Layer>> {
    match std::env::var_os(VARIABLE) {
        Some(images) => layers_in(&Path::new(&images).join(name), build),
        None => build(),
    }
}

fn layers_in(dir: &Path, build: impl FnOnce() -> Result<Vec<Layer>>) -> Result<Vec<Layer>> {
    fs::create_dir_all(dir)?;
    let turn = File::open(dir)?;
    turn.lock()?;
    let list = dir.join("diff-ids");
    if list.exists() {
        return fs::read_to_string(list)?
            .lines()
            .map(|diff_id| read(dir, diff_id))
            .collect();
    }
    let layers = build()?;
    let mut diff_ids = String::new();
    for layer in &layers {
        fs::write(dir.join(layer.diff_id.to_string()), &layer.gzip)?;
        diff_ids += &format!("{}\n", layer.diff_id);
    }
    nydus_host::private::write(&list, diff_ids)?;
    Ok(layers)
}

fn read(dir: &Path, name: &str) -> Result<Layer> {
    let diff_id: Digest = name.parse().ok().with_context(|| format!("{name} is no digest"))?;
    Ok(Layer {
        diff_id,
        gzip: fs::read(dir.join(name))?,
        annotations: Default::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failed_build_is_repeated() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let fail = || anyhow::bail!("no compiler");
        assert!(layers_in(dir.path(), fail).is_err());
        let built = layers_in(dir.path(), || Ok(vec![Layer::new(b"lower")?, Layer::new(b"upper")?]))?;
        assert_eq!(format!("{:?}", layers_in(dir.path(), fail)?), format!("{built:?}"));
        Ok(())
    }
}

//! Shares common images and packages among the tests of one run, each of which is a process of its own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nydus_rafs::Digest;

use crate::image::Layer;

/// `tests/run.py` names a new directory in this variable for each run.
const VARIABLE: &str = "SHOAL_BUILT";

/// Calls `read` with the directory `name`, which only the first caller fills with `build`.
///
/// # Errors
///
/// As those two. After a failed build, the next caller builds again.
pub fn files<T>(
    name: &str,
    build: impl FnOnce(&Path) -> Result<()>,
    read: impl FnOnce(&Path) -> Result<T>,
) -> Result<T> {
    match std::env::var_os(VARIABLE) {
        Some(shared) => read(&built_in(&Path::new(&shared).join(name), build)?),
        None => read(&built_in(tempfile::tempdir()?.path(), build)?),
    }
}

fn built_in(dir: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let turn = File::open(dir)?;
    turn.lock()?;
    let finished = dir.join("finished");
    if !finished.exists() {
        let unfinished = tempfile::tempdir_in(dir)?;
        build(unfinished.path())?;
        fs::rename(unfinished.keep(), &finished)?;
    }
    Ok(finished)
}

/// Returns the layers of the image `name`, which only the first caller builds. They must have no annotations.
pub(crate) fn layers(name: &str, build: impl FnOnce() -> Result<Vec<Layer>>) -> Result<Vec<Layer>> {
    files(name, |dir| write_layers(dir, &build()?), read_layers)
}

fn write_layers(dir: &Path, layers: &[Layer]) -> Result<()> {
    let mut diff_ids = String::new();
    for layer in layers {
        fs::write(dir.join(layer.diff_id.to_string()), &layer.gzip)?;
        diff_ids += &format!("{}\n", layer.diff_id);
    }
    Ok(fs::write(dir.join("diff-ids"), diff_ids)?)
}

fn read_layers(dir: &Path) -> Result<Vec<Layer>> {
    let diff_ids = fs::read_to_string(dir.join("diff-ids"))?;
    diff_ids.lines().map(|diff_id| read_layer(dir, diff_id)).collect()
}

fn read_layer(dir: &Path, name: &str) -> Result<Layer> {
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
        let fail = |_: &Path| anyhow::bail!("no compiler");
        assert!(built_in(dir.path(), fail).is_err());
        let layers = vec![Layer::new(b"lower")?, Layer::new(b"upper")?];
        built_in(dir.path(), |dir| write_layers(dir, &layers))?;
        let shared = read_layers(&built_in(dir.path(), fail)?)?;
        assert_eq!(format!("{shared:?}"), format!("{layers:?}"));
        Ok(())
    }
}

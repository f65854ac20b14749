//! Where the node's other programs are.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// containerd's file, below the data directory of k3s and RKE2.
pub const RANCHER_CONFIG: &str = "agent/etc/containerd/config.toml";

/// Returns that file for a containerd that runs from `data/VERSION/bin` there. k3s hides its arguments.
pub fn rancher_config(program: &Path) -> Option<PathBuf> {
    program
        .ancestors()
        .nth(4)
        .map(|directory| directory.join(RANCHER_CONFIG))
}

/// Finds a program that is installed beside this one, or else on `PATH`.
pub fn companion(name: &Path) -> Option<PathBuf> {
    let own = std::env::current_exe().ok();
    find_program(name, own.as_deref(), std::env::var_os("PATH").as_deref())
}

/// Finds a program: at `name` if that is a path, otherwise next to the executable `own`, then in the directories of
/// `search`.
pub fn find_program(name: &Path, own: Option<&Path>, search: Option<&std::ffi::OsStr>) -> Option<PathBuf> {
    if name.components().count() > 1 {
        return is_program(name).then(|| name.to_path_buf());
    }
    let beside = own.and_then(Path::parent).map(|directory| directory.join(name));
    let on_path = search
        .map(std::env::split_paths)
        .into_iter()
        .flatten()
        .map(|directory| directory.join(name));
    beside.into_iter().chain(on_path).find(|path| is_program(path))
}

fn is_program(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|found| found.is_file() && found.mode() & 0o111 != 0)
}

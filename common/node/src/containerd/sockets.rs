//! Finds containerd's socket from its process, because containerd does not pass its address to snapshotters.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;

use nydus_host::processes::Process;

/// `__SO_ACCEPTCON` in the flags of `/proc/net/unix`.
const LISTENING: &str = "00010000";
/// How the names of containerd's other sockets end.
const OTHERS: [&str; 3] = [".ttrpc", "/debug.sock", "/nri.sock"];

/// Whether `pid` is a containerd, and not another client such as kubelet.
pub fn is_containerd(pid: i32) -> bool {
    Process::of(pid)
        .and_then(|process| process.name())
        .is_ok_and(|name| name.contains("containerd"))
}

/// Returns the sockets of containerd's process that may serve its gRPC API.
pub fn of_process(pid: i32) -> io::Result<Vec<PathBuf>> {
    let process = Process::of(pid)?;
    Ok(candidates(&process.read("net/unix")?, &process.sockets()?))
}

/// Returns the listening sockets among `inodes` that may serve containerd's gRPC API. Filters the rows of
/// `/proc/net/unix`: `Num RefCount Protocol Flags Type St Inode Path`.
fn candidates(table: &str, inodes: &HashSet<u64>) -> Vec<PathBuf> {
    let listeners = table.lines().filter_map(|row| {
        let path = &row[row.find(" /")? + 1..];
        let columns: Vec<&str> = row.split_whitespace().take(7).collect();
        (*columns.get(3)? == LISTENING && inodes.contains(&columns.get(6)?.parse().ok()?)).then_some(path)
    });
    let paths: Vec<&str> = listeners.collect();
    // By default the socket for shims is named like the gRPC socket plus this suffix.
    if let Some(path) = paths
        .iter()
        .find(|path| paths.contains(&format!("{path}.ttrpc").as_str()))
    {
        return vec![path.into()];
    }
    let is_other = |path: &str| OTHERS.iter().any(|ending| path.ends_with(ending));
    let own = paths.into_iter().filter(|path| !is_other(path));
    own.map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_socket_is_selected() {
        let table = "Num       RefCount Protocol Flags    Type St Inode Path\n\
            0: 00000002 00000000 00010000 0001 01     1 /run/c/debug.sock\n\
            0: 00000002 00000000 00010000 0001 01     2 /run/c d/c.sock.ttrpc\n\
            0: 00000002 00000000 00010000 0001 01     3 /run/c d/c.sock\n\
            0: 00000003 00000000 00000000 0001 03     4 /run/accepted.sock\n\
            0: 00000002 00000000 00010000 0001 01     5 @abstract\n\
            0: 00000002 00000000 00010000 0001 01     6 /run/of-another-process.sock\n";
        let found = |inodes: &[u64]| candidates(table, &inodes.iter().copied().collect());
        assert_eq!(found(&[1, 2, 3, 4, 5]), [PathBuf::from("/run/c d/c.sock")]);
        assert_eq!(found(&[1, 3, 4, 5]), [PathBuf::from("/run/c d/c.sock")]);
    }
}

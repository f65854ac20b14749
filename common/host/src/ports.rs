//! How the mirror's TCP ports are kept from other users while the mirror is down.
//!
//! The mirror lists the addresses that it listens on in [`LIST`]. A root service binds each of them without listening,
//! so a connection is still refused at once. Both sockets have `SO_REUSEPORT`, with which the kernel admits further
//! sockets only of the same user.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

use procfs::FromReadSI as _;
use procfs::net::TcpNetEntries;
pub use procfs::net::TcpNetEntry as Listener;

use crate::processes::{Process, io_error};

/// The list in the mirror's `data_dir`, one address a line.
pub const LIST: &str = "blobs/ports";
/// The line of that list, from 0, which has `pod_listen` if the mirror has that.
pub const POD_LISTEN: usize = 3;

const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
const LISTENING: &str = "0A";

/// Whether a connection could be meant for both addresses.
pub fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    // Only the wildcard of IPv6 covers both families.
    let covers = |wide: IpAddr, narrow: IpAddr| wide.is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4());
    let [first, second] = [one, other].map(|address| address.ip().to_canonical());
    one.port() == other.port() && (first == second || covers(first, second) || covers(second, first))
}

/// Returns the users whose listening sockets may get a connection to `address`.
pub fn owners(address: SocketAddr) -> io::Result<Vec<u32>> {
    let mut found = listeners()?;
    found.retain(|listener| overlap(listener.local_address, address));
    Ok(found.iter().map(|listener| listener.uid).collect())
}

/// Returns the listening sockets of a process.
pub fn of_process(pid: i32) -> io::Result<Vec<Listener>> {
    let sockets = Process::of(pid)?.sockets()?;
    let mut found = listeners()?;
    found.retain(|listener| sockets.contains(&listener.inode));
    Ok(found)
}

fn listeners() -> io::Result<Vec<Listener>> {
    let mut found = Vec::new();
    for table in TABLES {
        let file = match File::open(table) {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && table.ends_with('6') => continue,
            other => other?,
        };
        // The heading and the listeners come first, and there may be many connections.
        let is_wanted = |line: &String| matches!(line.split_whitespace().nth(3), Some("st" | LISTENING));
        let lines = BufReader::new(file)
            .lines()
            .take_while(|line| line.as_ref().map_or(true, is_wanted));
        let text = lines.collect::<io::Result<Vec<_>>>()?.join("\n");
        let entries = TcpNetEntries::from_read(text.as_bytes(), procfs::current_system_info());
        found.extend(entries.map_err(io_error)?.0);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn listener_is_found_at_each_address_that_reaches_it() {
        let me = nix::unistd::geteuid().as_raw();
        for (bound, asked, is_found) in [
            ("127.0.0.77", "127.0.0.77", true),
            ("127.0.0.77", "127.0.0.78", false),
            ("127.0.0.77", "0.0.0.0", true),
            ("0.0.0.0", "127.0.0.78", true),
        ] {
            let listener = TcpListener::bind((bound, 0)).unwrap();
            let asked = SocketAddr::new(asked.parse().unwrap(), listener.local_addr().unwrap().port());
            assert_eq!(owners(asked).unwrap().contains(&me), is_found, "{bound} {asked}");
        }
    }
}

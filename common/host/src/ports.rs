//! How the mirror's TCP ports are kept from other users while the mirror is down.
//!
//! The mirror lists the addresses that it listens on in [`LIST`]. A root service binds each of them without listening,
//! so a connection is still refused at once. Both sockets have `SO_REUSEPORT`, with which the kernel admits further
//! sockets only of the same user.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};

/// The list in the mirror's `data_dir`, one address a line. Mirrors up to 0.1.3 cannot share a port. They delete this
/// file as a stray one when they start, which releases the ports for them.
pub const LIST: &str = "blobs/ports";
/// The line of that list, from 0, which has `pod_listen` if the mirror has that.
pub const POD_LISTEN: usize = 3;

const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
const LISTENING: &str = "0A";

/// A listening TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// Where it is bound.
    pub address: SocketAddr,
    owner: u32,
    inode: u64,
}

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
    found.retain(|listener| overlap(listener.address, address));
    Ok(found.iter().map(|listener| listener.owner).collect())
}

/// Returns the listening sockets of a process.
pub fn of_process(pid: i32) -> io::Result<Vec<Listener>> {
    // A descriptor may be closed while they are listed.
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let targets = Vec::from_iter(descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()));
    let mut found = listeners()?;
    found.retain(|listener| targets.contains(&format!("socket:[{}]", listener.inode).into()));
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
        for line in BufReader::new(file).lines().skip(1) {
            // The listeners come first, and there may be many connections.
            let Some(listener) = parse_listener(&line?) else {
                break;
            };
            found.push(listener);
        }
    }
    Ok(found)
}

fn parse_listener(line: &str) -> Option<Listener> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [_, local, _, LISTENING, _, _, _, owner, _, inode, ..] = fields[..] else {
        return None;
    };
    let (host, port) = local.split_once(':')?;

    // The kernel prints an address as words in the machine's byte order.
    let mut bytes = Vec::new();
    for at in (0..host.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(host.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?),
    };
    Some(Listener {
        address: (ip, u16::from_str_radix(port, 16).ok()?).into(),
        owner: owner.parse().ok()?,
        inode: inode.parse().ok()?,
    })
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

    #[test]
    #[cfg(target_endian = "little")]
    fn mapped_address_is_read() {
        let line =
            "0: 0000000000000000FFFF00000100007F:0FA1 00000000000000000000000000000000:0000 0A 0:0 0:0 0 1000 0 9";
        let Listener { address, owner, .. } = parse_listener(line).unwrap();
        assert_eq!((address.to_string(), owner), ("[::ffff:127.0.0.1]:4001".into(), 1000));
    }
}

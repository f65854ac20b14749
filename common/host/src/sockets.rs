//! Asks the kernel about one TCP socket, with `sock_diag(7)`. Nothing here blocks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

use crate::ports;

/// From `linux/sock_diag.h` and `net/tcp_states.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;
const NO_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// The sizes of `nlmsghdr` and `inet_diag_req_v2`.
const HEADER: usize = 16;
const REQUEST: usize = 56;
/// Offsets in `inet_diag_msg`.
const STATE: usize = 1;
const RECEIVE_QUEUE: usize = 56;
const SEND_QUEUE: usize = 60;
const OWNER: usize = 64;
const INODE: usize = 68;
/// The index of `lo` in every network namespace.
const LOOPBACK: u32 = 1;

/// Returns the bytes in the send queue at `local`, and in the receive queue at `remote` if that is in this network
/// namespace.
///
/// Writability is too coarse: it takes a third of a send buffer of some MiB, and a receiver opens its window in steps
/// of up to a sixteenth of its own buffer.
pub fn unread(local: SocketAddr, remote: SocketAddr) -> io::Result<u64> {
    let unsent = queue(local, remote, SEND_QUEUE)?.ok_or(io::ErrorKind::NotFound)?;
    Ok(u64::from(unsent) + u64::from(queue(remote, local, RECEIVE_QUEUE)?.unwrap_or(0)))
}

/// Whether a socket listens for connections to `address`. A kernel without the module `tcp_diag` finds none.
pub fn is_listening(address: SocketAddr) -> io::Result<bool> {
    Ok(find(address, NO_PEER)?.is_some_and(|found| is_listener(&found)))
}

/// Returns the users who may read what is sent on the connection from `local` to `remote`, which is on loopback. There
/// are none if a rule of the firewall, which only root can make, leads it into another network namespace.
pub fn receivers(local: SocketAddr, remote: SocketAddr) -> io::Result<Vec<u32>> {
    // A sandbox may forbid netlink, and a kernel without `tcp_diag` finds nothing. `/proc` still has the listeners.
    let find = |own, other| find(own, other).ok().flatten();

    // The listener is looked up first: a connection that is still in a queue afterwards is in that listener's.
    let listener = find(remote, NO_PEER).and_then(|found| field(&found, OWNER));
    let connected = find(remote, local).filter(|found| !is_listener(found));
    // Until it is accepted a socket has no inode, and the kernel may report root as its owner.
    let accepted = connected.as_ref().filter(|found| field(found, INODE) != Some(0));
    if let Some(owner) = accepted.and_then(|found| field(found, OWNER)).or(listener) {
        return Ok(vec![owner]);
    }

    let owners = ports::owners(remote)?;
    let is_forwarded = || connected.is_none() && find(local, remote).is_some();
    if owners.is_empty() && !is_forwarded() {
        return Err(io::Error::other("nothing listens there any more"));
    }
    Ok(owners)
}

/// Returns the length of one queue of the socket at `own` that is connected to `other`, if there is such a socket.
fn queue(own: SocketAddr, other: SocketAddr, offset: usize) -> io::Result<Option<u32>> {
    let connected = find(own, other)?.filter(|found| !is_listener(found));
    Ok(connected.and_then(|found| field(&found, offset)))
}

fn field(found: &[u8], offset: usize) -> Option<u32> {
    found.get(offset..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn is_listener(found: &[u8]) -> bool {
    found.get(STATE) == Some(&TCP_LISTEN)
}

/// Returns the `inet_diag_msg` of the socket at `own` that is connected to `other`, or else of a listener there.
fn find(own: SocketAddr, other: SocketAddr) -> io::Result<Option<Vec<u8>>> {
    let netlink = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(netlink.as_raw_fd(), &request(own, other), MsgFlags::MSG_DONTWAIT)?;
    // The kernel has answered when `send` returns. Attributes beyond the buffer are cut off.
    let mut answer = [0; 256];
    let length = recv(netlink.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    let (header, body) = answer[..length]
        .split_at_checked(HEADER)
        .ok_or(io::ErrorKind::InvalidData)?;
    // The other answer is an error.
    let is_found = header[4..6] == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    Ok(is_found.then(|| body.to_vec()))
}

/// Encodes the `sock_diag(7)` query for the TCP socket from `own` to `other`: an `nlmsghdr` and an `inet_diag_req_v2`.
fn request(own: SocketAddr, other: SocketAddr) -> Vec<u8> {
    let address = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(address) => [&address.octets()[..], &[0; 12]].concat(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let family = if own.ip().to_canonical().is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let interface = match own {
        // A socket that is bound to the interface is found only with its index.
        _ if own.ip().to_canonical().is_loopback() => LOOPBACK,
        SocketAddr::V6(own) => own.scope_id(),
        SocketAddr::V4(_) => 0,
    };
    let sequence_and_port = [0; 8];
    let all_states = [0xff; 4];
    let no_cookie = [0xff; 8];
    [
        &((HEADER + REQUEST) as u32).to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_port,
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0],
        &all_states,
        &own.port().to_be_bytes(),
        &other.port().to_be_bytes(),
        &address(own),
        &address(other),
        &interface.to_ne_bytes(),
        &no_cookie,
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::fs::fchown;

    use nix::sys::socket::{Shutdown, shutdown};

    use super::*;

    #[test]
    fn unread_bytes_are_exact_in_both_families() {
        for (listen, connect) in [
            ("127.0.0.1", "127.0.0.1"),
            ("::1", "::1"),
            ("::ffff:127.0.0.1", "127.0.0.1"),
        ] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind((listen, 0)) else {
                continue;
            };
            let mut caller = TcpStream::connect((connect, listener.local_addr().unwrap().port())).unwrap();
            let (mut stream, remote) = listener.accept().unwrap();
            stream.write_all(&[0; 1000]).unwrap();
            caller.read_exact(&mut [0]).unwrap();
            // Until they are acknowledged, bytes are in both queues. The answer carries the acknowledgement.
            caller.write_all(&[0]).unwrap();
            stream.read_exact(&mut [0]).unwrap();
            assert_eq!(unread(stream.local_addr().unwrap(), remote).unwrap(), 999, "{listen}");
        }
    }

    #[test]
    fn receiver_is_known_before_and_after_the_accept() {
        // Only root can give a socket to another user.
        let me = nix::unistd::geteuid();
        let [listening, accepting] = if me.is_root() { [1001, 1002] } else { [me.as_raw(); 2] };
        for (listen, connect) in [
            ("127.0.0.1", "127.0.0.1"),
            ("0.0.0.0", "127.0.0.9"),
            ("::1", "::1"),
            ("::", "127.0.0.1"),
            ("::", "::ffff:127.0.0.1"),
        ] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind((listen, 0)) else {
                continue;
            };
            fchown(&listener, Some(listening), None).unwrap();
            let caller = TcpStream::connect((connect, listener.local_addr().unwrap().port())).unwrap();
            let found = || receivers(caller.local_addr().unwrap(), caller.peer_addr().unwrap()).unwrap();
            assert_eq!(found(), [listening], "{listen} {connect}");

            let (stream, _) = listener.accept().unwrap();
            fchown(&stream, Some(accepting), None).unwrap();
            drop(listener);
            assert_eq!(found(), [accepting], "{listen} {connect}");
        }
    }

    #[test]
    fn socket_counts_only_while_it_listens() {
        for ip in ["127.0.0.1", "0.0.0.0", "::1", "::"] {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind((ip, 0)) else {
                continue;
            };
            let address = listener.local_addr().unwrap();
            // It keeps the port from other tests, and must not count itself.
            let _connection = (TcpStream::connect(address).unwrap(), listener.accept().unwrap());
            assert!(is_listening(address).unwrap(), "{ip}");
            shutdown(listener.as_raw_fd(), Shutdown::Both).unwrap();
            assert!(!is_listening(address).unwrap(), "{ip}");
        }
    }
}

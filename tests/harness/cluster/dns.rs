//! A private DNS server for seed discovery.

#[path = "../../../p2p-backend/core/src/cluster/discovery/tests/dns.rs"]
mod wire;

use std::io;
use std::net::{Ipv4Addr, UdpSocket};

/// The names of the A record and of the SRV record.
pub(crate) const HOST: &str = "first.shoal.test";
pub(crate) const SERVICE: &str = "_swarm._tcp.shoal.test";

/// Serves both names at `server`: [`HOST`] resolves to `first`, and [`SERVICE`] to `second` and `port`.
pub(crate) fn serve(server: Ipv4Addr, first: Ipv4Addr, second: Ipv4Addr, port: u16) -> io::Result<()> {
    let records = [
        wire::Record::address(HOST, first),
        wire::Record::service(SERVICE, port, "second.shoal.test"),
        wire::Record::address("second.shoal.test", second),
    ];
    // `resolv.conf` cannot name another port.
    let socket = UdpSocket::bind((server, 53))?;
    // The thread runs until the process exits.
    std::thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            // A resolver retries if the response is lost.
            wire::answer(&packet[..length], &records).map(|answer| socket.send_to(&answer, from));
        }
    });
    Ok(())
}

//! A DNS server of a test's own.

#[path = "../../p2p-backend/src/cluster/discovery/dns.rs"]
mod dns;

use std::io;
use std::net::{Ipv4Addr, UdpSocket};

/// Where members are found by their names: an address behind one, a service behind the other.
pub(crate) const HOST: &str = "first.shoal.test";
pub(crate) const SERVICE: &str = "_swarm._tcp.shoal.test";

/// Serves both names at `server`: [`HOST`] leads to `first`, [`SERVICE`] to `second` and its `port`.
pub(crate) fn serve(server: Ipv4Addr, first: Ipv4Addr, second: Ipv4Addr, port: u16) -> io::Result<()> {
    let records = [
        dns::Record::address(HOST, first),
        dns::Record::service(SERVICE, port, "second.shoal.test"),
        dns::Record::address("second.shoal.test", second),
    ];
    // The only port that resolvers are told of by the system.
    let socket = UdpSocket::bind((server, 53))?;
    // It ends with the process, as does the test that it is for.
    std::thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            // Whoever is not answered asks again.
            dns::answer(&packet[..length], &records).map(|answer| socket.send_to(&answer, from));
        }
    });
    Ok(())
}

//! Finds out what listens at the mirror's address, before containerd is sent there.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nydus_control::mirror_port;
use nydus_control::socket::unshared::has_chart;
use nydus_host::ports;

/// The request needs neither the disk nor a registry, so even a busy mirror answers long before.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The mirror of every release begins its refusal of an unknown path with this.
const SIGNATURE: &str = "\r\n\r\nnydus-p2p: ";
const MAX_ANSWER: u64 = 16 << 10;

/// Fails if another program has the address. A free one passes, because containerd goes on at once after a refused
/// connection.
pub(crate) fn ensure_not_taken(address: SocketAddr) -> Result<()> {
    let owners = ports::owners(address).context("reading the node's sockets in /proc")?;
    let reason = match owners.into_iter().find(|owner| !mirror_port::may_hold(*owner)) {
        Some(owner) => format!("belongs to user {owner} and not to the mirror's"),
        None if is_other_program(address) => "does not answer as the mirror".to_owned(),
        None => return Ok(()),
    };
    let fix = if has_chart() {
        "set the chart's value `mirror.firstPort` to the first of four free ports"
    } else {
        "set `listen` in nydus-p2p.toml and `mirrors` in config.json to a free port, and pass that to `shoal-node mirror --address`"
    };
    let port = address.port();
    bail!(
        "what listens at {address} {reason}, so no pull must go there: `ss -ltnp sport = {port}` names it; \
         {fix}"
    )
}

/// Tells another program of a trusted user from the mirror, such as an etcd at the same port.
fn is_other_program(address: SocketAddr) -> bool {
    let Ok(stream) = TcpStream::connect_timeout(&address, TIMEOUT) else {
        return false;
    };
    let mut answer = Vec::new();
    let outcome = ask(stream, address, &mut answer);
    if String::from_utf8_lossy(&answer).contains(SIGNATURE) {
        return false;
    }
    // A mirror that has just ended drops the connections that it had not accepted.
    outcome.is_ok() || TcpStream::connect_timeout(&address, TIMEOUT).is_ok()
}

fn ask(mut stream: TcpStream, address: SocketAddr, answer: &mut Vec<u8>) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("GET /shoal-node HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes())?;
    stream.take(MAX_ANSWER).read_to_end(answer).map(drop)
}

//! An HTTP CONNECT proxy that records the requested hosts.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use nydus_host::sync::lock;

/// A proxy that connects every tunnel to one target. It runs until the process exits.
#[derive(Debug)]
pub struct ConnectProxy {
    /// `host:port`.
    pub host: String,
    hosts: Arc<Mutex<Vec<String>>>,
    state: Arc<Mutex<State>>,
}

/// How the proxy treats new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum State {
    /// Opens the tunnel.
    #[default]
    Up,
    /// Responds with 403.
    Refuses,
    /// Responds with 407.
    WantsLogin,
    /// Closes the connection without a response.
    Down,
}

impl ConnectProxy {
    /// Starts a proxy whose tunnels lead to `target` (`host:port`).
    pub fn start(target: &str) -> io::Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let host = listener.local_addr()?.to_string();
        let hosts = Arc::<Mutex<Vec<String>>>::default();
        let state = Arc::<Mutex<State>>::default();
        let target = target.to_owned();
        let recorded = Arc::clone(&hosts);
        let shared_state = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let target = target.clone();
                let hosts = Arc::clone(&recorded);
                let state = *lock(&shared_state);
                std::thread::spawn(move || drop(tunnel(client, &target, &hosts, state)));
            }
        });
        Ok(Self { host, hosts, state })
    }

    /// Sets the state for new connections.
    pub fn set(&self, state: State) {
        *lock(&self.state) = state;
    }

    /// Returns the requested hosts, in order.
    pub fn requested_hosts(&self) -> Vec<String> {
        lock(&self.hosts).clone()
    }
}

fn tunnel(mut client: TcpStream, target: &str, hosts: &Mutex<Vec<String>>, state: State) -> io::Result<()> {
    let mut head = BufReader::new(client.try_clone()?);
    let mut line = String::new();
    head.read_line(&mut line)?;
    let authority = line.strip_prefix("CONNECT ").and_then(|rest| rest.split(' ').next());
    lock(hosts).push(authority.unwrap_or(&line).to_owned());
    while line.trim_end() != "" {
        line.clear();
        head.read_line(&mut line)?;
    }
    match state {
        State::Up => {}
        State::Refuses => return client.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"),
        State::WantsLogin => {
            return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\nContent-Length: 0\r\n\r\n");
        }
        State::Down => return client.shutdown(Shutdown::Both),
    }
    // A client sends nothing before the tunnel is established, so the buffer is empty.
    client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
    let server = TcpStream::connect(target)?;
    let mut up_from = client.try_clone()?;
    let mut up_to = server.try_clone()?;
    let up = std::thread::spawn(move || {
        drop(io::copy(&mut up_from, &mut up_to));
        drop(up_to.shutdown(Shutdown::Write));
    });
    let mut server = server;
    drop(io::copy(&mut server, &mut client));
    drop(client.shutdown(Shutdown::Both));
    drop(up.join());
    Ok(())
}

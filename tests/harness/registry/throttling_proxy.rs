//! A TCP proxy that counts traffic, limits it to the speed of a link, and breaks connections on demand.
//!
//! It recognizes requests by their first line, so it needs no HTTP server and forwards all bytes unchanged.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use nydus_host::sync::lock;
use socket2::{SockFilter, SockRef};

/// Bandwidth and latency of a link.
#[derive(Debug, Clone, Copy, Default)]
pub struct LinkSpeed {
    /// Bits per second in each direction, shared by all connections; 0 is unlimited.
    pub bits_per_second: u64,
    /// The delay before the first byte of a response.
    pub round_trip: Duration,
}

/// Traffic counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Requests.
    pub requests: u64,
    /// Bytes from the registry, headers included.
    pub bytes: u64,
}

impl std::ops::Sub for Traffic {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            requests: self.requests - before.requests,
            bytes: self.bytes - before.bytes,
        }
    }
}

/// How late a thread may wake up without reducing the link's throughput.
const WAKEUP_SLACK: Duration = Duration::from_millis(2);

/// How open connections are broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disconnect {
    /// With a FIN.
    Closed,
    /// With an RST.
    Reset,
    /// By dropping all packets, like a middlebox that has lost their state.
    Silent,
}

#[derive(Debug)]
struct Inner {
    target: String,
    bits_per_second: AtomicU64,
    round_trip: Duration,
    requests: AtomicU64,
    bytes: AtomicU64,
    /// Bytes from clients, headers included.
    uploaded: AtomicU64,
    /// Clients stall while `uploaded` exceeds this.
    upload_limit: AtomicU64,
    refused_connections: AtomicU64,
    /// The times of the first request and of the last response bytes.
    busy: Mutex<Option<(Instant, Instant)>>,
    blocked: AtomicBool,
    /// Incremented to break all open connections.
    generation: AtomicU64,
    /// Whether they are broken with an RST.
    resets: AtomicBool,
    closed: AtomicBool,
    clients: Mutex<Vec<Weak<TcpStream>>>,
    /// When the uplink and the downlink become idle.
    free_at: [Mutex<Instant>; 2],
}

/// The proxy. It stops when dropped.
#[derive(Debug)]
pub struct ThrottlingProxy {
    /// `host:port` that clients use.
    pub host: String,
    inner: Arc<Inner>,
}

impl ThrottlingProxy {
    /// Starts a proxy to `target` (`host:port`).
    pub fn open(target: &str, speed: LinkSpeed) -> io::Result<Self> {
        Self::open_at("127.0.0.1:0", target, speed)
    }

    /// Starts a proxy that listens on `address`.
    pub fn open_at(address: &str, target: &str, speed: LinkSpeed) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        let host = listener.local_addr()?.to_string();
        let inner = Arc::new(Inner {
            target: target.to_owned(),
            bits_per_second: speed.bits_per_second.into(),
            round_trip: speed.round_trip,
            requests: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            uploaded: AtomicU64::new(0),
            upload_limit: AtomicU64::new(u64::MAX),
            refused_connections: AtomicU64::new(0),
            busy: Mutex::new(None),
            blocked: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            resets: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            clients: Mutex::default(),
            free_at: [Mutex::new(Instant::now()), Mutex::new(Instant::now())],
        });
        let accepting = Arc::clone(&inner);
        std::thread::spawn(move || accept(&listener, &accepting));
        Ok(Self { host, inner })
    }

    /// Changes the bandwidth of a limited link, also for open connections.
    pub fn set_rate(&self, bits_per_second: u64) {
        self.inner.bits_per_second.store(bits_per_second, Ordering::Relaxed);
    }

    /// Returns the traffic so far.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            requests: self.inner.requests.load(Ordering::Relaxed),
            bytes: self.inner.bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the time from the first request to the last response bytes since the previous call; zero without
    /// requests.
    pub fn take_busy_time(&self) -> Duration {
        lock(&self.inner.busy)
            .take()
            .map_or(Duration::ZERO, |(begin, end)| end - begin)
    }

    /// Returns how many connections were refused while blocked.
    pub fn refused_connections(&self) -> u64 {
        self.inner.refused_connections.load(Ordering::Relaxed)
    }

    /// Stalls clients once they have sent `bytes` in total, until the limit is raised.
    pub fn limit_uploads(&self, bytes: u64) {
        self.inner.upload_limit.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether clients have reached the limit of [`ThrottlingProxy::limit_uploads`].
    pub fn is_stalled(&self) -> bool {
        self.inner.is_stalled()
    }

    /// Refuses new connections and breaks open ones, until [`ThrottlingProxy::unblock`].
    pub fn block(&self) {
        self.inner.blocked.store(true, Ordering::Relaxed);
    }

    /// Breaks the open connections; new ones still work.
    pub fn cut(&self, disconnect: Disconnect) -> io::Result<()> {
        if disconnect == Disconnect::Silent {
            // BPF_RET | BPF_K with length 0 drops every packet, so none is acknowledged.
            const DROP_ALL: &[SockFilter] = &[SockFilter::new(0x06, 0, 0, 0)];
            let open: Vec<_> = lock(&self.inner.clients)
                .drain(..)
                .filter_map(|client| client.upgrade())
                .collect();
            return open
                .iter()
                .try_for_each(|client| SockRef::from(&**client).attach_filter(DROP_ALL));
        }
        self.inner
            .resets
            .store(disconnect == Disconnect::Reset, Ordering::Relaxed);
        self.inner.generation.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Accepts connections again.
    pub fn unblock(&self) {
        self.inner.blocked.store(false, Ordering::Relaxed);
    }
}

impl Drop for ThrottlingProxy {
    fn drop(&mut self) {
        self.inner.closed.store(true, Ordering::Relaxed);
        self.inner.blocked.store(true, Ordering::Relaxed);
        // Wakes the accept thread, if it still runs.
        drop(TcpStream::connect(&self.host));
    }
}

fn accept(listener: &TcpListener, inner: &Arc<Inner>) {
    for client in listener.incoming().flatten() {
        if inner.closed.load(Ordering::Relaxed) {
            return;
        }
        if inner.blocked.load(Ordering::Relaxed) {
            inner.refused_connections.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        let inner = Arc::clone(inner);
        std::thread::spawn(move || {
            // Broken connections are expected.
            drop(relay(&Arc::new(client), &inner));
        });
    }
}

fn relay(client: &Arc<TcpStream>, inner: &Arc<Inner>) -> io::Result<()> {
    {
        let mut clients = lock(&inner.clients);
        clients.retain(|client| client.strong_count() > 0);
        clients.push(Arc::downgrade(client));
    }
    let server = TcpStream::connect(&inner.target)?;
    for stream in [&**client, &server] {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_millis(200)))?;
    }
    // Set by a request, and cleared by the first byte of its response.
    let awaiting_response = Arc::new(AtomicBool::new(false));
    let upload = {
        let client = client.try_clone()?;
        let server = server.try_clone()?;
        let inner = Arc::clone(inner);
        let awaiting_response = Arc::clone(&awaiting_response);
        std::thread::spawn(move || {
            drop(copy(&client, &server, &inner, |bytes| {
                let requests = requests_in(bytes);
                if requests > 0 {
                    inner.requests.fetch_add(requests, Ordering::Relaxed);
                    let now = Instant::now();
                    lock(&inner.busy).get_or_insert((now, now));
                    awaiting_response.store(true, Ordering::Relaxed);
                }
                inner.uploaded.fetch_add(bytes.len() as u64, Ordering::Relaxed);
                while inner.is_stalled() && !inner.blocked.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(5));
                }
                inner.transmit(&inner.free_at[0], bytes.len());
            }));
        })
    };
    let result = copy(&server, client, inner, |bytes| {
        if awaiting_response.swap(false, Ordering::Relaxed) {
            std::thread::sleep(inner.round_trip);
        }
        inner.bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        inner.transmit(&inner.free_at[1], bytes.len());
        if let Some((_, end)) = &mut *lock(&inner.busy) {
            *end = Instant::now();
        }
    });
    drop(upload.join());
    result
}

fn copy(mut from: &TcpStream, mut to: &TcpStream, inner: &Inner, mut on_bytes: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = vec![0; 32 << 10];
    let generation = inner.generation.load(Ordering::Relaxed);
    let result = loop {
        if inner.generation.load(Ordering::Relaxed) != generation {
            if inner.resets.load(Ordering::Relaxed) {
                let abort = nix::libc::linger {
                    l_onoff: 1,
                    l_linger: 0,
                };
                for stream in [from, to] {
                    setsockopt(stream, sockopt::Linger, &abort)?;
                }
                // Both directions drop their handles; closing the last one sends the RST.
                return Ok(());
            }
            break Err(io::ErrorKind::ConnectionAborted.into());
        }
        if inner.blocked.load(Ordering::Relaxed) {
            break Err(io::ErrorKind::ConnectionReset.into());
        }
        match from.read(&mut buffer) {
            Ok(0) => break Ok(()),
            Ok(count) => {
                on_bytes(&buffer[..count]);
                if let Err(error) = to.write_all(&buffer[..count]) {
                    break Err(error);
                }
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(error) => break Err(error),
        }
    };
    drop(to.shutdown(Shutdown::Write));
    if result.is_err() {
        drop(from.shutdown(Shutdown::Both));
        drop(to.shutdown(Shutdown::Both));
    }
    result
}

impl Inner {
    fn is_stalled(&self) -> bool {
        self.uploaded.load(Ordering::Relaxed) > self.upload_limit.load(Ordering::Relaxed)
    }

    /// Sleeps until `bytes` have crossed the link.
    fn transmit(&self, free_at: &Mutex<Instant>, bytes: usize) {
        if self.bits_per_second.load(Ordering::Relaxed) == 0 {
            return;
        }
        let time = Duration::from_secs_f64(bytes as f64 * 8.0 / self.bits_per_second.load(Ordering::Relaxed) as f64);
        let done = {
            let mut free_at = lock(free_at);
            // A real link would have kept sending while this thread overslept.
            *free_at = (*free_at).max(Instant::now() - WAKEUP_SLACK) + time;
            *free_at
        };
        std::thread::sleep(done.saturating_duration_since(Instant::now()));
    }
}

/// Counts the request lines in one read. All clients in these tests send a request head in one write.
fn requests_in(bytes: &[u8]) -> u64 {
    let verbs: [&[u8]; 6] = [b"GET /", b"HEAD /", b"POST /", b"PUT /", b"PATCH /", b"DELETE /"];
    u64::from(verbs.iter().any(|verb| bytes.starts_with(verb)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::needs::{Need, met};

    #[test]
    fn proxy_counts_traffic_and_blocks() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let throttle = ThrottlingProxy::open(&server.local_addr().unwrap().to_string(), LinkSpeed::default()).unwrap();
        std::thread::spawn(move || {
            for mut stream in server.incoming().flatten() {
                let mut head = [0; 64];
                let _ = stream.read(&mut head).unwrap();
                stream.write_all(b"hello").unwrap();
            }
        });
        let request = || -> io::Result<String> {
            let mut client = TcpStream::connect(&throttle.host)?;
            client.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
            let mut response = String::new();
            client.read_to_string(&mut response)?;
            Ok(response)
        };
        assert_eq!(request().unwrap(), "hello");
        assert_eq!(throttle.traffic(), Traffic { requests: 1, bytes: 5 });
        throttle.block();
        assert_ne!(request().unwrap_or_default(), "hello");
        throttle.unblock();
        assert_eq!(request().unwrap(), "hello");
    }

    #[test]
    fn silent_disconnect_affects_only_open_connections() {
        if !met(&[Need::Root]) {
            return;
        }
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let throttle = ThrottlingProxy::open(&server.local_addr().unwrap().to_string(), LinkSpeed::default()).unwrap();
        std::thread::spawn(move || {
            for stream in server.incoming().flatten() {
                std::thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
        let echo = |mut client: &TcpStream| -> io::Result<()> {
            client.write_all(b"GET / HTTP/1.1\r\n")?;
            client.read_exact(&mut [0; 16])
        };
        let old = TcpStream::connect(&throttle.host).unwrap();
        SockRef::from(&old)
            .set_tcp_user_timeout(Some(Duration::from_millis(300)))
            .unwrap();
        echo(&old).unwrap();
        throttle.cut(Disconnect::Silent).unwrap();
        // Only the client's own TCP timeout ends the connection.
        assert_eq!(echo(&old).unwrap_err().kind(), io::ErrorKind::TimedOut);
        echo(&TcpStream::connect(&throttle.host).unwrap()).unwrap();
    }
}

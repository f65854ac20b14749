//! DNS and proxy faults, for both the mirror and nydusd.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use axum::http::StatusCode;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nydus_host::sync::lock;
use nydus_tests::registry::connect_proxy::{ConnectProxy, State};
use nydus_tests::registry::fixture::Fixture;
use nydus_tests::registry::throttling_proxy::{Disconnect, LinkSpeed, ThrottlingProxy};

use super::probe::{Probe, Read, expect_ok};

/// The registry's host name. It is in the certificate, but no resolver knows it.
pub(crate) const NAME: &str = "registry.shoal.test";

/// Gives this thread and its children a private `/etc/hosts`, backed by `hosts`.
pub(crate) fn private_hosts(hosts: &Path) -> Result<()> {
    File::create(hosts)?;
    unshare(CloneFlags::CLONE_NEWNS).context("making a mount namespace")?;
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_REC | MsFlags::MS_PRIVATE,
        None::<&str>,
    )?;
    mount(Some(hosts), "/etc/hosts", None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    resolve_to(&["127.0.0.1"])
}

/// Makes the registry's name resolve to these addresses.
fn resolve_to(addresses: &[&str]) -> Result<()> {
    let lines: String = addresses.iter().map(|address| format!("{address} {NAME}\n")).collect();
    std::fs::write("/etc/hosts", format!("127.0.0.1 localhost\n{lines}")).context("writing /etc/hosts")
}

/// An address where connections are neither accepted nor refused.
#[derive(Debug)]
struct Blackhole {
    _listener: TcpListener,
    _queue: Vec<TcpStream>,
}

impl Blackhole {
    fn at(address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address)?;
        // Fill the smallest possible backlog.
        nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::new(0)?)?;
        let limit = Duration::from_millis(300);
        let queue = std::iter::from_fn(|| TcpStream::connect_timeout(&address, limit).ok())
            .take(64)
            .collect();
        Ok(Self {
            _listener: listener,
            _queue: queue,
        })
    }
}

/// A server without TLS that responds in plain HTTP and records what it receives.
#[derive(Debug)]
struct PlainServer {
    received: Arc<Mutex<Vec<u8>>>,
}

impl PlainServer {
    fn at(address: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind(address)?;
        let received = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&received);
        // The thread runs until the process exits.
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut buffer = [0; 4096];
                let count = stream.read(&mut buffer).unwrap_or(0);
                lock(&shared).extend_from_slice(&buffer[..count]);
                // The client may have disconnected.
                drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"));
            }
        });
        Ok(Self { received })
    }

    fn received(&self) -> Vec<u8> {
        lock(&self.received).clone()
    }
}

fn without_mirror(probes: &mut [Probe]) -> Result<()> {
    probes.iter_mut().try_for_each(|probe| probe.node.mirror.crash())
}

/// How often a read may still succeed through a request or connection from before the fault.
const TRIES: usize = 3;

/// A registry that nodes reach by its host name.
#[derive(Debug)]
pub(crate) struct NamedRegistry<'b> {
    pub(crate) fixture: &'b Fixture,
    pub(crate) blobs: Vec<String>,
}

impl NamedRegistry<'_> {
    /// Forces all clients to contact the registry again, on new connections.
    fn reconnect(&self) -> Result<()> {
        self.fixture.proxy.revoke_urls(StatusCode::FORBIDDEN);
        Ok(self.fixture.proxy.break_connections(Disconnect::Closed)?)
    }

    /// Checks that every node can read an uncached file.
    async fn expect_success(&self, what: &str, probes: &mut [Probe]) -> Result<()> {
        self.reconnect()?;
        let files: Vec<usize> = probes.iter_mut().map(Probe::next).collect();
        let reads = futures::future::join_all(probes.iter().zip(&files).map(|(probe, file)| probe.read_cold(*file)));
        for (probe, read) in probes.iter().zip(reads.await) {
            expect_ok(read?, probe).with_context(|| format!("during {what:?}"))?;
        }
        println!("{what}: ok");
        Ok(())
    }

    /// Checks that a read of an uncached file fails with a warning on every node, and succeeds after `end`.
    async fn expect_failure(
        &self,
        what: &str,
        word: &str,
        probes: &mut [Probe],
        end: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let mut tries = TRIES;
        // Only once: a warning from an attempt that has to be repeated is not logged again so soon.
        probes.iter_mut().for_each(Probe::mark_log);
        let begin = Instant::now();
        let (files, reads) = loop {
            self.reconnect()?;
            let files: Vec<usize> = probes.iter_mut().map(Probe::next).collect();
            let reads =
                futures::future::join_all(probes.iter().zip(&files).map(|(probe, file)| probe.read_cold(*file)));
            let reads = reads.await.into_iter().collect::<Result<Vec<_>>>()?;
            let warm = probes
                .iter()
                .zip(&reads)
                .find(|(_, read)| !matches!(read, Read::Failed(_)));
            let Some((probe, _)) = warm else { break (files, reads) };
            tries -= 1;
            ensure!(tries > 0, "{} read during {what:?}", probe.name);
        };
        for probe in probes.iter() {
            probe
                .expect_logged(&[&self.fixture.proxy.host, word], &self.blobs)
                .with_context(|| format!("during {what:?}, with {reads:?} after {:.1?}", begin.elapsed()))?;
        }
        end()?;
        for (probe, file) in probes.iter().zip(&files) {
            probe.recovers(*file).await.with_context(|| format!("after {what:?}"))?;
        }
        println!("{what}: reported, and recovered");
        Ok(())
    }

    pub(crate) async fn dns_faults(&self, probes: &mut [Probe]) -> Result<()> {
        let port = self
            .fixture
            .proxy
            .host
            .rsplit_once(':')
            .context("a host has a port")?
            .1
            .parse::<u16>()?;
        self.expect_success("name known", probes).await?;
        resolve_to(&[])?;
        self.expect_failure("name unknown", "could not connect", probes, || {
            resolve_to(&["127.0.0.1"])
        })
        .await?;
        without_mirror(probes)?;
        resolve_to(&[])?;
        self.expect_failure("name unknown, without mirror", "DNS", probes, || {
            resolve_to(&["127.0.0.1"])
        })
        .await?;
        probes.iter_mut().try_for_each(|probe| probe.node.mirror.restart())?;

        let elsewhere = ThrottlingProxy::open_at(
            &format!("127.0.0.3:{port}"),
            &format!("127.0.0.1:{port}"),
            LinkSpeed::default(),
        )?;
        resolve_to(&["127.0.0.3"])?;
        self.expect_success("address changed", probes).await?;
        ensure!(elsewhere.traffic().bytes > 0, "the new address was not used");

        let _dead = Blackhole::at(SocketAddr::from(([127, 0, 0, 2], port)))?;
        resolve_to(&["127.0.0.2", "127.0.0.1"])?;
        self.expect_success("first address dead", probes).await?;

        // The resolver sorts IPv6 addresses first.
        resolve_to(&["::1", "127.0.0.1"])?;
        self.expect_success("AAAA refused", probes).await?;
        let _unreachable = Blackhole::at(format!("[::1]:{port}").parse()?)?;
        self.unreachable("AAAA unreachable", probes).await?;

        let plain = PlainServer::at(SocketAddr::from(([127, 0, 0, 4], port)))?;
        resolve_to(&["127.0.0.4"])?;
        self.expect_failure("server without TLS", "could not connect", probes, || {
            resolve_to(&["127.0.0.1"])
        })
        .await?;
        let received = String::from_utf8_lossy(&plain.received()).into_owned();
        ensure!(
            !received.is_empty() && !received.contains("HTTP/"),
            "a request was sent in plaintext:\n{received}"
        );
        Ok(())
    }

    /// Checks that a connection loses only the 300 ms after which the other address family is tried.
    async fn unreachable(&self, what: &str, probes: &mut [Probe]) -> Result<()> {
        let mut shortest = Duration::MAX;
        let mut longest = Duration::ZERO;
        for _ in 0..TRIES {
            let begin = Instant::now();
            self.expect_success(what, probes).await?;
            shortest = shortest.min(begin.elapsed());
            longest = longest.max(begin.elapsed());
        }
        // An attempt may reuse a pooled connection. Otherwise it takes at most twice 300 ms, because nydusd tries the
        // mirror at most once; waiting for the address would cost 1.5 s or more.
        ensure!(
            longest > Duration::from_millis(300),
            "the dead address was not tried first: {longest:?}"
        );
        ensure!(
            shortest < Duration::from_millis(1400),
            "the dead address delayed the read: {shortest:?}"
        );
        Ok(())
    }

    pub(crate) async fn proxy_faults(&self, http_proxy: &ConnectProxy, probes: &mut [Probe]) -> Result<()> {
        let before = http_proxy.requested_hosts().len();
        self.expect_success("proxy", probes).await?;
        let hosts = http_proxy.requested_hosts();
        ensure!(hosts.len() > before, "the proxy was not asked");
        ensure!(
            hosts.iter().all(|hosts| *hosts == self.fixture.proxy.host),
            "the proxy was asked for {hosts:?}"
        );
        let works = || {
            http_proxy.set(State::Up);
            Ok(())
        };
        http_proxy.set(State::Refuses);
        self.expect_failure("proxy refuses", "through the proxy", probes, works)
            .await?;
        without_mirror(probes)?;
        self.expect_success("proxy, without mirror", probes).await?;
        http_proxy.set(State::Refuses);
        self.expect_failure("proxy refuses, without mirror", "check HTTPS_PROXY", probes, works)
            .await?;
        http_proxy.set(State::Down);
        self.expect_failure("proxy dead, without mirror", "check HTTPS_PROXY", probes, works)
            .await
    }
}

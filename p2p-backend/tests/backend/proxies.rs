//! Proxies from the environment: used for all hosts but loopback, and named in errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use nydus_registry::http::Tls;
use nydus_registry::registry::{Client, ClientOptions, RegistryError, Scheme};
use nydus_test_support::authority::Authority;
use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::digest;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::child;
use crate::node;
use crate::server::{Reply, Server, long_timeouts, sample};

async fn read(host: &str, options: ClientOptions) -> Result<bytes::Bytes, RegistryError> {
    Client::new(host, options)
        .unwrap()
        .blob_range("r", &digest(b"x"), 0..5)
        .await
}

fn plain() -> ClientOptions {
    ClientOptions {
        scheme: Scheme::Http,
        timeouts: long_timeouts(),
        ..ClientOptions::default()
    }
}

/// A proxy's response to CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyFault {
    /// Opens the tunnel for `me:secret`, and challenges other clients.
    Strict,
    /// Answers with 403.
    Refuses,
    /// Closes the connection.
    Dies,
    /// Never responds.
    Silent,
}

/// Starts a proxy that connects every tunnel to `target`.
async fn proxy(fault: ProxyFault, target: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let tunnels = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&tunnels);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let target = target.clone();
            let count = Arc::clone(&count);
            tokio::spawn(async move {
                let mut stream = BufReader::new(stream);
                let mut line = String::new();
                let mut head = String::new();
                while stream.read_line(&mut line).await.is_ok_and(|bytes| bytes > 2) {
                    head += &std::mem::take(&mut line);
                }
                let known = head
                    .to_ascii_lowercase()
                    .contains("proxy-authorization: basic bwu6c2vjcmv0");
                let answer = match fault {
                    ProxyFault::Strict if known && head.starts_with("CONNECT registry.test:443 ") => "200 Yes",
                    ProxyFault::Strict => "407 Proxy Authentication Required",
                    ProxyFault::Refuses => "403 No",
                    ProxyFault::Dies => return,
                    ProxyFault::Silent => std::future::pending().await,
                };
                stream
                    .write_all(format!("HTTP/1.1 {answer}\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
                if answer.starts_with("200") {
                    count.fetch_add(1, SeqCst);
                    let mut inner = TcpStream::connect(target).await.unwrap();
                    drop(tokio::io::copy_bidirectional(&mut stream, &mut inner).await);
                }
            });
        }
    });
    (address, tunnels)
}

#[expect(clippy::print_stdout, reason = "the child prints its result for the parent")]
#[tokio::test]
async fn connect_proxy_is_used_and_failures_name_it() {
    if child::is_child() {
        let tls = Tls {
            ca_cert_files: vec![std::env::var("AUTHORITY").unwrap().into()],
            ..Tls::default()
        };
        // The child that uses this account is meant to fail, also at a silent proxy.
        let fails = std::env::var("HTTPS_PROXY").unwrap().contains("other:hidden");
        let mut timeouts = long_timeouts();
        timeouts.connect /= if fails { 12 } else { 1 };
        let options = ClientOptions {
            tls,
            timeouts,
            ..ClientOptions::default()
        };
        match read("registry.test", options).await {
            Ok(bytes) => println!("came: {bytes:?}"),
            Err(error) => println!("failed: {error}"),
        }
        return;
    }
    let Some(authority) = Authority::temporary() else {
        return;
    };
    let inner = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    let target = authority.wrap(inner.address).await.unwrap();
    let file = authority.ca().display().to_string();
    let name = "proxies::connect_proxy_is_used_and_failures_name_it";
    let ask = async |proxy: &str, exempt: &str| {
        let variables = [("AUTHORITY", &*file), ("HTTPS_PROXY", proxy), ("NO_PROXY", exempt)];
        let output = child::run(name, &variables).await;
        child::succeeded(&output);
        String::from_utf8(output.stdout).unwrap()
    };

    let (strict, tunnels) = proxy(ProxyFault::Strict, target.clone()).await;
    let logged = ask(&format!("http://me:secret@{strict}"), "").await;
    assert!(logged.contains("came:") && tunnels.load(SeqCst) == 1, "{logged}");
    // `.test` never resolves.
    let logged = ask(&format!("http://me:secret@{strict}"), "example.org,.test").await;
    assert!(
        logged.contains("failed:") && !logged.contains("through the proxy") && tunnels.load(SeqCst) == 1,
        "{logged}"
    );

    // A leading dot exempts only the names under it.
    let logged = ask(&format!("http://me:secret@{strict}"), ".registry.test").await;
    assert!(logged.contains("came:") && tunnels.load(SeqCst) == 2, "{logged}");

    let dead = Server::unused_address().to_string();
    let mut failures = vec![(strict, "authorization required"), (dead, "refused")];
    for (fault, reason) in [
        (ProxyFault::Refuses, "unsuccessful"),
        (ProxyFault::Dies, ""),
        (ProxyFault::Silent, ""),
    ] {
        failures.push((proxy(fault, target.clone()).await.0, reason));
    }
    for (address, reason) in failures {
        let logged = ask(&format!("http://other:hidden@{address}"), "").await;
        let line = logged
            .lines()
            .find(|line| line.contains("failed:"))
            .unwrap_or_else(|| panic!("{logged}"));
        assert!(
            line.contains("registry.test") && line.contains(reason) && !line.contains("hidden"),
            "{line}"
        );
        assert!(line.contains(&format!("through the proxy {address}")), "{line}");
    }
}

#[tokio::test]
async fn loopback_bypasses_environment_proxy() {
    if !child::is_child() {
        let dead = format!("http://{}", Server::unused_address());
        let variables = [
            ("HTTP_PROXY", &*dead),
            ("http_proxy", &dead),
            ("HTTPS_PROXY", &dead),
            ("ALL_PROXY", &dead),
        ];
        let name = "proxies::loopback_bypasses_environment_proxy";
        child::succeeded(&child::run(name, &variables).await);
        return;
    }
    let server = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    read(&server.host(), plain()).await.unwrap();
    read(&format!("localhost:{}", server.address.port()), plain())
        .await
        .unwrap();
    // It is used for all other hosts.
    let error = read("registry.invalid", plain()).await.unwrap_err().to_string();
    assert!(error.contains("refused"), "{error}");
}

#[tokio::test]
async fn mirror_tunnels_use_proxy_unless_exempt() {
    let inner = Server::start(|_| Reply::new(200).body("hello")).await;
    let (strict, tunnels) = proxy(ProxyFault::Strict, inner.host()).await;
    let proxy = format!("http://me:secret@{strict}");
    let own = Server::unused_address().to_string();
    // `.test` never resolves, so only the proxy can reach it.
    for (proxy, exempt, is_proxied) in [
        (&proxy, "registry.test:5000", true),
        (&proxy, "registry.test:443", false),
        (&own, "", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut program = node::program();
        program.env_clear().env("HTTPS_PROXY", proxy).env("NO_PROXY", exempt);
        program.args((*proxy == own).then_some(["--listen", &own]).into_iter().flatten());
        let mirror = Mirror::start(program, dir.path(), &node::config("registry.test")).unwrap();
        let mut stream = TcpStream::connect(&mirror.listen).await.unwrap();
        stream
            .write_all(b"CONNECT registry.test:443 HTTP/1.1\r\nHost: registry.test\r\n\r\n")
            .await
            .unwrap();
        let mut answer = vec![0; 12];
        stream.read_exact(&mut answer).await.unwrap();
        let is_open = answer.ends_with(b"200");
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        while !answer.ends_with(b"hello") && stream.read_buf(&mut answer).await.is_ok_and(|bytes| bytes > 0) {}
        drop(mirror);
        assert_eq!(
            (is_open, answer.ends_with(b"hello"), tunnels.load(SeqCst)),
            (is_proxied, is_proxied, 1)
        );
    }
}

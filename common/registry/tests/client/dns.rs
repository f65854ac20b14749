//! DNS names that do not resolve, change, or have unresponsive addresses.
//!
//! Each test reruns in a mount namespace with its own `/etc/hosts`, so that the system resolver is used. It has
//! its own network too, so that a port that is free on one address is free on all.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nydus_registry::http::{Reach, Timeouts};
use nydus_registry::registry::{Client, ClientOptions, RegistryError, Scheme};
use nydus_test_support::needs;
use nydus_test_support::registry::digest;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::child;
use crate::server::{Reply, Server, long_timeouts, sample};

/// Returns whether this is the process whose `/etc/hosts` may be written; else runs the test `name` in one.
async fn has_private_hosts(name: &str) -> bool {
    if child::is_child() {
        return true;
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    match child::run_in_network(&format!("dns::{name}"), hosts.path(), "127.0.0.2/8").await {
        Some(output) => child::succeeded(&output),
        None => needs::skip("a network namespace"),
    }
    false
}

fn name(addresses: &[&str]) {
    let lines: String = addresses
        .iter()
        .map(|address| format!("{address} registry.test\n"))
        .collect();
    std::fs::write("/etc/hosts", format!("127.0.0.1 localhost\n{lines}")).unwrap();
}

/// A client with long timeouts.
fn client(port: u16) -> Client {
    let long = Duration::from_secs(600);
    let timeouts = Timeouts {
        connect: long,
        first_byte: long,
        stall: long,
    };
    let options = ClientOptions {
        scheme: Scheme::Http,
        timeouts,
        ..ClientOptions::default()
    };
    Client::new(&format!("registry.test:{port}"), options).unwrap()
}

async fn read(client: &Client) -> Result<bytes::Bytes, RegistryError> {
    client.blob_range("r", &digest(b"x"), 10..20).await
}

async fn good() -> Server {
    Server::start(|seen| Reply::ranged(seen, &sample(100))).await
}

/// Makes `address` drop connection attempts, as long as the returned full accept queue is held.
async fn blackhole(address: SocketAddr) -> (TcpListener, Vec<TcpStream>) {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }
    .unwrap();
    socket.bind(address).unwrap();
    let listener = socket.listen(1).unwrap();
    let mut queue = Vec::new();
    while let Ok(stream) = tokio::time::timeout(Duration::from_millis(300), TcpStream::connect(address)).await {
        queue.push(stream.unwrap());
    }
    (listener, queue)
}

#[tokio::test]
async fn unresponsive_address_is_skipped() {
    if !has_private_hosts("unresponsive_address_is_skipped").await {
        return;
    }
    let server = good().await;
    let port = server.address.port();
    let _dead = blackhole(SocketAddr::from(([127, 0, 0, 2], port))).await;
    name(&["127.0.0.2", "127.0.0.1"]);
    let timeouts = Timeouts {
        connect: Duration::from_secs(2),
        first_byte: Duration::from_secs(4),
        ..long_timeouts()
    };
    let options = ClientOptions {
        scheme: Scheme::Http,
        timeouts,
        ..ClientOptions::default()
    };
    let client = Client::new(&format!("registry.test:{port}"), options).unwrap();
    assert_eq!(read(&client).await.unwrap(), sample(100).slice(10..20));
}

#[tokio::test]
async fn other_family_is_tried_in_parallel() {
    if !has_private_hosts("other_family_is_tried_in_parallel").await {
        return;
    }
    let server = good().await;
    let port = server.address.port();
    name(&["::1", "127.0.0.1"]);
    if TcpSocket::new_v6()
        .and_then(|socket| socket.bind("[::1]:0".parse().unwrap()))
        .is_err()
    {
        return needs::skip("IPv6");
    }
    let _dead = blackhole(format!("[::1]:{port}").parse().unwrap()).await;
    let begin = Instant::now();
    assert_eq!(read(&client(port)).await.unwrap(), sample(100).slice(10..20));
    // Without the second attempt beside the first it takes half of the ten minutes.
    assert!(begin.elapsed() < Duration::from_secs(120), "{:?}", begin.elapsed());
}

#[tokio::test]
async fn failed_or_changed_name_is_resolved_again() {
    if !has_private_hosts("failed_or_changed_name_is_resolved_again").await {
        return;
    }
    let first = good().await;
    let port = first.address.port();
    name(&[]);
    let client = client(port);
    let error = read(&client).await.unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("registry.test"),
        "{error}"
    );
    name(&["127.0.0.1"]);
    read(&client).await.unwrap();
    first.stop().await;
    let _second = Server::start_at(SocketAddr::from(([127, 0, 0, 3], port)), |seen| {
        Reply::ranged(seen, &sample(100))
    })
    .await;
    name(&["127.0.0.3"]);
    assert_eq!(read(&client).await.unwrap(), sample(100).slice(10..20));
}

#[tokio::test]
async fn name_of_metadata_service_is_blocked() {
    // In a network of its own, so that a broken guard reaches nothing.
    if !has_private_hosts("name_of_metadata_service_is_blocked").await {
        return;
    }
    let server = good().await;
    let options = ClientOptions {
        scheme: Scheme::Http,
        timeouts: long_timeouts(),
        reach: Reach::NotLinkLocal,
        ..ClientOptions::default()
    };
    let client = Client::new(&format!("registry.test:{}", server.address.port()), options).unwrap();
    name(&["169.254.169.254", "::ffff:169.254.1.1"]);
    let error = read(&client).await.unwrap_err().to_string();
    assert!(error.contains("link-local"), "{error}");
    name(&["169.254.169.254", "127.0.0.1"]);
    read(&client).await.unwrap();
}

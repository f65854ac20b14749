//! The listeners of a `nydus-p2p` that has few descriptors.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use nydus_test_support::needs;
use nydus_test_support::registry::{MockRegistry, blob_path};
use socket2::{Domain, Socket, Type};

use crate::child;
use crate::node::{Node, ask, program};
use crate::server::random_bytes;

const DESCRIPTORS: usize = 256;
/// The connections that `listen` takes with these.
const LISTEN: usize = DESCRIPTORS / 4;
const NODE: Ipv4Addr = Ipv4Addr::LOCALHOST;
const GREEDY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const MODEST: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);
const UNFINISHED_BODY: &str =
    "POST /hf/hub/api/models/o/m/paths-info/main HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n";

fn prepare(registry: &str, stall: &str) -> Node {
    let more = format!(
        "[timeouts]\nstall = '{stall}'\n[[source]]\nname = 'hub'\nkind = 'huggingface'\nurl = 'http://{registry}'"
    );
    let node = Node::prepare(registry, 7, &[], &more);
    node.edit(
        "data_dir",
        "pod_listen = '127.0.0.1:0'\nallowed_hosts = ['mirror.lan']\ndata_dir",
    );
    node
}

fn start(mut node: Node) -> Node {
    let mut limited = Command::new("prlimit");
    limited
        .arg(format!("--nofile={DESCRIPTORS}"))
        .arg(program().get_program());
    node.run_as(limited);
    node
}

fn address(node: &Node, key: &str) -> String {
    node.log()
        .split_once(&format!(" {key}=\""))
        .unwrap()
        .1
        .split_once('"')
        .unwrap()
        .0
        .to_owned()
}

fn send(from: Ipv4Addr, to: &str, text: &str) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from((from, 0)).into()).unwrap();
    socket.connect(&to.parse::<SocketAddr>().unwrap().into()).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream
}

fn status(mut stream: &TcpStream) -> u16 {
    let mut line = [0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut line).unwrap();
    str::from_utf8(&line)
        .unwrap()
        .split_once(' ')
        .unwrap()
        .1
        .parse()
        .unwrap()
}

#[test]
fn held_connections_starve_no_other_caller() {
    let content = random_bytes(100_000);
    let registry = MockRegistry::with_blob(&content);
    let node = prepare(&registry.host, "600s");
    // The log does not name this port. No other test uses the address, so it stays free.
    let gossip = TcpListener::bind("127.0.40.12:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    node.edit(
        "gossip_listen = \"127.0.0.1:0\"",
        &format!("gossip_listen = '{gossip}'"),
    );
    let node = start(node);
    let health = address(&node, "health");
    let pods = address(&node, "pod_listen");
    let mut held = Vec::new();
    for (key, address, text) in [
        ("listen", &node.listen, UNFINISHED_BODY),
        ("pod_listen", &pods, UNFINISHED_BODY),
        ("health_listen", &health, "GET /healthy HTTP/1.1\r\nX: "),
        ("metrics_listen", &node.metrics_listen, "GET /none HTTP/1.1\r\n\r\n"),
        ("swarm.listen", &node.swarm, ""),
        ("swarm.gossip_listen", &gossip, ""),
    ] {
        held.extend((0..LISTEN + 10).map(|_| send(GREEDY, address, text)));
        node.wait_for_log(&[
            "connection limit reached",
            &format!("listener={key:?}"),
            &GREEDY.to_string(),
        ]);
    }
    let descriptors = format!("/proc/{}/fd", node.pid());
    node.until("free descriptors", || {
        std::fs::read_dir(&descriptors).unwrap().count() < DESCRIPTORS * 2 / 3
    })
    .unwrap();
    assert_eq!(node.get(&blob_path("a", &content)), (200, content.to_vec()));
    assert_eq!(ask(&health, "GET", "/healthy", "").unwrap().0, 200);
    assert_eq!(ask(&node.metrics_listen, "GET", "/metrics", "").unwrap().0, 200);
    assert_eq!(status(&send(MODEST, &pods, "GET / HTTP/1.1\r\n\r\n")), 400);
    let greeting = "\x13/multistream/1.0.0\n";
    send(MODEST, &gossip, greeting)
        .read_exact(&mut vec![0; greeting.len()])
        .unwrap();
    Node::start(&registry.host, 7, &[&node]).wait_for_members(2);
}

#[tokio::test]
async fn callers_elsewhere_have_slots_of_their_own() {
    /// Reserved for documentation.
    const POD: &str = "203.0.113.7";
    if !child::is_child() {
        let name = "listeners::callers_elsewhere_have_slots_of_their_own";
        return match child::run_in_network(name, "/etc/hosts".as_ref(), POD).await {
            Some(output) => child::succeeded(&output),
            None => needs::skip("a network namespace"),
        };
    }
    let node = start(prepare("registry.invalid", "600s"));
    let _pods: Vec<_> = (0..LISTEN)
        .map(|_| send(POD.parse().unwrap(), &node.listen, UNFINISHED_BODY))
        .collect();
    node.wait_for_log(&["connection limit reached", &format!("limit={} ", DESCRIPTORS / 16), POD]);
    let _own: Vec<_> = (1..LISTEN).map(|_| send(NODE, &node.listen, UNFINISHED_BODY)).collect();
    assert_eq!(node.get("/files/none/a").0, 400);
    assert_eq!(node.log().matches("connection limit reached").count(), 1);
}

#[test]
fn own_crowd_beyond_limit_is_served() {
    let content = random_bytes(1000);
    let registry = MockRegistry::with_blob(&content);
    let node = start(prepare(&registry.host, "600s"));
    let request = format!("GET {} HTTP/1.1\r\nHost: x\r\n\r\n", blob_path("a", &content));
    let crowd: Vec<_> = (0..DESCRIPTORS).map(|_| send(NODE, &node.listen, &request)).collect();
    assert!(crowd.iter().all(|caller| status(caller) == 200));
}

#[test]
fn tunnels_count_and_give_way() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let registry = silent.local_addr().unwrap().to_string();
    let node = start(prepare(&registry, "600s"));
    let open = |from| {
        let tunnel = send(from, &node.listen, &format!("CONNECT {registry} HTTP/1.1\r\n\r\n"));
        assert_eq!(status(&tunnel), 200);
        tunnel
    };
    let held: Vec<_> = (0..LISTEN).map(|_| open(GREEDY)).collect();
    open(NODE);
    let is_closed = |mut tunnel: &TcpStream| {
        tunnel.set_nonblocking(true).unwrap();
        tunnel.read_to_end(&mut Vec::new()).is_ok()
    };
    node.until("a closed tunnel", || {
        held.iter().filter(|tunnel| is_closed(tunnel)).count() == 1
    })
    .unwrap();
}

#[test]
fn unfinished_body_times_out() {
    let node = start(prepare("registry.invalid", "100ms"));
    assert_eq!(status(&send(GREEDY, &node.listen, UNFINISHED_BODY)), 413);
}

#[test]
fn rebound_name_is_refused_on_every_listener() {
    let node = start(prepare("registry.invalid", "600s"));
    for key in ["listen", "pod_listen", "health", "metrics"] {
        let address = address(&node, key);
        for (name, is_refused) in [("page.example", true), ("localhost", false), ("mirror.lan", false)] {
            let host = address.replace("127.0.0.1", name);
            let caller = send(
                NODE,
                &address,
                &format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"),
            );
            assert_eq!(status(&caller) == 403, is_refused, "{key} {name}");
            assert_eq!(
                std::io::read_to_string(caller).unwrap().contains("`allowed_hosts`"),
                is_refused
            );
        }
    }
}

#[tokio::test]
async fn http2_is_served() {
    let node = start(prepare("registry.invalid", "600s"));
    let stream = tokio::net::TcpStream::connect(&node.metrics_listen).await.unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::get(format!("http://{}/metrics", node.metrics_listen))
        .body(())
        .unwrap();
    assert_eq!(
        client.send_request(request, true).unwrap().0.await.unwrap().status(),
        200
    );
}

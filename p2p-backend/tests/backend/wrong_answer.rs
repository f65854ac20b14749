//! One wrong answer of a registry fails one pull, whichever node has received it.

use std::net::Ipv4Addr;
use std::sync::Mutex;

use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::server::{Fault, Request, Response, Server};

use crate::node::{Node, ask, settle};

/// Above the size from which a lone mirror checks containerd's download afterwards. Its groups have several home nodes.
const SIZE: u64 = 33 << 20;

#[test]
fn wrong_byte_fails_no_second_pull_and_quarantines_no_node() {
    for offset in [0, 17 << 20, SIZE - 1] {
        let content = Content::noise(offset, SIZE);
        let served = content.clone();
        let registry = Server::start(Ipv4Addr::LOCALHOST.into(), move |request| {
            Response::file(request, &served)
        })
        .unwrap();
        let host = registry.address.to_string();
        let mut nodes = vec![Node::start(&host, 7, &[])];
        nodes.extend([(); 2].map(|()| Node::start(&host, 7, &[&nodes[0]])));
        nodes.iter().for_each(|node| node.wait_for_members(3));

        let path = format!("/v2/app/blobs/sha256:{}?ns={host}", content.sha256());
        let bytes = content.bytes();
        let pulls = |node: &Node| {
            ask(&node.listen, "GET", &path, "User-Agent: containerd/v2.1.0\r\n").is_ok_and(|(_, body)| body == bytes)
        };
        registry.state().fault = Some(Fault::Wrong(offset));
        // A second read of the piece may have overtaken the wrong one.
        let is_first_right = pulls(&nodes[0]);
        for node in [1, 2, 0] {
            assert!(
                pulls(&nodes[node]),
                "node {node}, byte {offset}, first pull right: {is_first_right}"
            );
        }

        settle(&nodes);
        for node in &nodes {
            assert_eq!(node.metric("nydus_p2p_swarm_quarantines_total"), 0, "byte {offset}");
        }
    }
}

#[test]
fn wrong_or_short_body_in_place_of_a_range_is_not_kept() {
    let content = Content::noise(1, 3 << 20);
    let bytes = content.bytes();
    let path = format!("/v2/app/blobs/sha256:{}", content.sha256());
    for bad in [Content::noise(2, content.size), Content::of(&bytes[..1000])] {
        let bad = Mutex::new(Some(bad));
        let good = content.clone();
        let answer = move |request: &Request| match request.method.as_str() {
            "GET" => {
                let body = bad.lock().unwrap().take().unwrap_or_else(|| good.clone());
                Response::whole(200, body).without_length()
            }
            _ => Response::file(request, &good),
        };
        let registry = Server::start(Ipv4Addr::LOCALHOST.into(), answer).unwrap();
        let node = Node::start(&registry.address.to_string(), 7, &[]);
        node.wait_for_members(1);
        assert_eq!(ask(&node.listen, "HEAD", &path, "").unwrap().0, 200);

        let pulls = || ask(&node.listen, "GET", &path, "").is_ok_and(|(_, body)| body == bytes);
        assert!(pulls() || pulls());
    }
}

#[test]
fn wrong_range_fails_no_later_pull() {
    let content = Content::noise(1, 3 << 20);
    let served = content.clone();
    let answer = move |request: &Request| Response::file(request, &served);
    let registry = Server::start(Ipv4Addr::LOCALHOST.into(), answer).unwrap();
    let node = Node::start(&registry.address.to_string(), 7, &[]);
    node.wait_for_members(1);
    let path = format!("/v2/app/blobs/sha256:{}", content.sha256());
    let bytes = content.bytes();

    registry.state().fault = Some(Fault::Wrong(5));
    let (_, range) = ask(&node.listen, "GET", &path, "Range: bytes=0-9\r\n").unwrap();
    assert_ne!(range, bytes[..10]);
    assert!(node.get(&path) == (200, bytes));
}

#[test]
fn second_wrong_answer_is_dropped_everywhere_too() {
    let content = Content::noise(1, SIZE);
    let served = content.clone();
    let answer = move |request: &Request| Response::file(request, &served);
    let registry = Server::start(Ipv4Addr::LOCALHOST.into(), answer).unwrap();
    let host = registry.address.to_string();
    let mut nodes = vec![Node::start(&host, 7, &[])];
    nodes.extend([(); 2].map(|()| Node::start(&host, 7, &[&nodes[0]])));
    nodes.iter().for_each(|node| node.wait_for_members(3));
    let path = format!("/v2/app/blobs/sha256:{}", content.sha256());
    let bytes = content.bytes();
    let pulls = |node: &Node| ask(&node.listen, "GET", &path, "").is_ok_and(|(_, body)| body == bytes);

    for node in &nodes[..2] {
        registry.state().fault = Some(Fault::Wrong(17 << 20));
        pulls(node);
        settle(&nodes);
    }
    registry.state().fault = None;
    assert!(nodes.iter().rev().all(pulls));
}

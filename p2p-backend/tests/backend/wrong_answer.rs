//! One wrong answer of a registry fails one pull, whichever node has received it.

use std::net::Ipv4Addr;

use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::server::{Fault, Response, Server};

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

//! `pod_listen` admits the node's own pods, as the usual network plugins attach them, and no other machine.

use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nydus_test_support::needs::{Need, met, skip};

use crate::node::Node;

/// Each caller has a network namespace of its name.
const NETWORKS: &str = r#"
    ip link set lo up
    mount -t tmpfs none /run
    join() { # NAME ADDRESS
        ip netns add $1; ip link add $1 type veth peer name eth0 netns $1; ip link set $1 up
        ip -n $1 address add $2 dev eth0; ip -n $1 link set eth0 up
    }
    join machine 10.0.0.2/24; ip address add 10.0.0.1/24 dev machine; ip route add default via 10.0.0.2
    ip -n machine address add 10.2.0.5/32 dev eth0
    join routed 10.1.1.2/32; ip route add 10.1.1.2 dev routed; ip -n routed route add default dev eth0
    join bridged 10.1.2.2/24; ip link add cni0 up type bridge; ip link set bridged master cni0
    ip address add 10.1.2.1/24 dev cni0; ip -n bridged route add default via 10.1.2.1
    join behind 10.1.3.2/24; ip address add 10.1.3.1/32 dev behind; ip -n behind route add default via 10.1.3.1
    ip route add 10.1.3.0/24 via 10.1.3.1 dev behind
"#;

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn is_admitted(network: &str, address: &str) -> bool {
    let said = sh(&format!(
        "ip netns exec {network} curl -qsS --noproxy '*' --interface {address} http://10.0.0.1:4004/files/none/a"
    ));
    assert!(said.contains("no sources") != said.contains("`pod_networks`"), "{said}");
    said.contains("no sources")
}

#[test]
fn other_machines_and_their_pods_are_refused_unless_listed() {
    let isolated = || {
        if !met(&["ip", "curl"].map(Need::Program)) {
            return;
        }
        if unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).is_err() {
            return skip("namespaces");
        }
        sh(&format!("mount --make-rprivate /; {NETWORKS}"));
        let mut node = Node::prepare("unused.test", 7, &[], "");
        node.edit("data_dir", "pod_listen = '0.0.0.0:4004'\npod_networks = []\ndata_dir");
        node.run();

        for (network, address) in [("routed", "10.1.1.2"), ("bridged", "10.1.2.2"), ("behind", "10.1.3.2")] {
            assert!(is_admitted(network, address), "{network}");
        }
        assert!(!is_admitted("machine", "10.0.0.2"));
        assert!(!is_admitted("machine", "10.2.0.5"));

        node.configure("pod_networks = []", "pod_networks = ['10.2.0.0/16']");
        assert!(!is_admitted("machine", "10.0.0.2"));
        assert!(is_admitted("machine", "10.2.0.5"));
    };
    std::thread::spawn(isolated).join().unwrap();
}

//! What a header of `hosts.toml` opens stays with the nodes that have it.

use std::fs;
use std::process::Command;

use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::MockRegistry;
use serde_json::{Value, json};

#[test]
fn lent_header_opens_nothing_for_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let site = MockRegistry::start();
    site.only("a", "Basic node");
    site.ask_for_password();
    let start = |name: &str, headers: Value, seeds: &[String]| {
        let dir = dir.path().join(name);
        let host = json!({"root": format!("{}/v2", site.url()), "headers": headers});
        fs::create_dir_all(dir.join("data")).unwrap();
        fs::write(
            dir.join("data/hosts.json"),
            json!({"registries": {"r.invalid": [host]}}).to_string(),
        )
        .unwrap();
        let config = Config::any_ports()
            .text("[[registry]]\nname = 'r.invalid'")
            .swarm(7, seeds, "");
        Mirror::start(Command::new(env!("CARGO_BIN_EXE_nydus-p2p")), &dir, &config).unwrap()
    };
    let lender = start("lender", json!([["Authorization", "Basic node"]]), &[]);
    let peer = start("peer", json!([]), std::slice::from_ref(&lender.swarm));
    for node in [&lender, &peer] {
        node.wait_for_members(2).unwrap();
    }
    // So many that each node is the home of some.
    for number in 0..16 {
        let path = site.blob("a", &vec![number; 100_000]) + "?ns=r.invalid";
        assert_eq!(
            [&peer, &lender, &peer].map(|node| node.get(&path, &[]).unwrap().status),
            [401, 200, 401]
        );
    }
}

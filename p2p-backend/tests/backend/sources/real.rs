//! huggingface.co and the machine's package index, through two nodes.

use std::process::Command;

use nydus_test_support::needs::skip_optional;
use nydus_test_support::sources::clients::{self, installed};

use super::*;

fn is_reachable(url: &str) -> bool {
    let reached = Command::new("curl")
        .args(["-sfL", "--max-time", "30", url])
        .output()
        .unwrap()
        .status
        .success();
    if !reached {
        skip_optional(url);
    }
    reached
}

/// Runs `read` on two nodes in turn; the second must get at least `size` bytes from the first, and next to none from
/// the source.
fn assert_shared(source: String, size: u64, read: impl Fn(&User, &Node)) {
    let nodes = cluster(&vec![source; 2]);
    let fetched = || {
        nodes
            .iter()
            .map(|node| node.metric("nydus_p2p_source_bytes_total{source=\"registry\"}"))
            .sum::<u64>()
    };
    read(&user(), &nodes[0]);
    let first = fetched();
    read(&user(), &nodes[1]);
    assert!(
        first >= size && fetched() <= first * 105 / 100,
        "{first} bytes for one node, {} for two",
        fetched()
    );
}

#[test]
#[ignore = "tool: downloads 91 MB from huggingface.co"]
fn real_model_is_shared() {
    let hub = "https://huggingface.co";
    let name = "sentence-transformers/all-MiniLM-L6-v2";
    if !installed() || !is_reachable(&format!("{hub}/api/models/{name}/revision/main")) {
        return;
    }
    assert_shared(source("hub", "huggingface", hub), 90_000_000, |user, node| {
        hf_download(
            user,
            "current",
            node,
            &[name, "config.json", "tokenizer.json", "model.safetensors"],
        )
        .unwrap();
        let weights = Content::of(std::fs::read(user.home.path().join("model/model.safetensors")).unwrap());
        let tree = get(node, &format!("/hf/hub/api/models/{name}/tree/main"), &[]);
        assert!(tree.text().contains(&weights.sha256()), "{tree:?}");
    });
}

#[test]
#[ignore = "tool: installs numpy and flask from the machine's index"]
fn real_packages_are_shared() {
    if !installed() {
        return;
    }
    // pip shows its configured index as the default of the option.
    let help = Command::new(clients::program("current/bin/pip"))
        .args(["index", "--help"])
        .env("COLUMNS", "999")
        .output()
        .unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    let index = help
        .split_once("Package Index (default ")
        .unwrap()
        .1
        .split(')')
        .next()
        .unwrap()
        .trim_end_matches('/');
    if !is_reachable(&format!("{index}/flask/")) {
        return;
    }
    assert_shared(source("pypi", "pypi", index), 10_000_000, |user, node| {
        install(
            user,
            "pip",
            &url(node, "/pypi/pypi/simple/"),
            &["--no-compile", "numpy", "flask"],
        )
        .unwrap();
        let check = "import flask, numpy; assert '/site/' in flask.__file__ and '/site/' in numpy.__file__";
        user.run(&["current/bin/python", "-c", check], &[("PYTHONPATH", "site")])
            .unwrap();
    });
}

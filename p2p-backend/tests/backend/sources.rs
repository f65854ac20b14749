//! Models, packages and files through `nydus-p2p` with default settings, from mocks, read by real clients and by raw
//! requests.

mod access;
mod branches;
mod buckets;
mod cluster;
mod consent;
mod current;
mod files;
mod hub;
mod index;
mod limits;
mod proxy_rules;
mod rate_limits;
mod real;
mod resumes;
mod tenants;

use std::net::Ipv4Addr;

use nydus_test_support::sources::answer::Answer;
use nydus_test_support::sources::clients::User;
use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::files::Files;
use nydus_test_support::sources::hub::Hub;
use nydus_test_support::sources::index::Index;
use nydus_test_support::sources::server::{Fault, Response, Server};

use crate::node::Node;

const MIB: u64 = 1 << 20;
const NO_CACHE: &str = "Cache-Control: no-cache";

fn bearer() -> String {
    format!("Authorization: Bearer {}", nydus_test_support::sources::hub::TOKEN)
}

/// All mocks.
struct Origins {
    hub: Hub,
    index: Index,
    files: Files,
}

impl Origins {
    fn start() -> Self {
        let ip = Ipv4Addr::LOCALHOST.into();
        Self {
            hub: Hub::start(ip).unwrap(),
            index: Index::start(ip).unwrap(),
            files: Files::start(ip).unwrap(),
        }
    }

    fn servers(&self) -> [&Server; 5] {
        [
            &self.hub.server,
            &self.hub.cdn,
            &self.index.server,
            &self.index.cdn,
            &self.files.server,
        ]
    }

    fn set(&self, fault: Option<Fault>) {
        self.servers().iter().for_each(|server| server.state().fault = fault);
    }

    /// Returns the configuration of the sources `hub`, `pypi`, `private`, `torch` and `data`.
    fn sources(&self) -> String {
        let index = self.index.server.url();
        source("hub", "huggingface", &self.hub.server.url())
            + &source("pypi", "pypi", &index)
            + &source("private", "pypi", &format!("{index}/private/simple/"))
            + &source("torch", "pypi", &format!("{index}/whl/cpu"))
            + &source("data", "files", &format!("{}/public/", self.files.server.url()))
    }

    /// The same with names that keep their meaning in an outage.
    fn offline_sources(&self) -> String {
        self.sources().replace("\nkind = ", "\noffline = \"30d\"\nkind = ")
    }

    fn node(&self) -> Node {
        cluster(&[self.sources()]).remove(0)
    }

    fn offline_node(&self) -> Node {
        cluster(&[self.offline_sources()]).remove(0)
    }

    /// Returns the path of a wheel at a mirror, as the source `pypi` links it.
    fn wheel(&self, name: &str) -> String {
        format!(
            "/pypi/pypi/files/{}/packages/ab/cd/{name}-py3-none-any.whl",
            self.index.cdn.address
        )
    }
}

fn source(name: &str, kind: &str, url: &str) -> String {
    format!("[[source]]\nname = {name:?}\nkind = {kind:?}\nurl = {url:?}\n")
}

/// Returns a node that is yet to be started.
fn prepare(sources: &str, seed: Option<&Node>) -> Node {
    let node = Node::prepare("registry.invalid", 7, seed.as_slice(), sources);
    if !sources.is_empty() {
        node.edit("data_dir", "pod_listen = \"127.0.0.1:0\"\ndata_dir");
    }
    node
}

/// Starts a node for each configuration of sources.
fn cluster(sources: &[String]) -> Vec<Node> {
    let mut nodes = Vec::new();
    for sources in sources {
        let mut node = prepare(sources, nodes.first());
        node.run();
        nodes.push(node);
    }
    nodes.iter().for_each(|node| node.wait_for_members(sources.len()));
    nodes
}

fn pid(node: &Node) -> u32 {
    node.pid().as_raw() as u32
}

fn url(node: &Node, path: &str) -> String {
    format!("http://{}{path}", node.listen)
}

fn get(node: &Node, path: &str, headers: &[&str]) -> Answer {
    Answer::to("GET", &url(node, path), headers).unwrap()
}

fn head(node: &Node, path: &str, headers: &[&str]) -> Answer {
    Answer::to("HEAD", &url(node, path), headers).unwrap()
}

#[track_caller]
fn assert_status(answer: &Answer, statuses: &[u16]) {
    assert!(
        statuses.contains(&answer.status),
        "expected {statuses:?}, got {answer:?}"
    );
}

#[track_caller]
fn assert_whole(answer: &Answer, content: &Content) {
    assert!(
        answer.status == 200 && answer.is_complete && answer.body == content.bytes(),
        "{answer:?}"
    );
}

fn user() -> User {
    User::new().unwrap()
}

#[track_caller]
fn assert_saved(user: &User, path: &str, content: &Content) {
    let bytes = std::fs::read(user.home.path().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert!(
        bytes == content.bytes(),
        "{path} has {} bytes, and not the right ones",
        bytes.len()
    );
}

/// Returns the files of a model, whose weights are in LFS.
fn model(seed: u64, weights: u64) -> Vec<(&'static str, Content)> {
    vec![
        ("model.safetensors", Content::noise(seed, weights)),
        (
            "config.json",
            Content::of(format!(r#"{{"model_type": "bert", "vocab_size": {seed}}}"#)),
        ),
        ("vocab.txt", Content::of("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nshoal\n")),
        ("notes/a b+ü.txt", Content::noise(seed, 3000)),
        ("notes/empty", Content::of("")),
    ]
}

/// Runs `hf download` of the `current` or `old` client into the folder `model`; returns its error output.
fn hf_download(user: &User, client: &str, node: &Node, words: &[&str]) -> anyhow::Result<String> {
    let program = format!("{client}/bin/hf");
    let endpoint = url(node, "/hf/hub");
    let words = [&[&program, "download", "--local-dir", "model"], words].concat();
    Ok(user.run(&words, &[("HF_ENDPOINT", &endpoint)])?.1)
}

#[track_caller]
fn assert_model(user: &User, files: &[(&str, Content)]) {
    for (path, content) in files {
        assert_saved(user, &format!("model/{path}"), content);
    }
}

/// Installs with `pip` or `uv` into the folder `site`.
fn install(user: &User, client: &str, index: &str, words: &[&str]) -> anyhow::Result<()> {
    let program: &[&str] = if client == "uv" {
        &["current/bin/uv", "pip"]
    } else {
        &["current/bin/pip"]
    };
    user.run(
        &[program, &["install", "--target", "site", "--index-url", index], words].concat(),
        &[],
    )
    .map(drop)
}

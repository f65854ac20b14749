//! Checks of docs/operate/security.md that no feature's tests cover.

use std::os::unix::fs::PermissionsExt as _;

use nydus_test_support::needs;
use nydus_test_support::registry::{blob_path, digest};

use crate::child;
use crate::node::{Node, ask};
use crate::server::{Reply, Server, sample};

#[test]
fn tcp_changes_no_state() {
    let node = Node::start("registry.invalid", 7, &[]);
    let forget = format!("/swarm/forget/{}", digest(&sample(1)));
    for address in [&node.listen, &node.metrics_listen] {
        for path in [
            "/preheat",
            "/cache/prune",
            "/cache/pin",
            "/puts",
            "/store/blobs",
            "/",
            "/status.json",
            &forget,
        ] {
            for method in ["POST", "PUT", "DELETE"] {
                let (status, _) = ask(address, method, path, "Content-Length: 0\r\n").unwrap();
                assert!([404, 405].contains(&status), "{method} {address}{path}: {status}");
            }
        }
        assert_eq!(
            ask(address, "GET", "/status", "").unwrap().0,
            404,
            "the status with private names"
        );
    }
    let socket = node.dir.path().join("data/control.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn weak_settings_are_logged() {
    let mut node = Node::prepare(
        "registry.invalid",
        7,
        &[],
        "[[registry]]\nname = 'lax.invalid'\nskip_verify = true",
    );
    let data = node.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o777)).unwrap();
    node.run();
    node.wait_for_log(&["WARN", "NOT verified for lax.invalid"]);
    node.wait_for_log(&["WARN", "writable by its group or by others"]);
    node.wait_for_members(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn redirects_never_reach_loopback() {
    /// Reserved for documentation.
    const OUTSIDE: &str = "203.0.113.7";
    if !child::is_child() {
        let hosts = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&hosts, "127.0.0.1 localhost inner.test\n").unwrap();
        return match child::run_in_network("security::redirects_never_reach_loopback", hosts.path(), OUTSIDE).await {
            Some(output) => child::succeeded(&output),
            None => needs::skip("a network namespace"),
        };
    }
    let target = Server::start_at("0.0.0.0:81".parse().unwrap(), |seen| Reply::ranged(seen, &sample(100))).await;
    let places = [
        "127.0.0.1",
        "localhost",
        "0.0.0.0",
        "[::ffff:127.0.0.1]",
        "inner.test",
        OUTSIDE,
    ];
    let _origin = Server::start_at(format!("{OUTSIDE}:80").parse().unwrap(), move |seen| {
        let place = places[seen
            .path()
            .split('/')
            .find_map(|part| part.parse::<usize>().ok())
            .unwrap()];
        if let Some(project) = seen.path().strip_prefix("/simple/") {
            let link = format!(
                "<a href=\"http://{place}:81/{}-1.whl\">1</a>",
                project.trim_end_matches('/')
            );
            return Reply::new(200).header("Content-Type", "text/html").body(link);
        }
        Reply::new(307).header("Location", format!("http://{place}:81/blob"))
    })
    .await;
    let node = Node::start_with(
        OUTSIDE,
        7,
        &[],
        &format!(
            "[[source]]\nname = 's'\nkind = 'files'\nurl = 'http://{OUTSIDE}'\n\
             [[source]]\nname = 'py'\nkind = 'pypi'\nurl = 'http://{OUTSIDE}/simple/'"
        ),
    );
    for (index, place) in places.iter().enumerate() {
        for path in [
            first_link(&node, &index.to_string()),
            format!("/files/s/{index}"),
            blob_path(&index.to_string(), &sample(100)),
        ] {
            let (status, body) = node.get(&path);
            let said = String::from_utf8_lossy(&body);
            assert!(
                if *place == OUTSIDE {
                    status == 200
                } else {
                    status >= 500 && said.contains("loopback")
                },
                "{place}: {said}"
            );
        }
        assert_eq!(target.seen().is_empty(), *place != OUTSIDE, "{place}");
    }
}

fn first_link(node: &Node, project: &str) -> String {
    let page = String::from_utf8(node.get(&format!("/pypi/py/simple/{project}/")).1).unwrap();
    let (_, link) = page.split_once("/files/").unwrap_or_else(|| panic!("{page}"));
    format!("/pypi/py/files/{}", link.split_once('"').unwrap().0)
}

/// An index on loopback may link to loopback, but `listen` has more rights than the caller of a package.
#[tokio::test(flavor = "multi_thread")]
async fn links_never_lead_into_the_mirror() {
    let listen = std::sync::Arc::new(std::sync::OnceLock::<String>::new());
    let linked = listen.clone();
    let origin = Server::start(move |seen| match seen.path() {
        "/simple/k/" => {
            let link = format!("<a href=\"http://{}/files/s/k-1.whl\">1</a>", linked.get().unwrap());
            Reply::new(200).header("Content-Type", "text/html").body(link)
        }
        _ => Reply::ranged(seen, &sample(100)),
    })
    .await;
    let source = |name, kind, path| {
        format!(
            "[[source]]\nname = '{name}'\nkind = '{kind}'\nurl = '{}'\n",
            origin.url(path)
        )
    };
    let node = Node::start_with(
        "unused.test",
        7,
        &[],
        &(source("s", "files", "/") + &source("py", "pypi", "/simple/")),
    );
    listen.set(node.listen.clone()).unwrap();
    assert_eq!(node.get("/files/s/k-1.whl").0, 200);
    assert_eq!(node.get(&first_link(&node, "k")).0, 403);
}

//! What the mirror answers to containerd's resolver. `tests/system/unconverted/pulls.rs` has the real one.

use std::net::TcpListener;
use std::process::Command;

use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::{MockRegistry, digest};

const AGENT: &str = "User-Agent: containerd/v2.1.0";

fn start(dir: &tempfile::TempDir, config: &Config) -> Mirror {
    let config = config.clone().set("data_dir", dir.path().join("data"));
    Mirror::start(Command::new(env!("CARGO_BIN_EXE_nydus-p2p")), dir.path(), &config).unwrap()
}

#[test]
fn download_stays_on_one_request() {
    let registry = MockRegistry::start();
    let bytes = vec![7; 5000];
    registry.blob("app", &bytes);
    let dir = tempfile::tempdir().unwrap();
    let mirror = start(&dir, &Config::any_ports().registry(&registry.host));
    let path = format!("/v2/app/blobs/{}?ns={}", digest(&bytes), registry.host);

    let whole = mirror.get(&path, &[AGENT, "Range: bytes=0-"]).unwrap();
    assert_eq!(
        (whole.status, whole.body.len(), whole.headers.get("content-range")),
        (200, 5000, None)
    );
    let rest = mirror.get(&path, &[AGENT, "Range: bytes=1000-"]).unwrap();
    assert_eq!(
        (rest.status, rest.body.len(), rest.headers.get("content-length")),
        (206, 4000, None)
    );
    assert!(rest.is_complete);
    assert_eq!(mirror.get(&path, &["Range: bytes=0-"]).unwrap().status, 206);
}

#[test]
fn unreachable_registry_costs_one_timeout() {
    // It never begins the TLS handshake.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let host = silent.local_addr().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = Config::any_ports().text(&format!("[[registry]]\nname = \"{host}\""));
    let mirror = start(&dir, &config);
    let requests = || {
        mirror
            .metric(r#"nydus_p2p_upstream_requests_total{source="registry"}"#)
            .unwrap()
    };
    let ask = |path: &str| {
        let answer = mirror
            .ask(&mirror.listen, "HEAD", &format!("/v2/app/{path}?ns={host}"), &[AGENT])
            .unwrap();
        assert!(
            answer.headers["location"].contains("i/o timeout"),
            "{:?}",
            answer.headers
        );
    };

    ask("manifests/latest");
    let first = requests();
    assert!(first > 0);
    for layer in 0..10 {
        ask(&format!("blobs/{}", digest(&[layer])));
        ask(&format!("manifests/{}", digest(&[layer])));
        ask(&format!("manifests/tag{layer}"));
    }
    assert_eq!(requests(), first);
    assert_eq!(
        mirror
            .metric(r#"nydus_p2p_requests_total{kind="manifest",code="502"}"#)
            .unwrap(),
        21
    );
}

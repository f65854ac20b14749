//! `curl -C -` on a node that cannot hash the beginning before it has to answer.

use std::process::Command;

use super::*;

const KEPT: u64 = 20 * MIB + 7;

/// Returns curl's exit status. The beginning of the file arrives only after curl has got a byte.
fn resume(origins: &Origins, node: &Node, path: &str, file: &std::path::Path) -> Option<i32> {
    origins.hub.cdn.state().holds_below = MIB;
    let mut curl = Command::new("curl");
    let mut curl = curl
        .args(["-sfN", "--noproxy", "*", "-C", "-", &url(node, path), "-o"])
        .arg(file)
        .spawn()
        .unwrap();
    node.until("a resumed byte", || {
        file.metadata().unwrap().len() > KEPT || curl.try_wait().unwrap().is_some()
    })
    .unwrap();
    origins.hub.cdn.state().holds_below = 0;
    curl.wait().unwrap().code()
}

#[test]
fn cold_node_resumes_and_wrong_bytes_make_the_client_start_over() {
    let origins = Origins::start();
    let node = origins.node();
    let file = node.dir.path().join("download");
    for (seed, fault) in [(1, None), (2, Some(Fault::Wrong(KEPT)))] {
        let content = Content::noise(seed, 22 * MIB);
        let commit = origins.hub.push("org/model", &[("model.gguf", content.clone())]);
        let path = format!("/hf/hub/org/model/resolve/{commit}/model.gguf");
        std::fs::write(&file, &content.bytes()[..KEPT as usize]).unwrap();
        origins.hub.cdn.state().fault = fault;
        let status = resume(&origins, &node, &path, &file);
        if fault.is_none() {
            assert!(
                status == Some(0) && std::fs::read(&file).unwrap() == content.bytes(),
                "curl: {status:?}"
            );
        } else {
            assert!(
                status != Some(0) && (KEPT + 1..content.size).contains(&file.metadata().unwrap().len()),
                "curl: {status:?}"
            );
            assert_whole(&get(&node, &path, &[&format!("Range: bytes={}-", KEPT + 1)]), &content);
        }
    }
}

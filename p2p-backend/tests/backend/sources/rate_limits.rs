//! A hub that counts and limits requests.

use std::time::Duration;

use nydus_test_support::sources::clients::installed;
use nydus_test_support::sources::hub::TOKEN;
use nydus_test_support::sources::rate_limit::Quota;

use super::*;

const ONLY_ACCOUNTS: Option<Quota> = Some(Quota {
    anonymous: 0,
    account: 1000,
    window: Duration::from_secs(3000),
});

fn files(seed: u64, count: u64, size: impl Fn(u64) -> u64) -> Vec<(String, Content)> {
    (0..count)
        .map(|at| (format!("part-{at}.bin"), Content::noise(seed * 1000 + at, size(at))))
        .collect()
}

#[test]
fn limit_reaches_anonymous_callers_and_holds_up_no_token() {
    for count in [1, 3] {
        let origins = Origins::start();
        let hub = &origins.hub;
        let nodes = cluster(&vec![origins.sources(); count]);
        let node = &nodes[0];
        let files = files(1, 8, |at| if at < 6 { 500 } else { 9 * MIB });
        let base = format!("/hf/hub/org/model/resolve/{}", hub.push("org/model", &files));
        // The limit strikes between HEAD and GET.
        let tree = base.replace("/org/model/resolve/", "/api/models/org/model/tree/") + "?recursive=true";
        assert_status(&get(node, &tree, &[]), &[200]);
        assert_status(&head(node, &format!("{base}/part-0.bin"), &[]), &[200]);
        hub.limit().reset(ONLY_ACCOUNTS);
        for (name, content) in &files[1..] {
            let path = format!("{base}/{name}");
            let limited = get(node, &path, &[]);
            let wait = limited.header("retry-after");
            assert!(
                limited.status == 429 && wait.parse::<u32>().unwrap() > 2000,
                "{count} nodes, {name}: {limited:?}"
            );
            assert_eq!(limited.header("ratelimit"), format!("\"resolvers\";r=0;t={wait}"));
            assert_whole(&get(node, &path, &[&bearer()]), content);
            assert_whole(&get(node, &path, &[]), content);
        }
        let refused = hub.limit().refused;
        assert!(
            (1..=count as u64).contains(&refused),
            "{count} nodes were refused {refused} times"
        );
        hub.limit().reset(None);
        // The API has a limit of its own.
        assert_status(&get(node, "/hf/hub/api/models/org/model", &[]), &[200]);
    }
}

#[test]
fn token_gets_no_stale_answer_at_the_anonymous_limit() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.node();
    let paths = [
        "/hf/hub/org/model/resolve/main/config.json",
        "/hf/hub/api/models/org/model",
        "/hf/hub/api/models/org/model/refs",
    ];
    hub.push("org/model", &model(9, MIB));
    paths
        .iter()
        .for_each(|path| assert_status(&get(&node, path, &[&bearer()]), &[200]));
    assert!(
        hub.server
            .take_requests()
            .iter()
            .all(|request| request.header("authorization").is_empty())
    );
    hub.limit().reset(ONLY_ACCOUNTS);
    for (seed, path) in (0..).zip(paths) {
        let commit = hub.push("org/model", &model(seed, MIB));
        let answer = get(&node, path, &[&bearer(), NO_CACHE]);
        assert!(
            answer.status == 200 && format!("{answer:?}").contains(&commit) && answer.header("warning").is_empty(),
            "{answer:?}"
        );
    }
}

#[test]
fn open_file_and_tree_open_no_gated_one() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.node();
    // Without LFS the tree masks nothing.
    let files = ["README.md", "LICENSE", "a.json", "b.json"].map(|name| (name, Content::of(name)));
    let commit = hub.push("org/gated", &files);
    let at = |name: &str| format!("/hf/hub/org/gated/resolve/{commit}/{name}");
    let tree = format!("/hf/hub/api/models/org/gated/tree/{commit}?recursive=true");
    assert_status(&get(&node, &tree, &[]), &[200]);
    // Each token then asks for the open files itself.
    hub.limit().reset(ONLY_ACCOUNTS);
    let other = &["Authorization: Bearer hf_other"];
    files
        .iter()
        .for_each(|(name, content)| assert_whole(&get(&node, &at(name), &[&bearer()]), content));
    files[..2]
        .iter()
        .for_each(|(name, content)| assert_whole(&get(&node, &at(name), other), content));
    for (fault, status) in [(Some(Fault::Down), 502), (None, 403)] {
        origins.set(fault);
        assert_status(&head(&node, &at("b.json"), other), &[status]);
        assert_status(&head(&node, &at("b.json"), &[]), &[429]);
    }
}

/// Compares the requests of `hf download` on all nodes at once with those of as many direct downloads.
fn assert_crowd_costs_no_more_than_alone(repository: &str, count: usize, files: &[(String, Content)]) {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let hub = &origins.hub;
    let nodes = cluster(&vec![origins.sources(); count]);
    hub.push(repository, files);
    let download = |endpoint: String| {
        let user = user();
        let variables = [
            ("HF_ENDPOINT", &*endpoint),
            ("HF_HUB_DISABLE_XET", "1"),
            ("HF_TOKEN", TOKEN),
        ];
        user.run(
            &["current/bin/hf", "download", "--local-dir", ".", repository],
            &variables,
        )
        .unwrap();
        files
            .iter()
            .for_each(|(name, content)| assert_saved(&user, name, content));
    };
    download(hub.server.url());
    let direct = hub.limit().counted;
    hub.limit().reset(Some(Quota {
        anonymous: direct,
        account: count as u64 * direct,
        window: Duration::from_secs(300),
    }));
    std::thread::scope(|scope| {
        nodes
            .iter()
            .for_each(|node| drop(scope.spawn(|| download(url(node, "/hf/hub")))));
    });
    let counted = hub.limit().counted;
    println!("{repository}: {count} nodes send {counted} requests, and one direct download {direct}");
    assert!(
        counted <= count as u64 * direct,
        "{counted} requests, and {direct} directly"
    );
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn crowd_costs_no_more_requests_than_without_mirrors() {
    assert_crowd_costs_no_more_than_alone("org/model", 3, &files(1, 100, |at| 500 + at % 2 * 100_000));
}

#[test]
#[ignore = "slow: runs eight nodes and clients, three times"]
fn eight_nodes_cost_no_more_requests_than_without_mirrors() {
    for repository in ["org/model", "org/gated"] {
        assert_crowd_costs_no_more_than_alone(repository, 8, &files(1, 300, |at| 500 + at % 2 * 100_000));
    }
    assert_crowd_costs_no_more_than_alone(
        "org/large",
        8,
        &files(1, 300, |at| if at % 6 == 0 { 17 * MIB } else { 500 }),
    );
}

#[test]
fn nodes_share_the_address_of_a_large_file() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let nodes = cluster(&vec![origins.sources(); 3]);
    let files = files(1, 5, |_| 12 * MIB);
    let commit = hub.push("org/model", &files);
    let at = |name: &str| format!("/hf/hub/org/model/resolve/{commit}/{name}");
    for node in &nodes {
        assert_status(
            &get(
                node,
                &format!("/hf/hub/api/models/org/model/tree/{commit}?recursive=true"),
                &[],
            ),
            &[200],
        );
        assert_status(&head(node, &at(&files[0].0), &[]), &[200]);
    }
    hub.limit().reset(None);
    for (name, content) in &files[1..] {
        for (first, node) in (0..).step_by(4 << 20).zip(&nodes) {
            let part = get(node, &at(name), &[&format!("Range: bytes={first}-{}", first + 9)]);
            assert_eq!(part.body, content.bytes()[first..first + 10], "{part:?}");
        }
    }
    // One for each file, and another if a peer is late. Each node would ask for itself otherwise.
    assert!(
        (4..8).contains(&hub.limit().counted),
        "{:#?}",
        hub.server.take_requests()
    );
}

#[test]
fn one_refusal_closes_all_files_and_commits() {
    for habit in ["gated", "private"] {
        let origins = Origins::start();
        let hub = &origins.hub;
        let node = origins.node();
        let at = |revision: &str, file: u64| format!("/hf/hub/org/model/resolve/{revision}/part-{file}.bin");
        let paths = [1, 2].map(|seed| at(&hub.push("org/model", &files(seed, 2, |_| 500)), 1));
        let all_have = |headers: &[&str], status| {
            for path in &paths {
                assert_status(&head(&node, path, headers), &[status]);
            }
        };
        all_have(&[], 200);
        hub.set_habit("org/model", habit);
        assert_status(&head(&node, &at("main", 0), &[]), &[401]);
        origins.set(Some(Fault::Down));
        all_have(&[], 502);
        origins.set(None);
        hub.server.take_requests();
        all_have(&[&bearer()], 200);
        assert!(
            hub.server
                .take_requests()
                .iter()
                .all(|request| !request.header("authorization").is_empty())
        );
        all_have(&[], 401);
    }
}

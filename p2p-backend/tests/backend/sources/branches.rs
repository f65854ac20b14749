//! A branch has one commit on a node, on every route.

use std::time::Duration;

use nix::sys::signal::Signal;
use nydus_test_support::sources::rate_limit::Quota;

use super::*;

const REPOSITORIES: [&str; 2] = ["org/open", "org/gated"];
/// The first is open in a gated repository, and the last is in LFS.
const FILES: [&str; 4] = ["README.md", "config.json", "vocab.txt", "model.safetensors"];
const STEPS: usize = 500;

/// Each file begins with its version, and the tree has a name with it.
fn push(hub: &Hub, repository: &str, version: usize) -> String {
    let content = |name: &str| {
        Content::repeated(
            &format!("v{version}v {repository} {name}"),
            if name == FILES[3] { 100_000 } else { 99 },
        )
    };
    let names = FILES.map(str::to_owned).into_iter().chain([format!("v{version}v")]);
    hub.push(
        repository,
        &Vec::from_iter(names.map(|name| (name.clone(), content(&name)))),
    )
}

/// Returns the versions of which an answer has anything.
fn versions_in(answer: &Answer, commits: &[String]) -> Vec<usize> {
    let text = answer.text() + answer.header("x-repo-commit");
    (0..commits.len())
        .filter(|at| text.contains(&format!("v{at}v")) || text.contains(&commits[*at]))
        .collect()
}

fn routes(repository: &str, branch: &str) -> Vec<String> {
    let files = FILES.map(|file| format!("/hf/hub/{repository}/resolve/{branch}/{file}"));
    let api = [
        format!("/revision/{branch}"),
        format!("/tree/{branch}"),
        format!("/tree/{branch}?recursive=true"),
        "/refs".into(),
        String::new(),
    ];
    files
        .into_iter()
        .chain(api.map(|route| format!("/hf/hub/api/models/{repository}{route}")))
        .collect()
}

#[test]
#[ignore = "slow: takes a minute or more"]
fn no_order_of_moves_and_faults_gives_a_replaced_commit_or_a_gated_file() {
    let seed = std::env::var("SHOAL_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = fastrand::Rng::with_seed(seed);
    let origins = Origins::start();
    let hub = &origins.hub;
    let mut nodes = cluster(&vec![origins.offline_sources(); 3]);
    let mut commits = REPOSITORIES.map(|repository| vec![push(hub, repository, 0)]);
    let mut told: [[Option<String>; 2]; 3] = Default::default();
    let mut is_down = false;
    let mut fresh_and_stale = [0, 0];
    for step in 0..STEPS {
        let node = random.usize(..nodes.len());
        let which = random.usize(..REPOSITORIES.len());
        let repository = REPOSITORIES[which];
        let commits = &mut commits[which];
        match random.u32(..100) {
            0..4 => commits.push(push(hub, repository, commits.len())),
            4..7 => hub.set_branch(repository, "main", random.choice(commits.iter().map(String::as_str))),
            7..13 => {
                is_down = !is_down;
                hub.server.state().fault = random.choice([Fault::Down, Fault::Status(503)]).filter(|_| is_down);
            }
            13..16 => {
                let quota = Quota {
                    anonymous: random.u64(..3),
                    account: random.u64(..9),
                    window: Duration::from_secs(1),
                };
                hub.limit().reset(Some(quota).filter(|_| random.u8(..3) == 0));
            }
            // The first node is the seed.
            16 if node > 0 => {
                nodes[node].kill(Signal::SIGTERM);
                nodes[node].run();
                nodes[node].wait_for_members(3);
            }
            _ => {
                let path = random.choice(routes(repository, "main")).unwrap();
                let caller = random
                    .choice([
                        "X-Anonymous: 1".into(),
                        "Authorization: Bearer hf_other".into(),
                        bearer(),
                    ])
                    .unwrap();
                let headers = [&*caller, NO_CACHE];
                // Bytes that no node has would be waited for.
                let ask = if is_down && FILES[..3].iter().any(|file| path.ends_with(file)) {
                    head
                } else {
                    get
                };
                let answer = ask(&nodes[node], &path, &headers[..random.usize(1..=2)]);
                let told = &mut told[node][which];
                *told = hub.take_stated().pop().or(told.take());
                let context =
                    format!("seed {seed}, step {step}, node {node}, told {told:?}, {caller}, {path}: {answer:?}");
                let is_protected =
                    which == 1 && FILES[1..].iter().any(|file| path.ends_with(file)) && caller != bearer();
                if answer.status != 200 {
                    let is_failure = answer.status == 429 || (is_down && answer.status >= 500);
                    assert!(
                        is_failure || (is_protected && [401, 403].contains(&answer.status)),
                        "{context}"
                    );
                    continue;
                }
                assert!(!is_protected, "{context}");
                let [version] = versions_in(&answer, commits)[..] else {
                    panic!("not one commit: {context}")
                };
                assert!(told.as_ref().is_none_or(|told| *told == commits[version]), "{context}");
                fresh_and_stale[usize::from(!answer.header("warning").is_empty())] += 1;
            }
        }
    }
    assert!(
        fresh_and_stale.iter().all(|answers| *answers >= 10),
        "{fresh_and_stale:?}"
    );
}

#[test]
fn any_answer_moves_every_route_across_a_restart() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let mut node = origins.offline_node();
    let all = routes("org/open", "main");
    let commits = [0, 1].map(|version| {
        let commit = push(hub, "org/open", version);
        all.iter()
            .for_each(|path| assert_status(&get(&node, path, &[NO_CACHE]), &[200]));
        commit
    });
    for (at, telling) in all.iter().enumerate().skip(3) {
        let version = (at + 1) % 2;
        origins.set(None);
        hub.set_branch("org/open", "main", Some(&commits[version]));
        assert_status(&get(&node, telling, &[NO_CACHE]), &[200]);
        origins.set(Some(Fault::Down));
        if version == 0 {
            node.kill(Signal::SIGTERM);
            node.run();
        }
        for path in &all {
            let answer = get(&node, path, &[]);
            assert_eq!(
                (answer.status, versions_in(&answer, &commits)),
                (200, vec![version]),
                "{path} after {telling}"
            );
        }
    }
}

#[test]
fn deleted_branch_does_not_return_in_an_outage() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.offline_node();
    hub.set_branch("org/open", "dev", Some(&push(hub, "org/open", 0)));
    let all = routes("org/open", "dev");
    all.iter()
        .for_each(|path| assert_status(&get(&node, path, &[]), &[200]));
    hub.set_branch("org/open", "dev", None);
    assert_status(&get(&node, &all[0], &[NO_CACHE]), &[404]);
    origins.set(Some(Fault::Down));
    for path in &all[1..] {
        let answer = get(&node, path, &[]);
        assert_eq!(answer.status == 200, !path.contains("/dev"), "{path}: {answer:?}");
        assert!(!answer.text().contains("heads/dev"), "{answer:?}");
    }
}

#[test]
fn list_of_commits_begins_with_that_of_the_files() {
    let origins = Origins::start();
    let node = origins.node();
    let file = "/hf/hub/org/model/resolve/main/config.json";
    origins.hub.push("org/model", &model(1, MIB));
    assert_status(&get(&node, file, &[]), &[200]);
    let new = origins.hub.push("org/model", &model(2, MIB));
    assert!(
        get(&node, "/hf/hub/api/models/org/model/commits/main", &[NO_CACHE])
            .text()
            .contains(&new)
    );
    assert_eq!(head(&node, file, &[]).header("x-repo-commit"), new);
}

//! One node in front of a hub.

use nix::sys::signal::Signal;
use nydus_test_support::sources::clients::installed;
use nydus_test_support::sources::hub::TOKEN;
use serde_json::Value;

use super::*;

fn json(answer: &Answer) -> Value {
    assert_status(answer, &[200]);
    serde_json::from_slice(&answer.body).unwrap()
}

#[test]
fn real_clients_work_unchanged() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let hub = &origins.hub;
    let files = model(1, 2 * MIB);
    let gated = model(2, MIB);
    let rows = Content::noise(3, MIB);
    hub.push("org/paged", &files);
    hub.push("org/bert", &files);
    hub.push("org/gated", &gated);
    hub.push("datasets/org/rows", &[("data/train.parquet", rows.clone())]);
    [&hub.server, &hub.cdn]
        .iter()
        .for_each(|server| server.state().finds_callers = true);
    let node = origins.node();
    for client in ["current", "old"] {
        let user = user();
        let python = format!("{client}/bin/python");
        let words = [&python, "-c", include_str!("hub_client.py"), TOKEN, client];
        user.run(&words, &[("HF_ENDPOINT", &url(&node, "/hf/hub"))]).unwrap();
        assert_model(&user, &files);
        assert_saved(&user, "rows/data/train.parquet", &rows);
        assert_saved(&user, "gated", &gated[0].1);
    }
    for request in [hub.server.take_requests(), hub.cdn.take_requests()].concat() {
        assert_eq!(
            request.caller,
            Some(pid(&node)),
            "a client bypassed the mirror: {request:?}"
        );
        assert!(
            !request.target.contains("xet-read-token"),
            "a client turned to Xet: {request:?}"
        );
    }
}

#[test]
fn vast_file_is_left_to_xet_only_for_clients_that_need_its_size() {
    const SCRIPT: &str = "import huggingface_hub as hub
for name in 'small', 'vast':
    file = hub.get_hf_file_metadata(hub.hf_hub_url('org/model', name))
    print(file.size, bool(file.xet_file_data), len(file.commit_hash), len(file.etag))";
    if !installed() {
        return;
    }
    let origins = Origins::start();
    origins.hub.push(
        "org/model",
        &[
            ("small", Content::noise(1, MIB)),
            ("vast", Content::noise(2, 50_000_000_001)),
        ],
    );
    let node = origins.node();
    for (python, vast) in [
        ("old/bin/python", "50000000001 True"),
        ("current/bin/python", "None False"),
    ] {
        let (printed, _) = user()
            .run(&[python, "-c", SCRIPT], &[("HF_ENDPOINT", &url(&node, "/hf/hub"))])
            .unwrap();
        assert_eq!(printed, format!("{MIB} False 40 64\n{vast} 40 64\n"));
    }
    for (version, gets_xet) in [("1.4.1", true), ("1.30.0", true), ("1.31.0", false)] {
        let agent = format!("User-Agent: unknown/None; hf_hub/{version}; python/3.11");
        let answer = head(&node, "/hf/hub/org/model/resolve/main/vast", &[&agent]);
        assert_eq!(!answer.header("x-xet-hash").is_empty(), gets_xet, "{version}");
    }
}

#[test]
fn answers_hide_xet_and_redirects() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let mut files = model(1, 9 * MIB);
    files.push(("vast.gguf", Content::noise(2, 50_000_000_001)));
    let commit = hub.push("org/paged", &files);
    let node = origins.node();

    // As llama.cpp: the commit from `refs`, only the first page of the tree, and a file.
    assert_eq!(
        json(&get(&node, "/hf/hub/api/models/org/paged/refs", &[]))["branches"][0]["targetCommit"],
        commit
    );
    let tree = get(
        &node,
        &format!("/hf/hub/api/models/org/paged/tree/{commit}?recursive=true"),
        &[],
    );
    assert!(
        !tree.text().contains("xetHash") && tree.header("link").is_empty(),
        "{tree:?}"
    );
    let entries = json(&tree);
    let base = format!("/hf/hub/org/paged/resolve/{commit}");
    for (path, content) in &files[..3] {
        let entry = entries
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry["path"] == *path)
            .unwrap();
        let etag = entry["lfs"].get("oid").unwrap_or(&entry["oid"]).to_string();
        let answer = head(&node, &format!("{base}/{path}"), &[]);
        let stated = ["x-repo-commit", "etag", "content-length"].map(|name| answer.header(name));
        assert_eq!(
            (answer.status, stated),
            (200, [&commit, &etag, &content.size.to_string()].map(String::as_str))
        );
        assert!(!format!("{:?}", answer.headers).contains("xet"), "{answer:?}");
    }

    // The first read has a range, to which the hub would bind its signature.
    let weights = format!("{base}/model.safetensors");
    let bytes = files[0].1.bytes();
    for (range, part) in [
        ("5000000-5000099", &bytes[5_000_000..5_000_100]),
        ("-10", &bytes[bytes.len() - 10..]),
    ] {
        let answer = get(&node, &weights, &[&format!("Range: bytes={range}")]);
        assert!(answer.status == 206 && answer.body == part, "{answer:?}");
    }
    assert_whole(&get(&node, &weights, &[]), &files[0].1);
    assert_status(&get(&node, &weights, &["Range: bytes=99999999-"]), &[416]);
    let resolves = hub
        .server
        .take_requests()
        .into_iter()
        .filter(|request| request.path().ends_with(".safetensors"));
    assert!(resolves.count() <= 2);
    assert!(
        hub.cdn
            .take_requests()
            .iter()
            .all(|request| request.target.ends_with("Signature=any"))
    );

    let vast = head(&node, &format!("{base}/vast.gguf"), &[]);
    assert!(
        vast.status == 200 && ["content-length", "x-linked-size"].map(|name| vast.header(name)) == [""; 2],
        "{vast:?}"
    );
    // Clients that have a tree from the hub itself ask for this.
    let token = get(
        &node,
        &format!("/hf/hub/api/models/org/paged/xet-read-token/{commit}"),
        &[],
    );
    assert_eq!(json(&token)["accessToken"], "xet");
    assert_status(&get(&node, "/hf/hub/api/agent-harnesses", &[]), &[404]);
}

#[test]
fn failures_are_relayed_as_clients_need() {
    let origins = Origins::start();
    origins.hub.push("org/model", &model(1, MIB));
    let node = origins.node();
    let path = "/hf/hub/org/model/resolve/main/model.safetensors";
    let missing = head(&node, "/hf/hub/org/model/resolve/main/missing", &[]);
    assert_eq!((missing.status, missing.header("x-error-code")), (404, "EntryNotFound"));
    assert_eq!(
        get(&node, "/hf/hub/api/models/org/missing", &[]).header("x-error-message"),
        "Sorry: RepoNotFound"
    );

    origins.set(Some(Fault::Status(429)));
    let limited = get(&node, "/hf/hub/api/models/org/model/revision/main", &[]);
    assert_eq!(
        (limited.status, limited.header("retry-after")),
        (429, "1"),
        "{limited:?}"
    );
    assert!(limited.header("ratelimit").contains("r=0"), "{limited:?}");
    // Clients retry a GET after 429, and not after 503. They would remember `EntryNotFound` for ever.
    for fault in [Fault::Status(503), Fault::Down] {
        origins.set(Some(fault));
        let answer = get(&node, path, &[]);
        assert!(
            answer.status == 429 && !answer.header("retry-after").is_empty(),
            "{fault:?}: {answer:?}"
        );
        assert_status(&head(&node, path, &[]), &[429, 502, 503, 504]);
    }
    origins.set(None);
    assert_whole(&until_served(&node, path), &model(1, MIB)[0].1);
}

/// Retries as clients do.
fn until_served(node: &Node, path: &str) -> Answer {
    node.until("an answer other than 429", || {
        Some(get(node, path, &[])).filter(|answer| answer.status != 429)
    })
    .unwrap()
}

#[test]
fn branch_moves_between_head_and_get() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let old = model(1, MIB);
    let new = model(2, MIB);
    let first = hub.push("org/model", &old);
    let node = origins.node();
    let at = |revision: &str, path: &str| format!("/hf/hub/org/model/resolve/{revision}/{path}");
    let heads = [0, 1].map(|file| head(&node, &at("main", old[file].0), &[]));
    let second = hub.push("org/model", &new);
    for (file, answer) in heads.iter().enumerate() {
        let path = at("main", old[file].0);
        assert_eq!(answer.header("x-repo-commit"), first);
        assert_eq!(
            head(&node, &path, &[NO_CACHE]).header("x-repo-commit"),
            second,
            "another caller sees the move"
        );
        // A client reads `Location` if there is one, and stores the bytes under the ETag of its HEAD.
        let location = answer
            .headers
            .get("location")
            .cloned()
            .unwrap_or_else(|| url(&node, &path));
        assert_whole(&Answer::to("GET", &location, &[]).unwrap(), &old[file].1);
        assert_whole(&get(&node, &path, &[]), &new[file].1);
    }
    hub.server.take_requests();
    assert_status(&head(&node, &at(&first, old[0].0), &[]), &[200]);
    assert!(hub.server.take_requests().is_empty(), "HEAD of a commit has a grant");
}

#[test]
fn wrong_bytes_never_complete_a_response() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.node();
    let long_name = "long/".repeat(120) + "name";
    for (seed, server, name, size, first) in [
        (1, &hub.cdn, "lfs", 3 * MIB, None),
        (2, &hub.server, "git", 90_000, None),
        (3, &hub.cdn, "range", 3 * MIB, Some(0)),
        (4, &hub.cdn, "resumed", 3 * MIB, Some(10)),
        (5, &hub.cdn, &long_name, 3 * MIB, None),
    ] {
        let content = Content::noise(seed, size);
        let path = format!(
            "/hf/hub/org/model/resolve/{}/{name}",
            hub.push("org/model", &[(name, content.clone())])
        );
        let (bytes, from) = (content.bytes(), |first: usize| format!("Range: bytes={first}-"));
        server.state().fault = Some(Fault::Wrong(20));
        let answer = Answer::to("GET", &url(&node, &path), first.map(from).as_deref().as_slice());
        assert_eq!(server.state().fault, None);
        match answer {
            Ok(answer) => {
                let rest = &bytes[first.filter(|_| answer.status == 206).unwrap_or(0)..];
                assert!(
                    answer.status >= 400 || !answer.is_complete || answer.body == rest,
                    "{name}: {answer:?}"
                );
                if answer.status < 400 && !rest.starts_with(&answer.body) {
                    assert_whole(&get(&node, &path, &[&from(answer.body.len())]), &content);
                }
            }
            // A short response may break off before its headers have left.
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::UnexpectedEof, "{name}"),
        }
        assert_whole(&until_served(&node, &path), &content);
    }
}

#[test]
fn spoilt_resume_starts_over_after_a_restart() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let mut node = origins.node();
    let files = [
        ("spoilt", Content::noise(1, 3 * MIB)),
        ("sound", Content::noise(2, 3 * MIB)),
    ];
    let base = format!("/hf/hub/org/model/resolve/{}", hub.push("org/model", &files));
    hub.cdn.state().fault = Some(Fault::Wrong(20));
    let broken = get(&node, &format!("{base}/spoilt"), &[]);
    assert!(
        !broken.is_complete && !files[0].1.bytes().starts_with(&broken.body),
        "{broken:?}"
    );
    node.kill(Signal::SIGTERM);
    node.run();
    assert_whole(
        &get(&node, &format!("{base}/spoilt"), &["Range: bytes=1000-"]),
        &files[0].1,
    );

    assert_whole(&get(&node, &format!("{base}/sound"), &[]), &files[1].1);
    let rest = get(&node, &format!("{base}/sound"), &["Range: bytes=1000-"]);
    assert!(
        rest.status == 206 && rest.body == files[1].1.bytes()[1000..],
        "{rest:?}"
    );
}

#[test]
fn refusal_ends_service_in_an_outage() {
    let origins = Origins::start();
    origins.hub.push("org/model", &model(1, MIB));
    let mut node = origins.offline_node();
    let failed = &[401, 429, 502, 503, 504][..];
    for (fault, statuses) in [
        (None, &[200][..]),
        (Some(Fault::Status(429)), &[200]),
        (Some(Fault::Status(401)), &[401]),
        (Some(Fault::Down), failed),
    ] {
        origins.set(fault);
        for path in [
            "/hf/hub/api/models/org/model/revision/main",
            "/hf/hub/org/model/resolve/main/config.json",
        ] {
            assert_status(&get(&node, path, &[NO_CACHE]), statuses);
        }
        // A node asks nothing while it knows of a rate limit.
        if matches!(fault, Some(Fault::Status(429))) {
            node.kill(Signal::SIGTERM);
            node.run();
        }
    }
}

#[test]
fn clients_recover_from_wrong_and_cut_bodies() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.node();
    for (seed, client, fault) in [
        (1, "current", Fault::Wrong(MIB)),
        (2, "old", Fault::Wrong(MIB)),
        (3, "current", Fault::Cut(1_500_000)),
    ] {
        // Clients write in blocks of 10 MiB, so they keep nothing of a smaller file that breaks off.
        let user = user();
        let files = model(seed, 14 * MIB);
        let commit = hub.push("org/model", &files);
        hub.cdn.state().fault = Some(fault);
        let download = || hf_download(&user, client, &node, &["org/model", "--revision", &commit]);
        // The old client resumes on its next run.
        let first_run = download();
        let has_broken_off = first_run
            .as_ref()
            .map_or(true, |errors| errors.contains("Trying to resume"));
        assert!(
            has_broken_off || fault != Fault::Wrong(MIB),
            "{client} got no wrong bytes: {first_run:?}"
        );
        first_run
            .or_else(|error| if client == "old" { download() } else { Err(error) })
            .unwrap();
        assert_eq!(hub.cdn.state().fault, None);
        assert_model(&user, &files);
    }
}

#[test]
fn file_that_is_always_wrong_ends_in_an_error() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.node();
    hub.push("org/model", &[("weights", Content::noise(1, 3 * MIB))]);
    hub.cdn.state().fault = Some(Fault::AlwaysWrong(20));
    let answers: Vec<Answer> = (0..4)
        .map(|_| get(&node, "/hf/hub/org/model/resolve/main/weights", &[]))
        .collect();
    assert!(
        answers[..3]
            .iter()
            .all(|answer| answer.status == 429 || !answer.is_complete),
        "{answers:?}"
    );
    assert!(
        answers[3].status == 502 && answers[3].text().contains("other bytes than the hash"),
        "{answers:?}"
    );
}

#[test]
fn all_kinds_of_repository_and_long_paths_are_shared() {
    let origins = Origins::start();
    let nodes = cluster(&vec![origins.sources(); 3]);
    let long = vec!["語".repeat(60); 3].join("/");
    for (seed, kind) in (0..).zip(["datasets", "spaces", "kernels"]) {
        let content = Content::noise(seed, 5 * MIB);
        let commit = origins
            .hub
            .push(&format!("{kind}/org/name"), &[(&long, content.clone())]);
        let path = format!(
            "/hf/hub/{kind}/org/name/resolve/main/{}",
            long.replace('語', "%E8%AA%9E")
        );
        origins.set(None);
        let tree = get(
            &nodes[0],
            &format!("/hf/hub/api/{kind}/org/name/tree/main?recursive=true"),
            &[],
        );
        assert!(
            tree.text().contains(&content.sha256()) && !tree.text().contains("xetHash"),
            "{tree:?}"
        );
        for node in &nodes {
            let answer = get(node, &path, &[]);
            assert_whole(&answer, &content);
            assert_eq!(answer.header("x-repo-commit"), commit);
            origins.hub.cdn.state().fault = Some(Fault::Down);
        }
    }
}

#[test]
fn bucket_keeps_what_its_redirect_states() {
    let hub = Server::start(Ipv4Addr::LOCALHOST.into(), |request| match &*request.path() {
        "/buckets/org/b/resolve/a/b" => Response::new(302)
            .header("Location", "/stored")
            .header("X-Xet-Hash", "e")
            .header("Link", "<a>; rel=\"xet-auth\""),
        _ => Response::document(request, "application/json", "[]"),
    })
    .unwrap();
    let node = cluster(&[source("hub", "huggingface", &hub.url())]).remove(0);
    let answer = get(&node, "/hf/hub/buckets/org/b/resolve/a%2Fb", &[]);
    assert!(
        answer.header("x-xet-hash") == "e" && answer.header("link").contains("xet-auth"),
        "{answer:?}"
    );
    node.wait_for_log(&["passed through uncached", "route"]);
    for (verb, status) in [("paths-info", 200), ("batch", 405)] {
        assert_status(
            &Answer::to("POST", &url(&node, &format!("/hf/hub/api/buckets/org/b/{verb}")), &[]).unwrap(),
            &[status],
        );
    }
}

#[test]
fn forgotten_prefix_names_the_sources() {
    let origins = Origins::start();
    let node = origins.node();
    for path in [
        "/api/models/o/m",
        "/o/m/resolve/main/a",
        "/hf/api/models/o/m",
        "/simple/app/",
        "/pypi/pypi/app/",
        "/files/hub/a",
    ] {
        let answer = head(&node, path, &[]);
        assert!(
            answer
                .header("x-error-message")
                .contains("/hf/hub/, /pypi/pypi/simple/, "),
            "{path}: {answer:?}"
        );
    }
}

//! What a hub's answers open, and what its refusals end.

use nix::sys::signal::Signal;

use super::*;

const SECOND: &str = "Authorization: Bearer hf_second";

fn file(repository: &str, revision: &str, path: &str) -> String {
    format!("/hf/hub/{repository}/resolve/{revision}/{path}")
}

fn tree(repository: &str, revision: &str) -> String {
    format!("/hf/hub/api/models/{repository}/tree/{revision}?recursive=true")
}

fn restart(node: &mut Node) {
    node.kill(Signal::SIGTERM);
    node.run();
}

/// Returns the files of a model, whose largest one the public repository has too.
fn with_secret(secret: &Content) -> [(&'static str, Content); 3] {
    [
        ("config.json", Content::of("{}")),
        ("kept.bin", Content::noise(2, 3 * MIB)),
        ("lost.bin", secret.clone()),
    ]
}

#[test]
fn pointer_without_its_object_opens_nothing() {
    for size in [200_000, 2 * MIB] {
        let origins = Origins::start();
        let hub = &origins.hub;
        let nodes = cluster(&vec![origins.offline_sources(); 2]);
        let secret = Content::noise(1, size);
        let files = with_secret(&secret);
        hub.push("org/private", &files);
        let commit = hub.push("org/open", &files);
        hub.lose("org/open", "lost.bin");
        assert_whole(
            &get(&nodes[0], &file("org/private", "main", "lost.bin"), &[&bearer()]),
            &secret,
        );
        // The sums of these very files are then known.
        assert_status(
            &get(&nodes[0], "/v2/hf/hub/org/private/manifests/latest", &[&bearer()]),
            &[200],
        );
        for node in &nodes {
            assert_status(&get(node, &tree("org/open", "main"), &[]), &[200]);
            files[..2]
                .iter()
                .for_each(|(path, it)| assert_whole(&get(node, &file("org/open", "main", path), &[]), it));
        }
        let lost = file("org/open", &commit, "lost.bin");
        let blob = format!("/v2/hf/hub/org/open/blobs/sha256:{}", secret.sha256());
        for (fault, statuses) in [
            (Some(Fault::Down), &[429, 502][..]),
            (None, &[404]),
            (Some(Fault::Down), &[404]),
        ] {
            origins.set(fault);
            for node in &nodes {
                for headers in [&[][..], &["Range: bytes=5-99"], &["Range: bytes=5-"], &[SECOND]] {
                    assert_status(&get(node, &lost, headers), statuses);
                }
                for path in ["/v2/hf/hub/org/open/manifests/latest", &blob] {
                    assert_status(&get(node, path, &[]), statuses);
                }
                assert_whole(&get(node, &file("org/open", &commit, "kept.bin"), &[]), &files[1].1);
            }
        }
    }
}

#[test]
fn peer_asks_about_one_file_for_the_ranges_of_a_delivered_commit() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let nodes = cluster(&vec![origins.sources(); 2]);
    for (seed, repository) in [(0, "org/open"), (10, "org/gated")] {
        let files = Vec::from_iter((0..10).map(|at| (format!("{at}.bin"), Content::noise(seed + at, 200_000))));
        let commit = hub.push(repository, &files);
        for node in &nodes {
            hub.server.take_requests();
            assert_status(&get(node, &tree(repository, &commit), &[&bearer()]), &[200]);
            for (path, content) in &files {
                let all = get(
                    node,
                    &file(repository, &commit, path),
                    &[&bearer(), "Range: bytes=0-199999"],
                );
                assert!(all.body == content.bytes(), "{all:?}");
            }
        }
        let requests = hub.server.take_requests();
        let asked = std::collections::BTreeSet::from_iter(requests.iter().map(|request| request.path()));
        assert!(
            asked.iter().filter(|path| path.ends_with(".bin")).count() <= 1,
            "{asked:#?}"
        );
    }
}

/// The head of a stored document, as 0.1.1 (commit 6626c7d) defines it.
#[derive(serde::Serialize, serde::Deserialize)]
struct Head {
    fetched: u64,
    source: String,
    is_public: bool,
    is_immutable: bool,
    is_refusal: bool,
    status: u16,
    headers: Vec<(String, String)>,
    object: Option<[u8; 32]>,
    size: Option<u64>,
}

/// Stops a node, and rewrites its directory as 0.1.1 leaves it: no delivery or proof is recorded, and the documents about the
/// files of `org/open` are made from their tree. Documents expire and their keys have the hub's port, so no such
/// directory can be saved.
fn stop_as_0_1_1(node: &mut Node) {
    node.settle();
    node.kill(Signal::SIGTERM);
    let data = node.dir.path().join("data");
    for name in ["version", "deliveries"] {
        std::fs::remove_file(data.join(name)).unwrap();
    }
    let (mut deliveries, mut files) = (0, 0);
    for path in data.join("documents").read_dir().unwrap().map(|it| it.unwrap().path()) {
        let stored = std::fs::read(&path).unwrap();
        let Some(document) = stored[32..].strip_prefix(b"shoaldc1") else {
            continue;
        };
        let ((mut head, length), rest) = postcard::take_from_bytes::<(Head, usize)>(document).unwrap();
        let header = |name: &str| head.headers.iter().find(|(own, _)| own == name).cloned();
        let rewrite = |head: Head| {
            let document = [b"shoaldc1", &postcard::to_allocvec(&(head, length)).unwrap()[..], rest].concat();
            std::fs::write(&path, [blake3::hash(&document).as_bytes(), &document[..]].concat()).unwrap();
        };
        if head.source.is_empty() && length == 10 && rest.iter().all(u8::is_ascii_digit) {
            // The body of a delivery is its time.
            std::fs::remove_file(&path).unwrap();
            deliveries += 1;
        } else if head.headers.len() == 1 && header("proved").is_some() {
            head.headers.clear();
            rewrite(head);
        } else if let Some(locator) = header("locator").filter(|(_, place)| place.contains("org/open")) {
            let kind = ("content-type".to_owned(), "application/octet-stream".to_owned());
            head.headers = vec![header("x-repo-commit").unwrap(), header("etag").unwrap(), kind, locator];
            rewrite(head);
            files += 1;
        }
    }
    assert!(deliveries > 0 && files > 1, "{deliveries} deliveries, {files} files");
}

#[test]
fn old_directory_keeps_its_models_and_its_tree_opens_no_private_file() {
    // Whether the old node has been asked about the pointer, and whether it has cached the private file.
    for (was_asked, was_cached) in [(false, true), (true, true), (true, false)] {
        let origins = Origins::start();
        let hub = &origins.hub;
        let mut node = prepare(&origins.sources(), None);
        node.run();
        let secret = Content::noise(1, 200_000);
        let files = with_secret(&secret);
        hub.push("org/private", &files);
        let commit = hub.push("org/open", &files);
        let at = |path| file("org/open", &commit, path);
        let cache_secret = |node: &Node| {
            assert_whole(
                &get(node, &file("org/private", "main", "lost.bin"), &[&bearer()]),
                &secret,
            );
        };
        if was_cached {
            cache_secret(&node);
        }
        assert_status(&get(&node, &tree("org/open", &commit), &[]), &[200]);
        files[..2]
            .iter()
            .for_each(|(path, content)| assert_whole(&get(&node, &at(path), &[]), content));
        if was_asked {
            assert_status(&head(&node, &at("lost.bin"), &[]), &[200]);
        }
        // Only now, because that release has answered from the tree, and this one asks the hub.
        hub.lose("org/open", "lost.bin");
        stop_as_0_1_1(&mut node);
        node.run();
        if !was_cached {
            cache_secret(&node);
        }

        origins.set(Some(Fault::Down));
        restart(&mut node);
        assert_status(&get(&node, &at("lost.bin"), &[]), &[429]);
        files[..2]
            .iter()
            .for_each(|(path, content)| assert_whole(&get(&node, &at(path), &[]), content));
        origins.set(None);
        assert_status(&get(&node, &at("lost.bin"), &[]), &[404]);
    }
}

#[test]
fn old_guess_about_a_file_is_asked_again() {
    let origins = Origins::start();
    let mut node = prepare(&origins.sources(), None);
    node.run();
    let files = with_secret(&Content::noise(1, 200_000));
    let commit = origins.hub.push("org/open", &files);
    let at = |path| file("org/open", &commit, path);
    assert_status(&get(&node, &tree("org/open", &commit), &[]), &[200]);
    for (path, content) in &files {
        assert_whole(&get(&node, &at(path), &[]), content);
    }
    stop_as_0_1_1(&mut node);
    node.run();
    origins.hub.server.take_requests();
    assert_status(&head(&node, &at(files[0].0), &[]), &[200]);
    assert!(!origins.hub.server.take_requests().is_empty());
}

#[test]
fn file_that_a_gate_leaves_open_proves_nothing() {
    let origins = Origins::start();
    let node = origins.node();
    // Without LFS the tree masks nothing.
    let files = ["example.py", "closed.json"].map(|name| (name, Content::of(name)));
    let commit = origins.hub.push("org/lax-gated", &files);
    let at = |path| file("org/lax-gated", &commit, path);
    assert_whole(&get(&node, &at("closed.json"), &[&bearer()]), &files[1].1);
    // That node has been refused anonymously, which a fresh one has not.
    let fresh = origins.node();
    for (node, headers) in [(&fresh, &[][..]), (&fresh, &[SECOND]), (&node, &[SECOND])] {
        assert_status(&get(node, &tree("org/lax-gated", &commit), headers), &[200]);
        assert_whole(&get(node, &at("example.py"), headers), &files[0].1);
        assert_status(&head(node, &at("closed.json"), headers), &[401, 403]);
    }
}

#[test]
fn refusal_on_any_route_ends_all_of_one_caller() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let mut node = origins.node();
    let files = ["policy/model.bin", "credit_card.parquet", "README.md"].map(|name| (name, Content::of(name)));
    let refused_routes = [
        ("gated", "REPO/resolve/main/other"),
        ("private", "REPO/resolve/main/other"),
        ("private", "api/models/REPO/revision/other"),
        ("private", "api/models/REPO/tree/COMMIT/policy"),
        ("private", "api/models/REPO/refs?other"),
        ("private", "api/models/REPO/commits/COMMIT"),
    ];
    let mut paths = Vec::new();
    for (number, (kind, route)) in refused_routes.into_iter().enumerate() {
        let repository = &format!("org/{kind}-{number}");
        let commit = hub.push(repository, &files);
        let mut closed = Vec::from_iter(files.iter().map(|(path, _)| file(repository, &commit, path)));
        if kind == "gated" {
            closed.pop();
        } else {
            closed.extend([
                tree(repository, &commit),
                format!("/hf/hub/api/models/{repository}/revision/{commit}"),
            ]);
        }
        hub.set_second_token(Some("hf_second"));
        for caller in [SECOND, &bearer()] {
            closed
                .iter()
                .for_each(|path| assert_status(&get(&node, path, &[caller]), &[200]));
        }
        hub.set_second_token(None);
        let route = route.replace("REPO", repository).replace("COMMIT", &commit);
        assert_status(&get(&node, &format!("/hf/hub/{route}"), &[SECOND]), &[403, 404]);
        paths.extend(closed);
    }
    origins.set(Some(Fault::Down));
    restart(&mut node);
    for path in &paths {
        assert_eq!(
            [SECOND, &bearer()].map(|caller| head(&node, path, &[caller]).status),
            [502, 200],
            "{path}"
        );
    }
}

#[test]
fn firewall_and_missing_file_end_nothing() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let node = origins.offline_node();
    let files = model(1, MIB);
    let mut paths = Vec::new();
    for repository in ["org/open", "org/gated"] {
        let commit = hub.push(repository, &files);
        let own = [tree(repository, "main"), file(repository, "main", "config.json")];
        own.iter()
            .for_each(|path| assert_status(&get(&node, path, &[&bearer()]), &[200]));
        assert_status(
            &head(&node, &file(repository, &commit, files[0].0), &[&bearer()]),
            &[200],
        );
        for status in [403, 404] {
            origins.set(Some(Fault::Status(status)));
            assert_status(&get(&node, &file(repository, "main", "other"), &[&bearer()]), &[status]);
        }
        origins.set(Some(Fault::Status(403)));
        assert_status(&get(&node, &own[1], &[&bearer(), NO_CACHE]), &[403]);
        origins.set(None);
        // Only the right to the commit describes this one.
        paths.extend(own.into_iter().chain([file(repository, "main", "vocab.txt")]));
    }
    origins.set(Some(Fault::Down));
    paths
        .iter()
        .for_each(|path| assert_status(&head(&node, path, &[&bearer(), NO_CACHE]), &[200]));
}

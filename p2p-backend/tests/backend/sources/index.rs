//! pip and uv, and the pages that they get.

use nydus_test_support::sources::clients::installed;
use nydus_test_support::sources::index::{ACCOUNT, JSON_PAGE, authorization};

use super::*;

/// Publishes `app`, which needs a project with each odd kind of link; returns the payload of all wheels.
pub(super) fn publish(index: &Index) -> Content {
    let payload = Content::noise(1, 200_000);
    for version in ["1.0", "2.0", "9.0"] {
        index.publish("app", version, &["local-build", "far", "unhashed"], &payload);
    }
    for (project, version) in [("local-build", "1.0+cpu"), ("far", "1.0"), ("unhashed", "1.0")] {
        index.publish(project, version, &[], &payload);
    }
    payload
}

#[track_caller]
pub(super) fn assert_installed(user: &User, version: &str, payload: &Content) {
    for file in [
        &format!("app/{version}"),
        "local_build/1.0+cpu",
        "far/1.0",
        "unhashed/1.0",
    ] {
        assert_saved(user, &format!("site/{file}.bin"), payload);
    }
}

#[test]
fn pip_and_uv_work_unchanged() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let index = &origins.index;
    let payload = publish(&origins.index);
    let node = origins.node();
    [&index.server, &index.cdn]
        .iter()
        .for_each(|server| server.state().finds_callers = true);
    for (client, until) in [("uv", "--exclude-newer"), ("pip", "--uploaded-prior-to")] {
        // Version 9.0 is yanked, and 2.0 is from 2022.
        for (account, source, words, version) in [
            (
                String::new(),
                "pypi",
                &["app", until, "2021-06-01T00:00:00Z"][..],
                "1.0",
            ),
            (String::new(), "torch", &["app"], "2.0"),
            (format!("{ACCOUNT}@"), "private", &["app"], "2.0"),
        ] {
            let user = user();
            install(
                &user,
                client,
                &format!("http://{account}{}/pypi/{source}/simple/", node.listen),
                words,
            )
            .unwrap();
            assert_installed(&user, version, &payload);
        }
    }
    let pages = index.server.take_requests();
    let files = index.cdn.take_requests();
    assert!(
        pages
            .iter()
            .chain(&files)
            .all(|request| request.caller == Some(pid(&node))),
        "a client bypassed the mirror"
    );
    assert!(files.iter().any(|request| request.target.ends_with(".metadata")));
    assert!(
        files.iter().all(|request| request.header("authorization").is_empty()),
        "another host got the password"
    );
    for secret in [ACCOUNT, &authorization()] {
        assert!(!node.log().contains(secret.rsplit([':', ' ']).next().unwrap()));
    }
    let wheel = format!(
        "/pypi/private/files/{}/private/packages/app-2.0-py3-none-any.whl",
        index.server.address
    );
    for path in ["/pypi/private/simple/app/", &wheel] {
        assert_status(
            &get(&node, path, &[&format!("Authorization: {}", authorization())]),
            &[200],
        );
        let refused = get(&node, path, &[]);
        assert!(
            refused.status == 401 && refused.header("www-authenticate").starts_with("Basic"),
            "{refused:?}"
        );
    }
}

#[test]
fn lock_files_stay_free_of_the_mirror() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let payload = Content::noise(1, 200_000);
    origins.index.publish("app", "2.0", &[], &payload);
    let manual = include_str!("../../../../docs/guides/models.md");
    let recipe = manual
        .split("```toml\n")
        .filter_map(|block| block.split("```").next())
        .find(|block| block.contains("[[proxy-index]]"))
        .unwrap();
    let real_host = recipe.split("/files/").nth(1).unwrap().split('/').next().unwrap();
    let real_index = recipe
        .split("proxy-for = ")
        .nth(1)
        .unwrap()
        .split_whitespace()
        .next()
        .unwrap();
    let project = format!(
        "[project]\nname = 'job'\nversion = '1'\nrequires-python = '>=3.8'\ndependencies = ['app']\n\
         [[tool.uv.index]]\nurl = {real_index}\ndefault = true\nartifact-base-url = 'https://{real_host}/packages/'\n"
    );
    let uv = |user: &User, node: &Node, words: &[&str]| {
        let recipe = recipe
            .replace("127.0.0.1:4001", &node.listen)
            .replace(real_host, &origins.index.cdn.address.to_string());
        // The user's home stands for /etc.
        std::fs::create_dir_all(user.home.path().join("uv")).unwrap();
        std::fs::write(user.home.path().join("uv/uv.toml"), recipe).unwrap();
        std::fs::write(user.home.path().join("pyproject.toml"), &project).unwrap();
        user.run(&[&["current/bin/uv"], words].concat(), &[]).unwrap().0
    };
    let author = user();
    let node = origins.node();
    uv(&author, &node, &["lock"]);
    let lock = std::fs::read_to_string(author.home.path().join("uv.lock")).unwrap();
    assert!(
        lock.contains(&format!("https://{real_host}/packages/ab/cd/app-2.0")) && !lock.contains("127.0.0.1"),
        "{lock}"
    );

    // This node is asked for files without their pages.
    let job = user();
    let cold = origins.node();
    std::fs::write(job.home.path().join("uv.lock"), &lock).unwrap();
    uv(&job, &cold, &["sync", "--frozen"]);
    uv(&job, &cold, &["sync", "--locked"]);
    let python = std::fs::read_dir(job.home.path().join(".venv/lib"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    assert_saved(
        &job,
        &format!("{}/site-packages/app/2.0.bin", python.display()),
        &payload,
    );

    let list = uv(&author, &node, &["export", "--no-emit-project"]);
    let job = user();
    assert!(list.contains("--hash=sha256:") && !list.contains("://"), "{list}");
    std::fs::write(job.home.path().join("requirements.txt"), list).unwrap();
    install(
        &job,
        "uv",
        &url(&cold, "/pypi/pypi/simple/"),
        &["-r", "requirements.txt"],
    )
    .unwrap();
    assert_saved(&job, "site/app/2.0.bin", &payload);
}

#[test]
fn pages_change_only_in_links() {
    let origins = Origins::start();
    let index = &origins.index;
    let payload = publish(&origins.index);
    let node = origins.node();
    let page = "/pypi/pypi/simple/app/";
    let json = format!("Accept: {JSON_PAGE}");
    for accept in [&json, "Accept: text/html"] {
        let ours = get(&node, page, &[accept]);
        let theirs = Answer::to("GET", &format!("{}/simple/app/", index.server.url()), &[accept]).unwrap();
        assert_eq!(ours.header("content-type"), theirs.header("content-type"));
        // uv's proxy index needs links that end in the index's own path.
        let restored = ours.text().replace("../../files/", "http://");
        let parse = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| serde_json::Value::from(text));
        assert_eq!(parse(&restored), parse(&theirs.text()));
        assert!(!ours.text().contains("http://"), "{ours:?}");
        assert_status(
            &get(
                &node,
                page,
                &[accept, &format!("If-None-Match: {}", ours.header("etag"))],
            ),
            &[304],
        );
    }
    index.publish("app", "3.0", &[], &payload);
    assert!(
        get(&node, page, &[&json]).text().contains("app-3.0"),
        "this index states no max-age"
    );
    // A locked release may be newer than the node's copy of its page.
    let wheel = index.publish("app", "4.0", &[], &payload);
    assert_whole(&get(&node, &origins.wheel("app-4.0"), &[]), &wheel);
}

#[test]
fn wheels_are_checked_against_their_page() {
    let origins = Origins::start();
    let index = &origins.index;
    let node = origins.node();
    let wheel = index.publish("app", "1.0", &[], &Content::noise(1, 3 * MIB));
    index.cdn.state().fault = Some(Fault::Wrong(MIB));
    let answer = get(&node, &origins.wheel("app-1.0"), &[]);
    assert_eq!(index.cdn.state().fault, None);
    assert!(
        answer.status >= 500 || !answer.is_complete || answer.body == wheel.bytes(),
        "{answer:?}"
    );
    assert_whole(&get(&node, &origins.wheel("app-1.0"), &[]), &wheel);

    index.publish("mishashed", "1.0", &[], &Content::noise(2, MIB));
    let answer = get(&node, &origins.wheel("mishashed-1.0"), &[]);
    assert!(
        answer.status >= 500 || (answer.status == 200 && !answer.is_complete),
        "{answer:?}"
    );
}

#[test]
fn index_failure_is_never_404() {
    let origins = Origins::start();
    let (_, node) = (publish(&origins.index), origins.node());
    assert_status(&get(&node, "/pypi/pypi/simple/missing/", &[]), &[404]);
    for fault in [Fault::Status(500), Fault::Status(503), Fault::Status(429), Fault::Down] {
        origins.set(Some(fault));
        for path in ["/pypi/pypi/simple/app/", &origins.wheel("far-1.0")] {
            let allowed = [502, 503, 504, if fault == Fault::Status(429) { 429 } else { 502 }];
            assert_status(&get(&node, path, &[]), &allowed);
        }
    }
}

#[test]
fn encoded_file_is_passed_through_unless_its_name_says_so() {
    let packed = Content::noise(1, 1000);
    let plain = Content::noise(2, 3000);
    let links = [("a-1.tar.gz", &packed), ("a-1-py3-none-any.whl", &plain)];
    let page: String = links
        .map(|(name, hashed)| format!("<a href='/{name}#sha256={}'>", hashed.sha256()))
        .concat();
    let served = packed.clone();
    let index = Server::start(Ipv4Addr::LOCALHOST.into(), move |request| match &*request.path() {
        "/simple/a/" => Response::document(request, "text/html", &page),
        _ => Response::file(request, &served).header("Content-Encoding", "gzip"),
    });
    let index = index.unwrap();
    let node = cluster(&[source("pypi", "pypi", &index.url())]).remove(0);
    for (name, encoding) in [("a-1.tar.gz", ""), ("a-1-py3-none-any.whl", "gzip")] {
        let answer = get(&node, &format!("/pypi/pypi/files/{}/{name}", index.address), &[]);
        assert_whole(&answer, &packed);
        assert_eq!(answer.header("content-encoding"), encoding);
    }
}

#[test]
fn page_that_was_cut_off_is_read_again() {
    let page = "<html><a href='/a-1.tar.gz'>1</a><a href='/a-2.tar.gz'>2</a></html>";
    let ends = std::sync::Mutex::new(vec![page.find("1</a>").unwrap()]);
    let index = Server::start(Ipv4Addr::LOCALHOST.into(), move |request| {
        let end = ends.lock().unwrap().pop().unwrap_or(page.len());
        let response = match request.header("if-none-match") {
            "" => Response::whole(200, Content::of(&page[..end])).without_length(),
            _ => Response::new(304),
        };
        response.header("ETag", "\"1\"").header("Content-Type", "text/html")
    });
    let index = index.unwrap();
    let node = cluster(&[source("pypi", "pypi", &index.url())]).remove(0);
    let lists_newest = || String::from_utf8_lossy(&get(&node, "/pypi/pypi/simple/a/", &[]).body).contains("a-2.tar.gz");
    assert_eq!([lists_newest(), lists_newest(), lists_newest()], [false, true, true]);
    assert_eq!(index.take_requests()[2].header("if-none-match"), "\"1\"");
}

#[test]
fn newer_page_replaces_its_files_in_either_format() {
    let origins = Origins::start();
    let node = origins.node();
    let formats = ["Accept: text/html", "Accept: application/vnd.pypi.simple.v1+json"];
    for project in ["app", "unhashed"] {
        let path = origins.wheel(&format!("{project}-1.0"));
        for (seed, accept) in (0..4).zip(formats.iter().cycle()) {
            let wheel = origins.index.publish(project, "1.0", &[], &Content::noise(seed, 999));
            assert_status(
                &get(&node, &format!("/pypi/pypi/simple/{project}/"), &[accept, NO_CACHE]),
                &[200],
            );
            let answer = get(&node, &path, &[]);
            assert_whole(&answer, &wheel);
            assert_eq!(
                answer.header("cache-control"),
                "no-cache",
                "pip would keep the old file"
            );
        }
    }
    origins.index.publish("app", "1.0", &[], &Content::of("last"));
    assert_status(&get(&node, "/pypi/pypi/simple/app/", &[formats[0], NO_CACHE]), &[200]);
    origins.set(Some(Fault::Down));
    assert_status(&get(&node, &origins.wheel("app-1.0"), &[]), &[502]);
}

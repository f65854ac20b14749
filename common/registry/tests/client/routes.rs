//! Routes: failover between mirrors and the registry, invisible to readers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use nydus_registry::memory::{Fault, Memory};
use nydus_registry::{Avoid, Backend, Route, RouteOptions, SourceError, Urgency};
use nydus_test_support::wait;
use serde_json::json;

use crate::reader::{blob, expected, good, options, read, route, with_deadline};
use crate::server::{Framing, Reply, Seen, Server, sample, short_timeouts};

#[tokio::test]
async fn mirror_is_tried_first_with_headers() {
    let origin = Server::start(good).await;
    let mirror = Server::start(good).await;
    let mirrors = json!([{"host": mirror.url(""), "headers": {"X-Own": "1"}}]);
    let route = route(&origin.host(), mirrors, options());
    let served = route
        .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Nothing)
        .await
        .unwrap();
    assert_eq!((served.bytes, served.from_mirror), (expected(), true));
    assert_eq!(&*served.source, mirror.url(""));
    route.read(&blob(), 10..20, Urgency::Prefetch).await.unwrap();
    assert!(origin.seen().is_empty());
    let seen = mirror.seen();
    assert_eq!(seen[0].path(), "/v2/a/b/blobs/sha256:b10b");
    assert_eq!(
        (seen[0].header("x-own"), seen[0].header("x-dragonfly-use-p2p")),
        ("1", "true")
    );
    assert_eq!(seen[0].header("x-dragonfly-registry"), origin.url(""));
    assert_eq!(seen[0].header("x-shoal-verifies"), "1");
    assert_eq!(
        (
            seen[0].header("x-dragonfly-priority"),
            seen[1].header("x-dragonfly-priority")
        ),
        ("6", "3")
    );
    let counts = route.counters().snapshot();
    assert_eq!(
        (counts.reads, counts.errors, counts.from_mirrors, counts.from_origin),
        (2, 0, 20, 0)
    );
}

#[tokio::test]
async fn any_mirror_error_falls_through() {
    let replies = [
        Reply::new(500),
        Reply::new(503).header("X-Dragonfly-Error-Type", "proxy"),
        Reply::new(404),
        Reply::new(403),
        Reply::new(401),
        Reply::new(429).header("Retry-After", "3600"),
        Reply::new(416),
        Reply::new(200).header("Content-Type", "text/html").body("<html>"),
        Reply::new(206)
            .header("Content-Range", "bytes 10-19/1000")
            .body(expected())
            .framing(Framing::Cut(3)),
        Reply::new(206)
            .header("Content-Range", "bytes 10-19/1000")
            .body(expected())
            .framing(Framing::Stall(3)),
        Reply::new(200).framing(Framing::Never),
        Reply::new(200).framing(Framing::Close),
    ];
    for reply in replies {
        let text = format!("{reply:?}");
        let origin = Server::start(good).await;
        let mirror = Server::start(move |_| reply.clone()).await;
        let route = route(
            &origin.host(),
            json!([{"host": mirror.url("")}]),
            RouteOptions {
                mirror_limits: short_timeouts(),
                ..options()
            },
        );
        let served = route
            .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Nothing)
            .await
            .unwrap();
        assert_eq!((served.bytes, served.from_mirror), (expected(), false), "{text}");
        assert_eq!(origin.count("/blobs/"), 1, "{text}");
    }
}

#[tokio::test]
async fn silent_mirror_is_skipped_until_healthy() {
    let wedged = Arc::new(AtomicBool::new(true));
    let state = Arc::clone(&wedged);
    let mirror = Server::start(move |seen: &Seen| match state.load(SeqCst) {
        true => Reply::new(200).framing(Framing::Never),
        false if seen.path() == "/healthy" => Reply::new(200),
        false => good(seen),
    })
    .await;
    let origin = Server::start(good).await;
    let mirrors = json!([{"host": mirror.url(""), "ping_url": mirror.url("/healthy"), "health_check_interval": 1}]);
    let route = route(
        &origin.host(),
        mirrors,
        RouteOptions {
            mirror_limits: short_timeouts(),
            ..options()
        },
    );
    for _ in 0..3 {
        assert_eq!(read(&route).await.unwrap(), expected());
    }
    assert_eq!(mirror.count("/blobs/"), 1);
    wedged.store(false, SeqCst);
    let is_back = async || {
        route
            .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Nothing)
            .await
            .unwrap()
            .from_mirror
    };
    wait::until_async("a read from the mirror", is_back).await.unwrap();
}

#[tokio::test]
async fn refusing_mirror_is_skipped_after_limit() {
    let origin = Server::start(good).await;
    let unused_address = Server::unused_address();
    let mirrors = json!([{"host": format!("http://{unused_address}"), "failure_limit": 2, "health_check_interval": 1}]);
    let route = route(&origin.host(), mirrors, options());
    for _ in 0..4 {
        read(&route).await.unwrap();
    }
    let counts = route.counters().snapshot();
    assert_eq!((counts.reads, counts.errors), (6, 2));
    // The mirror starts, and a probe finds it.
    let mirror = Server::start_at(unused_address, good).await;
    let is_back = async || {
        read(&route).await.unwrap();
        mirror.count("/blobs/") > 0
    };
    wait::until_async("a read from the mirror", is_back).await.unwrap();
}

#[tokio::test]
async fn mirror_is_tried_without_token_during_outage() {
    let service = Server::start_at(Server::unused_address(), |_| {
        Reply::new(200).body(r#"{"token":"t","expires_in":1}"#)
    })
    .await;
    let challenge = format!("Bearer realm=\"{}\",service=\"s\"", service.url("/token"));
    let guarded = move |seen: &Seen| match seen.header("authorization") {
        "Bearer t" => good(seen),
        _ => Reply::new(401).header("WWW-Authenticate", challenge.clone()),
    };
    let origin = Server::start(guarded.clone()).await;
    let away = Arc::new(AtomicBool::new(false));
    let outage = Arc::clone(&away);
    let mirror = Server::start(move |seen: &Seen| if outage.load(SeqCst) { good(seen) } else { guarded(seen) }).await;
    let of = |auth: &str| {
        let table = json!({"scheme": "http", "host": origin.host(), "repo": "a/b", "auth": auth, "mirrors": [{"host": mirror.url("")}]});
        Route::open(&Backend::from_parts("registry", table).unwrap(), options()).unwrap()
    };
    let route = of("dTpw");
    read(&route).await.unwrap();
    away.store(true, SeqCst);
    let place = service.stop().await;
    // Time is the subject: the token expires.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    read(&route).await.unwrap();
    read(&of("dTpw")).await.unwrap();
    read(&of("djpw")).await.unwrap();
    let seen = mirror.seen();
    let marks: Vec<&str> = seen.iter().map(|seen| seen.header("x-shoal-caller")).collect();
    let [first, second, outage, later, other] = marks[..] else {
        panic!("{seen:?}")
    };
    assert!(
        !first.is_empty() && [second, outage, later] == [first; 3] && ![first, ""].contains(&other),
        "{marks:?}"
    );
    assert!(seen[2..].iter().all(|seen| seen.header("authorization").is_empty()));
    // After the outage the mirror requires a token again, and gets one, even if the registry is unreachable.
    away.store(false, SeqCst);
    let _service = Server::start_at(place, |_| Reply::new(200).body(r#"{"token":"t"}"#)).await;
    read(&route).await.unwrap();
    assert!(origin.seen().is_empty());
}

#[tokio::test]
async fn mirror_challenge_goes_directly_to_token_service() {
    let service = Server::start(|_| Reply::new(200).body(r#"{"token":"t"}"#)).await;
    let challenge = format!("Bearer realm=\"{}\",service=\"s\"", service.url("/token"));
    let mirror = Server::start(move |seen: &Seen| match seen.header("authorization") {
        "Bearer t" => good(seen),
        _ => Reply::new(401).header("WWW-Authenticate", challenge.clone()),
    })
    .await;
    let unused_address = Server::unused_address().to_string();
    let table = json!({"scheme": "http", "host": unused_address, "repo": "a/b", "auth": "dTpw",
        "mirrors": [{"host": mirror.url(""), "auth_through": false}]});
    let route = Route::open(&Backend::from_parts("registry", table).unwrap(), options()).unwrap();
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!((service.seen().len(), mirror.count("/token")), (1, 0));
    assert_eq!(service.seen()[0].header("authorization"), "Basic dTpw");
}

#[tokio::test]
async fn proxy_gets_plain_requests_and_falls_back() {
    let origin = Server::start(good).await;
    let proxy = Server::start_at(Server::unused_address(), good).await;
    let table = json!({"scheme": "http", "host": origin.host(), "repo": "a/b",
        "proxy": {"url": proxy.url(""), "use_http": true}});
    let route = Route::open(&Backend::from_parts("registry", table.clone()).unwrap(), options()).unwrap();
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!(proxy.seen()[0].target, origin.url("/v2/a/b/blobs/sha256:b10b"));
    assert!(origin.seen().is_empty());
    proxy.stop().await;
    assert_eq!(read(&route).await.unwrap(), expected());
    let mut alone = table;
    alone["proxy"]["fallback"] = json!(false);
    let route = Route::open(&Backend::from_parts("registry", alone).unwrap(), with_deadline(700)).unwrap();
    assert!(read(&route).await.is_err());
    assert_eq!(origin.count("/blobs/"), 1);
}

#[tokio::test]
async fn registry_refusal_is_final_for_one_read() {
    let status = Arc::new(AtomicUsize::new(404));
    let state = Arc::clone(&status);
    let origin = Server::start(move |seen| match state.load(SeqCst) {
        200 => good(seen),
        status => Reply::new(u16::try_from(status).unwrap()),
    })
    .await;
    let route = route(&origin.host(), json!([]), options());
    assert!(read(&route).await.unwrap_err().is_missing());
    status.store(403, SeqCst);
    assert!(read(&route).await.unwrap_err().is_denied());
    assert_eq!(origin.seen().len(), 2);
    status.store(200, SeqCst);
    assert_eq!(read(&route).await.unwrap(), expected());
}

#[tokio::test]
async fn malformed_responses_fail_before_deadline() {
    let origin = Server::start(|_| Reply::new(200).body(sample(15))).await;
    let route = route(&origin.host(), json!([]), options());
    let error = read(&route).await.unwrap_err();
    assert!(matches!(error, SourceError::Unavailable { .. }), "{error}");
    assert_eq!(origin.seen().len(), 4);
}

#[tokio::test]
async fn avoiding_mirrors_reads_registry_and_sends_hints() {
    let origin = Server::start_at(Server::unused_address(), good).await;
    let mirror = Server::start(good).await;
    let route = route(&origin.host(), json!([{"host": mirror.url("")}]), options());
    let served = route
        .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Mirrors)
        .await
        .unwrap();
    assert!(!served.from_mirror);
    origin.stop().await;
    let served = route
        .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Mirrors)
        .await
        .unwrap();
    assert!(served.from_mirror);
    assert_eq!(mirror.seen()[0].header("cache-control"), "no-cache");
    assert_eq!(mirror.seen()[0].header("x-shoal-no-peer"), "1");
}

#[tokio::test]
async fn prefetch_fails_early_and_respects_busy_mirror() {
    let origin = Server::start(|_| Reply::new(503)).await;
    let from = route(&origin.host(), json!([]), options());
    assert!(from.read(&blob(), 0..5, Urgency::Prefetch).await.is_err());
    assert_eq!(origin.seen().len(), 2);
    let mirror = Server::start(|_| Reply::new(429)).await;
    let origin = Server::start(good).await;
    let from = route(&origin.host(), json!([{"host": mirror.url("")}]), options());
    assert!(from.read(&blob(), 0..5, Urgency::Prefetch).await.is_err());
    assert!(origin.seen().is_empty());
    from.read(&blob(), 0..5, Urgency::Demand).await.unwrap();
}

#[tokio::test]
async fn ignored_range_is_reported() {
    let origin = Server::start(|_| Reply::new(200).body(sample(1000))).await;
    let route = route(&origin.host(), json!([]), options());
    let served = route
        .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Nothing)
        .await
        .unwrap();
    assert_eq!((served.bytes, served.ignores_ranges), (expected(), true));
}

#[tokio::test]
async fn whole_blob_streams_from_every_backend() {
    let origin = Server::start(|_| Reply::new(200).body(sample(3_000_000))).await;
    let mirror = Server::start(|_| Reply::new(502)).await;
    let memory = Memory::new();
    memory.insert(blob(), sample(3_000_000));
    let by_registry = route(&origin.host(), json!([{"host": mirror.url("")}]), options());
    for route in [by_registry, Route::from(memory)] {
        let mut stream = route.stream(&blob(), Urgency::Demand).await.unwrap();
        assert_eq!(stream.size(), Some(3_000_000));
        let mut all = Vec::new();
        while let Some(piece) = stream.next().await.unwrap() {
            all.extend_from_slice(&piece);
        }
        assert_eq!(all, sample(3_000_000));
        assert_eq!(route.counters().snapshot().from_origin, 3_000_000);
    }
}

#[tokio::test]
async fn size_uses_same_failover() {
    let origin = Server::start(good).await;
    let mirror = Server::start(|_| Reply::new(500)).await;
    let route = route(&origin.host(), json!([{"host": mirror.url("")}]), options());
    assert_eq!(route.size(&blob()).await.unwrap(), 1000);
}

#[tokio::test]
async fn open_validates_config_without_connecting() {
    let origin = Server::start(good).await;
    drop(route(&origin.host(), json!([{"host": origin.url("")}]), options()));
    assert!(origin.seen().is_empty());
    for (table, part) in [
        (json!({"repo": "a"}), "`host`"),
        (json!({"host": "h"}), "`repo`"),
        (json!({"host": "h/x", "repo": "a"}), "`host`"),
        (json!({"host": "h", "repo": "a", "auth": "*"}), "`auth`"),
        (
            json!({"host": "h", "repo": "a", "mirrors": [{"host": "ftp://127.0.0.1:1"}]}),
            "mirrors[0]",
        ),
        (
            json!({"host": "h", "repo": "a", "mirrors": [{"host": "http://m", "headers": {"a b": ""}}]}),
            "a b",
        ),
        (
            json!({"host": "h", "repo": "a", "mirrors": [{"host": "http://m"}], "proxy": {"url": "http://p"}}),
            "both",
        ),
        (
            json!({"host": "h", "repo": "a", "ca_cert_files": ["/nonexistent/ca"]}),
            "/nonexistent/ca",
        ),
    ] {
        let config = Backend::from_parts("registry", table).unwrap();
        let error = Route::open(&config, options()).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[tokio::test]
async fn memory_backend_honours_deadline() {
    let memory = Memory::new();
    memory.insert(blob(), sample(1000));
    let route = Route::memory(memory.clone(), with_deadline(100));
    memory.inject([Fault::Hang, Fault::Short(1), Fault::Fail]);
    assert!(matches!(read(&route).await, Err(SourceError::Deadline { .. })));
    assert!(matches!(read(&route).await, Err(SourceError::Outside { .. })));
    assert!(matches!(read(&route).await, Err(SourceError::Injected { .. })));
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!(route.size(&blob()).await.unwrap(), 1000);
}

#[tokio::test]
async fn every_failure_suggests_fix() {
    let page = || Reply::new(200).header("Content-Type", "text/html").body("<html>");
    let service = Server::start(|_| Reply::new(503)).await;
    let challenge = format!("Bearer realm=\"{}\"", service.url("/token"));
    let answers: Vec<(Reply, &str)> = vec![
        (Reply::new(401), "check the credential"),
        (
            Reply::new(401).header("WWW-Authenticate", challenge),
            "check the token service",
        ),
        (Reply::new(403), "check the credential"),
        (Reply::new(404), "check `repo`"),
        (Reply::new(410), "check `repo`"),
        (Reply::new(416), "push the image again"),
        (Reply::new(407), "HTTPS_PROXY"),
        (Reply::new(429).header("Retry-After", "3600"), "use a mirror"),
        (Reply::new(500), "log of the registry"),
        (page(), "login page"),
        (Reply::new(200).body(sample(15)), "push the image again"),
        (
            Reply::new(302).header("Location", "/v2/again"),
            "is that host a registry",
        ),
        (Reply::new(200).framing(Framing::Close), "check the network"),
        (Reply::new(200).framing(Framing::Never), "check its load"),
        (
            Reply::new(206)
                .header("Content-Range", "bytes 10-19/1000")
                .body(expected())
                .framing(Framing::Stall(3)),
            "its load",
        ),
    ];
    // One pool, because making them all at once takes longer than the limits of a loopback host.
    let options = with_deadline(4000);
    let _held = route("127.0.0.1:9", json!([]), options.clone());
    let cases = answers.into_iter().map(async |(reply, advice)| {
        let text = format!("{reply:?}");
        let origin = Server::start(move |_| reply.clone()).await;
        let registry_limits = if advice.ends_with("its load") {
            short_timeouts()
        } else {
            options.registry_limits
        };
        let options = RouteOptions {
            registry_limits,
            ..options.clone()
        };
        let error = read(&route(&origin.host(), json!([]), options))
            .await
            .unwrap_err()
            .to_string();
        for part in [origin.host().as_str(), "repository a/b", "b10b", advice] {
            assert!(error.contains(part), "{text}: `{part}` is not in `{error}`");
        }
        assert!(!error.contains('\n'), "{error}");
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn mirrors_are_tried_in_order() {
    let first = Server::start(|_| Reply::new(500)).await;
    let second = Server::start(good).await;
    let third = Server::start(good).await;
    let origin = Server::start(good).await;
    let mirrors = json!([{"host": first.url("")}, {"host": second.url("")}, {"host": third.url("")}]);
    let route = route(&origin.host(), mirrors, RouteOptions::default());
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!(
        [&first, &second, &third, &origin].map(|server| server.count("/blobs/") > 0),
        [true, true, false, false]
    );
}

#[tokio::test]
async fn warm_up_saves_token_and_redirect() {
    let store = Server::start(good).await;
    let service = Server::start(|_| Reply::new(200).body(r#"{"token":"t"}"#)).await;
    let challenge = format!("Bearer realm=\"{}\"", service.url("/t"));
    let target = store.url("/x");
    let origin = Server::start(move |seen| match seen.header("authorization") {
        "Bearer t" => Reply::new(307).header("Location", target.clone()),
        _ => Reply::new(401).header("WWW-Authenticate", challenge.clone()),
    })
    .await;
    let route = route(&origin.host(), json!([]), options());
    route.warm_up(vec![(blob(), 1000)]).await;
    let before = origin.seen().len();
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!(
        [&origin, &service, &store].map(|server| server.seen().len()),
        [before, 1, 2]
    );
}

#[tokio::test]
async fn token_that_expires_without_a_401_is_replaced() {
    let expire = async |status: u16| {
        let serial = Arc::new(AtomicUsize::new(0));
        let current = serial.clone();
        let origin = Server::start(move |seen| match seen.header("authorization") {
            _ if seen.path() == "/token" => Reply::new(200).body(format!(r#"{{"token": "{}"}}"#, current.load(SeqCst))),
            "" => Reply::new(401).header("WWW-Authenticate", "Bearer realm=\"/token\""),
            token if token == format!("Bearer {}", current.load(SeqCst)) => good(seen),
            _ => Reply::new(status),
        })
        .await;
        let route = route(&origin.host(), json!([]), options());
        assert_eq!(read(&route).await.unwrap(), expected());
        // The token's age is the subject.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        serial.store(1, SeqCst);
        assert_eq!(read(&route).await.unwrap(), expected(), "{status}");
    };
    futures::future::join_all([400, 403, 404].map(expire)).await;
}

#[tokio::test]
async fn capped_ranges_are_continued() {
    let origin = Server::start(|seen| {
        let (first, last) = seen.header("range")["bytes=".len()..].split_once('-').unwrap();
        let first: usize = first.parse().unwrap();
        let last = last.parse::<usize>().unwrap().min(first + 20_000);
        Reply::new(206)
            .header("Content-Range", format!("bytes {first}-{last}/90000"))
            .body(sample(90_000).slice(first..=last))
    })
    .await;
    let read = route(&origin.host(), json!([]), options())
        .read(&blob(), 5..70_000, Urgency::Demand)
        .await;
    assert_eq!(read.unwrap(), sample(90_000)[5..70_000]);
}

#[tokio::test]
async fn host_that_is_always_late_is_waited_for() {
    let origin = Server::start(good).await;
    let scanner = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let limits = RouteOptions {
        registry_limits: short_timeouts(),
        ..with_deadline(60_000)
    };
    let route = route(&scanner.local_addr().unwrap().to_string(), json!([]), limits);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = scanner.accept().await {
            let mut server = tokio::net::TcpStream::connect(origin.host()).await.unwrap();
            tokio::spawn(async move {
                tokio::time::sleep(short_timeouts().first_byte * 3).await;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    assert_eq!(read(&route).await.unwrap(), expected());
}

//! Deadlines of reads from silent, slow, busy or unreachable sources. Time is the subject.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use nydus_registry::{Avoid, RouteOptions, SourceError, Urgency};
use nydus_test_support::wait;
use serde_json::{Value, json};

use crate::reader::{blob, expected, good, options, read, route, with_deadline};
use crate::server::{Framing, Reply, Server};

/// A test sits it out, and a healthy source meets it on a busy machine.
const SHORT_DEADLINE: Duration = Duration::from_secs(3);

#[tokio::test]
async fn short_outage_is_invisible() {
    let address = Server::unused_address();
    let route = route(&address.to_string(), json!([]), options());
    let reading = tokio::spawn({
        let route = route.clone();
        async move { read(&route).await }
    });
    wait::until_async("a refused connection", async || route.counters().snapshot().errors > 0)
        .await
        .unwrap();
    let calls = AtomicUsize::new(0);
    let _server = Server::start_at(address, move |seen| match calls.fetch_add(1, SeqCst) {
        0 => Reply::new(503),
        1 => Reply::new(429).header("Retry-After", "1"),
        _ => good(seen),
    })
    .await;
    assert_eq!(reading.await.unwrap().unwrap(), expected());
}

#[tokio::test]
async fn read_ends_at_deadline_and_next_retries() {
    for framing in [Framing::Never, Framing::Close] {
        let broken = Arc::new(AtomicBool::new(true));
        let state = Arc::clone(&broken);
        let origin = Server::start(move |seen| match state.load(SeqCst) {
            true => Reply::new(200).framing(framing),
            false => good(seen),
        })
        .await;
        let route = route(
            &origin.host(),
            json!([]),
            RouteOptions {
                deadline: SHORT_DEADLINE,
                ..options()
            },
        );
        let error = read(&route).await.unwrap_err();
        assert!(matches!(error, SourceError::Deadline { .. }), "{error}");
        let text = error.to_string();
        for part in [origin.host().as_str(), "a/b", "b10b", "; "] {
            assert!(text.contains(part), "{text}");
        }
        broken.store(false, SeqCst);
        assert_eq!(read(&route).await.unwrap(), expected());
    }
}

#[tokio::test]
#[ignore = "quiet: bounds a time"]
async fn long_outage_shortens_deadline_until_recovery() {
    // A healthy mirror has nothing to serve either while its registry is down.
    let back = Arc::new(AtomicBool::new(false));
    let behind = Arc::clone(&back);
    let mirror = Server::start(move |seen| {
        if behind.load(SeqCst) {
            good(seen)
        } else {
            Reply::new(502)
        }
    })
    .await;
    for mirrors in [
        json!([]),
        json!([{"host": format!("http://{}", mirror.host()), "failure_limit": 200}]),
    ] {
        let address = Server::unused_address();
        let outage = Duration::from_millis(300);
        let options = RouteOptions {
            outage,
            outage_wait: SHORT_DEADLINE,
            ..options()
        };
        let route = route(&address.to_string(), mirrors, options);
        for _ in 0..2 {
            assert!(route.read(&blob(), 0..5, Urgency::Prefetch).await.is_err());
        }
        tokio::time::sleep(outage).await;
        let error = read(&route).await.unwrap_err();
        let SourceError::Deadline { after, .. } = error else {
            panic!("{error}")
        };
        assert!(
            after < Duration::from_secs(10),
            "the deadline is 20 s, and it waited {after:?}"
        );
        let _server = Server::start_at(address, good).await;
        back.store(true, SeqCst);
        assert_eq!(read(&route).await.unwrap(), expected());
        back.store(false, SeqCst);
    }
}

#[tokio::test]
async fn slow_source_leaves_time_for_next() {
    // Each byte arrives within the stall timeout, but the range never completes.
    let mirror = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = format!("http://{}", mirror.local_addr().unwrap());
    let trickle = tokio::spawn(async move {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let (mut stream, _) = mirror.accept().await.unwrap();
        // A response sent before the request would be invalid.
        assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
        let head = "HTTP/1.1 206 x\r\nContent-Range: bytes 10-909/1000\r\nContent-Length: 900\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        while stream.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let origin = Server::start(good).await;
    let route = route(&origin.host(), json!([{"host": host}]), with_deadline(10_000));
    let served = route
        .read_from(&blob(), 10..910, Urgency::Demand, Avoid::Nothing)
        .await
        .unwrap();
    assert!(!served.from_mirror);
    trickle.abort();
}

#[tokio::test]
async fn retry_after_beyond_deadline_fails_early() {
    let origin = Server::start(|_| Reply::new(429).header("Retry-After", "3600")).await;
    let route = route(&origin.host(), json!([]), options());
    let error = read(&route).await.unwrap_err();
    assert!(error.to_string().contains("429"), "{error}");
    assert_eq!(origin.seen().len(), 1);
}

#[tokio::test]
#[ignore = "quiet: bounds a time"]
async fn deadline_holds_with_many_silent_sources() {
    let mut silent = Vec::new();
    for _ in 0..6 {
        silent.push(Server::start(|_| Reply::new(200).framing(Framing::Never)).await);
    }
    // The registry answers, and its token service does not.
    let challenge = format!("Bearer realm=\"{}\"", silent[5].url("/token"));
    let origin = Server::start(move |_| Reply::new(401).header("WWW-Authenticate", challenge.clone())).await;
    let mirrors: Vec<Value> = silent[..5]
        .iter()
        .map(|mirror| json!({"host": mirror.url("")}))
        .collect();
    let limit = Duration::from_secs(60);
    let long = nydus_registry::http::Timeouts {
        connect: limit,
        first_byte: limit,
        stall: limit,
    };
    let options = RouteOptions {
        mirror_limits: long,
        registry_limits: long,
        ..with_deadline(1500)
    };
    let error = read(&route(&origin.host(), Value::Array(mirrors), options))
        .await
        .unwrap_err();
    let SourceError::Deadline { after, .. } = error else {
        panic!("{error}")
    };
    assert!(
        after < Duration::from_secs(10),
        "the limits add up to 7 minutes, and it waited {after:?}"
    );
}

/// The server that returns 429.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Busy {
    Registry,
    TokenService,
    Store,
}

/// Reads through a registry, its token service and its store, of which one is busy once.
async fn read_past(busy: Busy, retry_after: Option<&str>) -> Result<bytes::Bytes, SourceError> {
    let once = Arc::new(AtomicBool::new(true));
    let reply = retry_after.into_iter().fold(Reply::new(429), |reply, retry_after| {
        reply.header("Retry-After", retry_after)
    });
    let at = |place: Busy| {
        let once = Arc::clone(&once);
        let reply = reply.clone();
        move || (busy == place && once.swap(false, SeqCst)).then(|| reply.clone())
    };
    let at_store = at(Busy::Store);
    let at_service = at(Busy::TokenService);
    let at_registry = at(Busy::Registry);
    let store = Server::start(move |seen| at_store().unwrap_or_else(|| good(seen))).await;
    let token = || Reply::new(200).body(r#"{"token":"t"}"#);
    let service = Server::start(move |_| at_service().unwrap_or_else(token)).await;
    let challenge = format!("Bearer realm=\"{}\"", service.url("/t"));
    let target = store.url("/x");
    let origin = Server::start(move |seen| match seen.header("authorization") {
        "Bearer t" => at_registry().unwrap_or_else(|| Reply::new(307).header("Location", target.clone())),
        _ => Reply::new(401).header("WWW-Authenticate", challenge.clone()),
    })
    .await;
    read(&route(&origin.host(), json!([]), options())).await
}

#[tokio::test]
async fn retry_after_is_honoured_within_deadline() {
    let date = |seconds| httpdate::fmt_http_date(std::time::SystemTime::now() + Duration::from_secs(seconds));
    let soon = date(2);
    let late = date(3600);
    let mut cases = Vec::new();
    for busy in [Busy::Registry, Busy::TokenService, Busy::Store] {
        for (retry_after, comes) in [
            (None, true),
            (Some("1"), true),
            (Some(&*soon), true),
            (Some(&*late), false),
        ] {
            cases.push(async move { (busy, retry_after, comes, read_past(busy, retry_after).await) });
        }
    }
    for (busy, retry_after, comes, outcome) in futures::future::join_all(cases).await {
        match outcome {
            Ok(bytes) => assert!(comes && bytes == expected(), "{busy:?} {retry_after:?}"),
            Err(error) => assert!(
                !comes && error.to_string().contains("429"),
                "{busy:?} {retry_after:?}: {error}"
            ),
        }
    }
}

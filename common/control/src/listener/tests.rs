//! Timeouts on in-memory connections with paused time, and the choice of the connection that gives way.

use std::net::IpAddr;

use axum::routing::get;
use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::activity::{HEAD_TIMEOUT, IDLE_TIMEOUT};
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(600);
/// Bytes that a connection holds for a caller that does not read.
const BUFFER: usize = 1024;
const LARGE: usize = 20 * BUFFER;

fn slots(most: u32) -> Arc<Slots> {
    Slots::new("test", Share { one_in: 1, most })
}

fn pod(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

fn is_displaced(slot: &Slot) -> bool {
    slot.displaced().now_or_never().is_some()
}

/// Sends `text` on a new connection. The task returns how long the server has kept it.
async fn connect(text: &str) -> (DuplexStream, JoinHandle<Duration>) {
    let router = Router::new()
        .route("/large", get(async || vec![0; LARGE]))
        .route("/late", get(|| sleep(SILENCE / 2)));
    let hosts = AllowedHosts {
        key: "test",
        names: Vec::new(),
    };
    let routes = Arc::new(Routes {
        router,
        hosts,
        address: (pod(0), 80).into(),
    });
    let slot = slots(1).for_connection(pod(1)).unwrap();
    let (mut caller, stream) = tokio::io::duplex(BUFFER);
    let stream = Watched {
        stream,
        activity: slot.activity.clone(),
    };
    let connection = Connection::new(slot, false, SILENCE);
    let begun = Instant::now();
    let serving = tokio::spawn(
        routes
            .serve(stream, connection, CancellationToken::new())
            .map(move |()| begun.elapsed()),
    );
    caller.write_all(text.as_bytes()).await.unwrap();
    (caller, serving)
}

#[tokio::test(start_paused = true)]
async fn silent_connections_are_closed() {
    for (text, limit) in [
        ("", HEAD_TIMEOUT),
        ("GET / HTTP/1.1\r\nX: ", HEAD_TIMEOUT),
        ("PRI * HT", HEAD_TIMEOUT),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", HEAD_TIMEOUT),
        ("GET / HTTP/1.1\r\n\r\n", IDLE_TIMEOUT),
        ("GET /late HTTP/1.1\r\n\r\n", SILENCE / 2 + IDLE_TIMEOUT),
        ("GET /large HTTP/1.1\r\n\r\n", SILENCE),
    ] {
        let (_caller, serving) = connect(text).await;
        assert_eq!(serving.await.unwrap().as_secs(), limit.as_secs(), "{text:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn dripping_head_gains_no_time() {
    let (mut caller, serving) = connect("GET / HTTP/1.1\r\n\r\n").await;
    sleep(SECOND).await;
    caller.write_all(b"GET /").await.unwrap();
    while caller.write_all(b"a").await.is_ok() {
        sleep(SECOND).await;
    }
    assert_eq!(serving.await.unwrap().as_secs(), (SECOND + HEAD_TIMEOUT).as_secs());
}

#[tokio::test(start_paused = true)]
async fn oversized_head_is_refused() {
    let (mut caller, _) = connect("GET / HTTP/1.1\r\nX: ").await;
    caller.write_all(&vec![b'a'; 2 * MAX_HEAD as usize]).await.unwrap_err();
    let mut answer = String::new();
    caller.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
}

#[tokio::test(start_paused = true)]
async fn slow_download_outlasts_all_timeouts() {
    let (mut caller, _) = connect("GET /large HTTP/1.1\r\n\r\n").await;
    for _ in 0..LARGE / BUFFER {
        sleep(SILENCE / 2).await;
        caller.read_exact(&mut [0; BUFFER]).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_gives_way_before_busy_one() {
    let slots = slots(3);
    let held = [(); 3].map(|()| slots.for_connection(pod(1)).unwrap());
    let _requests = [held[0].begin_request(), held[2].begin_request()];
    assert!(
        slots.for_connection(pod(1)).is_none(),
        "a new connection has time for its request"
    );
    sleep(SECOND).await;
    assert!(slots.for_connection(pod(2)).is_some());
    assert_eq!(held.each_ref().map(is_displaced), [false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn addresses_get_equal_parts() {
    let slots = slots(6);
    let take_all = |number| {
        (0..10)
            .filter_map(|_| slots.for_handshake(pod(number)))
            .collect::<Vec<_>>()
    };
    let held = [1, 2, 3].map(take_all);
    assert_eq!(held.each_ref().map(Vec::len), [6, 3, 2]);
    for held in &held {
        assert!(
            held.iter()
                .enumerate()
                .all(|(age, slot)| is_displaced(slot) == (age >= 2)),
            "the oldest two stay"
        );
    }
    assert!(take_all(1).is_empty());
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_take_a_slot_each() {
    let slots = slots(3);
    let slot = slots.for_connection(pod(1)).unwrap();
    let mut requests: Vec<_> = (0..10).filter_map(|_| slot.begin_request()).collect();
    assert_eq!(requests.len(), 3);
    assert!(slots.wait_for(pod(1)).await.is_none());
    requests.pop();
    assert!(slots.wait_for(pod(1)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn connection_with_unread_request_is_not_idle() {
    let slots = slots(1);
    let slot = slots.for_connection(pod(1)).unwrap();
    let (mut caller, stream) = tokio::net::UnixStream::pair().unwrap();
    slot.activity.set_socket(Some(stream.as_raw_fd()));
    let mut stream = Watched {
        stream,
        activity: slot.activity.clone(),
    };
    caller.write_all(b"G").await.unwrap();
    sleep(SECOND).await;
    assert!(slots.for_connection(pod(1)).is_none());
    stream.read_u8().await.unwrap();
    assert!(slots.for_connection(pod(1)).is_none(), "the request is being parsed");
    sleep(SECOND).await;
    assert!(slots.for_connection(pod(1)).is_some());
}

#[tokio::test(start_paused = true)]
async fn connection_is_not_idle_while_its_thread_works() {
    let slots = slots(1);
    let slot = slots.for_connection(pod(1)).unwrap();
    sleep(SECOND).await;
    let newcomer = slot.activity.drive(async { slots.for_connection(pod(1)) }).await;
    assert!(newcomer.is_none());
    assert!(slots.for_connection(pod(1)).is_some());
}

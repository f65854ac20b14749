//! Credentials that change while blobs are read.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use nydus_registry::registry::ClientOptions;
use nydus_registry::{Avoid, Credential, CredentialSource, RouteOptions, Urgency};
use nydus_test_support::registry::{MockRegistry, Profile, digest};
use serde_json::json;

use crate::reader::{blob, expected, good, options, read, route, with_deadline};
use crate::server::{Reply, Seen, Server, client};

#[tokio::test]
async fn new_credential_applies_to_all_sources() {
    let guarded = |seen: &Seen| match seen.header("authorization") {
        "Basic dTpw" => good(seen),
        _ => Reply::new(401).header("WWW-Authenticate", "Basic"),
    };
    let origin = Server::start(guarded).await;
    let mirror = Server::start(guarded).await;
    let route = route(&origin.host(), json!([{"host": mirror.url("")}]), options());
    assert!(read(&route).await.unwrap_err().is_denied());
    route.set_credential(Credential::from_auth("dTpw").unwrap());
    let served = route
        .read_from(&blob(), 10..20, Urgency::Demand, Avoid::Nothing)
        .await
        .unwrap();
    assert!(served.from_mirror);
}

/// A registry that accepts one password at a time: the number in `accepted`, for the user `u`.
fn rotating_password(accepted: &Arc<AtomicUsize>) -> impl Fn(&Seen) -> Reply + Send + Sync + use<> {
    let accepted = Arc::clone(accepted);
    move |seen: &Seen| {
        let right = basic(accepted.load(SeqCst)).basic_header().unwrap();
        if seen.header("authorization") == right {
            good(seen)
        } else {
            Reply::new(401).header("WWW-Authenticate", "Basic")
        }
    }
}

fn basic(number: usize) -> Credential {
    Credential::Basic {
        user: "u".into(),
        password: number.to_string(),
    }
}

/// Options with a credential source that returns the password `known`, and counts its calls.
fn renewing(known: &Arc<AtomicUsize>, asked: &Arc<AtomicUsize>) -> RouteOptions {
    let known = Arc::clone(known);
    let asked = Arc::clone(asked);
    let source = CredentialSource::new(move || {
        asked.fetch_add(1, SeqCst);
        let credential = basic(known.load(SeqCst));
        async move {
            // Time is the subject: other readers are refused while a slow lookup runs.
            tokio::time::sleep(Duration::from_millis(50)).await;
            Ok(credential)
        }
    });
    RouteOptions {
        credential: Some(basic(1)),
        renewal: Some(source),
        ..options()
    }
}

#[tokio::test]
async fn refused_credential_is_renewed_within_read() {
    let [accepted, known, asked] = [1, 1, 0].map(|number| Arc::new(AtomicUsize::new(number)));
    let origin = Server::start(rotating_password(&accepted)).await;
    let mirror = Server::start(rotating_password(&accepted)).await;
    let route = route(
        &origin.host(),
        json!([{"host": mirror.url("")}]),
        renewing(&known, &asked),
    );
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!(asked.load(SeqCst), 0, "no lookup while the credential is valid");
    accepted.store(2, SeqCst);
    known.store(2, SeqCst);
    let readers = (0..20).map(|_| read(&route));
    for outcome in futures::future::join_all(readers).await {
        assert_eq!(outcome.unwrap(), expected());
    }
    assert_eq!(asked.load(SeqCst), 1, "readers that are refused together ask once");
}

#[tokio::test]
async fn unchanged_credential_fails_without_busy_loop() {
    let [accepted, known, asked] = [2, 1, 0].map(|number| Arc::new(AtomicUsize::new(number)));
    let origin = Server::start(rotating_password(&accepted)).await;
    let route = route(&origin.host(), json!([]), renewing(&known, &asked));
    let begun = std::time::Instant::now();
    for _ in 0..2 {
        for outcome in futures::future::join_all((0..20).map(|_| read(&route))).await {
            assert!(outcome.unwrap_err().is_denied());
        }
    }
    let questions = asked.load(SeqCst);
    let seconds = begun.elapsed().as_secs();
    assert!(questions >= 2, "the second twenty did not ask again");
    assert!(
        questions as u64 <= 1 + seconds,
        "{questions} questions in {seconds} s: they are to be a second apart"
    );
    known.store(2, SeqCst);
    assert_eq!(
        read(&route).await.unwrap(),
        expected(),
        "the refusal was not remembered"
    );
}

#[tokio::test]
async fn failing_credential_source_takes_bounded_time() {
    let [accepted, never] = [2, 0].map(|number| Arc::new(AtomicUsize::new(number)));
    let origin = Server::start(rotating_password(&accepted)).await;
    for hangs in [true, false] {
        let asked = Arc::clone(&never);
        let source = CredentialSource::new(move || {
            asked.fetch_add(1, SeqCst);
            async move {
                if hangs {
                    std::future::pending::<()>().await;
                }
                Err("the snapshotter is not there".to_owned())
            }
        });
        let options = RouteOptions {
            credential: Some(basic(1)),
            renewal: Some(source),
            ..with_deadline(1500)
        };
        assert!(
            read(&route(&origin.host(), json!([]), options))
                .await
                .unwrap_err()
                .is_denied()
        );
    }
    assert_eq!(never.load(SeqCst), 2);
}

#[tokio::test]
async fn upload_outlives_its_password() {
    for refusal in [401, 403] {
        let current = Arc::new(AtomicUsize::new(1));
        let accepted = Arc::clone(&current);
        let registry = Server::start(move |seen| match seen.header("authorization") {
            "" => Reply::new(401).header("WWW-Authenticate", "Basic"),
            given if given == basic(accepted.load(SeqCst)).basic_header().unwrap() => {
                Reply::new(202).header("Location", "/u")
            }
            _ => Reply::new(refusal),
        })
        .await;
        let client = registry.client();
        let known = Arc::clone(&current);
        client.renew_with(move |_| std::future::ready(Some(basic(known.load(SeqCst)))));
        let mut upload = client.start_upload("a").await.unwrap();
        let byte = || futures::stream::iter([std::io::Result::Ok(bytes::Bytes::from("x"))]);

        current.store(2, SeqCst);
        let begun = std::time::Instant::now();
        let error = upload.part(1, byte()).await.unwrap_err();
        assert!(upload.renew(&error, begun).await);
        assert!(
            !upload.renew(&error, std::time::Instant::now()).await,
            "the password is the same"
        );
        upload.part(1, byte()).await.unwrap();

        current.store(3, SeqCst);
        upload.finish(&digest(b"x"), bytes::Bytes::new()).await.unwrap();
    }
}

#[tokio::test]
async fn refused_head_keeps_the_token() {
    for (credential, tokens) in [(Credential::Anonymous, 1), (Credential::Bearer("pull-given".into()), 0)] {
        let registry = MockRegistry::with_blob(b"blob");
        registry.imitate(Profile::EcrPublic);
        let client = client(
            &registry.host,
            ClientOptions {
                credential,
                ..ClientOptions::default()
            },
        );
        assert_eq!(client.blob_size("a", &digest(b"blob")).await.unwrap(), 4);
        assert_eq!(
            client.blob_size("a", &registry.put(bytes::Bytes::new())).await.unwrap(),
            0
        );
        assert!(!client.has_blob("a", &digest(b"other")).await.unwrap());
        assert_eq!(
            registry
                .requests()
                .iter()
                .filter(|request| request.path() == "/token/")
                .count(),
            tokens
        );
    }
}

#[tokio::test]
async fn missing_blob_costs_one_lookup_and_not_the_credential() {
    let [accepted, listed, asked] = [1, 0, 0].map(|number| Arc::new(AtomicUsize::new(number)));
    let guarded = rotating_password(&accepted);
    let origin = Server::start(move |seen| {
        let is_missing = !seen.path().ends_with(blob().as_str()) && !seen.header("authorization").is_empty();
        if is_missing { Reply::new(404) } else { guarded(seen) }
    })
    .await;
    let mut options = renewing(&accepted, &asked);
    let lists = Arc::clone(&listed);
    options.renewal = options.renewal.map(|source| {
        source.with_candidates(move || {
            lists.fetch_add(1, SeqCst);
            async {
                Ok(nydus_registry::route::Candidates {
                    credentials: vec![basic(2)],
                    ..Default::default()
                })
            }
        })
    });
    let route = route(&origin.host(), json!([]), options);
    let missing = "0f".repeat(32).parse().unwrap();
    for _ in 0..3 {
        assert!(
            route
                .read(&missing, 0..9, Urgency::Demand)
                .await
                .unwrap_err()
                .is_missing()
        );
    }
    assert_eq!(read(&route).await.unwrap(), expected());
    assert_eq!([listed.load(SeqCst), asked.load(SeqCst)], [1, 0]);
}

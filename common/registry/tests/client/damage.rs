//! A damaged blob is told from a registry that fails.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use nydus_registry::route::{Alternative, CredentialSource, Equivalent, is_damaged};
use nydus_registry::{Backend, Credential, RouteOptions};
use serde_json::json;

use crate::reader::{blob, good, options, route};
use crate::server::{Framing, Reply, Seen, Server, sample};

const EQUIVALENT: &str = "e0e0";

/// `holder` has the equivalent.
async fn is_damaged_at(origin: &Server, holder: &Server) -> bool {
    let config = Backend::from_parts(
        "registry",
        json!({"scheme": "http", "host": holder.host(), "repo": "a/b"}),
    );
    let equivalent = Equivalent {
        blob: EQUIVALENT.into(),
        size: 1000,
        replaces: vec![blob().to_string()],
    };
    let listed = Alternative::new(config.unwrap(), Some(Vec::new()), None).with_equivalents(vec![equivalent]);
    let renewal = CredentialSource::new(|| async { Ok(Credential::Anonymous) })
        .with_alternatives(move || std::future::ready(Ok(vec![listed.clone()])));
    let route = route(
        &origin.host(),
        json!([]),
        RouteOptions {
            renewal: Some(renewal),
            ..options()
        },
    );
    is_damaged(&route, &blob(), 500).await
}

#[tokio::test]
async fn failure_of_one_blob_is_damage_and_of_all_is_not() {
    let failures = [
        Reply::new(416),
        Reply::new(500),
        Reply::new(206)
            .header("Content-Range", "bytes 500-500/1000")
            .body(sample(1))
            .framing(Framing::Cut(0)),
        Reply::new(200).framing(Framing::Never),
    ];
    for failure in failures {
        for is_alone in [true, false] {
            let reply = failure.clone();
            let answer = move |seen: &Seen| {
                if is_alone && seen.path().ends_with(EQUIVALENT) {
                    good(seen)
                } else {
                    reply.clone()
                }
            };
            let origin = Server::start(answer).await;
            assert_eq!(is_damaged_at(&origin, &origin).await, is_alone, "{failure:?}");
        }
    }
}

#[tokio::test]
async fn outage_that_ends_is_no_damage() {
    let is_down = AtomicBool::new(true);
    let answer = move |seen: &Seen| {
        if is_down.swap(false, SeqCst) {
            Reply::new(503)
        } else {
            good(seen)
        }
    };
    let origin = Server::start(answer).await;
    assert!(!is_damaged_at(&origin, &origin).await);
}

#[tokio::test]
async fn outage_is_no_damage_although_another_host_is_up() {
    let origin = Server::start(|_| Reply::new(503)).await;
    assert!(!is_damaged_at(&origin, &Server::start(good).await).await);
}

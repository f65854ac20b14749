//! Pull Secrets and Events, against a mock of the Kubernetes API.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use futures::StreamExt as _;
use nydus_host::sync::lock;
use nydus_test_support::wait;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::fixture::{self, Fixture, labels, mounted};
use crate::golden::{Golden, pull_as};
use crate::renewal::{Registry, blocking, files, password, readable};

const TOKEN: &str = "token-of-the-node";

/// Has one Secret, and records Events.
#[derive(Clone)]
struct Api {
    secret: watch::Receiver<Value>,
    events: Arc<Mutex<Vec<Value>>>,
}

async fn secrets(
    State(mut api): State<Api>,
    headers: HeaderMap,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    if headers["authorization"] != format!("Bearer {TOKEN}") {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    let is_selected = query["fieldSelector"] == "type=kubernetes.io/dockerconfigjson";
    if !query.contains_key("watch") {
        let items = Vec::from_iter(is_selected.then(|| api.secret.borrow().clone()));
        return Json(json!({"metadata": {"resourceVersion": "1"}, "items": items})).into_response();
    }
    api.secret.mark_changed();
    let changes = futures::stream::unfold(api.secret, async |mut secret| {
        secret.changed().await.ok()?;
        let line = format!(
            "{}\n",
            json!({"type": "MODIFIED", "object": *secret.borrow_and_update()})
        );
        Some((Ok::<_, Infallible>(line), secret))
    });
    Body::from_stream(changes.filter(move |_| std::future::ready(is_selected))).into_response()
}

async fn create_event(State(api): State<Api>, Json(event): Json<Value>) -> Json<Value> {
    lock(&api.events).push(event.clone());
    Json(event)
}

fn secret(registry: &Registry, number: usize) -> Value {
    let config = base64::engine::general_purpose::STANDARD.encode(registry.docker_config(number));
    let metadata = json!({"namespace": "team", "name": "pull", "resourceVersion": number.to_string()});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {".dockerconfigjson": config}})
}

fn until(what: &str, fixture: &Fixture, done: impl FnMut() -> bool) {
    let waited = tokio::task::block_in_place(|| wait::until(what, done));
    waited.unwrap_or_else(|error| panic!("{error}:\n{}", fixture.log()));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_secret_heals_reported_failures() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let registry = Registry::start(&golden.blobs());
    let (rotate, current) = watch::channel(secret(&registry, 1));
    let api = Api {
        secret: current,
        events: Arc::default(),
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let server = format!("http://{}", listener.local_addr().expect("bound"));
    let router = Router::new().route("/api/v1/secrets", get(secrets));
    let router = router.route("/api/v1/namespaces/default/events", post(create_event));
    tokio::spawn(axum::serve(listener, router.with_state(api.clone())).into_future());

    let mut fixture = Fixture::unstarted(&nydusd, &registry.template(), &[]);
    let kubeconfig = fixture.dir.path().join("kubeconfig");
    let system = fixture.dir.path().join("system.sock");
    fixture.configure(&format!(
        "[remote.auth]\nenable_kubeconfig_keychain = true\nkubeconfig_path = {kubeconfig:?}\n\
         [kubernetes]\nevents = true\nnode_name = \"n1\"\n[system]\nenable = true\naddress = {system:?}\n"
    ));
    fs::write(&kubeconfig, format!("users: [{TOKEN}")).expect("written");
    fixture.start().await;
    until("the warning", &fixture, || {
        fixture.log().contains("is not a valid kubeconfig")
    });
    let config = json!({
        "current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": server}}], "users": [{"name": "u", "user": {"token": TOKEN}}],
    });
    fs::write(&kubeconfig, config.to_string()).expect("written");
    until("the list", &fixture, || fixture.log().contains("count=1"));

    let reference = registry.image();
    let image = pull_as(
        &mut fixture,
        &golden,
        "one",
        &[("containerd.io/snapshot/cri.image-ref", &reference)],
    )
    .await;
    let at = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let all = files(at.path());
    assert!(
        fs::read(&all[0]).is_ok(),
        "the pull had no credential, but the Secret has one"
    );

    registry.rotate(2);
    let cold = all
        .get(tokio::task::block_in_place(|| readable(&all)))
        .expect("a read fails")
        .clone();
    let metrics = crate::cache::metrics(&system).await;
    assert!(
        metrics
            .get(&format!(
                "nydusd_failed_reads_total{{image=\"{reference}\",cause=\"denied\"}}"
            ))
            .is_some(),
        "{metrics:?}"
    );
    until("the Event", &fixture, || !lock(&api.events).is_empty());
    let event = lock(&api.events)[0].clone();
    assert_eq!(
        (&event["reason"], &event["involvedObject"]["name"]),
        (&json!("ImageReadFailed"), &json!("n1"))
    );
    assert!(
        event["message"]
            .as_str()
            .is_some_and(|it| it.contains(&reference) && it.contains("denied access")),
        "{event}"
    );

    rotate.send_replace(secret(&registry, 2));
    until("the new password", &fixture, || fs::read(&cold).is_ok());
    let whole = at.path().to_path_buf();
    blocking(move || golden.compare(&whole)).await;
    for secret in [password(1), password(2), TOKEN.to_owned()] {
        assert!(
            !fixture.log().contains(&secret) && !event.to_string().contains(&secret),
            "a secret has leaked"
        );
    }
}

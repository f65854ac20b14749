//! A refused password is not sent again and again.
//!
//! The pauses belong to the process, so each test runs in a child.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use nydus_host::sync::lock;
use nydus_registry::registry::pauses;
use nydus_registry::{Backend, Credential, Route, RouteOptions, SourceError, Urgency};
use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::digest;
use serde_json::json;
use tempfile::TempDir;

use crate::child;
use crate::node::{config, program};
use crate::reader::options;
use crate::server::{Reply, Seen, Server, sample};

/// The length of a blob that the registry refuses to everyone.
const CLOSED_BLOB: usize = 13;
/// A repository that the account may not read.
const CLOSED: &str = "closed";
const BLOBS: std::ops::Range<usize> = 10..20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Basic,
    Token,
    /// A wrong password gets an anonymous token, and that gets this status.
    Anonymous(u16),
}

#[derive(Default)]
struct State {
    password: &'static str,
    /// Tokens of other generations are revoked.
    generation: u32,
    wrong_logins: u64,
    /// So many logins are refused, whatever their password.
    hiccups: u32,
}

struct Registry {
    server: Server,
    state: Arc<Mutex<State>>,
    began: Instant,
}

fn account(password: &str) -> Credential {
    Credential::Basic {
        user: "team".into(),
        password: password.into(),
    }
}

impl State {
    fn logs_in(&mut self, seen: &Seen) -> bool {
        let given = seen.header("authorization");
        if given.is_empty() {
            return false;
        }
        if self.hiccups > 0 {
            self.hiccups -= 1;
            return false;
        }
        let is_right = Some(given) == account(self.password).basic_header().as_deref();
        self.wrong_logins += u64::from(!is_right);
        is_right
    }

    fn issue(&mut self, kind: Kind, seen: &Seen) -> Reply {
        let token = |text: &str| Reply::new(200).body(json!({"token": text, "expires_in": 300}).to_string());
        let scope = seen.form().remove("scope").or(seen.query().remove("scope"));
        match (self.logs_in(seen), kind) {
            (true, _) if scope.is_some_and(|scope| scope.contains(CLOSED)) => Reply::new(401),
            (true, _) => token(&self.generation.to_string()),
            (false, Kind::Anonymous(_)) => token("anonymous"),
            (false, _) => Reply::new(401),
        }
    }

    fn answer(&mut self, kind: Kind, seen: &Seen) -> Reply {
        if seen.path() == "/token" {
            return self.issue(kind, seen);
        }
        let (is_known, challenge) = match kind {
            Kind::Basic => (self.logs_in(seen), "Basic realm=\"r\"".to_owned()),
            Kind::Token | Kind::Anonymous(_) => (
                seen.header("authorization") == format!("Bearer {}", self.generation),
                format!("Bearer realm=\"http://{}/token\"", seen.header("host")),
            ),
        };
        let refusal = |status| Reply::new(status).header("WWW-Authenticate", challenge.clone());
        let length = BLOBS
            .into_iter()
            .find(|length| seen.path().ends_with(&digest(&sample(*length))));
        match (kind, length) {
            (Kind::Anonymous(status), _) if seen.header("authorization") == "Bearer anonymous" => refusal(status),
            _ if !is_known || seen.path().contains(CLOSED) || length == Some(CLOSED_BLOB) => refusal(401),
            (_, Some(length)) => Reply::ranged(seen, &sample(length)),
            (_, None) => Reply::new(200),
        }
    }
}

impl Registry {
    /// Starts one that accepts the password `old`.
    async fn start(kind: Kind) -> Self {
        let state = Arc::new(Mutex::new(State {
            password: "old",
            ..State::default()
        }));
        let shared = state.clone();
        Self {
            server: Server::start(move |seen: &Seen| lock(&shared).answer(kind, seen)).await,
            state,
            began: Instant::now(),
        }
    }

    fn change_password(&self, password: &'static str) {
        let mut state = lock(&self.state);
        state.password = password;
        state.generation += 1;
    }

    fn wrong_logins(&self) -> u64 {
        lock(&self.state).wrong_logins
    }

    /// Whether it has had at most `limit` wrong logins, besides those of the pauses that a slow machine has outlasted.
    fn is_within(&self, limit: u64) -> bool {
        self.wrong_logins() <= limit + self.began.elapsed().as_secs() / 10
    }

    fn route(&self, repository: &str, password: &str, mirror: Option<&Mirror>) -> Route {
        let mirrors = Vec::from_iter(mirror.map(|mirror| json!({"host": mirror.url()})));
        let table = json!({"scheme": "http", "host": self.server.host(), "repo": repository, "mirrors": mirrors});
        let options = RouteOptions {
            credential: Some(account(password)),
            ..options()
        };
        Route::open(&Backend::from_parts("registry", table).unwrap(), options).unwrap()
    }
}

async fn read(route: &Route, length: usize) -> Result<Bytes, SourceError> {
    let blob = digest(&sample(length)).trim_start_matches("sha256:").parse().unwrap();
    route.read(&blob, 0..4, Urgency::Demand).await
}

/// In the child, returns the directory of the pauses. Otherwise it runs the child.
async fn in_child(name: &str) -> Option<TempDir> {
    if !child::is_child() {
        child::succeeded(&child::run(&format!("pauses::{name}"), &[]).await);
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    restart(&dir);
    Some(dir)
}

/// Forgets all that is not in the file, as a new process does.
fn restart(dir: &TempDir) {
    pauses::remember_in(dir.path().join(pauses::FILE));
}

#[tokio::test(flavor = "multi_thread")]
async fn old_password_pauses_for_all_repositories_and_processes() {
    let Some(dir) = in_child("old_password_pauses_for_all_repositories_and_processes").await else {
        return;
    };
    // A token service gets both forms of the first login. A mirror passes on the first password.
    for (kind, has_mirror, limit) in [
        (Kind::Token, false, 3),
        (Kind::Token, true, 3),
        (Kind::Basic, false, 2),
        (Kind::Basic, true, 3),
    ] {
        let registry = Registry::start(kind).await;
        let data = tempfile::tempdir().unwrap();
        let mirror =
            has_mirror.then(|| Mirror::start(program(), data.path(), &config(&registry.server.host())).unwrap());
        let open = |repository| registry.route(repository, "old", mirror.as_ref());
        let routes = ["a", "a", "b", "c", "d"].map(open);
        for route in &routes {
            assert!(read(route, 10).await.is_ok());
        }

        registry.change_password("new");
        assert!(read(&routes[0], 11).await.unwrap_err().is_denied());
        for _ in 0..3 {
            restart(&dir);
            let fresh = open("e");
            for outcome in join_all(routes.iter().chain([&fresh]).map(|route| read(route, 11))).await {
                assert!(outcome.unwrap_err().is_denied());
            }
        }
        let wrong = registry.wrong_logins();
        assert!(registry.is_within(limit), "{wrong} for {kind:?}, mirror: {has_mirror}");

        routes[0].set_credential(account("new"));
        assert!(read(&routes[0], 11).await.is_ok(), "another password has to wait");
        registry.change_password("old");
        pauses::end(&account("old"));
        assert!(read(&routes[2], 11).await.is_ok(), "a pull has not ended the pause");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_token_for_an_old_password_is_not_renewed_for_each_read() {
    let Some(_dir) = in_child("anonymous_token_for_an_old_password_is_not_renewed_for_each_read").await else {
        return;
    };
    let scene = async |status| {
        let registry = Registry::start(Kind::Anonymous(status)).await;
        let route = registry.route("a", "old", None);
        assert!(read(&route, 10).await.is_ok());
        registry.change_password("new");
        for _ in 0..5 {
            assert!(read(&route, 11).await.is_err());
            // Time is the subject: a younger token is not suspected of having expired.
            tokio::time::sleep(Duration::from_millis(1100)).await;
        }
        assert!(registry.is_within(2), "{} for {status}", registry.wrong_logins());
    };
    join_all([401, 403, 404].map(scene)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_token_stays_in_use_while_its_password_pauses() {
    let Some(_dir) = in_child("valid_token_stays_in_use_while_its_password_pauses").await else {
        return;
    };
    let registry = Registry::start(Kind::Token).await;
    let [early, late] = ["a", "b"].map(|repository| registry.route(repository, "old", None));
    assert!(read(&early, 10).await.is_ok());
    lock(&registry.state).password = "new";
    for _ in 0..4 {
        assert!(read(&late, 10).await.unwrap_err().is_denied());
        assert!(read(&early, 11).await.is_ok());
    }
    assert!(registry.is_within(3), "{}", registry.wrong_logins());
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_of_a_good_password_stops_nothing_else() {
    let Some(_dir) = in_child("refusal_of_a_good_password_stops_nothing_else").await else {
        return;
    };
    for (kind, forms) in [(Kind::Basic, 1), (Kind::Token, 2)] {
        let registry = Registry::start(kind).await;
        let open = |repository| registry.route(repository, "old", None);
        lock(&registry.state).hiccups = forms;
        assert!(read(&open("a"), 10).await.is_err());
        assert!(read(&open("a"), 10).await.is_ok(), "{kind:?}: one refusal");

        let partly = open("a");
        for _ in 0..4 {
            for repository in ["closed/x", "closed/y"] {
                assert!(read(&open(repository), 10).await.unwrap_err().is_denied());
            }
            assert!(read(&partly, CLOSED_BLOB).await.unwrap_err().is_denied());
        }
        assert!(pauses::any());
        assert!(read(&open("b"), 10).await.is_ok(), "{kind:?}: another repository");
        assert!(read(&partly, 10).await.is_ok(), "{kind:?}: another blob");
        assert!(read(&open("a"), 11).await.is_ok(), "{kind:?}: another image");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lent_password_pauses_for_mirror_and_caller_but_not_for_containerd() {
    let Some(dir) = in_child("lent_password_pauses_for_mirror_and_caller_but_not_for_containerd").await else {
        return;
    };
    let file = dir.path().join("password");
    std::fs::write(&file, "old").unwrap();
    for kind in [Kind::Token, Kind::Basic] {
        let registry = Registry::start(kind).await;
        let host = registry.server.host();
        let lend = format!("[registry.lend]\nusername = \"team\"\npassword_file = {file:?}\n");
        let data = tempfile::tempdir().unwrap();
        let mirror = Mirror::start(program(), data.path(), &config(&host).text(&lend)).unwrap();
        registry.change_password("new");
        for repository in ["a", "b", "c", "d", "e"] {
            assert!(
                read(&registry.route(repository, "old", Some(&mirror)), 10)
                    .await
                    .is_err()
            );
        }
        assert!(registry.is_within(4), "{} for {kind:?}", registry.wrong_logins());
        assert!(read(&registry.route("a", "new", Some(&mirror)), 10).await.is_ok());

        registry.change_password("old");
        let path = format!("/v2/a/blobs/{}?ns={host}", digest(&sample(11)));
        let pull = || mirror.get(&path, &["User-Agent: containerd/v2.1.0"]).unwrap();
        assert_eq!(tokio::task::block_in_place(pull).status, 200, "{kind:?}");
    }
}

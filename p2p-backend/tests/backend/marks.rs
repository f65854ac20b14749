//! In an outage a restarted nydusd meets no challenge, and shows the mirror only the mark of its password.

use nydus_registry::Credential;
use nydus_test_support::registry::{MockRegistry, Mode};

use crate::node::standalone;

/// `puller:pass`.
const RIGHT: &str = "cHVsbGVyOnBhc3M=";
/// `puller:wrong`.
const WRONG: &str = "cHVsbGVyOndyb25n";

#[test]
fn mark_gets_the_grant_that_another_caller_has_caused() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let [by_token, by_password, unread] = [b"aa", b"bb", b"cc"].map(|content| origin.blob("private", content));
    origin.only("private", "Bearer good");
    origin.also("private", &format!("Basic {RIGHT}"));
    let mut mirror = standalone(dir.path(), &origin);

    let password = format!("Authorization: Basic {RIGHT}");
    assert_eq!(mirror.get(&by_password, &[&password]).unwrap().status, 200);
    let token = "Authorization: Bearer good";
    assert_eq!(mirror.get(&by_token, &[token]).unwrap().status, 200);
    mirror.settle().unwrap();
    let asked = origin.requests().len();
    let ann = [token, "X-Shoal-Caller: ann", "Range: bytes=1-1"];
    assert_eq!(mirror.get(&by_token, &ann).unwrap().status, 206);
    assert_eq!(origin.requests().len(), asked, "the grant was not fresh");
    let bob = ["Authorization: Bearer bad", "X-Shoal-Caller: bob", "Range: bytes=1-1"];
    assert_eq!(mirror.get(&by_token, &bob).unwrap().status, 401);

    mirror.stop().unwrap();
    origin.set(Mode::Status(503));
    mirror.restart().unwrap();
    let [right, wrong] = [RIGHT, WRONG].map(|auth| Credential::from_auth(auth).unwrap().mark().unwrap());
    for (path, mark, expected) in [
        (&by_token, "ann", 200),
        (&by_token, "bob", 503),
        (&by_password, right.as_str(), 200),
        (&by_password, wrong.as_str(), 503),
        (&by_password, "ann", 503),
        (&unread, right.as_str(), 503),
    ] {
        let answer = mirror.get(path, &[&format!("X-Shoal-Caller: {mark}")]).unwrap();
        assert_eq!(answer.status, expected, "{path} for {mark}");
    }
}

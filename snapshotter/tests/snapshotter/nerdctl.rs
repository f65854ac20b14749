//! Replays containerd's calls during a nerdctl session. `fixtures/README.md` describes the recording.

use std::collections::HashMap;
use std::fs;

use crate::fixture::mounted;
use crate::golden::ready;
use tonic::{Code, Status};

const CALLS: &str = include_str!("fixtures/nerdctl-2.3.5.jsonl");

#[derive(Debug, serde::Deserialize)]
#[serde(untagged)]
enum Line {
    Step {
        step: String,
    },
    Call {
        call: String,
        #[serde(default)]
        key: String,
        #[serde(default)]
        parent: String,
        #[serde(default)]
        name: String,
        #[serde(default)]
        labels: HashMap<String, String>,
        #[serde(default)]
        filters: Vec<String>,
        #[serde(default)]
        answer: String,
    },
}

fn code<T>(answer: Result<T, Status>) -> Code {
    answer.err().map_or(Code::Ok, |status| status.code())
}

#[tokio::test]
async fn nerdctl_session_replays() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let mut step = String::new();
    let mut seen = 0;
    for line in CALLS.lines() {
        let (call, key, parent, name, labels, filters, answer) =
            match serde_json::from_str(line).expect("a line of the fixture") {
                Line::Step { step: next } => {
                    step = next;
                    continue;
                }
                Line::Call {
                    call,
                    key,
                    parent,
                    name,
                    labels,
                    filters,
                    answer,
                } => (call, key, parent, name, labels, filters, answer),
            };
        let bootstrap = labels.contains_key("containerd.io/snapshot/nydus-bootstrap");
        let got = match call.as_str() {
            "Prepare" => {
                let extracts = labels.contains_key("containerd.io/snapshot.ref");
                let answer = fixture.prepare(&key, &parent, labels).await;
                if let Ok(mounts) = &answer {
                    let at = mounted(mounts);
                    match (extracts, bootstrap) {
                        (true, true) => {
                            fs::create_dir(at.path().join("image")).expect("made");
                            fs::copy(golden.image().join("bootstrap"), at.path().join("image/image.boot"))
                                .expect("copied");
                        }
                        (true, false) => {
                            let name = key[..10].replace('/', "-");
                            fs::write(at.path().join(name), "layer").expect("written");
                        }
                        (false, _) if step == "run nydus" => golden.compare(at.path()),
                        (false, _) => assert_eq!(fs::read_dir(at.path()).expect("read").count(), 2, "two layers"),
                    }
                }
                code(answer)
            }
            "View" => code(fixture.view(&key, &parent).await),
            "Mounts" => code(fixture.mounts(&key).await),
            "Commit" => code(fixture.commit(&name, &key, labels).await),
            "Remove" => code(fixture.remove(&key).await),
            "Stat" => code(fixture.stat(&key).await),
            "Cleanup" => code(fixture.cleanup().await),
            "List" => {
                let filters: Vec<&str> = filters.iter().map(String::as_str).collect();
                let found = fixture.list(&filters).await.expect("listed");
                // After `AlreadyExists` containerd takes the first match, and fails the pull without one.
                assert!(
                    filters.is_empty() || found.len() == 1,
                    "{step}: {filters:?} finds {found:?}"
                );
                Code::Ok
            }
            other => panic!("{step}: {other} is not replayed"),
        };
        let expected = match answer.as_str() {
            "" | "OK" => Code::Ok,
            "ALREADY_EXISTS" => Code::AlreadyExists,
            other => panic!("{other} is not expected of any answer"),
        };
        assert_eq!(got, expected, "{step}: {line}\n{}", fixture.log());
        seen += 1;
    }
    assert!(seen > 40, "the fixture holds {seen} calls");
    assert_eq!(fixture.list(&[]).await.expect("listed"), [], "everything was removed");
    assert_eq!(fixture.directories(), Vec::<String>::new());
    let mounts = fs::read_dir(fixture.root().join("mnt")).expect("there").count();
    assert_eq!(mounts, 0, "no image is mounted any more");
}

//! Unusual clients: random labels, disconnects, duplicate calls, and calls while nydusd or the registry hangs.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use containerd_snapshots::api::snapshots::v1::StatSnapshotRequest;
use containerd_snapshots::api::snapshots::v1::snapshots_client::SnapshotsClient;
use nix::sys::signal::Signal;
use nydus_snapshotter::daemons::Process;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::{jobs, wait};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tonic::Code;
use tonic::transport::Channel;

use crate::fixture::{self, Fixture, code, labels, mounted, request, signal};
use crate::golden::{Golden, LAYERS, pull, pull_as, ready};

/// Generates mostly known labels, with valid and invalid values.
fn any_labels() -> impl Strategy<Value = HashMap<String, String>> {
    let key = prop_oneof![
        8 => prop::sample::select(vec![
            "containerd.io/snapshot.ref",
            "containerd.io/snapshot/cri.image-ref",
            "containerd.io/snapshot/cri.layer-digest",
            "containerd.io/snapshot/cri.image-layers",
            "containerd.io/snapshot/cri.manifest-digest",
            "containerd.io/snapshot/remote/stargz.reference",
            "containerd.io/snapshot/nydus-blob",
            "containerd.io/snapshot/nydus-bootstrap",
            "containerd.io/snapshot/nydus-fs-version",
            "containerd.io/snapshot/nydus-ref",
            "containerd.io/snapshot/nydus-signature",
            "containerd.io/snapshot/tarfs-hint",
            "containerd.io/snapshot/overlay.volatile",
            "containerd.io/snapshot/uidmapping",
            "containerd.io/snapshot/gidmapping",
            "containerd.io/snapshot/pullusername",
            "containerd.io/snapshot/pullsecret",
        ])
        .prop_map(str::to_owned),
        1 => "\\PC{0,40}",
    ];
    let value = prop_oneof![
        3 => prop::sample::select(vec!["", "true", "0:1000:65536", "1:2", "sha256:ab", "r.example/a:1", "../../etc", "a,b:c\\d"])
            .prop_map(str::to_owned),
        1 => (0..3_u8).prop_map(|number| format!("sha256:{}", char::from(b'a' + number).to_string().repeat(64))),
        1 => "\\PC{0,60}",
        1 => Just("x".repeat(4096)),
    ];
    prop::collection::hash_map(key, value, 0..7)
}

#[tokio::test]
async fn random_labels_give_usable_snapshots() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    fixture.prepare("base-key", "", labels(&[])).await.expect("prepared");
    fixture
        .commit("base", "base-key", labels(&[]))
        .await
        .expect("committed");
    let mut runner = TestRunner::deterministic();
    let mut met: HashMap<Code, usize> = HashMap::new();
    for round in 0..300 {
        let asked = any_labels().new_tree(&mut runner).expect("a value").current();
        let parent = if round % 3 == 0 { "base" } else { "" };
        let key = format!("key-{round}");
        let answer = fixture.prepare(&key, parent, asked.clone()).await;
        let what = format!("{asked:?} on {parent:?}");
        let got = answer.as_ref().err().map_or(Code::Ok, tonic::Status::code);
        *met.entry(got).or_default() += 1;
        match answer {
            Ok(mounts) => {
                assert_eq!(fixture.mounts(&key).await.expect("mounts"), mounts, "{what}");
                assert_eq!(fixture.stat(&key).await.expect("known").labels, asked, "{what}");
                // The kernel has no such option: containerd maps owners itself.
                if !mounts[0].options.iter().any(|option| option.starts_with("uidmap=")) {
                    fs::write(mounted(&mounts).path().join("file"), "x")
                        .unwrap_or_else(|error| panic!("{what}: {error}"));
                }
                fixture
                    .commit(&format!("name-{round}"), &key, asked.clone())
                    .await
                    .expect("committed");
                fixture.usage(&format!("name-{round}")).await.expect("measured");
                fixture.remove(&format!("name-{round}")).await.expect("removed");
            }
            Err(status) if status.code() == Code::AlreadyExists => {
                // containerd then looks the layer up, and fails the pull if it is missing.
                let target = &asked["containerd.io/snapshot.ref"];
                let filter = format!("labels.\"containerd.io/snapshot.ref\"=={target:?},parent=={parent:?}");
                // Go and Rust escape some characters differently, so only targets without those are checked.
                if target.chars().all(|c| c.is_ascii_graphic() && c != '\'') {
                    let found = fixture
                        .list(&[&filter])
                        .await
                        .unwrap_or_else(|error| panic!("{filter}: {error}"));
                    assert_eq!(found.len(), 1, "{what}");
                }
                for info in fixture.list(&["name!=base"]).await.expect("listed") {
                    fixture.remove(&info.name).await.expect("removed");
                }
            }
            Err(status) => {
                assert_eq!(status.code(), Code::InvalidArgument, "{what}: {status:?}");
                assert!(status.message().contains("mapping"), "{what}: {status:?}");
            }
        }
    }
    for code in [Code::Ok, Code::AlreadyExists, Code::InvalidArgument] {
        assert!(met.contains_key(&code), "{code:?} never occurred: {met:?}");
    }
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(fixture.directories().len(), 1, "only the base is left");
    assert!(!fixture.log().contains("panicked"));
}

#[tokio::test]
async fn empty_name_is_rejected() {
    let mut fixture = Fixture::plain().await;
    assert_eq!(code(fixture.prepare("", "", labels(&[])).await), Code::InvalidArgument);
    assert_eq!(code(fixture.view("", "").await), Code::InvalidArgument);
    fixture.prepare("key", "", labels(&[])).await.expect("prepared");
    assert_eq!(
        code(fixture.commit("", "key", labels(&[])).await),
        Code::InvalidArgument
    );
    assert_eq!(fixture.list(&[]).await.expect("listed").len(), 1);
}

/// A wrapper that delays the start of nydusd until it is released.
struct DelayedNydusd {
    dir: tempfile::TempDir,
}

impl DelayedNydusd {
    fn new(nydusd: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let [asked, free] = ["asked", "free"].map(|name| dir.path().join(name).display().to_string());
        let script = format!(
            "#!/bin/sh\n: > {asked}\nwhile [ ! -e {free} ]; do sleep 0.02; done\nexec {} \"$@\"\n",
            nydusd.display()
        );
        let delayed = Self { dir };
        fs::write(delayed.program(), script).expect("written");
        fs::set_permissions(delayed.program(), fs::Permissions::from_mode(0o755)).expect("set");
        delayed
    }

    fn program(&self) -> PathBuf {
        self.dir.path().join("nydusd")
    }

    /// Waits until the wrapper runs.
    async fn wait_for_start(&self) {
        wait::until_async("the wrapper", async || self.dir.path().join("asked").exists())
            .await
            .expect("in time");
    }

    fn release(&self) {
        fs::write(self.dir.path().join("free"), "").expect("written");
    }

    fn reset(&self) {
        for name in ["asked", "free"] {
            fs::remove_file(self.dir.path().join(name)).expect("removed");
        }
    }
}

/// Waits until the snapshotter at `socket` is working on a call.
async fn wait_for_call(socket: &Path) {
    wait::until_async("the call", async || {
        jobs::of_socket(socket).map(|report| report["running"].to_string().contains("api/grpc.rs"))
    })
    .await
    .expect("in time");
}

#[tokio::test]
async fn cancelled_prepare_leaves_key_free() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let delayed = DelayedNydusd::new(&nydusd);
    let mut fixture = Fixture::new(&delayed.program(), &golden.template(), &[]).await;
    let image = pull(&mut fixture, &golden, "one").await;
    let own = fixture.root().join("socket/own.sock");
    let cancel = async |key: &str, mut client: SnapshotsClient<Channel>| {
        // The wrapper does not show that the call has arrived: a pull and the supervisor start it too.
        let held = async {
            wait_for_call(&own).await;
            delayed.wait_for_start().await;
        };
        tokio::select! {
            answer = client.prepare(request(key, &image)) => panic!("{answer:?} without a daemon"),
            () = held => {}
        }
        // The connection sends the cancellation only while this thread awaits something.
        let stat = StatSnapshotRequest {
            snapshotter: String::new(),
            key: key.into(),
        };
        assert_eq!(code(client.stat(stat).await), Code::NotFound);
    };
    cancel("c", fixture.client.clone()).await;
    let release = async {
        // The delay is the fault. A retry that waits leaves no trace, and one that comes after it must succeed too.
        tokio::time::sleep(Duration::from_millis(200)).await;
        delayed.release();
    };
    let (mounts, ()) = tokio::join!(fixture.prepare("c", &image, labels(&[])), release);
    let mounts = mounts.expect("the retry succeeds");
    golden.compare(mounted(&mounts).path());
    assert_eq!(fixture.nydusds().len(), 1, "the retry joined the start of the daemon");

    // A cancelled call without a retry leaves nothing.
    delayed.reset();
    let killed = fixture.nydusds();
    let holder = nydusd_api::holder::HolderClient::of(&fixture.root().join("socket/shared/api.sock"));
    holder.close().expect("no other nydusd takes over");
    for pid in &killed {
        signal(*pid, Signal::SIGKILL);
    }
    // Until the process is gone, the image counts as mounted and the call returns at once. This uses the snapshotter's
    // own check, because a command line disappears shortly before its process.
    wait::until_async("the end of nydusd", async || {
        killed.iter().all(|pid| Process::find(*pid).is_none())
    })
    .await
    .expect("in time");
    cancel("d", fixture.client.clone()).await;
    delayed.release();
    wait::until_async("the end of the second cancelled call", async || {
        let log = fixture.log().replace('\\', "");
        log.contains(r#""d" was cancelled by the caller"#)
    })
    .await
    .expect("in time");
    assert_eq!(code(fixture.stat("d").await), Code::NotFound);
    assert_eq!(
        fixture.directories().len(),
        4,
        "two layers, the bootstrap, one container"
    );
}

#[tokio::test]
async fn concurrent_prepares_create_one_snapshot() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    for parent in ["", image.as_str()] {
        let key = format!("same-{}", parent.len());
        let calls = (0..10).map(|_| {
            let mut client = fixture.client.clone();
            let request = request(&key, parent);
            async move { client.prepare(request).await.map(drop) }
        });
        let answers = futures::future::join_all(calls).await;
        let codes: Vec<Code> = answers
            .into_iter()
            .map(|answer| answer.err().map_or(Code::Ok, |status| status.code()))
            .collect();
        assert_eq!(codes.iter().filter(|code| **code == Code::Ok).count(), 1, "{codes:?}");
        assert_eq!(
            codes.iter().filter(|code| **code == Code::AlreadyExists).count(),
            9,
            "{codes:?}"
        );
        fixture.mounts(&key).await.expect("mounts");
    }
    assert_eq!(fixture.directories().len(), 5);
}

#[tokio::test]
async fn concurrent_cleanup_keeps_live_snapshots() {
    let mut fixture = Fixture::plain().await;
    let mut client = fixture.client.clone();
    let cleaning = tokio::spawn(async move {
        for _ in 0..60 {
            client
                .cleanup(containerd_snapshots::api::snapshots::v1::CleanupRequest::default())
                .await
                .expect("cleaned up");
        }
    });
    for number in 0..60 {
        let key = format!("k{number}");
        let mounts = fixture.prepare(&key, "", labels(&[])).await.expect("prepared");
        fs::write(Path::new(&mounts[0].source).join("file"), &key).expect("its directory is there");
        fixture
            .commit(&format!("n{number}"), &key, labels(&[]))
            .await
            .expect("committed");
        if number % 3 == 0 {
            fixture.remove(&format!("n{number}")).await.expect("removed");
        }
    }
    cleaning.await.expect("no panic");
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(
        fixture.directories().len(),
        fixture.list(&[]).await.expect("listed").len()
    );
}

#[tokio::test]
async fn only_mounts_wait_for_hung_daemon() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &image, labels(&[])).await.expect("prepared");
    let stuck = fixture.nydusds();
    fixture::suspend(stuck[0]);
    // nydusd is stopped until SIGCONT below, so a call that waited for it would hang.
    fixture.stat("c").await.expect("known");
    fixture.list(&[]).await.expect("listed");
    fixture.usage("c").await.expect("measured");
    fixture.usage("sha256:chain0").await.expect("measured");
    fixture.commit("done", "c", labels(&[])).await.expect("committed");
    fixture.remove("done").await.expect("removed");
    fixture.remove(&image).await.expect("removed");
    fixture.cleanup().await.expect("cleaned up");
    signal(stuck[0], Signal::SIGCONT);
    // containerd cleans up after each garbage collection.
    wait::until_async("the unmount", async || {
        fixture.cleanup().await.expect("cleaned up");
        fs::read_dir(fixture.root().join("mnt")).expect("there").count() == 0
    })
    .await
    .expect("in time");
}

/// Encodes an HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u8::try_from(payload.len()).expect("a short payload");
    [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
}

#[tokio::test]
async fn socket_path_authority_is_accepted() {
    const PATH: &[u8] = b"/containerd.services.snapshots.v1.Snapshots/Stat";
    const AUTHORITY: &[u8] = b"/run%2Fcontainerd-nydus%2Fs.sock";
    let fixture = Fixture::plain().await;
    let mut connection = UnixStream::connect(fixture.root().with_file_name("s.sock"))
        .await
        .expect("connected");
    let text = |name: &[u8], value: &[u8]| {
        let length = |text: &[u8]| [u8::try_from(text.len()).expect("a short text")];
        [&[0x40][..], &length(name), name, &length(value), value].concat()
    };
    // Literal headers as gRPC's C core sends them, and the indexed `:method POST` and `:scheme http`.
    let headers = [
        text(b":path", PATH),
        text(b":authority", AUTHORITY),
        b"\x83\x86".to_vec(),
        text(b"content-type", b"application/grpc"),
        text(b"te", b"trailers"),
    ]
    .concat();
    let call = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, b""),
        frame(1, 4, 1, &headers),
        frame(0, 1, 1, b"\0\0\0\0\x03\x12\x01x"),
    ]
    .concat();
    connection.write_all(&call).await.expect("written");
    let answer = loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).await.expect("an answer");
        let mut payload = vec![0; usize::from(head[1]) << 8 | usize::from(head[2])];
        connection.read_exact(&mut payload).await.expect("an answer");
        if head[8] == 1 && [1, 3].contains(&head[3]) {
            break head[3];
        }
    };
    assert_eq!(answer, 1, "the stream was reset instead of answered with headers");
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_registry_blocks_no_call() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    // A registry that accepts connections and never responds.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let host = listener.local_addr().expect("bound").to_string();
    let connected = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&connected);
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((connection, _)) = listener.accept().await {
            count.fetch_add(1, SeqCst);
            open.push(connection);
        }
    });
    let template = r#"{"device":{"backend":{"type":"registry","config":{"scheme":"http"}},
        "cache":{"type":"blobcache","config":{"keep_free":"0%"}}},"mode":"direct","read_deadline":5,"startup_prefetch":false}"#;
    let mut fixture = Fixture::new(&nydusd, template, &[]).await;
    let reference = format!("{host}/team/golden:1");
    let named = [("containerd.io/snapshot/cri.image-ref", reference.as_str())];
    let image = pull_as(&mut fixture, &golden, "one", &named).await;
    let mounts = fixture.prepare("c", &image, labels(&[])).await.expect("prepared");
    fixture.view("v", &image).await.expect("viewed");
    fixture.mounts("c").await.expect("mounts");
    fixture.stat("c").await.expect("known");
    fixture.list(&[]).await.expect("listed");
    fixture.usage("sha256:chain0").await.expect("measured");
    fixture.prepare("e", &image, labels(&[])).await.expect("prepared");
    fixture.commit("done", "e", labels(&[])).await.expect("committed");
    fixture.remove("done").await.expect("removed");
    assert!(
        connected.swap(0, SeqCst) <= LAYERS.len(),
        "the registry got more than the pull's probe of each blob"
    );
    let at = mounted(&mounts);
    let path = at.path().to_path_buf();
    let read = tokio::task::spawn_blocking(move || {
        let mut waiting = vec![path];
        while let Some(place) = waiting.pop() {
            match fs::metadata(&place) {
                Ok(found) if found.is_dir() => {
                    waiting.extend(fs::read_dir(&place).expect("read").flatten().map(|entry| entry.path()));
                }
                Ok(found) if found.is_file() && found.len() > 0 => return fs::read(&place).is_ok(),
                _ => {}
            }
        }
        panic!("the image has no file");
    });
    assert!(
        !read.await.expect("no panic"),
        "bytes came from a registry that never answers"
    );
    assert!(connected.load(SeqCst) > 0, "a read asks the registry");
}

//! The pull credential expires under running containers, and the next cold read uses the current one.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::fixture::{self, Fixture, labels, mounted};
use crate::golden::{Golden, pull_as};
use base64::Engine as _;
use nydus_test_support::registry::{ANY, MockRegistry};

const REPOSITORY: &str = "team/golden";

/// A registry with token authentication that accepts only the current password and token.
pub(crate) struct Registry(pub(crate) MockRegistry);

fn auth(number: usize) -> String {
    base64::engine::general_purpose::STANDARD.encode(format!("puller:{}", password(number)))
}

pub(crate) fn password(number: usize) -> String {
    format!("pass-word-{number}")
}

impl Registry {
    pub(crate) fn start(blobs: &Path) -> Self {
        let registry = Self(MockRegistry::with_files(REPOSITORY, blobs).expect("read"));
        registry.rotate(1);
        registry
    }

    /// Makes this password the current one, and revokes the token of the last.
    pub(crate) fn rotate(&self, number: usize) {
        self.0
            .issue_token(&format!("token-{number}"), Some(&format!("Basic {}", auth(number))));
        self.0.only(ANY, &format!("Bearer token-{number}"));
    }

    pub(crate) fn image(&self) -> String {
        format!("{}/{REPOSITORY}:1", self.0.host)
    }

    pub(crate) fn template(&self) -> String {
        // Small requests, so that most of the image stays cold.
        r#"{"device":{"backend":{"type":"registry","config":{"scheme":"http"}},"cache":{"type":"blobcache","config":{"keep_free":"0%"}}},
            "mode":"direct","digest_validate":false,"enable_xattr":true,"amplify_io":4096,"read_deadline":20}"#
            .to_owned()
    }

    pub(crate) fn docker_config(&self, number: usize) -> String {
        format!(r#"{{"auths":{{"{}":{{"auth":"{}"}}}}}}"#, self.0.host, auth(number))
    }
}

/// Returns the non-empty regular files below `at`, sorted.
pub(crate) fn files(at: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut waiting = vec![at.to_path_buf()];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(directory).expect("read").flatten() {
            let kind = entry.file_type().expect("stat");
            if kind.is_dir() {
                waiting.push(entry.path());
            } else if kind.is_file() && entry.metadata().expect("stat").len() > 0 {
                found.push(entry.path());
            }
        }
    }
    found.sort();
    found
}

/// Reads files in order until one fails; returns how many could be read.
pub(crate) fn readable(files: &[PathBuf]) -> usize {
    files.iter().take_while(|file| fs::read(file).is_ok()).count()
}

pub(crate) async fn blocking<T: Send + 'static>(act: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(act).await.expect("no panic")
}

/// Starts a snapshotter that is logged in with the first password, or skips the test.
async fn ready(flags: &[&str]) -> Option<(Fixture, Golden, Registry)> {
    let nydusd = fixture::nydusd()?;
    let golden = Golden::unpack();
    let registry = Registry::start(&golden.blobs());
    let fixture = Fixture::new(&nydusd, &registry.template(), flags).await;
    let docker = fixture.dir.path().join("docker");
    fs::create_dir(&docker).expect("made");
    fs::write(docker.join("config.json"), registry.docker_config(1)).expect("written");
    Some((fixture, golden, registry))
}

#[tokio::test(flavor = "multi_thread")]
async fn dedicated_daemon_renews_credential() {
    let Some((mut fixture, golden, registry)) = ready(&["--daemon-mode", "dedicated"]).await else {
        return;
    };
    let reference = registry.image();
    let named = [("containerd.io/snapshot/cri.image-ref", reference.as_str())];
    let image = pull_as(&mut fixture, &golden, "one", &named).await;
    let at = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    registry.rotate(2);
    fs::write(fixture.dir.path().join("docker/config.json"), registry.docker_config(2)).expect("written");
    let whole = at.path().to_path_buf();
    blocking(move || golden.compare(&whole)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mount_outlives_its_credential() {
    let Some((mut fixture, golden, registry)) = ready(&[]).await else {
        return;
    };
    let docker = fixture.dir.path().join("docker");
    let reference = registry.image();
    let named = [("containerd.io/snapshot/cri.image-ref", reference.as_str())];
    let image = pull_as(&mut fixture, &golden, "one", &named).await;
    let at = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let all = files(at.path());
    assert!(fs::read(&all[0]).is_ok(), "the first credential is good");

    // Revoked and not yet replaced: each read fails, and the failure is not cached.
    registry.rotate(2);
    let waiting = all.clone();
    let started = Instant::now();
    let before = blocking(move || readable(&waiting)).await;
    assert!(before < all.len(), "everything was read with a revoked credential");
    assert!(
        started.elapsed() < Duration::from_secs(30),
        "a rejection is reported before the deadline"
    );
    assert!(
        fixture.log().contains("log in again"),
        "the log names no fix:\n{}",
        fixture.log()
    );

    // Replaced in Docker's configuration: reads on the same mount succeed.
    fs::write(docker.join("config.json"), registry.docker_config(2)).expect("written");
    let cold = all[before].clone();
    let rest = all[before..].to_vec();
    assert!(
        blocking(move || fs::read(cold).is_ok()).await,
        "the current credential is not used"
    );
    let config = fixture.root().join("config/shared/3/config.json");
    assert!(
        fs::read_to_string(&config).expect("read").contains(&auth(2)),
        "a restarted nydusd would begin with the old"
    );
    assert_eq!(config.metadata().expect("stat").permissions().mode() & 0o777, 0o600);

    // Revoked again, and another pull of the repository brings a new one in its labels.
    registry.rotate(3);
    let waiting = rest.clone();
    let again = blocking(move || readable(&waiting)).await;
    assert!(again < rest.len(), "nothing was cold any more");
    let secret = password(3);
    let pulled = [
        ("containerd.io/snapshot/cri.image-ref", reference.as_str()),
        ("containerd.io/snapshot.ref", "sha256:other"),
        ("containerd.io/snapshot/pullusername", "puller"),
        ("containerd.io/snapshot/pullsecret", &secret),
    ];
    fixture
        .prepare("two/extract", "", labels(&pulled))
        .await
        .expect("prepared");
    let whole = at.path().to_path_buf();
    blocking(move || golden.compare(&whole)).await;

    let own = fixture.root().join("socket/own.sock");
    assert_eq!(
        own.metadata().expect("bound").permissions().mode() & 0o077,
        0,
        "only root may ask for credentials"
    );
    let daemon = fs::read_to_string(fixture.root().join("logs/shared/nydusd.log")).expect("read");
    for secret in (1..=3).flat_map(|number| [password(number), auth(number), format!("token-{number}")]) {
        assert!(
            !fixture.log().contains(&secret) && !daemon.contains(&secret),
            "a secret is in a log"
        );
    }
}

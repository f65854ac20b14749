//! kubelet's credential providers renew the password of a mounted image.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::time::Duration;

use nydus_test_support::wait;
use serde_json::json;

use crate::fixture::{self, Fixture, Mounted, labels, mounted};
use crate::golden::{Golden, pull_as};
use crate::renewal::{Registry, blocking, files, password};

/// An image that was pulled with the first password, on a node with a provider that fails and one that works.
struct Node {
    root: Mounted,
    fixture: Fixture,
    registry: Registry,
    _golden: Golden,
}

impl Node {
    async fn start() -> Option<Self> {
        let (mut fixture, registry, golden) = Self::empty().await?;
        let image = pull_as(
            &mut fixture,
            &golden,
            "one",
            &[("containerd.io/snapshot/cri.image-ref", &registry.image())],
        )
        .await;
        let root = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
        Some(Self {
            root,
            fixture,
            registry,
            _golden: golden,
        })
    }

    async fn empty() -> Option<(Fixture, Registry, Golden)> {
        let nydusd = fixture::nydusd()?;
        let golden = Golden::unpack();
        let registry = Registry::start(&golden.blobs());
        let template = registry
            .template()
            .replace("\"read_deadline\":20", "\"read_deadline\":60");
        let mut fixture = Fixture::unstarted(&nydusd, &template, &[]);
        let config = fixture.dir.path().join("providers.json");
        fixture.configure(&format!(
            "[remote.auth]\nenable_kubelet_credential_providers = true\ncredential_provider_config = {config:?}\n\
             credential_provider_bin_dir = \"/bin\"\n"
        ));
        let path = format!("{}:/usr/bin:/bin", fixture.dir.path().display());
        fixture.environment.push(("PATH".to_owned(), path));
        // Before the providers' configuration exists, as at the boot of a cloud's node.
        fixture.start().await;
        provide(&fixture, &registry, &format!("echo {}", password(1)));
        Some((fixture, registry, golden))
    }

    /// Revokes the first password. The provider then gives what `script` prints.
    fn rotate(&self, script: &str) {
        provide(&self.fixture, &self.registry, script);
        self.registry.rotate(2);
    }

    async fn pull_with(&mut self, number: usize) {
        let reference = self.registry.image();
        let secret = password(number);
        let pulled = [
            ("containerd.io/snapshot/cri.image-ref", reference.as_str()),
            ("containerd.io/snapshot/pullusername", "puller"),
            ("containerd.io/snapshot/pullsecret", &secret),
        ];
        self.fixture
            .prepare(&format!("{number}/extract"), "", labels(&pulled))
            .await
            .expect("prepared");
    }

    /// Reads past the page cache, so that the kernel does not repeat a failed read.
    fn read_all(&self) -> impl Future<Output = ()> + use<> {
        let all = files(self.root.path());
        blocking(move || {
            for path in all {
                let mut file = fs::File::options()
                    .read(true)
                    .custom_flags(nix::libc::O_DIRECT)
                    .open(path)
                    .expect("opened");
                file.read_exact(&mut [0]).expect("read");
            }
        })
    }

    fn renewals(&self) -> usize {
        self.fixture.log().matches("rejected pull credential replaced").count()
    }
}

fn provide(fixture: &Fixture, registry: &Registry, script: &str) {
    let image = registry.image();
    let host = image.split('/').next().expect("a host");
    let response = json!({"cacheKeyType": "Registry", "auth": {host: {"username": "puller", "password": "%s"}}});
    let command = format!("cd {:?}; printf '{response}' $({script})", fixture.dir.path());
    let providers = ["false", "sh"].map(|name| {
        json!({
            "name": name, "matchImages": [host], "defaultCacheDuration": "12h", "args": ["-c", command],
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        })
    });
    fs::write(
        fixture.dir.path().join("providers.json"),
        json!({"providers": providers}).to_string(),
    )
    .expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn fresh_password_comes_before_cached_and_old_ones() {
    let Some(mut node) = Node::start().await else { return };
    for number in 10..25 {
        node.pull_with(number).await;
    }
    node.rotate(&format!("echo {}", password(2)));
    node.read_all().await;
    assert_eq!(node.renewals(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn provider_without_access_leaves_pull_secret_its_turn() {
    let Some(mut node) = Node::start().await else { return };
    node.pull_with(2).await;
    node.rotate("echo wrong-$$");
    node.read_all().await;
    assert!(node.renewals() >= 2);
}

/// Returns a script that fails, then prints the first password twice, and then the second.
fn recovering(failure: &str) -> String {
    let [old, new] = [1, 2].map(password);
    format!("echo >>runs; case $(wc -l <runs) in (1) {failure};; (2|3) echo {old};; (*) echo {new};; esac")
}

#[tokio::test(flavor = "multi_thread")]
async fn provider_that_fails_or_lags_is_asked_again() {
    let Some(node) = Node::start().await else { return };
    node.rotate(&recovering("kill $$"));
    node.read_all().await;
    assert!(!node.fixture.log().contains("no other was found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn helper_that_fails_or_lags_is_asked_again() {
    let Some(node) = Node::start().await else { return };
    let dir = node.fixture.dir.path();
    let helper = dir.join("docker-credential-cloud");
    let response = json!({"Username": "puller", "Secret": "%s"});
    let script = format!(
        "#!/bin/sh\ncd {dir:?}; new=$({}) && printf '{response}' $new",
        recovering("exit 1")
    );
    fs::write(&helper, script).expect("written");
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).expect("set");
    fs::create_dir_all(dir.join("docker")).expect("made");
    fs::write(dir.join("docker/config.json"), r#"{"credsStore": "cloud"}"#).expect("written");
    fs::remove_file(dir.join("providers.json")).expect("removed");
    node.registry.rotate(2);
    node.read_all().await;
    assert!(!node.fixture.log().contains("no other was found"));
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_outlasts_restart_of_snapshotter() {
    let Some(mut node) = Node::start().await else { return };
    let asked = node.fixture.dir.path().join("asked");
    node.rotate("touch asked; while [ -e asked ]; do sleep 0.1; done");
    let reading = tokio::spawn(node.read_all());
    wait::until("the provider's run", || asked.exists().then_some(())).expect("in time");
    node.fixture.kill();
    node.rotate(&format!("echo {}", password(2)));
    node.fixture.start().await;
    reading.await.expect("read");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: its provider takes 15 s"]
async fn slow_provider_is_waited_for() {
    let Some(mut node) = Node::start().await else { return };
    for number in 10..25 {
        node.pull_with(number).await;
    }
    node.rotate(&format!("echo >>runs; sleep 15; echo {}", password(2)));
    node.read_all().await;
    assert_eq!(fs::read(node.fixture.dir.path().join("runs")).expect("it ran").len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: waits for a provider to end unobserved"]
async fn abandoned_request_uses_up_no_credential() {
    let Some(node) = Node::start().await else { return };
    node.rotate(&format!("sleep 2; echo {}", password(2)));
    let client =
        nydusd_api::Client::new(node.fixture.root().join("socket/own.sock")).with_timeout(Duration::from_secs(1));
    let path = "/api/v1/daemons/shared/backend?mountpoint=/3";
    client
        .call::<serde_json::Value>(axum::http::Method::GET, path, Default::default())
        .await
        .expect_err("it is late");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(node.renewals(), 0);
    node.read_all().await;
    assert_eq!(node.renewals(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn password_is_renewed_where_the_registry_hides_blobs() {
    let Some(node) = Node::start().await else { return };
    node.registry.0.hide_private_content();
    node.rotate(&format!("echo {}", password(2)));
    node.read_all().await;
    assert_eq!(node.renewals(), 0, "no password was rejected");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: tries twelve passwords, a second apart"]
async fn stale_pull_secrets_do_not_fail_a_read_while_the_provider_lags() {
    let Some(mut node) = Node::start().await else { return };
    for number in 10..25 {
        node.pull_with(number).await;
    }
    let [old, new] = [1, 2].map(password);
    node.rotate(&format!(
        "echo >>runs; [ $(wc -l <runs) -gt 12 ] && echo {new} || echo {old}"
    ));
    node.read_all().await;
    assert!(node.renewals() > 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn provider_is_asked_again_where_the_registry_hides_blobs() {
    let Some(node) = Node::start().await else { return };
    node.registry.0.hide_private_content();
    node.rotate(&recovering("kill $$"));
    node.read_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: its provider takes 22 s"]
async fn slow_provider_is_waited_for_where_the_registry_hides_blobs() {
    let Some(node) = Node::start().await else { return };
    node.registry.0.hide_private_content();
    node.rotate(&format!("sleep 22; echo {}", password(2)));
    node.read_all().await;
}

//! Images whose blobs are in an object store, and the credential chain. Every daemon is isolated from the real
//! providers.

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nydus_test_support::sources::content::Content;
use nydus_test_support::sources::server::{Fault, Response, Server};
use nydus_test_support::stores::bucket::{Bucket, KEY_ID, SECRET};
use nydus_test_support::stores::roles::{ROLE, Roles, TOKEN, isolate};
use nydus_test_support::stores::signature::Signature;
use nydus_test_support::wait;
use nydusd_api::MountRequest;
use serde_json::{Value, json};

use crate::assert_tree;
use crate::block_on;
use crate::daemon::{Daemon, Sandbox, can_mount};
use crate::fixture::{file, manifest};

const VARIANT: &str = "v6-zstd";
const HOUR: Duration = Duration::from_secs(3600);

fn bucket(kind: &str) -> Bucket {
    let bucket = Bucket::start(kind).unwrap();
    for blob in std::fs::read_dir(file(VARIANT, "blobs")).unwrap().map(Result::unwrap) {
        bucket.put(blob.file_name().to_str().unwrap(), std::fs::read(blob.path()).unwrap());
    }
    bucket
}

fn start<'s>(sandbox: &'s Sandbox, variables: &[(&str, &str)]) -> Daemon<'s> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nydusd"));
    isolate(&mut command).envs(variables.iter().copied());
    let daemon = sandbox.spawn_as(command, &["--log-level", "trace", "--rlimit-nofile", "1024"]);
    sandbox.wait_for_api();
    daemon
}

fn mount(daemon: &Daemon<'_>, name: &str, config: &Value) {
    let request = MountRequest::rafs(file(VARIANT, "bootstrap").to_string_lossy(), config.to_string());
    block_on(daemon.client().mount(&format!("/{name}"), &request)).unwrap();
}

/// A daemon whose images have neither a key in their configuration nor a cache.
struct Keyless<'s> {
    sandbox: &'s Sandbox,
    bucket: &'s Bucket,
    daemon: Daemon<'s>,
    mounts: AtomicU32,
}

impl<'s> Keyless<'s> {
    fn start(sandbox: &'s Sandbox, bucket: &'s Bucket, variables: &[(&str, &str)]) -> Self {
        Self {
            sandbox,
            bucket,
            daemon: start(sandbox, variables),
            mounts: AtomicU32::new(0),
        }
    }

    /// Reads a file of a new mount; returns the id of the key that signed the last request, which is empty for none.
    fn read(&self) -> std::io::Result<String> {
        static PATH: LazyLock<String> = LazyLock::new(|| {
            let is_small = |row: &Value| row["type"] == "reg" && (2..4096).contains(&row["size"].as_u64().unwrap());
            let (path, _) = manifest("manifest-base.jsonl")
                .into_iter()
                .find(|(_, row)| is_small(row))
                .unwrap();
            String::from_utf8(hex::decode(path).unwrap()).unwrap()
        });
        let mut table = self.bucket.config();
        table
            .as_object_mut()
            .unwrap()
            .retain(|key, _| !key.starts_with("access_key"));
        let mut config = self.sandbox.config(json!({"type": "s3", "config": table}));
        config["device"]["cache"]["type"] = "dummycache".into();
        let name = self.mounts.fetch_add(1, Ordering::Relaxed).to_string();
        mount(&self.daemon, &name, &config);
        std::fs::read(self.sandbox.mnt().join(name).join(&*PATH))?;
        // The warm-up of a mount reads one byte, at any time.
        let last = self
            .bucket
            .server
            .take_requests()
            .into_iter()
            .rfind(|it| it.header("range") != "bytes=0-0");
        Ok(Signature::of(&last.unwrap())
            .map(|signature| signature.key_id)
            .unwrap_or_default())
    }
}

impl Drop for Keyless<'_> {
    fn drop(&mut self) {
        let log = self.sandbox.log();
        assert!(
            std::thread::panicking() || !log.contains("hidden"),
            "a secret is in the log: {log}"
        );
    }
}

#[test]
fn images_mount_from_every_store() {
    if !can_mount() {
        return;
    }
    let s3 = bucket("s3");
    let oss = bucket("oss");
    let server = Server::start(Ipv4Addr::LOCALHOST.into(), |request| {
        let blob = std::fs::read(file(VARIANT, "blobs").join(request.path().trim_start_matches("/a/")));
        blob.map_or(Response::new(404), |blob| Response::file(request, &Content::of(blob)))
    })
    .unwrap();
    let plain = json!({"addr": server.url(), "path": "/a", "skip_verify": true});
    for (kind, table) in [("s3", s3.config()), ("oss", oss.config()), ("http-proxy", plain)] {
        let sandbox = Sandbox::new();
        let daemon = start(&sandbox, &[]);
        mount(
            &daemon,
            "image",
            &sandbox.config(json!({"type": kind, "config": table})),
        );
        assert_tree(&sandbox.mnt().join("image"));
        let get = |path| {
            block_on(
                daemon
                    .client()
                    .call::<Value>(hyper::Method::GET, path, Default::default()),
            )
            .unwrap()
        };
        assert_eq!(get("/api/v1/metrics/backend?id=/image")["backend_type"], kind);
        let info = get("/api/v1/daemon").to_string();
        let log = sandbox.log();
        assert!(
            info.contains("bucket_name") && !info.contains("hidden") && !log.contains("hidden"),
            "{info} {log}"
        );
        let warnings: Vec<_> = log.lines().filter(|line| line.contains("WARN")).collect();
        assert!(
            warnings
                .iter()
                .map(|it| it.contains("skip_verify"))
                .eq((kind == "http-proxy").then_some(true)),
            "{log}"
        );
    }
}

#[test]
fn chain_takes_the_first_configured_provider() {
    if !can_mount() {
        return;
    }
    let bucket = bucket("s3");
    let files = Sandbox::new();
    let roles = Roles::start(&bucket, HOUR).unwrap();
    let url = roles.server.url();
    let container = format!("{}/container", roles.server.url());
    let [token, profiles] = ["token", "profiles"].map(|name| files.path(name).display().to_string());
    std::fs::write(&token, format!("{TOKEN}\n")).unwrap();
    let key = bucket.state().keys[KEY_ID].clone();
    bucket.state().keys.insert("PROFILE".into(), key);
    let section =
        format!("[default]\naws_access_key_id=x\n[p]\naws_access_key_id = PROFILE\naws_secret_access_key={SECRET}\n");
    std::fs::write(&profiles, section).unwrap();
    // The variables of each provider, and its key or its last request.
    let providers: [(&[(&str, &str)], &str); 5] = [
        (
            &[("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)],
            KEY_ID,
        ),
        (
            &[("AWS_SHARED_CREDENTIALS_FILE", &profiles), ("AWS_PROFILE", "p")],
            "PROFILE",
        ),
        (
            &[
                ("AWS_WEB_IDENTITY_TOKEN_FILE", &token),
                ("AWS_ROLE_ARN", ROLE),
                ("AWS_ENDPOINT_URL_STS", &url),
            ],
            "/",
        ),
        (
            &[
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &token),
            ],
            "/container",
        ),
        (
            &[
                ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &url),
                ("AWS_EC2_METADATA_DISABLED", "false"),
            ],
            "/latest/meta-data/iam/security-credentials/reader",
        ),
    ];
    for (first, (_, expected)) in providers.iter().enumerate() {
        let variables: Vec<_> = providers[first..]
            .iter()
            .flat_map(|(variables, _)| variables.iter().copied())
            .collect();
        let sandbox = Sandbox::new();
        let mount = Keyless::start(&sandbox, &bucket, &variables);
        let key = mount.read().unwrap();
        assert_eq!(
            roles
                .server
                .take_requests()
                .pop()
                .map_or(key.clone(), |request| request.target),
            *expected
        );
        assert_eq!(
            (mount.read().unwrap(), roles.server.take_requests().len()),
            (key.clone(), 0),
            "the key is kept"
        );
        if key.starts_with("ASIA") {
            bucket.expire_tokens();
            assert_ne!(mount.read().unwrap(), key, "a refused key is replaced within the read");
            roles.server.take_requests();
        }
    }
}

#[test]
fn key_is_renewed_before_the_store_refuses_it() {
    if !can_mount() {
        return;
    }
    let bucket = bucket("s3");
    let sandbox = Sandbox::new();
    let roles = Roles::start(&bucket, Duration::from_secs(1)).unwrap();
    let url = format!("{}/container", roles.server.url());
    let variables = [
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN", TOKEN),
    ];
    let mount = Keyless::start(&sandbox, &bucket, &variables);
    let first = mount.read().unwrap();
    wait::until("a new key", || mount.read().unwrap() != first).unwrap();
}

#[test]
fn valid_key_outlasts_its_provider() {
    if !can_mount() {
        return;
    }
    let bucket = bucket("s3");
    let sandbox = Sandbox::new();
    let roles = Roles::start(&bucket, HOUR).unwrap();
    let url = roles.server.url();
    let variables = [
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*url),
        ("AWS_EC2_METADATA_DISABLED", "false"),
    ];
    let mount = Keyless::start(&sandbox, &bucket, &variables);
    let first = mount.read().unwrap();
    roles.server.state().fault = Some(Fault::Status(500));
    roles.server.take_requests();
    assert_eq!(mount.read().unwrap(), first);
    bucket.expire_tokens();
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| mount.read());
        wait::until("a failed renewal", || !roles.server.take_requests().is_empty()).unwrap();
        roles.server.state().fault = None;
        assert_ne!(
            reading.join().unwrap().unwrap(),
            first,
            "the read waits for the provider"
        );
    });
}

#[test]
fn missing_or_refused_credentials_are_explained() {
    if !can_mount() {
        return;
    }
    let bucket = bucket("s3");
    let files = Sandbox::new();
    let roles = Roles::start(&bucket, HOUR).unwrap();
    let url = roles.server.url();
    let path = files.path("file").display().to_string();
    std::fs::write(&path, "[profile sso]\nsso_session = hidden\n").unwrap();
    let cases: [(&[(&str, &str)], &str); 6] = [
        (&[], "no access key was found"),
        (&[("AWS_SECRET_ACCESS_KEY", SECRET)], "only one of AWS_ACCESS_KEY_ID"),
        (&[("AWS_PROFILE", "absent")], "AWS_PROFILE names `absent`"),
        (
            &[("AWS_PROFILE", "sso"), ("AWS_CONFIG_FILE", &path)],
            "`sso_session`, which is not supported",
        ),
        (
            &[
                ("AWS_WEB_IDENTITY_TOKEN_FILE", &path),
                ("AWS_ROLE_ARN", ROLE),
                ("AWS_ENDPOINT_URL", &url),
            ],
            "InvalidIdentityToken",
        ),
        (
            &[("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}/container"))],
            "no token from the container role",
        ),
    ];
    for (variables, message) in cases {
        let sandbox = Sandbox::new();
        let mount = Keyless::start(&sandbox, &bucket, variables);
        assert_eq!(mount.read().unwrap_err().raw_os_error(), Some(libc::EIO), "{message}");
        wait::until(message, || {
            sandbox
                .log()
                .lines()
                .any(|line| line.contains("WARN") && line.contains(message))
        })
        .unwrap();
        if variables.is_empty() {
            bucket.state().is_public = true;
            assert_eq!(mount.read().unwrap(), "");
            bucket.state().is_public = false;
        }
    }
}

//! Runs the snapshotter's executable on a real socket in a temporary directory.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use containerd_snapshots::api::snapshots::v1::snapshots_client::SnapshotsClient;
use containerd_snapshots::api::snapshots::v1::{
    CleanupRequest, CommitSnapshotRequest, Info, ListSnapshotsRequest, MountsRequest, PrepareSnapshotRequest,
    RemoveSnapshotRequest, StatSnapshotRequest, UpdateSnapshotRequest, UsageRequest, UsageResponse,
    ViewSnapshotRequest,
};
use containerd_snapshots::api::types::Mount;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::{jobs, wait};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Status};

/// A snapshotter process and its client.
pub(crate) struct Fixture {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) client: SnapshotsClient<Channel>,
    child: Option<Child>,
    nydusd: PathBuf,
    flags: Vec<String>,
    /// Additional environment variables for the snapshotter.
    pub(crate) environment: Vec<(String, String)>,
}

/// Returns a template that reads blobs from a directory.
pub(crate) fn localfs_template(blobs: &Path) -> String {
    format!(
        r#"{{"device":{{"backend":{{"type":"localfs","config":{{"dir":"{}"}}}},"cache":{{"type":"blobcache","config":{{"keep_free":"0%"}}}}}},"mode":"direct","digest_validate":false,"enable_xattr":true}}"#,
        blobs.display()
    )
}

pub(crate) fn labels(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect()
}

pub(crate) fn none() -> HashMap<String, String> {
    HashMap::new()
}

/// Returns a Prepare request without labels.
pub(crate) fn request(key: &str, parent: &str) -> PrepareSnapshotRequest {
    PrepareSnapshotRequest {
        key: key.into(),
        parent: parent.into(),
        ..Default::default()
    }
}

impl Fixture {
    /// Starts a snapshotter without a working nydusd.
    pub(crate) async fn plain() -> Self {
        Self::new(
            Path::new("/bin/true"),
            &localfs_template(Path::new("/nonexistent")),
            &[],
        )
        .await
    }

    pub(crate) async fn new(nydusd: &Path, template: &str, flags: &[&str]) -> Self {
        let mut fixture = Self::unstarted(nydusd, template, flags);
        fixture.start().await;
        fixture
    }

    /// Prepares everything but the process, so that a test can set up the root first.
    pub(crate) fn unstarted(nydusd: &Path, template: &str, flags: &[&str]) -> Self {
        let dir = tempfile::Builder::new().prefix("snap-").tempdir().expect("a directory");
        std::fs::write(dir.path().join("template.json"), template).expect("written");
        let client = connect(&dir.path().join("s.sock"));
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let environment = Vec::new();
        let mut fixture = Self {
            dir,
            client,
            child: None,
            nydusd: nydusd.to_path_buf(),
            flags,
            environment,
        };
        fixture.configure("");
        fixture
    }

    pub(crate) fn root(&self) -> PathBuf {
        self.dir.path().join("r")
    }

    pub(crate) fn config(&self) -> PathBuf {
        self.dir.path().join("config.toml")
    }

    /// Replaces the configuration with these tables. It keeps the snapshotter away from a mirror of the machine.
    pub(crate) fn configure(&mut self, tables: &str) {
        let mirror = self.dir.path().join("mirror");
        std::fs::write(
            self.config(),
            format!("version = 1\n{tables}\n[mirror]\ndata_dir = {mirror:?}\n"),
        )
        .expect("written");
    }

    /// Sets the nydusd for the next start.
    pub(crate) fn use_nydusd(&mut self, nydusd: &Path) {
        self.nydusd = nydusd.to_path_buf();
    }

    /// Starts the snapshotter and waits until it serves.
    pub(crate) async fn start(&mut self) {
        assert!(self.child.is_none(), "it runs already");
        self.child = Some(self.command(&[]).spawn().expect("the program was built for this test"));
        let serves = async || {
            let ended = self
                .child
                .as_mut()
                .expect("just started")
                .try_wait()
                .expect("a child process");
            assert!(ended.is_none(), "it ended with {ended:?}:\n{}", self.log());
            // An old connection may be in backoff.
            self.reconnect();
            self.list(&[]).await.is_ok()
        };
        wait::until_async("the snapshotter", serves)
            .await
            .unwrap_or_else(|error| panic!("{error}:\n{}", self.log()));
    }

    /// Waits until the snapshotter and its nydusd daemons have no background work.
    pub(crate) async fn settle(&self) {
        let root = self.root();
        let settled = tokio::task::spawn_blocking(move || jobs::settle(|| jobs::of_snapshotter(&root))).await;
        settled
            .expect("no panic")
            .unwrap_or_else(|error| panic!("{error:#}:\n{}", self.log()));
    }

    pub(crate) async fn wait_for_log(&self, text: &str) {
        let logged = wait::until_async(text, async || self.log().contains(text)).await;
        logged.unwrap_or_else(|error| panic!("{error}:\n{}", self.log()));
    }

    pub(crate) fn reconnect(&mut self) {
        self.client = connect(&self.dir.path().join("s.sock"));
    }

    /// Returns the snapshotter's command line after the words of `wrapper`.
    pub(crate) fn command(&self, wrapper: &[&str]) -> Command {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.path().join("log"))
            .expect("opened");
        let words = [wrapper, &[env!("CARGO_BIN_EXE_containerd-nydus-grpc")]].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        command
            .arg("--root")
            .arg(self.root())
            .arg("--address")
            .arg(self.dir.path().join("s.sock"));
        command
            .arg("--nydusd-config")
            .arg(self.dir.path().join("template.json"))
            .arg("--nydusd")
            .arg(&self.nydusd);
        command
            .args(["--log-to-stdout", "--log-level", "debug"])
            .arg("--config")
            .arg(self.config())
            .args(&self.flags);
        // Isolates the test from the user's own credentials.
        command
            .env("DOCKER_CONFIG", self.dir.path().join("docker"))
            .envs(self.environment.iter().cloned());
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("cloned"))
            .stderr(log);
        command
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub(crate) fn pid(&self) -> i32 {
        i32::try_from(self.child.as_ref().expect("it runs").id()).expect("small")
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().expect("it runs");
        child.kill().expect("a child process");
        child.wait().expect("a child process");
    }

    /// Sends SIGTERM. The wait is async, because the client's connection must run to complete the shutdown.
    pub(crate) async fn stop(&mut self) {
        let mut child = self.child.take().expect("it runs");
        signal(i32::try_from(child.id()).expect("small"), Signal::SIGTERM);
        let status = wait::until_async("its end", async || child.try_wait().expect("a child process"))
            .await
            .expect("in time");
        assert!(status.success(), "it ended with {status}:\n{}", self.log());
    }

    pub(crate) async fn prepare(
        &mut self,
        key: &str,
        parent: &str,
        labels: HashMap<String, String>,
    ) -> Result<Vec<Mount>, Status> {
        let request = PrepareSnapshotRequest {
            labels,
            ..request(key, parent)
        };
        Ok(self.client.prepare(request).await?.into_inner().mounts)
    }

    pub(crate) async fn view(&mut self, key: &str, parent: &str) -> Result<Vec<Mount>, Status> {
        let request = ViewSnapshotRequest {
            key: key.into(),
            parent: parent.into(),
            ..Default::default()
        };
        Ok(self.client.view(request).await?.into_inner().mounts)
    }

    pub(crate) async fn mounts(&mut self, key: &str) -> Result<Vec<Mount>, Status> {
        let request = MountsRequest {
            snapshotter: String::new(),
            key: key.into(),
        };
        Ok(self.client.mounts(request).await?.into_inner().mounts)
    }

    pub(crate) async fn commit(
        &mut self,
        name: &str,
        key: &str,
        labels: HashMap<String, String>,
    ) -> Result<(), Status> {
        let request = CommitSnapshotRequest {
            snapshotter: String::new(),
            name: name.into(),
            key: key.into(),
            labels,
        };
        self.client.commit(request).await.map(drop)
    }

    pub(crate) async fn remove(&mut self, key: &str) -> Result<(), Status> {
        self.client
            .remove(RemoveSnapshotRequest {
                snapshotter: String::new(),
                key: key.into(),
            })
            .await
            .map(drop)
    }

    pub(crate) async fn stat(&mut self, key: &str) -> Result<Info, Status> {
        let answer = self
            .client
            .stat(StatSnapshotRequest {
                snapshotter: String::new(),
                key: key.into(),
            })
            .await?;
        Ok(answer.into_inner().info.expect("the response has the info"))
    }

    pub(crate) async fn update(&mut self, info: Info, fields: &[&str]) -> Result<Info, Status> {
        let paths = fields.iter().map(|field| (*field).to_owned()).collect();
        let mut request = UpdateSnapshotRequest {
            snapshotter: String::new(),
            info: Some(info),
            update_mask: None,
        };
        let mut mask = request.update_mask.take().unwrap_or_default();
        mask.paths = paths;
        request.update_mask = Some(mask);
        let answer = self.client.update(request).await?;
        Ok(answer.into_inner().info.expect("the response has the info"))
    }

    pub(crate) async fn usage(&mut self, key: &str) -> Result<UsageResponse, Status> {
        Ok(self
            .client
            .usage(UsageRequest {
                snapshotter: String::new(),
                key: key.into(),
            })
            .await?
            .into_inner())
    }

    pub(crate) async fn cleanup(&mut self) -> Result<(), Status> {
        self.client
            .cleanup(CleanupRequest {
                snapshotter: String::new(),
            })
            .await
            .map(drop)
    }

    pub(crate) async fn list(&mut self, filters: &[&str]) -> Result<Vec<Info>, Status> {
        let filters = filters.iter().map(|filter| (*filter).to_owned()).collect();
        let mut stream = self
            .client
            .list(ListSnapshotsRequest {
                snapshotter: String::new(),
                filters,
            })
            .await?
            .into_inner();
        let mut all = Vec::new();
        while let Some(part) = stream.message().await? {
            all.extend(part.info);
        }
        Ok(all)
    }

    /// Returns the names of the snapshot directories.
    pub(crate) fn directories(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.root().join("snapshots")).expect("it is there");
        let mut names: Vec<String> = entries
            .map(|entry| entry.expect("read").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        names
    }

    /// Returns the holder processes of this root.
    pub(crate) fn holders(&self) -> Vec<i32> {
        let root = self.root().to_string_lossy().into_owned();
        let processes = std::fs::read_dir("/proc").expect("mounted").flatten();
        let holders = processes.filter(|entry| {
            let read = |name| std::fs::read(entry.path().join(name)).unwrap_or_default();
            read("comm") == b"nydus-holder\n" && String::from_utf8_lossy(&read("environ")).contains(&root)
        });
        holders
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect()
    }

    /// Returns the nydusd processes of this root.
    pub(crate) fn nydusds(&self) -> Vec<i32> {
        let root = self.dir.path().to_string_lossy().into_owned();
        crate::procfs::find(|words| words.contains(&"--apisock") && words.iter().any(|word| word.contains(&root)))
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        // Stop nydusd first, because it and its holder restart each other.
        let daemons = self.nydusds();
        daemons.iter().for_each(|pid| signal(*pid, Signal::SIGSTOP));
        for pid in self.holders().into_iter().chain(daemons) {
            signal(pid, Signal::SIGKILL);
        }
        let inside = self.dir.path().to_string_lossy().into_owned();
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        for line in mounts.lines().rev() {
            if let Some(path) = line.split(' ').nth(4).filter(|path| path.starts_with(&inside)) {
                let _ = umount2(path, MntFlags::MNT_DETACH);
            }
        }
        #[expect(clippy::print_stdout, reason = "the test runner shows the logs of a failed test")]
        if std::thread::panicking() {
            println!("the program's log:\n{}", self.log());
            let logs = self.root().join("logs");
            for entry in std::fs::read_dir(logs).into_iter().flatten().flatten() {
                let path = entry.path().join("nydusd.log");
                println!(
                    "{}:\n{}",
                    path.display(),
                    std::fs::read_to_string(&path).unwrap_or_default()
                );
            }
        }
    }
}

/// Connects at the first call.
fn connect(socket: &Path) -> SnapshotsClient<Channel> {
    let socket = socket.to_path_buf();
    let channel =
        Endpoint::from_static("http://socket").connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            tokio::net::UnixStream::connect(socket.clone())
        }));
    SnapshotsClient::new(channel)
}

pub(crate) fn signal(pid: i32, signal: Signal) {
    let _ = kill(Pid::from_raw(pid), signal);
}

/// Stops a process, and waits until none of its threads can answer a request.
pub(crate) fn suspend(pid: i32) {
    nydus_test_support::process::suspend(Pid::from_raw(pid)).expect("it stops");
}

pub(crate) fn code<T: std::fmt::Debug>(answer: Result<T, Status>) -> Code {
    answer.expect_err("it must fail").code()
}

/// A mount that is detached on drop.
pub(crate) struct Mounted(pub(crate) tempfile::TempDir);

impl Mounted {
    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

/// Mounts the result of a call, as containerd does.
pub(crate) fn mounted(mounts: &[Mount]) -> Mounted {
    let [one] = mounts else {
        panic!("one mount is expected: {mounts:?}")
    };
    let at = Mounted(
        tempfile::Builder::new()
            .prefix("snap-mnt-")
            .tempdir()
            .expect("a directory"),
    );
    let bind = one.r#type == "bind";
    let data: Vec<&str> = one
        .options
        .iter()
        .map(String::as_str)
        .filter(|option| !matches!(*option, "rw" | "ro" | "rbind"))
        .collect();
    let flags = if bind {
        MsFlags::MS_BIND | MsFlags::MS_REC
    } else {
        MsFlags::empty()
    };
    let data = data.join(",");
    mount(
        Some(one.source.as_str()),
        at.path(),
        Some(one.r#type.as_str()),
        flags,
        Some(data.as_str()),
    )
    .unwrap_or_else(|error| panic!("{one:?}: {error}"));
    if bind && one.options.iter().any(|option| option == "ro") {
        let again = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
        mount(None::<&str>, at.path(), None::<&str>, again, None::<&str>).expect("made read-only");
    }
    at
}

/// Returns `NYDUSD` or the nydusd next to the snapshotter, or skips the test if it cannot mount images.
pub(crate) fn nydusd() -> Option<PathBuf> {
    let named = std::env::var_os("NYDUSD").map(PathBuf::from);
    let beside = Path::new(env!("CARGO_BIN_EXE_containerd-nydus-grpc")).with_file_name("nydusd");
    let found = named.into_iter().chain([beside]).find(|path| path.exists());
    if found.is_none() {
        needs::skip("nydusd next to the snapshotter (cargo build --workspace), or in NYDUSD");
    }
    found.filter(|_| needs::met(&[Need::Root, Need::Fuse]))
}

//! `nydus-p2p` as a process: flags, signals and recovery after a kill.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::daemon::{Daemon, config, part, program};
use crate::registry::{Mode, Registry, blob, random_bytes};

fn check(config: &Path, flags: &[&str]) -> Output {
    program().arg("--config").arg(config).arg("--check-config").args(flags).output().unwrap()
}

#[test]
fn invalid_config_error_names_key() {
    let dir = tempfile::tempdir().unwrap();
    let good = config(dir.path(), "localhost:5000");
    assert!(check(&good, &[]).status.success());
    let logged = |output: Output| {
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(logged(check(&good, &["--log-level", "a=b=c"])).contains("log_level"));
    let bad = dir.path().join("bad.toml");
    std::fs::write(&bad, "quota = \"20GiB\"\n[[mirrors]]\nurl = \"http://x\"\n").unwrap();
    let text = logged(check(&bad, &[]));
    assert!(text.contains("bad.toml") && text.contains("mirrors") && text.contains("line 2"), "{text}");
    assert!(logged(check(&dir.path().join("none.toml"), &[])).contains("none.toml"));
}

#[test]
fn check_reads_same_files_as_start() {
    let dir = tempfile::tempdir().unwrap();
    let good = config(dir.path(), "localhost:5000");
    let text = std::fs::read_to_string(&good).unwrap();
    let file = |name: &str, body: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, body).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let (short, page, missing) = (file("short", "abc"), file("page", "<html>"), dir.path().join("missing"));
    let missing = missing.display().to_string();
    let registry = "[[registry]]\nname = \"a.example\"\nurl = \"https://a.example\"";
    for (part, named) in [
        (format!("[swarm]\ncluster_key_file = {missing:?}"), &missing),
        (format!("[swarm]\ncluster_key_file = {short:?}"), &short),
        (format!("{registry}\nca_files = [{missing:?}]"), &missing),
        (format!("{registry}\nca_files = [{page:?}]"), &page),
        (format!("{registry}\n[registry.lend]\nusername = \"a\"\npassword_file = {missing:?}"), &missing),
    ] {
        std::fs::write(&good, format!("{text}\n{part}\n")).unwrap();
        let checked = check(&good, &[]);
        let logged = String::from_utf8(checked.stderr).unwrap();
        assert!(!checked.status.success() && logged.contains(named.as_str()), "{part}:\n{logged}");
        assert!(!dir.path().join("data").exists(), "a check writes nothing");
        let started = program().arg("--config").arg(&good).output().unwrap();
        assert!(!started.status.success(), "{part}: the start does not mind");
        drop(std::fs::remove_dir_all(dir.path().join("data")));
    }
}

#[test]
fn sigterm_exits_cleanly_and_kill_keeps_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(3_500_000);
    let path = blob("some/repo", &content);
    let registry = Registry::start(content.clone());
    let (config, sent) = (config(dir.path(), &registry.name), &registry.sent);

    let mut daemon = Daemon::start(&config);
    assert!(daemon.get(&path) == *content);
    // A reader has its bytes before they are stored.
    daemon.wait_for_log("blob finished");
    let second = program().arg("--config").arg(&config).output().unwrap();
    assert!(!second.status.success());
    assert!(String::from_utf8_lossy(&second.stderr).contains("in use by another nydus-p2p"));
    assert_eq!(daemon.end(Signal::SIGKILL).0, None);
    assert_eq!(sent.load(Ordering::SeqCst), content.len());

    let daemon = Daemon::start(&config);
    assert!(daemon.get(&path) == *content);
    assert_eq!(sent.load(Ordering::SeqCst), content.len(), "what was stored before the kill is used");
    let (code, log) = daemon.end(Signal::SIGTERM);
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn registry_faults_get_timely_attributed_errors() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(9_000_000);
    let registry = Registry::start(content.clone());
    let daemon = Daemon::start(&config(dir.path(), &registry.name));
    let (path, other) = (blob("some/repo", &content), blob("other/repo", &content));
    assert_eq!(part(&daemon.address, &path, 0..10).unwrap(), (206, content[..10].to_vec()));

    for mode in [Mode::Hung, Mode::Down] {
        registry.set(mode);
        let begin = Instant::now();
        let (status, body) = part(&daemon.address, &other, 0..10).unwrap();
        let (took, body) = (begin.elapsed(), String::from_utf8(body).unwrap());
        assert!(status == 503 && body.contains(&registry.name), "{mode:?}: {status} {body}");
        // The registry alone would be waited for longer.
        assert!(took < Duration::from_secs(30), "{mode:?}: headers took {took:?}");
        assert_eq!(part(&daemon.address, &path, 0..10).unwrap().1, content[..10], "{mode:?}: what is here is served");
    }
    registry.set(Mode::Cut(300_000));
    let (status, body) = part(&daemon.address, &path, 8_400_000..8_900_000).unwrap();
    assert!(status == 206 && content[8_400_000..8_900_000].starts_with(&body), "{status}, {} bytes", body.len());
    registry.set(Mode::Good);
    assert!(daemon.get(&path) == *content, "nothing of it is remembered");
    let name = registry.name.clone();
    let (code, log) = daemon.end(Signal::SIGTERM);
    assert_eq!(code, Some(0), "{log}");
    let logged = |line: &str| line.contains("WARN") && line.contains(&name) && line.contains("/v2/other/repo/blobs/");
    assert!(log.lines().any(logged), "no warning names registry and blob:\n{log}");
}

#[test]
fn kills_under_load_keep_data_intact() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(12_000_000);
    let registry = Registry::start(content.clone());
    let config = config(dir.path(), &registry.name);
    let path = blob("some/repo", &content);
    let address = Arc::new(Mutex::new(String::new()));
    let stop = Arc::new(AtomicBool::new(false));
    let right = Arc::new(AtomicUsize::new(0));
    let readers: Vec<_> = (0..4_usize)
        .map(|reader| {
            let (address, stop, right) = (address.clone(), stop.clone(), right.clone());
            let (path, content) = (path.clone(), content.clone());
            std::thread::spawn(move || {
                let mut at = reader * 2_700_001;
                while !stop.load(Ordering::SeqCst) {
                    at = (at + 777_777) % (content.len() - 200_000);
                    let to = address.lock().unwrap().clone();
                    if let Ok((206, bytes)) = part(&to, &path, at..at + 200_000) {
                        // A kill may truncate a body, but the received bytes are correct.
                        assert!(content[at..at + 200_000].starts_with(&bytes), "wrong bytes at {at}");
                        right.fetch_add(usize::from(bytes.len() == 200_000), Ordering::SeqCst);
                    }
                }
            })
        })
        .collect();
    for _ in 0..5 {
        let daemon = Daemon::start(&config);
        *address.lock().unwrap() = daemon.address.clone();
        let before = right.load(Ordering::SeqCst);
        while right.load(Ordering::SeqCst) < before + 5 {
            std::thread::sleep(Duration::from_millis(10));
        }
        daemon.end(Signal::SIGKILL);
    }
    stop.store(true, Ordering::SeqCst);
    for reader in readers {
        reader.join().unwrap();
    }
    let daemon = Daemon::start(&config);
    assert!(daemon.get(&path) == *content);
    // The grants are saved soon; after that the registry is not needed.
    let written = || dir.path().join("data/rights").metadata().and_then(|file| file.modified()).ok();
    let begin = std::time::SystemTime::now();
    part(&daemon.address, &blob("another/repo", &content), 0..1).unwrap();
    while written().is_none_or(|when| when < begin) {
        std::thread::sleep(Duration::from_millis(50));
    }
    daemon.end(Signal::SIGKILL);
    registry.set(Mode::Down);
    let daemon = Daemon::start(&config);
    assert!(daemon.get(&path) == *content);
    assert_eq!(daemon.end(Signal::SIGTERM).0, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_bypass_hung_mirror_and_return() {
    use nydus_backend::http::Timeouts;
    use nydus_backend::{Avoid, Route, RouteOptions, Urgency};
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(6_000_000);
    let registry = Registry::start(content.clone());
    let daemon = Daemon::start(&config(dir.path(), &registry.name));
    let table = serde_json::json!({
        "scheme": "http", "host": registry.name, "repo": "some/repo",
        "mirrors": [{"host": format!("http://{}", daemon.address), "health_check_interval": 1}],
    });
    let limits = Timeouts { first_byte: Duration::from_millis(700), ..Timeouts::MIRROR };
    let options = RouteOptions { mirror_limits: limits, ..RouteOptions::default() };
    let route = Route::open(&nydus_backend::Config::from_parts("registry", table).unwrap(), options).unwrap();
    let id = blob("", &content).rsplit_once(':').unwrap().1.parse().unwrap();
    let read = async |at: u64| {
        let served = route.read_from(&id, at..at + 1000, Urgency::Demand, Avoid::Nothing).await.unwrap();
        assert_eq!(served.bytes, content[at as usize..at as usize + 1000]);
        served.from_mirror
    };
    let returns_to_mirror = async |at: u64| {
        let begin = Instant::now();
        while !read(at).await {
            assert!(begin.elapsed() < Duration::from_secs(60), "the mirror was never asked again");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    returns_to_mirror(0).await;
    let pid = Pid::from_raw(daemon.child.id() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    assert!(!read(2_000_000).await && !read(3_000_000).await);
    kill(pid, Signal::SIGCONT).unwrap();
    returns_to_mirror(4_000_000).await;
    daemon.end(Signal::SIGKILL);
    assert!(!read(5_000_000).await);
}

#[test]
fn data_dir_entries_are_made_private() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(100_000);
    let registry = Registry::start(content.clone());
    let (config, data) = (config(dir.path(), &registry.name), dir.path().join("data"));
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let open_up = |path: &Path| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::create_dir(&data).unwrap();
    open_up(&data);
    for first in [true, false] {
        let mut daemon = Daemon::start(&config);
        assert!(daemon.get(&blob("some/repo", &content)) == *content);
        if first {
            daemon.wait_for_log("blob finished");
        }
        daemon.end(Signal::SIGKILL);
        assert_eq!(mode(&data), 0o755, "the directory may be shared");
        for entry in [data.clone(), data.join("blobs")].iter().flat_map(|dir| dir.read_dir().unwrap()) {
            let path = entry.unwrap().path();
            assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
            // These were private in every release.
            if path.file_stem().unwrap() != "rights" {
                open_up(&path);
            }
        }
    }
}

#[test]
fn error_is_one_line_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    let lend = "[[registry]]\nname = \"a.example\"\n[registry.lend]\nusername = \"a\"";
    for (text, cause) in [
        (format!("{lend}\npassword_file = \"/nonexistent\\nERROR\""), "No such file"),
        (format!("{lend}\npassword_file = \"/dev/zero\""), "not a regular file"),
        (format!("{lend}\npassword = \"hunter2\""), "unknown field `password`"),
        (format!("{lend}\npassword_file = \"hunter2"), "line 5"),
        ("[[mirror]]\nurl = \"http://a:hunter2@b:port\"".to_owned(), "***@b"),
        ("#".repeat(2 << 20), "limit"),
    ] {
        std::fs::write(&path, text).unwrap();
        let logged = String::from_utf8(check(&path, &[]).stderr).unwrap();
        assert_eq!((logged.matches(cause).count(), logged.lines().count()), (1, 1), "{logged}");
        assert!(!logged.contains("hunter2"), "{logged}");
    }
}

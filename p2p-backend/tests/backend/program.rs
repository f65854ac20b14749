//! `nydus-p2p` as a process: flags, signals and recovery after a kill.

use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::process::suspend;
use nydus_test_support::registry::{MockRegistry, Mode, blob_path};
use nydus_test_support::{saved, wait};

use crate::node::{Node, ask, config, program, settle, standalone};
use crate::server::random_bytes;

/// Requests a range; returns the status and the received body.
fn part(address: &str, path: &str, range: Range<usize>) -> std::io::Result<(u16, Vec<u8>)> {
    ask(
        address,
        "GET",
        path,
        &format!("Range: bytes={}-{}\r\n", range.start, range.end - 1),
    )
}

fn whole(mirror: &Mirror, path: &str) -> Vec<u8> {
    let answer = mirror.get(path, &[]).unwrap();
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.body
}

fn check(config: &Path, flags: &[&str]) -> Output {
    program()
        .arg("--config")
        .arg(config)
        .arg("--check-config")
        .args(flags)
        .output()
        .unwrap()
}

#[test]
fn saved_caches_serve_their_blob() {
    let blob = Vec::from_iter((0..5 << 19).map(|at| (at % 251) as u8));
    for release in saved::RELEASES {
        let registry = MockRegistry::start();
        let path = registry.blob("app", &blob);
        let dir = tempfile::tempdir().unwrap();
        saved::unpack(release, "mirror", &dir.path().join("data"));
        for _start in 0..2 {
            let mut mirror = standalone(dir.path(), &registry);
            assert!(whole(&mirror, &path) == blob, "{release}");
            mirror.stop().unwrap();
        }
        assert_eq!(registry.gets(), [], "{release}");
    }
}

#[test]
fn invalid_config_error_names_key() {
    let dir = tempfile::tempdir().unwrap();
    let good = Mirror::prepare(dir.path(), &config("localhost:5000"))
        .unwrap()
        .config_file();
    assert!(check(&good, &[]).status.success());
    let logged = |output: Output| {
        assert!(!output.status.success());
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(logged(check(&good, &["--log-level", "a=b=c"])).contains("log_level"));
    let bad = dir.path().join("bad.toml");
    std::fs::write(&bad, "quota = \"20GiB\"\n[[mirrors]]\nurl = \"http://x\"\n").unwrap();
    let text = logged(check(&bad, &[]));
    assert!(
        text.contains("bad.toml") && text.contains("mirrors") && text.contains("line 2"),
        "{text}"
    );
    assert!(logged(check(&dir.path().join("none.toml"), &[])).contains("none.toml"));
}

#[test]
fn reload_stops_no_mirror_for_a_bad_configuration() {
    let content = random_bytes(5000);
    let registry = MockRegistry::with_blob(&content);
    let dir = tempfile::tempdir().unwrap();
    let mirror = Mirror::start(program(), dir.path(), &Config::stable_ports().unwrap()).unwrap();
    let good = std::fs::read_to_string(mirror.config_file()).unwrap();
    let reload = |text: &str| {
        std::fs::write(mirror.config_file(), text).unwrap();
        program()
            .arg("--reload")
            .arg(mirror.pid().to_string())
            .output()
            .unwrap()
    };
    for (line, named) in [
        ("quotas = 1".to_owned(), "quotas"),
        (format!("pod_listen = {:?}", mirror.listen), "is taken by `listen`"),
        (format!("pod_listen = {:?}", registry.host), "cannot listen on"),
        ("pod_listen = '192.0.2.1:4004'".to_owned(), "cannot listen on"),
        ("swarm.cluster_key_file = '/none'".to_owned(), "/none"),
    ] {
        let output = reload(&format!("{line}\n{good}"));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(named), "{line}: {said}");
    }
    assert!(!mirror.log().contains("stopping"));

    let entry = format!("[[registry]]\nname = {0:?}\nurl = 'http://{0}'\n", registry.host);
    let output = reload(&format!("{good}{entry}{entry}"));
    assert!(output.status.success(), "{output:?}");
    let path = format!("{}?ns={}", blob_path("some/repo", &content), registry.host);
    assert!(whole(&mirror, &path) == *content);
}

#[test]
fn pieces_read_alone_are_shared_after_joining() {
    const READ: usize = 3 << 20;
    let content = random_bytes(2 * READ as u32);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let mut first = Node::prepare(&registry.host, 7, &[], "");
    let member = std::fs::read_to_string(first.config_file()).unwrap();
    std::fs::write(first.config_file(), member.split("[swarm]").next().unwrap()).unwrap();
    first.run();
    assert_eq!(part(&first.listen, &path, 0..READ).unwrap().0, 206);
    first.settle();
    first.kill(Signal::SIGTERM);

    std::fs::write(first.config_file(), member).unwrap();
    first.run();
    let second = Node::start(&registry.host, 7, &[&first]);
    second.wait_for_members(2);
    first.wait_for_members(2);
    let nodes = [first, second];
    settle(&nodes);
    assert!(part(&nodes[1].listen, &path, 0..READ).unwrap().1 == content[..READ]);
    settle(&nodes);
    assert_eq!(nodes[1].peer_bytes(), READ as u64);
}

#[test]
fn check_reads_same_files_as_start() {
    let dir = tempfile::tempdir().unwrap();
    let good = Mirror::prepare(dir.path(), &config("localhost:5000"))
        .unwrap()
        .config_file();
    let text = std::fs::read_to_string(&good).unwrap();
    let file = |name: &str, body: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, body).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let short = file("short", "abc");
    let page = file("page", "<html>");
    let missing = dir.path().join("missing");
    let missing = missing.display().to_string();
    let registry = "[[registry]]\nname = \"a.example\"\nurl = \"https://a.example\"";
    for (part, named) in [
        (format!("[swarm]\ncluster_key_file = {missing:?}"), &missing),
        (format!("[swarm]\ncluster_key_file = {short:?}"), &short),
        (format!("{registry}\nca_files = [{missing:?}]"), &missing),
        (format!("{registry}\nca_files = [{page:?}]"), &page),
        (
            format!("{registry}\n[registry.lend]\nusername = \"a\"\npassword_file = {missing:?}"),
            &missing,
        ),
    ] {
        std::fs::write(&good, format!("{text}\n{part}\n")).unwrap();
        let checked = check(&good, &[]);
        let logged = String::from_utf8(checked.stderr).unwrap();
        assert!(
            !checked.status.success() && logged.contains(named.as_str()),
            "{part}:\n{logged}"
        );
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
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);

    let mut daemon = standalone(dir.path(), &registry);
    assert!(whole(&daemon, &path) == *content);
    // A reader has its bytes before they are stored.
    daemon.settle().unwrap();
    let second = program().arg("--config").arg(daemon.config_file()).output().unwrap();
    assert!(!second.status.success());
    assert!(String::from_utf8_lossy(&second.stderr).contains("in use by another nydus-p2p"));
    assert_eq!(daemon.end(Signal::SIGKILL).unwrap().code(), None);
    assert_eq!(registry.sent(), content.len());

    let mut daemon = standalone(dir.path(), &registry);
    assert!(whole(&daemon, &path) == *content);
    assert_eq!(
        registry.sent(),
        content.len(),
        "what was stored before the kill is used"
    );
    let code = daemon.end(Signal::SIGTERM).unwrap().code();
    let log = daemon.log();
    assert_eq!(code, Some(0), "{log}");
}

#[test]
fn registry_faults_get_timely_attributed_errors() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(9_000_000);
    let registry = MockRegistry::with_blob(&content);
    let mut daemon = standalone(dir.path(), &registry);
    let path = blob_path("some/repo", &content);
    let other = blob_path("other/repo", &content);
    assert_eq!(
        part(&daemon.listen, &path, 0..10).unwrap(),
        (206, content[..10].to_vec())
    );

    for mode in [Mode::Silent, Mode::Down] {
        registry.set(mode.clone());
        let begin = Instant::now();
        let (status, body) = part(&daemon.listen, &other, 0..10).unwrap();
        let took = begin.elapsed();
        let body = String::from_utf8(body).unwrap();
        assert!(
            status == 503 && body.contains(&registry.host),
            "{mode:?}: {status} {body}"
        );
        // The registry alone would be waited for longer.
        assert!(took < Duration::from_secs(30), "{mode:?}: headers took {took:?}");
        assert_eq!(
            part(&daemon.listen, &path, 0..10).unwrap().1,
            content[..10],
            "{mode:?}: what is here is served"
        );
    }
    registry.set(Mode::CutAfter(300_000));
    let (status, body) = part(&daemon.listen, &path, 8_400_000..8_900_000).unwrap();
    assert!(
        status == 206 && content[8_400_000..8_900_000].starts_with(&body),
        "{status}, {} bytes",
        body.len()
    );
    registry.set(Mode::Plain);
    assert!(whole(&daemon, &path) == *content, "nothing of it is remembered");
    let name = registry.host.clone();
    let code = daemon.end(Signal::SIGTERM).unwrap().code();
    let log = daemon.log();
    assert_eq!(code, Some(0), "{log}");
    let logged = |line: &str| line.contains("WARN") && line.contains(&name) && line.contains("/v2/other/repo/blobs/");
    assert!(log.lines().any(logged), "no warning names registry and blob:\n{log}");
}

#[test]
fn kills_under_load_keep_data_intact() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(12_000_000);
    let registry = MockRegistry::with_blob(&content);
    let path = blob_path("some/repo", &content);
    let address = Arc::new(Mutex::new(String::new()));
    let stop = Arc::new(AtomicBool::new(false));
    let right = Arc::new(AtomicUsize::new(0));
    let readers: Vec<_> = (0..4_usize)
        .map(|reader| {
            let address = address.clone();
            let stop = stop.clone();
            let right = right.clone();
            let path = path.clone();
            let content = content.clone();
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
    // The readers go on while the mirror is down, so no other test may get its port.
    let stable = Config::stable_ports().unwrap().default_registry(&registry.host);
    for _ in 0..5 {
        let mut daemon = Mirror::start(program(), dir.path(), &stable).unwrap();
        *address.lock().unwrap() = daemon.listen.clone();
        let before = right.load(Ordering::SeqCst);
        daemon
            .until("five more reads", || right.load(Ordering::SeqCst) >= before + 5)
            .unwrap();
        daemon.crash().unwrap();
    }
    stop.store(true, Ordering::SeqCst);
    for reader in readers {
        reader.join().unwrap();
    }
    let mut daemon = standalone(dir.path(), &registry);
    assert!(whole(&daemon, &path) == *content);
    // A reader has its bytes before they are stored.
    daemon.settle().unwrap();
    // The grants are saved soon; after that the registry is not needed.
    let written = || {
        dir.path()
            .join("data/rights")
            .metadata()
            .and_then(|file| file.modified())
            .ok()
    };
    let begin = std::time::SystemTime::now();
    part(&daemon.listen, &blob_path("another/repo", &content), 0..1).unwrap();
    daemon
        .until("the saved grants", || written().is_some_and(|when| when >= begin))
        .unwrap();
    daemon.crash().unwrap();
    registry.set(Mode::Down);
    let mut daemon = standalone(dir.path(), &registry);
    assert!(whole(&daemon, &path) == *content);
    assert_eq!(daemon.end(Signal::SIGTERM).unwrap().code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_bypass_hung_mirror_and_return() {
    use nydus_registry::http::Timeouts;
    use nydus_registry::{Avoid, Route, RouteOptions, Urgency};
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(6_000_000);
    let registry = MockRegistry::with_blob(&content);
    let mut daemon = standalone(dir.path(), &registry);
    let table = serde_json::json!({
        "scheme": "http", "host": registry.host, "repo": "some/repo",
        "mirrors": [{"host": format!("http://{}", daemon.listen), "health_check_interval": 1}],
    });
    let limits = Timeouts {
        first_byte: Duration::from_millis(700),
        ..Timeouts::MIRROR
    };
    let options = RouteOptions {
        mirror_limits: limits,
        ..RouteOptions::default()
    };
    let route = Route::open(
        &nydus_registry::Backend::from_parts("registry", table).unwrap(),
        options,
    )
    .unwrap();
    let id = blob_path("", &content).rsplit_once(':').unwrap().1.parse().unwrap();
    let read = async |at: u64| {
        let served = route
            .read_from(&id, at..at + 1000, Urgency::Demand, Avoid::Nothing)
            .await
            .unwrap();
        assert_eq!(served.bytes, content[at as usize..at as usize + 1000]);
        served.from_mirror
    };
    let returns_to_mirror = async |at: u64| {
        wait::until_async("a read from the mirror", async || read(at).await)
            .await
            .unwrap();
    };
    returns_to_mirror(0).await;
    let pid = daemon.pid();
    suspend(pid).unwrap();
    assert!(!read(2_000_000).await && !read(3_000_000).await);
    kill(pid, Signal::SIGCONT).unwrap();
    returns_to_mirror(4_000_000).await;
    daemon.crash().unwrap();
    assert!(!read(5_000_000).await);
}

#[test]
fn data_dir_entries_are_made_private() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(100_000);
    let registry = MockRegistry::with_blob(&content);
    let data = dir.path().join("data");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let open_up = |path: &Path| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    std::fs::create_dir(&data).unwrap();
    open_up(&data);
    for first in [true, false] {
        let mut daemon = standalone(dir.path(), &registry);
        assert!(whole(&daemon, &blob_path("some/repo", &content)) == *content);
        if first {
            daemon.settle().unwrap();
        }
        daemon.crash().unwrap();
        assert_eq!(mode(&data), 0o755, "the directory may be shared");
        for entry in [data.clone(), data.join("blobs")]
            .iter()
            .flat_map(|dir| dir.read_dir().unwrap())
        {
            let path = entry.unwrap().path();
            assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
            // These were private in every release.
            if !["rights", "deliveries"]
                .iter()
                .any(|name| path.file_stem().unwrap() == *name)
            {
                open_up(&path);
            }
        }
        std::fs::remove_file(data.join("version")).unwrap();
    }
}

#[test]
fn error_is_one_line_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    let lend = "[[registry]]\nname = \"a.example\"\n[registry.lend]\nusername = \"a\"";
    for (text, cause) in [
        (
            format!("{lend}\npassword_file = \"/nonexistent\\nERROR\""),
            "No such file",
        ),
        (format!("{lend}\npassword_file = \"/dev/zero\""), "not a regular file"),
        (format!("{lend}\npassword = \"hunter2\""), "unknown field `password`"),
        (format!("{lend}\npassword_file = \"hunter2"), "line 5"),
        ("[[mirror]]\nurl = \"http://a:hunter2@b:port\"".to_owned(), "***@b"),
        ("#".repeat(2 << 20), "limit"),
    ] {
        std::fs::write(&path, text).unwrap();
        let logged = String::from_utf8(check(&path, &[]).stderr).unwrap();
        assert_eq!(
            (logged.matches(cause).count(), logged.lines().count()),
            (1, 1),
            "{logged}"
        );
        assert!(!logged.contains("hunter2"), "{logged}");
    }
}

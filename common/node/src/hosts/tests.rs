use std::fs;

use super::*;

fn write(directory: &Path, folder: &str, content: &str) {
    fs::create_dir_all(directory.join(folder)).unwrap();
    fs::write(directory.join(folder).join("hosts.toml"), content).unwrap();
}

fn take(first: &str, cri: &Cri) -> Survey {
    Survey::take(first, cri, &Hosts::default())
}

fn roots(survey: &Survey, registry: &str) -> Vec<String> {
    survey
        .hosts
        .of(registry)
        .into_iter()
        .map(|host| host.root.unwrap_or("itself".into()))
        .collect()
}

#[test]
fn hosts_keep_their_order_and_paths() {
    let dir = tempfile::tempdir().unwrap();
    let content = "\u{feff}Server = 'r.test/'\r\n[host.'http://z.test//a/']\n[host.'m.test/v2/hub']\noverride_path = true\n\
        [host.'https://b.test/v2'.header]\nx = ['1', '2']\n";
    write(dir.path(), "docker.io", content);
    let survey = take(dir.path().to_str().unwrap(), &Cri::default());
    assert_eq!(
        roots(&survey, "index.docker.io"),
        [
            "http://z.test/a/v2",
            "https://m.test/v2/hub",
            "https://b.test/v2",
            "https://r.test/v2"
        ]
    );
    assert_eq!(survey.hosts.of("docker.io")[2].headers.len(), 2);
}

#[test]
fn first_folder_wins_and_changes_are_noticed() {
    let dir = tempfile::tempdir().unwrap();
    for (folder, server) in [
        ("1/r.test_5_", "a"),
        ("1/r.test:5", "b"),
        ("1/_default", "c"),
        ("2/s.test", "d"),
    ] {
        write(dir.path(), folder, &format!("server = '{server}'"));
    }
    let cri = Cri {
        config_path: format!("{0}/1:{0}/2", dir.path().display()),
        ..Cri::default()
    };
    let survey = take("", &cri);
    assert_eq!(roots(&survey, "R.test:5"), ["https://a/v2"]);
    assert_eq!(roots(&survey, "s.test"), ["https://c/v2"]);
    assert!(!survey.is_outdated());
    write(dir.path(), "1/_default", "");
    assert!(survey.is_outdated());
}

#[test]
fn list_that_the_transfer_service_ignores_keeps_the_registry() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "r.test", "server = 'site'");
    for (is_local, expected) in [
        (true, &["https://site/v2"][..]),
        (false, &["https://site/v2", "itself"]),
    ] {
        let dump = format!(
            "[plugins.'io.containerd.cri.v1.images']\nuse_local_image_pull = {is_local}\nregistry.config_path = '{}:/absent'",
            dir.path().display()
        );
        let survey = take("", &Cri::of_dump(&dump).unwrap());
        assert_eq!(roots(&survey, "r.test"), expected);
        assert_eq!(survey.hosts.of("r.test")[0].is_ignored_by_cri, !is_local);
    }
}

#[test]
fn invalid_file_is_named_and_not_quoted() {
    for content in [
        "x = secret",
        "[host.a]\ncapabilities = ['pul']",
        "ca = 1",
        "host = 'secret'",
        "server = 'ftp://u:secret@h'",
    ] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "r.test", content);
        let survey = take(dir.path().to_str().unwrap(), &Cri::default());
        assert_eq!(roots(&survey, "r.test"), ["itself"]);
        let problem = &survey.hosts.problems[0];
        assert!(
            problem.contains("r.test/hosts.toml") && !problem.contains("secret"),
            "{problem}"
        );
    }
}

#[test]
fn older_settings_are_followed() {
    let dump = "[plugins.'io.containerd.grpc.v1.cri'.registry]\nmirrors.'docker.io'.endpoint = ['m.test']\n\
        mirrors.'*'.endpoint = ['http://n.test/x']\nconfigs.'m.test' = {tls.insecure_skip_verify = true, auth = {username = 'u', password = 'p'}}";
    let survey = take("", &Cri::of_dump(dump).unwrap());
    assert_eq!(roots(&survey, "docker.io"), ["https://m.test/v2", "itself"]);
    assert_eq!(roots(&survey, "r.test"), ["http://n.test/x", "itself"]);
    assert_eq!(
        Vec::from_iter(survey.hosts.of("docker.io").iter().map(|host| host.skip_verify)),
        [true, false]
    );
    assert_eq!(survey.hosts.accounts["m.test"], "dTpw");
}

#[test]
fn mirror_gets_secrets_only_if_they_are_lent() {
    let mut host = Host {
        headers: vec![("x".into(), "HEADER".into())],
        ..Host::default()
    };
    host.certificates.clients.push("KEY".into());
    let hosts = Hosts {
        registries: [("r".into(), vec![host])].into(),
        accounts: [("r".into(), "ACCOUNT".into())].into(),
        ..Hosts::default()
    };
    for lends in [false, true] {
        let body = String::from_utf8(Handover::of(&hosts, lends).body.into()).unwrap();
        assert_eq!(
            ["HEADER", "KEY", "ACCOUNT"].map(|secret| body.contains(secret)),
            [lends; 3]
        );
    }
}

#[test]
fn configuration_is_found_from_the_process() {
    for (arguments, program, file) in [
        ("containerd\0-c\0/a=b\0", "/bin/containerd", "/a=b"),
        ("containerd\0--config=/a\0", "/bin/containerd", "/a"),
        ("containerd\0", "/bin/containerd", "/etc/containerd/config.toml"),
        (
            "containerd\0",
            "/k/data/1/bin/k3s",
            "/k/agent/etc/containerd/config.toml",
        ),
    ] {
        let arguments = Vec::from_iter(arguments.split_terminator('\0').skip(1).map(str::to_owned));
        assert_eq!(cri::config_file(&arguments, Path::new(program)), Path::new(file));
    }
}

#[test]
fn shared_bundle_is_kept_once_and_outlasts_a_typing_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let pem = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        "A".repeat(100_000)
    );
    fs::write(dir.path().join("ca"), pem).unwrap();
    let write_all = |content| (0..20).for_each(|name| write(dir.path(), &format!("r{name}"), content));
    write_all("[host.m]\nca = '../ca'");
    let valid = take(path, &Cri::default()).hosts;
    assert!(Handover::of(&valid, false).body.len() < 250_000);
    assert_eq!(valid.of("r7")[0].certificates.authorities[0].len(), 150_000);
    write_all("[host.m");
    assert_eq!(
        Survey::take(path, &Cri::default(), &valid).hosts.of("r7"),
        valid.of("r7")
    );
}

#[test]
fn own_directory_comes_before_containerds_and_hides_nothing() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "own/_default", "[host.p2p]");
    write(dir.path(), "cri/r.test", "server = 'site'");
    write(dir.path(), "other/s.test", "server = 'stale'");
    let [own, config_path, transfer_path] =
        ["own", "cri", "other"].map(|name| format!("{}/{name}", dir.path().display()));
    let survey = take(
        &own,
        &Cri {
            config_path,
            transfer_path,
            ..Cri::default()
        },
    );
    assert_eq!(roots(&survey, "r.test"), ["https://p2p/v2", "https://site/v2"]);
    assert_eq!(
        roots(&survey, "s.test"),
        ["https://p2p/v2", "https://stale/v2", "itself"]
    );
    assert_eq!(
        Vec::from_iter(survey.hosts.of("s.test").iter().map(|host| host.is_ignored_by_cri)),
        [false, true, false]
    );
}

#[test]
fn containerd_1_obeys_server_only_beside_a_host_table() {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "r.test", "server = 's'");
    write(dir.path(), "t.test", "server = 's'\n[host]");
    for (section, is_ignored) in [
        ("io.containerd.grpc.v1.cri", true),
        ("io.containerd.cri.v1.images", false),
    ] {
        let dump = format!("plugins.{section:?}.registry.config_path = {:?}", dir.path());
        let survey = take("", &Cri::of_dump(&dump).unwrap());
        assert_eq!(survey.hosts.of("r.test")[0].is_ignored_by_cri, is_ignored);
        assert_eq!(roots(&survey, "r.test").contains(&"itself".into()), is_ignored);
        assert_eq!(roots(&survey, "t.test"), ["https://s/v2"]);
    }
}

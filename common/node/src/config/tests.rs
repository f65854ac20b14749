use std::ffi::OsStr;
use std::fs;

use super::*;
use crate::programs::find_program;

fn resolved(text: &str, cli: &Cli) -> Result<(Config, Vec<String>)> {
    Config::resolve(cli, text.parse().expect("valid TOML"))
}

#[test]
fn defaults_match_upstream() {
    let (config, warnings) = resolved("", &Cli::default()).expect("valid");
    assert_eq!(config.root, Path::new(ROOT));
    assert_eq!(config.address, Path::new(ADDRESS));
    assert_eq!(config.daemon.nydusd_config, Path::new("/etc/nydus/nydusd-config.json"));
    assert_eq!(config.log_directory(), Some(Path::new(ROOT).join("logs")));
    assert_eq!(
        (config.daemon_mode, config.daemon.recover_policy),
        (Mode::Shared, Recovery::Restart)
    );
    assert!(warnings.is_empty());
}

#[test]
fn flags_override_file_and_defaults() {
    let file = "root = \"/file\"\naddress = \"/file.sock\"\ndaemon_mode = \"dedicated\"\n[log]\nlevel = \"debug\"";
    let cli = Cli {
        root: Some("/flag".into()),
        log_level: Some("Warning".into()),
        ..Cli::default()
    };
    let (config, _) = resolved(file, &cli).expect("valid");
    assert_eq!(config.root, Path::new("/flag"));
    assert_eq!(config.address, Path::new("/file.sock"));
    assert_eq!(config.log.level, sections::Level::Warn);
    assert_eq!(config.daemon_mode, Mode::Dedicated);
}

#[test]
fn unknown_and_ignored_keys_warn() {
    let file = "rot = \"/x\"\n[daemon]\nnydus_path = \"x\"\nfailover_policy = \"resend\"\n[remote]\nconvert_vpc_registry = true\n[new]";
    let (_, warnings) = resolved(file, &Cli::default()).expect("valid");
    for name in [
        "rot",
        "daemon.nydus_path",
        "daemon.failover_policy",
        "remote.convert_vpc_registry",
        "new",
    ] {
        assert_eq!(
            warnings
                .iter()
                .filter(|warning| warning.contains(&format!("key {name} ")))
                .count(),
            1,
            "{name}: {warnings:?}"
        );
    }
    assert_eq!(warnings.len(), 5);
}

#[test]
fn unset_values_do_not_warn() {
    let file = "[experimental]\nenable_stargz = false\n[image]\npublic_key_file = \"\"\nvalidate_signature = false\n[experimental.tarfs]\nenable_tarfs = false\n[cgroup]\nenable = false\n[daemon]\nnydusd_path = \"\"\nlog_rotation_size = 0";
    let (config, warnings) = resolved(file, &Cli::default()).expect("valid");
    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!(
        (config.daemon.nydusd_path, config.daemon.log_rotation_size),
        ("nydusd".into(), 100)
    );
}

#[test]
fn invalid_value_error_names_key() {
    let table = [
        ("root = 1", "root"),
        ("log = 1", "log"),
        ("[log]\nlevel = true", "log.level"),
        ("[log]\nlevel = \"loud\"", "log.level"),
        ("uid = -1", "uid"),
        ("metrics = [\":9110\"]", "metrics must be a table"),
        ("daemon_mode = {dedicated = {}}", "daemon_mode must be a quoted string"),
        ("[image]\nindex_keys = \"a.pub\"", "image.index_keys"),
        (
            "[remote.auth]\nenable_cri_keychain = \"true\"",
            "remote.auth.enable_cri_keychain",
        ),
        (
            "[remote.auth]\nenable_kubelet_credential_providers = true",
            "remote.auth.credential_provider_config",
        ),
        ("root = \"relative\"", "root"),
        ("root = \"/with:colon\"", "root"),
        ("daemon_mode = \"none\"", "daemon_mode"),
        ("daemon_mode = \"many\"", "daemon_mode"),
        ("[daemon]\nfs_driver = \"blockdev\"", "fs_driver"),
        ("[daemon]\nthreads_number = 5000", "daemon.threads_number"),
        ("[daemon]\nrecover_policy = \"pray\"", "daemon.recover_policy"),
        ("[snapshot]\nenable_kata_volume = true", "snapshot.enable_kata_volume"),
        (
            "[snapshot]\nenable_nydus_overlayfs = true\nnydus_overlayfs_path = \"/a b\"",
            "snapshot.nydus_overlayfs_path",
        ),
        ("[image]\nvalidate_signature = true", "image.validate_signature"),
        (
            "[experimental.tarfs]\nenable_tarfs = true",
            "experimental.tarfs.enable_tarfs",
        ),
    ];
    for (file, key) in table {
        let error = resolved(file, &Cli::default()).expect_err(file).to_string();
        assert!(error.contains(key), "{file}: {error}");
    }
    let long = format!("root = \"/{}\"", "x".repeat(91));
    assert!(
        resolved(&long, &Cli::default())
            .expect_err("too long")
            .to_string()
            .contains("root")
    );
}

#[test]
fn long_root_and_sync_remove_parse() {
    let root = format!("/var/lib/rancher/{}", "r".repeat(73));
    assert_eq!(root.len(), 90);
    let text = format!("version = 1\nroot = \"{root}\"\n[snapshot]\nsync_remove = true\n");
    let (settings, warnings) = Config::parse(&text, Path::new("c.toml"), &Cli::default()).expect("good");
    assert!(settings.snapshot.sync_remove && warnings.is_empty(), "{warnings:?}");
    assert_eq!(settings.root, Path::new(&root));
    assert!(!Config::load(&Cli::default()).expect("good").0.snapshot.sync_remove);
}

#[test]
fn file_requires_version_1() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("config.toml");
    for (text, fine) in [
        ("version = 1\n", true),
        ("", false),
        ("version = 2", false),
        ("version = \"1\"", false),
        ("version = ", false),
    ] {
        fs::write(&path, text).expect("written");
        let cli = Cli {
            config: Some(path.clone()),
            ..Cli::default()
        };
        assert_eq!(Config::load(&cli).is_ok(), fine, "{text:?}");
    }
    let cli = Cli {
        config: Some(dir.path().join("missing")),
        ..Cli::default()
    };
    assert!(Config::load(&cli).expect_err("missing").to_string().contains("missing"));
}

#[test]
fn program_search_prefers_own_directory() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().expect("a directory");
    let make = |name: &str, mode| {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("below the directory")).expect("made");
        fs::write(&path, "").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("set");
        path
    };
    let own = make("own/us", 0o755);
    let listed = make("listed/nydusd", 0o755);
    let search = dir.path().join("listed");
    let found = |own: Option<&Path>| find_program(Path::new("nydusd"), own, Some(search.as_os_str()));
    assert_eq!(found(Some(&own)), Some(listed.clone()));
    let not_a_program = make("own/nydusd", 0o644);
    assert_eq!(found(Some(&own)), Some(listed));
    fs::set_permissions(&not_a_program, fs::Permissions::from_mode(0o755)).expect("set");
    assert_eq!(found(Some(&own)), Some(not_a_program.clone()));
    assert_eq!(find_program(&not_a_program, None, None), Some(not_a_program));
    assert_eq!(
        find_program(&dir.path().join("none"), Some(&own), Some(OsStr::new(""))),
        None
    );
}

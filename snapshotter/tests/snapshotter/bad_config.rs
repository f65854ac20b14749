//! Invalid configurations: the snapshotter names the problem and the fix, and leaves nothing behind.

use nydus_test_support::wait;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

const TEMPLATE: &str = r#"{"device":{"backend":{"type":"localfs","config":{"dir":"/x"}},"cache":{"type":"blobcache","config":{}}},"mode":"direct"}"#;

/// Runs the snapshotter with a configuration file and flags. `DIR` in both stands for a new directory.
fn start(file: &str, flags: &[&str]) -> (tempfile::TempDir, Output) {
    let dir = tempfile::tempdir().expect("a directory");
    let expand = |text: &str| text.replace("DIR", dir.path().to_str().expect("text"));
    fs::write(dir.path().join("template.json"), TEMPLATE).expect("written");
    let config = dir.path().join("config.toml");
    fs::write(&config, expand(file)).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_containerd-nydus-grpc"));
    command.arg("--config").arg(&config).args(["--nydusd", "/bin/true"]);
    command.arg("--nydusd-config").arg(dir.path().join("template.json"));
    // clap accepts each flag once, so a case's own value replaces the default.
    for (flag, value) in [
        ("--root", "=DIR/root"),
        ("--address", "=DIR/s.sock"),
        ("--log-to-stdout", ""),
    ] {
        let overridden =
            flags.iter().any(|given| given.starts_with(flag)) || file.contains(&format!("\n{} =", &flag[2..]));
        if !overridden {
            command.arg(expand(&format!("{flag}{value}")));
        }
    }
    command.args(flags.iter().map(|flag| expand(flag)));
    // The process should exit; `timeout` stops it if it starts to serve.
    let output = Command::new("timeout")
        .arg(wait::PATIENCE.as_secs().to_string())
        .arg(command.get_program())
        .args(command.get_args())
        .output();
    (dir, output.expect("run"))
}

fn left_behind(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("read").flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    names
        .filter(|name| name != "config.toml" && name != "template.json")
        .collect()
}

#[test]
fn invalid_config_fails_without_side_effects() {
    let table: &[(&str, &[&str], &[&str])] = &[
        ("", &[], &["config.toml", "version"]),
        ("version = 1\nroot = ", &[], &["config.toml", "line 2"]),
        (
            "version = 1\n[log]\nlevel = \"info\"\nlevel = \"info\"",
            &[],
            &["config.toml", "line 4"],
        ),
        ("version = \"1\"", &[], &["config.toml", "version = 1"]),
        ("version = 1\nuid = \"me\"", &[], &["config.toml", "uid", "a number"]),
        (
            "version = 1\nroot = \"here\"",
            &[],
            &["config.toml", "root", "absolute"],
        ),
        (
            "version = 1\n[system]\nenable = \"yes\"",
            &[],
            &["config.toml", "system.enable", "true or false"],
        ),
        (
            "version = 1\n[daemon]\nfs_driver = \"blockdev\"",
            &[],
            &["config.toml", "fs_driver", "fusedev"],
        ),
        (
            "version = 1\n[daemon]\nthreads_number = 2000",
            &[],
            &["config.toml", "daemon.threads_number", "1024"],
        ),
        (
            "version = 1\n[image]\nvalidate_signature = true",
            &[],
            &["config.toml", "image.validate_signature", "false"],
        ),
        ("version = 1", &["--daemon-mode", "none"], &["daemon_mode", "shared"]),
        (
            "version = 1",
            &["--daemon-mode", "many"],
            &["daemon_mode", "many", "shared"],
        ),
        ("version = 1", &["--log-level", "loud"], &["log.level", "loud", "debug"]),
        (
            "version = 1",
            &["--log-to-stdout=perhaps"],
            &["--log-to-stdout", "perhaps"],
        ),
        ("version = 1", &["--nydus-grpc"], &["--nydus-grpc"]),
        ("version = 1", &["--root=relative"], &["root", "absolute"]),
        ("version = 1", &["--root=/with,comma"], &["root", "','"]),
    ];
    for (file, flags, parts) in table {
        let (dir, output) = start(file, flags);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            matches!(output.status.code(), Some(1 | 2)),
            "{file:?} {flags:?}: {:?} {text}",
            output.status
        );
        for part in *parts {
            assert!(text.contains(part), "{file:?} {flags:?}: {part:?} is not in {text:?}");
        }
        assert_eq!(left_behind(dir.path()), Vec::<String>::new(), "{file:?} {flags:?}");
    }
}

#[test]
fn unusable_path_or_address_fails_start() {
    let long = format!("--address=DIR/{}", "x".repeat(120));
    let table: &[(&str, &[&str], &[&str])] = &[
        ("version = 1", &["--root=/proc/nowhere"], &["/proc/nowhere"]),
        ("version = 1", &[&long], &["address", "107"]),
        (
            "version = 1",
            &["--address=DIR/template.json"],
            &["template.json", "not a socket"],
        ),
        (
            "version = 1\n[metrics]\naddress = \"nonsense\"",
            &[],
            &["nonsense", "metrics.address"],
        ),
        (
            "version = 1\n[system]\nenable = true\naddress = \"/proc/x\"",
            &[],
            &["system.address", "/proc/x"],
        ),
    ];
    for (file, flags, parts) in table {
        let (dir, output) = start(file, flags);
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{file:?} {flags:?}: {text}");
        for part in *parts {
            assert!(text.contains(part), "{file:?} {flags:?}: {part:?} is not in {text:?}");
        }
        assert!(!dir.path().join("s.sock").exists(), "{file:?} {flags:?}");
    }
}

#[test]
fn invalid_template_error_names_file_and_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let template = dir.path().join("template.json");
    for (text, parts) in [
        (
            TEMPLATE.replace("localfs", "localdisk"),
            &["template.json", "localdisk"][..],
        ),
        (
            TEMPLATE.replace("localfs", "s3"),
            &["template.json", "device.backend.config.region"],
        ),
        (
            TEMPLATE.replace(r#""mode":"direct""#, r#""mode":7"#),
            &["template.json", "mode"],
        ),
        (TEMPLATE.replace(r#""mode""#, r#"mode""#), &["template.json", "line 1"]),
        (String::new(), &["template.json"]),
        (
            format!("// the node's\n{TEMPLATE}"),
            &["template.json", "no comments", "line 1"],
        ),
        (
            TEMPLATE.replace(r#""/x""#, r#""hunter2","#),
            &["template.json", "trailing comma"],
        ),
        (
            format!("\u{feff}{}", TEMPLATE.replace(r#"{"dir":"/x"}"#, r#""hunter2""#)),
            &["device.backend.config"],
        ),
        ("version = 2\nauth = \"hunter2".to_owned(), &["template.json", "line 2"]),
    ] {
        fs::write(&template, &text).expect("written");
        let output = Command::new("timeout")
            .args([
                "20",
                env!("CARGO_BIN_EXE_containerd-nydus-grpc"),
                "--log-to-stdout",
                "--nydusd",
                "/bin/true",
            ])
            .arg("--root")
            .arg(dir.path().join("root"))
            .arg("--address")
            .arg(dir.path().join("s.sock"))
            .arg("--nydusd-config")
            .arg(&template)
            .output()
            .expect("run");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{text}: {stderr}");
        assert!(parts.iter().all(|part| stderr.contains(part)), "{text}: {stderr}");
        assert!(
            !stderr.contains("hunter2") && stderr.lines().count() == 1 && output.stdout.is_empty(),
            "{text}: {stderr}"
        );
        assert!(!dir.path().join("s.sock").exists());
    }
}

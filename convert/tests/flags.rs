//! The error messages of both programs for invalid flags and files.

#[path = "flags/layers.rs"]
mod layers;

use std::process::{Command, Output};

fn run(program: &str, line: &str) -> Output {
    let arguments = line.split_whitespace();
    let mut command = Command::new(program);
    // The programs create their work files in the current directory.
    let dir = tempfile::tempdir().expect("a directory");
    command.current_dir(dir.path());
    // Keeps inherited environment variables from setting flags.
    for name in [
        "SOURCE",
        "TARGET",
        "FS_VERSION",
        "WORK_DIR",
        "LOG_LEVEL",
        "LOG_FILE",
        "NYDUS_IMAGE",
    ] {
        command.env_remove(name);
    }
    command
        .args(arguments)
        .stdin(std::process::Stdio::null())
        .output()
        .expect("the program starts")
}

fn output_text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Asserts that each command line fails with output that contains all of its words.
fn assert_errors(program: &str, table: &[(&str, &[&str])]) {
    for (line, words) in table {
        let output = run(program, line);
        let text = output_text(&output);
        assert!(
            matches!(output.status.code(), Some(1 | 2)),
            "`{line}` ended with {}:\n{text}",
            output.status
        );
        for word in *words {
            assert!(text.contains(word), "`{line}` does not say `{word}`:\n{text}");
        }
    }
}

#[test]
fn nydusify_errors_name_flag_and_values() {
    let digest = format!("convert --source a --target b@sha256:{}", "0".repeat(64));
    assert_errors(
        env!("CARGO_BIN_EXE_nydusify"),
        &[
            ("convert", &["--source", "--target"]),
            ("convert --source a", &["--target"]),
            (
                "convert --source UPPER:x --target b",
                &["--source", "UPPER:x", "registry.example:5000/group/name:tag"],
            ),
            ("convert --source a --target b:c:d", &["--target", "b:c:d"]),
            (&digest, &["names a digest", "name a tag"]),
            (
                "convert --source a --target b --target-suffix -x",
                &["--target", "--target-suffix"],
            ),
            (
                "convert --source a --target b --fs-version 7",
                &["--fs-version", "7", "5, 6"],
            ),
            (
                "convert --source a --target b --compressor gzip",
                &["--compressor", "none, lz4_block, zstd"],
            ),
            (
                "convert --source a --target b --fs-chunk-size 3000",
                &["--fs-chunk-size", "0x1000 to 0x1000000"],
            ),
            (
                "convert --source a --target b --fs-chunk-size x",
                &["--fs-chunk-size", "0x1000 to 0x1000000"],
            ),
            (
                "convert --source a --target b --platform vax",
                &["--platform", "linux/amd64"],
            ),
            (
                "convert --source a --target b --oci=maybe",
                &["--oci", "maybe", "true or false"],
            ),
            (
                "convert --source a --target b --platform linux/a --all-platforms",
                &["--platform", "--all-platforms"],
            ),
            (
                "convert --source a --target b --prefetch-dir rel",
                &["--prefetch-dir", "`rel`", "absolute"],
            ),
            (
                "convert --source a --target b --prefetch-dir / --prefetch-patterns",
                &["--prefetch-patterns"],
            ),
            ("convert --source a --target b --bogus", &["--bogus"]),
            (
                "convert --source a --target b --build-cache-max-records 201",
                &["--build-cache-max-records", "200"],
            ),
            (
                "convert --source a --target b --work-dir /dev/null/x",
                &["--work-dir", "/dev/null/x"],
            ),
            (
                "convert --source a --target b --output-json /dev/null/x",
                &["--output-json", "/dev/null"],
            ),
            (
                "--log-file /dev/null/x convert --source a --target b",
                &["log file", "/dev/null/x"],
            ),
            ("convert --source a --target b --backend-type s3", &["--backend-config"]),
            (
                "convert --source a --target b --backend-type ftp",
                &["--backend-type", "s3, oss, localfs"],
            ),
            (
                "convert --source a --target b --backend-type s3 --backend-config {",
                &["--backend-config"],
            ),
            (
                "convert --source a --target b --reverse --oci-ref",
                &["--reverse", "--oci-ref"],
            ),
            (
                "check --target b --target-backend-type oss --target-backend-config-file /nonexistent",
                &["/nonexistent"],
            ),
            (
                "commit --container c --target b --with-path data",
                &["--with-path", "absolute"],
            ),
            (
                "commit --container c --target b --containerd-address /nonexistent",
                &["/nonexistent", "--containerd-address"],
            ),
            (
                "build --source-dir /nonexistent --name a",
                &["--source-dir", "/nonexistent"],
            ),
            ("build --source-dir /nonexistent --name ../a", &["--name"]),
            ("convrt", &["convrt", "convert"]),
        ],
    );
}

#[test]
fn nydus_image_errors_name_flag_or_file() {
    assert_errors(
        env!("CARGO_BIN_EXE_nydus-image"),
        &[
            ("create", &["--bootstrap", "<SOURCE>"]),
            ("create -B b -D d -t foo src", &["--type", "foo", "dir-rafs"]),
            (
                "create -B b -D d --chunk-size 3000 src",
                &["chunk size", "3000", "0x1000 to 0x1000000"],
            ),
            (
                "create -B b -D d --compressor gzip src",
                &["--compressor", "none, lz4_block, zstd"],
            ),
            ("create -B b -D d --digester md5 src", &["--digester", "blake3, sha256"]),
            ("create -B b -D d --fs-version 7 src", &["--fs-version", "5, 6"]),
            ("create -B b -D d --bogus src", &["--bogus"]),
            ("create -B b -D /nonexistent /etc", &["/nonexistent"]),
            ("create -B b -D . /nonexistent", &["/nonexistent"]),
            ("create -B b src", &["--blob", "--blob-dir"]),
            (
                "create -t tar-rafs -B b -D . /etc/passwd",
                &["/etc/passwd", "not a tar header"],
            ),
            (
                "create -t dir-rafs -B b -D . /etc/passwd",
                &["/etc/passwd", "not a directory"],
            ),
            ("check", &["BOOTSTRAP"]),
            ("check /nonexistent", &["/nonexistent"]),
            ("check /etc/passwd", &["/etc/passwd"]),
            ("merge -B b /nonexistent", &["/nonexistent"]),
            ("merge -B b /etc/passwd", &["/etc/passwd"]),
            ("-l loud check x", &["--log-level", "loud", "warn"]),
        ],
    );
}

#[test]
fn ignored_upstream_flags_warn_once() {
    let flags = [
        "--docker-v2-format",
        "--nydus-image nydus-image",
        "--push-retry-count 3",
        "--push-retry-delay 5s",
    ];
    let line = format!(
        "convert --source a --target b --work-dir /dev/null/x {}",
        flags.join(" ")
    );
    let text = output_text(&run(env!("CARGO_BIN_EXE_nydusify"), &line));
    for flag in flags {
        let name = flag.split(' ').next().expect("a first word");
        let warnings = text
            .lines()
            .filter(|line| line.contains(name) && line.contains("has no effect"));
        assert_eq!(warnings.count(), 1, "{name}:\n{text}");
    }
}

#[test]
fn nydusify_accepts_go_style_flags() {
    let program = env!("CARGO_BIN_EXE_nydusify");
    // An error about the last flag shows that the others were accepted.
    for line in [
        "convert --source a --target b --oci=true --merge-platform=false --work-dir /dev/null/x",
        "convert -source a -target=b -oci=1 -target-insecure -work-dir /dev/null/x",
        "-D=false -log-level=warning convert -source a -target b --all-platforms=F --work-dir=/dev/null/x",
    ] {
        let text = output_text(&run(program, line));
        assert!(
            text.contains("/dev/null/x") && !text.contains("unknown log level"),
            "`{line}`:\n{text}"
        );
    }
    for (name, value) in [
        ("OCI", "1"),
        ("OCI", ""),
        ("CHUNK_DICT", ""),
        ("BATCH_SIZE", ""),
        ("LOG_LEVEL", "warning"),
    ] {
        let mut command = Command::new(program);
        command
            .args(["convert", "--source", "a", "--target", "b", "--work-dir", "/dev/null/x"])
            .env(name, value);
        let text = output_text(&command.output().expect("the program starts"));
        assert!(
            text.contains("/dev/null/x") && !text.contains("unknown log level"),
            "{name}={value}:\n{text}"
        );
    }
}

#[test]
fn version_flags_print_version() {
    for (program, flag) in [
        (env!("CARGO_BIN_EXE_nydusify"), "-v"),
        (env!("CARGO_BIN_EXE_nydusify"), "--version"),
        (env!("CARGO_BIN_EXE_nydus-image"), "-V"),
        (env!("CARGO_BIN_EXE_nydus-image"), "--version"),
    ] {
        let output = run(program, flag);
        assert!(output.status.success(), "{program} {flag}: {}", output_text(&output));
        assert!(
            output_text(&output).contains(env!("CARGO_PKG_VERSION")),
            "{}",
            output_text(&output)
        );
    }
}

#[test]
fn invalid_or_oversized_inputs_fail_early() {
    let dir = tempfile::tempdir().unwrap();
    let zeros = |name: &str, size: u64| {
        let path = dir.path().join(name);
        std::fs::File::create(&path).unwrap().set_len(size).unwrap();
        path.display().to_string()
    };
    let fits = zeros("fits", 2 << 30);
    let large = zeros("large", 1 << 40);
    assert_errors(
        env!("CARGO_BIN_EXE_nydus-image"),
        &[
            (&format!("check {fits}"), &["neither RAFS v5 nor RAFS v6"]),
            (&format!("check {large}"), &["limit"]),
            ("check /dev/zero", &["not a regular file"]),
            (&format!("export --block -O {fits} -C {large}"), &["limit"]),
        ],
    );
}

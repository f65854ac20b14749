//! Real programs print the same output on a cold lazy image as on containerd's overlayfs.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use nydus_tests::image::{self, Layer};
use nydus_tests::needs::{CONTAINERD, Need, met, program};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// Copied from this machine into the image, with their libraries. runc is the Go program.
const PROGRAMS: [&str; 25] = [
    "bash",
    "cat",
    "chmod",
    "cmp",
    "cp",
    "diff",
    "dpkg",
    "dpkg-deb",
    "dpkg-query",
    "dpkg-split",
    "du",
    "find",
    "git",
    "ln",
    "ls",
    "lsattr",
    "mv",
    "node",
    "rm",
    "rsync",
    "runc",
    "sort",
    "sqlite3",
    "stat",
    "tar",
];

/// Parts of Node.js that Debian keeps outside of its binary.
const NODE_MODULES: [&str; 5] = ["acorn", "acorn-walk", "cjs-module-lexer", "minimatch", "undici"];

fn layer(root: &Path) -> Result<Layer> {
    let copy = |from: &Path, to: &Path| -> Result<()> {
        std::fs::create_dir_all(to.parent().context("a file has a directory")?)?;
        run(Command::new("cp").arg("-rL").arg(from).arg(to)).map(drop)
    };
    let mut files = BTreeSet::new();
    for name in PROGRAMS {
        let path = program(name).with_context(|| format!("{name} is not installed"))?;
        copy(&path, &root.join("bin").join(name))?;
        // `ldd` fails for a static program.
        let libraries = String::from_utf8(Command::new("ldd").arg(path).output()?.stdout)?;
        files.extend(
            libraries
                .split_whitespace()
                .filter(|word| word.starts_with('/'))
                .map(str::to_owned),
        );
    }
    files.extend(NODE_MODULES.map(|name| format!("/usr/share/nodejs/{name}")));
    for file in files.iter().filter(|file| Path::new(file).exists()) {
        copy(Path::new(file), &root.join(&file[1..]))?;
    }
    std::fs::write(root.join("timer.c"), include_str!("programs/timer.c"))?;
    std::fs::write(root.join("use.sh"), include_str!("programs/use.sh"))?;
    run(Command::new("bash")
        .args(["-ec", include_str!("programs/prepare.sh")])
        .current_dir(root))?;
    let tar = Command::new("tar")
        .args(["--format=pax", "-cC"])
        .arg(root)
        .arg(".")
        .output()?;
    ensure!(tar.status.success(), "tar: {}", String::from_utf8_lossy(&tar.stderr));
    Layer::stored(&tar.stdout)
}

#[tokio::test(flavor = "multi_thread")]
async fn program_output_matches_overlayfs() -> Result<()> {
    if !met(CONTAINERD) || !met(&PROGRAMS.map(Need::Program)) {
        return Ok(());
    }
    let scratch = Scratch::new("programs")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let layers = [layer(&scratch.dir("root")?)?];
    image::push(
        &image::client(&registry.host)?,
        "programs",
        "oci",
        &layers,
        json!({"Env": ["PATH=/bin"]}),
    )
    .await?;
    let name = |tag: &str| format!("{}/programs:{tag}", registry.host);
    let mut convert = nydusify("convert", &name("oci"), &name("nydus"), &scratch.path().join("work"))?;
    run(convert.args(["--compressor", "lz4_block"]))?;

    let printed = async |snapshotter: &'static str, tag: &str, flag_sets: &[&[&str]]| -> Result<Vec<String>> {
        let stack = Stack::start(
            &scratch.dir(snapshotter)?,
            &registry.host,
            snapshotter,
            custom_binaries().pop(),
        )?;
        stack.cri().await?.pull(&name(tag)).await?;
        // Use a file, because `ctr` sometimes truncates a container's output.
        let report = scratch.dir("report")?.join("printed");
        let bind = |from: &Path, to: &str| format!("type=bind,src={},dst={to},options=rbind:rw", from.display());
        let mut all = Vec::new();
        for flags in flag_sets {
            std::fs::write(&report, "")?;
            std::fs::set_permissions(&report, std::os::unix::fs::PermissionsExt::from_mode(0o666))?;
            let mut command = stack.containerd.ctr();
            command.args([
                "-n",
                "k8s.io",
                "run",
                "--rm",
                "--snapshotter",
                snapshotter,
                "--mount",
                &bind(&report, "/printed"),
            ]);
            command
                .args(["--mount", &bind(Path::new("/proc/sys/vm/drop_caches"), "/drop_caches")])
                .args(*flags);
            let container = format!("programs-{snapshotter}-{}-{}", all.len(), std::process::id());
            command.args([
                &name(tag),
                &container,
                "/bin/bash",
                "-c",
                "bash /use.sh > /printed 2>&1",
            ]);
            let ended = run(&mut command);
            all.push(std::fs::read_to_string(&report)?);
            ended.with_context(|| format!("{snapshotter}, {flags:?}:\n{}\n{}", all.concat(), stack.log()))?;
        }
        Ok(all)
    };
    let expected = printed("overlayfs", "oci", &[&[]]).await?.concat();
    ensure!(expected.ends_with("over\n"), "{expected}");
    let mapped = [
        "--remap-labels",
        "--uidmap",
        "0:100000:65536",
        "--gidmap",
        "0:200000:65536",
    ];
    for (index, lazy) in printed("nydus", "nydus", &[&[], &mapped]).await?.iter().enumerate() {
        if let Some((lazy, expected)) = lazy
            .lines()
            .zip(expected.lines())
            .find(|(lazy, expected)| lazy != expected)
        {
            bail!("container {index} printed\n  {lazy}\nand on overlayfs\n  {expected}");
        }
    }
    Ok(())
}

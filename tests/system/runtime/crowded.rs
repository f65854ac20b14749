//! What images and containers cost on a node that has many.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use nix::sys::signal::{Signal, kill};
use nydus_test_support::wait;
use nydus_tests::image::services::{Form, Services, WALK, tree};
use nydus_tests::image::{Layer, rawtar};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::Node;
use nydus_tests::process::run;
use nydus_tests::scratch::Scratch;

/// `cap_net_raw=ep`, in revision 2 of the attribute.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

#[tokio::test(flavor = "multi_thread")]
async fn warm_files_cost_no_request_and_capabilities_stay() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("warm")?;
    let services = Services::start(scratch.path()).await?;
    let walked = services.push("walked", &[tree(3000)?], 1, Form::Converted).await?;
    let ping = Layer::of(&[rawtar::file("ping", "x").pax("SCHILY.xattr.security.capability", CAPABILITY)])?;
    let capable = services.push("capable", &[ping], 1, Form::Converted).await?;
    let node = Node::start(&scratch.dir("node")?, &services.setup())?;
    let cri = node.cri().await?;
    cri.pull(&walked).await?;
    let requests_of_walk = async |name: &str| {
        let before = node.fuse_requests()?;
        let exit = cri.run(name, &walked, &["/bin/sh", "-c", WALK]).await?;
        ensure!(exit.output == "3000\n", "{exit:?}");
        Ok(node.fuse_requests()? - before)
    };
    requests_of_walk("first").await?;
    let second = requests_of_walk("second").await?;
    ensure!(second <= 300, "{second} requests");

    // It comes after the kernel has learnt not to ask for attributes.
    cri.pull(&capable).await?;
    let with = cri.start("with", &capable, &["sleep", "1000"]).await?;
    let without = cri.start("without", &walked, &["sleep", "1000"]).await?;
    for pid in node.nydusd_pids() {
        kill(pid, Signal::SIGKILL)?;
    }
    let script = "import os, sys; print(os.getxattr(sys.argv[1], 'security.capability').hex())";
    let file = with.root(&node.containerd.dir).join("ping");
    let found = run(Command::new("python3").args(["-c", script]).arg(file))?;
    ensure!(found.trim() == format!("0100000200200000{}", "0".repeat(24)), "{found}");
    let read = cri
        .exec(&without, &["cat", "/modules/59/2999.js"], wait::PATIENCE)
        .await?;
    ensure!(read.output == "2999", "{read:?}");

    wait::until_ok("the successor's API", || node.fuse_requests())?;
    let after_failover = requests_of_walk("third").await?;
    ensure!(after_failover <= 300, "{after_failover} requests");
    Ok(())
}

/// A commit or a build compares the capabilities of each file, and takes only `ENODATA` for their absence.
#[tokio::test(flavor = "multi_thread")]
async fn containers_of_images_without_attributes_can_be_committed() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("diff")?;
    let services = Services::start(scratch.path()).await?;
    let image = services.push("app", &[tree(3)?], 1, Form::Converted).await?;
    for dedicated in [false, true] {
        let mut setup = services.setup();
        setup.dedicated = dedicated;
        let node = Node::start(&scratch.dir(&format!("{dedicated}"))?, &setup)?;
        let cri = node.cri().await?;
        cri.pull(&image).await?;
        let container = cri.start("job", &image, &["sleep", "1000"]).await?;
        std::fs::write(container.root(&node.containerd.dir).join("modules/new"), "new")?;

        let mut diff = node.containerd.limited_ctr(60);
        diff.args(["-n", "k8s.io", "snapshots", "--snapshotter", "nydus", "diff"]);
        let layer = run(diff.args(["--media-type", "application/vnd.oci.image.layer.v1.tar", container.id()]))?;
        ensure!(layer.contains("modules/new") && !layer.contains(".js"), "{layer:?}");
    }
    Ok(())
}

/// Returns the files in the cache, the logs, the sockets, and the files beside the directories of the snapshots.
fn files(node: &Path) -> Result<BTreeSet<PathBuf>> {
    let mut find = Command::new("find");
    find.args(["cache", "snap/snapshots", "snap/logs", "snap/socket"].map(|name| node.join(name)));
    let found = run(find.args(["-maxdepth", "2", "-not", "-path", "*/cache/*/*"]).args([
        "(",
        "-type",
        "f",
        "-o",
        "-path",
        "*/socket/image-*",
        ")",
    ]))?;
    Ok(found.lines().map(PathBuf::from).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_images_leave_no_file_beside_their_base() -> Result<()> {
    leave_no_file(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn dedicated_daemons_leave_no_file_either() -> Result<()> {
    leave_no_file(true).await
}

async fn leave_no_file(dedicated: bool) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("jobs")?;
    let services = Services::start(scratch.path()).await?;
    let mut setup = services.setup();
    setup.dedicated = dedicated;
    let mut node = Node::start(&scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let base = [tree(100)?];
    let job = async |name: &str, form: Form| {
        let image = services.push(name, &base, 1, form).await?;
        cri.pull(&image).await?;
        let exit = cri.run(name, &image, &["cat", "/own0", "/modules/0/7.js"]).await?;
        ensure!(exit.output == format!("{name}7"), "{exit:?}");
        node.settle()?;
        Ok(image)
    };
    job("converted", Form::Converted).await?;
    job("signed", Form::Signed).await?;
    if dedicated {
        // From its second image on, the base has a daemon of its own, which lasts as long as the base.
        job("other", Form::Signed).await?;
    }
    let before = files(&node.dir)?;
    // The base's daemon may at any time copy chunks from that of the first image, and marks the base's blob for it.
    let is_mark_of_base = |file: &PathBuf| {
        file.extension().is_some_and(|it| it == "reused") && before.contains(&file.with_extension("blob.data"))
    };

    for (name, form) in [("first", Form::Converted), ("second", Form::Signed)] {
        let image = job(name, form).await?;
        ensure!(!files(&node.dir)?.is_subset(&before), "{name} is not lazy");
        cri.remove_image(&image).await?;
    }
    // It has not tidied up yet.
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    wait::until_ok("the end of their files", || {
        let mut left = files(&node.dir)?;
        left.retain(|file| !before.contains(file) && !is_mark_of_base(file));
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;
    Ok(())
}

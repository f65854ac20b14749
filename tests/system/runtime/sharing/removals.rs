//! A version is removed while a container of another runs.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nydus_tests::file_step::FileStep;
use nydus_tests::image::rawtar::{dir, file, tar};
use nydus_tests::image::versions::Version;
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::task::Tasks;
use nydus_tests::node::{Node, Setup};
use nydus_tests::reclaim::drop_pages;

use super::{Format, Site, check_files, ensure_shared, remove_image};

const TEXT: &str = "port=80\n";

/// The version that is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Removed {
    /// It was mounted first.
    Lender,
    Borrower,
}

/// What happens after the removal, before the container uses its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    /// overlayfs then looks the files up anew, as after memory pressure.
    Restart,
    Failover,
}

/// Each step has its own file, because a step that fails may cure the next.
fn file_of(step: FileStep) -> PathBuf {
    format!("etc/{step:?}").into()
}

fn take(step: FileStep, root: &Path) -> String {
    let file = root.join(file_of(step));
    let spare = file.with_extension("spare");
    let outcome = step.outcome(&file, &spare);
    format!("{outcome}, then {}", FileStep::Read.outcome(&file, &spare))
}

/// Copies all files up, and creates the names that steps move or link onto them.
fn write_files(root: &Path) -> Result<()> {
    for step in FileStep::ALL {
        let file = root.join(file_of(step));
        fs::write(&file, "port=81\n")?;
        if matches!(step, FileStep::RenameBack | FileStep::LinkBack) {
            fs::write(file.with_extension("spare"), "port=82\n")?;
        }
    }
    Ok(())
}

fn read_files(root: &Path) -> Result<()> {
    for step in FileStep::ALL {
        fs::read(root.join(file_of(step)))?;
    }
    Ok(())
}

/// Publishes two versions that differ only in a layer above `base`.
async fn publish_versions(site: &Site, base: Vec<u8>) -> Result<[String; 2]> {
    let tars = |version: &str| [base.clone(), tar(&[file("code", version)])];
    let first = site.publish(Format::Converted, "app", "1", &tars("1")).await?;
    let second = site.publish(Format::Converted, "app", "2", &tars("2")).await?;
    Ok([first, second])
}

/// Takes each step on a copied-up shared file after the other version has left. A plain directory is the model.
async fn use_written_files(removed: Removed, events: &[Event]) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::new("removal")?;
    let mut base = vec![dir("etc")];
    base.extend(FileStep::ALL.map(|step| file(format!("etc/{step:?}"), TEXT)));
    let [kept, leaving] = publish_versions(&site, tar(&base)).await?;
    let node = Node::start(&site.scratch.dir("node")?, &site.setup())?;
    let cri = node.cri().await?;
    let tasks = Tasks::new(&node.containerd, "nydus");

    if removed == Removed::Lender {
        cri.pull(&leaving).await?;
        tasks.run(&leaving)?.remove()?;
    }
    cri.pull(&kept).await?;
    let container = tasks.run(&kept)?;
    write_files(&container.root)?;

    // overlayfs takes the newest name of an inode for the origin of a copy, when it looks that copy up anew.
    cri.pull(&leaving).await?;
    let other = tasks.run(&leaving)?;
    ensure_shared(&node)?;
    read_files(&other.root)?;
    other.remove()?;
    container.restart()?;
    read_files(&container.root)?;
    // That lookup has expired the name. Renewed, it is checked again only for a rename or an exclusive creation.
    read_files(&container.root)?;

    remove_image(&node, &leaving).await?;
    for event in events {
        match event {
            Event::Restart => container.restart()?,
            Event::Failover => node.kill_nydusd()?,
        }
    }

    let model = site.scratch.dir("model")?;
    fs::create_dir(model.join("etc"))?;
    write_files(&model)?;
    let mut differences = Vec::new();
    for step in FileStep::ALL {
        let found = take(step, &container.root);
        let expected = take(step, &model);
        if found != expected {
            differences.push(format!("{step:?} gives `{found}`, and should give `{expected}`"));
        }
    }
    ensure!(differences.is_empty(), "{differences:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn written_files_can_be_replaced_without_their_lender() -> Result<()> {
    use_written_files(Removed::Lender, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn written_files_can_be_replaced_without_their_borrower() -> Result<()> {
    use_written_files(Removed::Borrower, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn written_files_can_be_replaced_without_their_lender_after_failover() -> Result<()> {
    use_written_files(Removed::Lender, &[Event::Failover]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_container_reads_written_files_without_their_lender() -> Result<()> {
    use_written_files(Removed::Lender, &[Event::Restart]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_container_reads_written_files_without_their_borrower() -> Result<()> {
    use_written_files(Removed::Borrower, &[Event::Restart]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_container_reads_written_files_without_their_borrower_after_failover() -> Result<()> {
    use_written_files(Removed::Borrower, &[Event::Failover, Event::Restart]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_without_socket_directory_serves_shared_files() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let site = Site::new("no-sockets")?;
    let base = Version::new(1, 4, 100_000);
    let [old, new] = publish_versions(&site, base.tar()).await?;
    let node = Node::start(&site.scratch.dir("node")?, &site.setup())?;
    let cri = node.cri().await?;
    let tasks = Tasks::new(&node.containerd, "nydus");
    cri.pull(&old).await?;
    tasks.run(&old)?.remove()?;
    cri.pull(&new).await?;
    let container = tasks.run(&new)?;
    ensure_shared(&node)?;
    // The kernel keeps the node ids of these files, and looks the others up at the successor.
    for file in 0..2 {
        container.root.join(Version::name(file)).metadata()?;
    }
    remove_image(&node, &old).await?;

    fs::remove_dir_all(node.dir.join("snap/socket/shared"))?;
    node.kill_nydusd()?;

    base.check(&container.root).context("in the running container")?;
    base.check(&tasks.run(&new)?.root).context("in a new container")
}

/// The old version reads files that a canary has too, in another layer. Then the canary is rolled back.
async fn read_after_rollback(format: Format) -> Result<()> {
    /// A signed image is lazy only if that saves 8 MiB.
    const FILES: usize = 24;
    const READ: usize = 12;
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::new("rollback")?;
    let files = Version::new(1, FILES as u64, 512 << 10);
    let mut changed = files.clone();
    changed.0.truncate(FILES - 1);
    let old = site.publish(format, "app", "1", &[files.tar()]).await?;
    let new = site.publish(format, "app", "2", &[changed.tar()]).await?;
    let setup = Setup {
        read_deadline: Some(10),
        ..site.setup()
    };
    let node = Node::start(&site.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let tasks = Tasks::new(&node.containerd, "nydus");
    cri.pull(&old).await?;
    let container = tasks.run(&old)?;
    cri.pull(&new).await?;
    let canary = tasks.run(&new)?;
    ensure_shared(&node)?;
    // Each version has looked for chunks to copy from the other, and found none.
    node.settle()?;

    check_files(&files, &container.root, 0..READ)?;
    canary.remove()?;
    remove_image(&node, &new).await?;

    site.registry.process.crash()?;
    for file in 0..READ {
        drop_pages(&container.root.join(Version::name(file)))?;
    }
    check_files(&files, &container.root, 0..READ).context("in the outage")
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_keeps_what_a_converted_image_has_read() -> Result<()> {
    read_after_rollback(Format::Converted).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_keeps_what_a_signed_image_has_read() -> Result<()> {
    read_after_rollback(Format::Signed).await
}

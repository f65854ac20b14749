//! A work directory that is full, read-only or on a failing disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use nix::mount::{MsFlags, mount, umount};
use nydus_tests::disk::Disk;
use nydus_tests::needs::{Need, met};
use nydus_tests::registry::Registry;
use nydus_tests::registry::scripted::{Asked, Mood, Moody};

use super::{Bed, NEEDS, ended, has_tag, said, step};

#[tokio::test(flavor = "multi_thread")]
async fn a_work_directory_that_is_full_or_read_only_is_named() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Root]) {
        return Ok(());
    }
    let bed = Bed::new("disk").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    for (options, flags, why) in [
        ("size=5m", MsFlags::empty(), "No space left on device"),
        ("size=5m", MsFlags::MS_RDONLY, "Read-only file system"),
    ] {
        let work = bed.scratch.dir("work")?;
        mount(Some("shoal"), &work, Some("tmpfs"), flags, Some(options))?;
        let output = ended(&mut bed.convert(&bed.registry.host, &other.host)?).await?;
        umount(&work)?;
        let text = said(&output);
        ensure!(!output.status.success(), "a conversion without room succeeded ({why})");
        let named = text.contains(why) && text.contains(&*work.to_string_lossy());
        ensure!(named, "`{why}` of {} is not named:\n{text}", work.display());
        ensure!(!has_tag(&other.host).await?, "it left a tag ({why})");
    }
    let output = ended(&mut bed.convert(&bed.registry.host, &other.host)?).await?;
    ensure!(output.status.success(), "with room again it still fails:\n{}", said(&output));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_dies_under_the_work_directory_ends_the_conversion() -> Result<()> {
    let needs = [Need::Root, Need::Program("mkfs.ext4"), Need::Program("python3")];
    if !met(NEEDS) || !met(&needs) {
        return Ok(());
    }
    let bed = Bed::new("eio").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let disk = Disk::mount(&bed.work(), 64)?;
    // Cut the power when the first upload starts, which reads the large blob from this disk.
    let shut = Arc::new(AtomicBool::new(false));
    let moods = {
        let shut = Arc::clone(&shut);
        move |asked: &Asked<'_>| {
            if step(asked) == "open" && !shut.swap(true, Ordering::Relaxed) {
                disk.cut_power().expect("the disk is mounted");
            }
            Mood::Fair
        }
    };
    let moody = Moody::start(&other.host, moods).await?;
    let output = ended(&mut bed.convert(&bed.registry.host, &moody.host)?).await?;
    let text = said(&output);
    ensure!(shut.load(Ordering::Relaxed), "nothing was pushed:\n{text}");
    ensure!(!output.status.success(), "the conversion succeeded without its disk");
    ensure!(text.contains("Input/output error") && text.contains("work directory"), "the disk is not named:\n{text}");
    ensure!(!has_tag(&other.host).await?, "it left a tag");
    Ok(())
}

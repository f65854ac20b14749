//! A work directory that is full, read-only or on a failing disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use nix::mount::{MsFlags, mount, umount};
use nydus_tests::disk::Disk;
use nydus_tests::needs::{Need, met};
use nydus_tests::registry::Registry;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};

use super::{Fixture, NEEDS, has_tag, run_to_end, stderr, step};

#[tokio::test(flavor = "multi_thread")]
async fn unwritable_work_dir_is_reported() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Root]) {
        return Ok(());
    }
    let fixture = Fixture::new("disk").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    for (options, flags, why) in [
        ("size=5m", MsFlags::empty(), "No space left on device"),
        ("size=5m", MsFlags::MS_RDONLY, "Read-only file system"),
    ] {
        let work = fixture.scratch.dir("work")?;
        mount(Some("shoal"), &work, Some("tmpfs"), flags, Some(options))?;
        let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &other.host)?).await?;
        umount(&work)?;
        let text = stderr(&output);
        ensure!(!output.status.success(), "the conversion succeeded ({why})");
        let named = text.contains(why) && text.contains(&*work.to_string_lossy());
        ensure!(named, "`{why}` of {} is not named:\n{text}", work.display());
        ensure!(!has_tag(&other.host).await?, "it left a tag ({why})");
    }
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &other.host)?).await?;
    ensure!(
        output.status.success(),
        "the conversion still fails on a good disk:\n{}",
        stderr(&output)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_work_disk_aborts_conversion() -> Result<()> {
    let needs = [Need::Root, Need::Program("mkfs.ext4"), Need::Program("python3")];
    if !met(NEEDS) || !met(&needs) {
        return Ok(());
    }
    let fixture = Fixture::new("eio").await?;
    let other = Registry::start(&fixture.scratch.dir("other")?)?;
    let disk = Disk::mount(&fixture.work(), 64)?;
    // Cut the power when the first upload starts, which reads the large blob from this disk.
    let powered_off = Arc::new(AtomicBool::new(false));
    let script = {
        let powered_off = Arc::clone(&powered_off);
        move |request: &RequestInfo<'_>| {
            if step(request) == "open" && !powered_off.swap(true, Ordering::Relaxed) {
                disk.cut_power().expect("the disk is mounted");
            }
            Action::Forward
        }
    };
    let scripted = ScriptedRegistry::start(&other.host, script).await?;
    let output = run_to_end(&mut fixture.convert(&fixture.registry.host, &scripted.host)?).await?;
    let text = stderr(&output);
    ensure!(powered_off.load(Ordering::Relaxed), "nothing was pushed:\n{text}");
    ensure!(!output.status.success(), "the conversion succeeded without its disk");
    ensure!(
        text.contains("Input/output error") && text.contains("work directory"),
        "the disk is not named:\n{text}"
    );
    ensure!(!has_tag(&other.host).await?, "it left a tag");
    Ok(())
}

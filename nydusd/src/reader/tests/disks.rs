//! Full, read-only and damaged cache directories.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

use nydus_control::offload::Presence;
use nydus_test_support::disk::Disk;

use super::fake::Fake;
use super::*;

/// A small tmpfs, unmounted when dropped.
pub(super) struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    /// Skips the test if mounting is not allowed.
    pub(super) fn new(options: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", options, "shoal-test"])
            .arg(dir.path())
            .status();
        if mounted.is_ok_and(|status| status.success()) {
            return Some(Self(dir));
        }
        nydus_test_support::needs::skip("root, to mount a tmpfs");
        None
    }

    pub(super) fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    fn remount(&self, options: &str) {
        let done = Command::new("mount")
            .arg("-o")
            .arg(format!("remount,{options}"))
            .arg(self.0.path())
            .status();
        assert!(done.unwrap().success());
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

fn large() -> Sample {
    Sample::new(11, &[100_000; 20])
}

#[test]
fn full_disk_serves_from_memory() {
    let Some(disk) = Tmpfs::new("size=512k") else { return };
    let fixture = Fixture::new(&disk.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    for _ in 0..2 {
        for at in (0..sample.len()).step_by(30_000) {
            sample.check(&blob, at..(at + 30_000).min(sample.len()));
        }
    }
    assert!(blob.counters().unwritten_chunks.get() > 0);
    // The memory fallback serves the other reads of each chunk.
    assert_eq!(fixture.requests(), 20);
    assert!(!blob.is_ready(0..sample.len()));
    disk.remount("size=64m");
    sample.check(&blob, 0..sample.len());
    assert!(blob.is_ready(0..sample.len()));
    assert_eq!(fixture.requests(), 20, "chunks in memory are written without a request");
    fixture.end(vec![blob]);
    let fixture = Fixture::new(&disk.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    assert_eq!(fixture.requests(), 0);
}

#[test]
fn read_only_disk_serves_from_memory() {
    let Some(disk) = Tmpfs::new("size=64m") else { return };
    let fixture = Fixture::new(&disk.path(), exact(), Fake::default());
    let sample = large();
    // The remount requires that no file is open for writing.
    disk.remount("ro");
    let blob = fixture.open(&sample);
    assert!(blob.view().open_files().names().is_none());
    sample.check(&blob, 0..sample.len());
    sample.check(&blob, 0..1000);
    assert_eq!(fixture.requests(), 20);
    disk.remount("rw");
    drop(blob);
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    assert!(blob.is_ready(0..sample.len()));
}

#[test]
fn truncated_file_is_refetched() {
    for cut in [0, 1, 5000, 200_000] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let sample = large();
        let blob = fixture.open(&sample);
        sample.check(&blob, 0..sample.chunks[9].plain.end);
        let path = dir.path().join(&blob.file_names()[0]);
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        // Detected by a read.
        file.set_len(cut).unwrap();
        sample.check(&blob, 0..sample.chunks[9].plain.end);
        // Detected by a write.
        file.set_len(cut).unwrap();
        sample.check(&blob, sample.chunks[15].plain.clone());
        sample.check(&blob, 0..sample.len());
        assert_eq!(std::fs::metadata(&path).unwrap().len(), sample.len());
        fixture.end(vec![blob]);
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        sample.check(&fixture.open(&sample), 0..sample.len());
        assert_eq!(fixture.requests(), 0, "what came after the cut is kept");
    }
}

#[test]
fn foreign_writes_are_detected() {
    type Damage = fn(&std::fs::File, &Sample);
    let damages: [(&str, Damage, usize); 4] = [
        (
            "a hole",
            |file, _| {
                let hole =
                    nix::fcntl::FallocateFlags::FALLOC_FL_PUNCH_HOLE | nix::fcntl::FallocateFlags::FALLOC_FL_KEEP_SIZE;
                nix::fcntl::fallocate(file, hole, 0, 4096).unwrap();
            },
            1,
        ),
        (
            "a flipped bit",
            |file, sample| file.write_all_at(b"?", sample.chunks[4].plain.start + 7).unwrap(),
            1,
        ),
        (
            "another blob",
            |file, _| file.write_all_at(&Sample::new(12, &[100_000; 20]).plain, 0).unwrap(),
            20,
        ),
        (
            "cut and grown",
            |file, sample| {
                file.set_len(0).unwrap();
                file.set_len(sample.len()).unwrap();
            },
            20,
        ),
    ];
    for (what, damage, lost) in damages {
        for found_by_a_writer in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let fixture = Fixture::new(dir.path(), exact(), Fake::default());
            let sample = large();
            let blob = fixture.open(&sample);
            let known = if found_by_a_writer {
                0..sample.chunks[18].plain.end
            } else {
                0..sample.len()
            };
            sample.check(&blob, known);
            let path = dir.path().join(&blob.file_names()[0]);
            damage(&std::fs::OpenOptions::new().write(true).open(&path).unwrap(), &sample);
            if found_by_a_writer {
                sample.check(&blob, sample.chunks[19].plain.clone());
            }
            for at in (0..sample.len()).step_by(70_000) {
                sample.check(&blob, at..(at + 70_000).min(sample.len()));
            }
            assert!(
                fixture.requests() <= 20 + lost,
                "{what}: {} requests: intact chunks were fetched again",
                fixture.requests()
            );
            // A clean exit must not seal foreign writes.
            damage(&std::fs::OpenOptions::new().write(true).open(&path).unwrap(), &sample);
            fixture.end(vec![blob]);
            let fixture = Fixture::new(dir.path(), exact(), Fake::default());
            sample.check(&fixture.open(&sample), 0..sample.len());
        }
    }
}

#[test]
fn zeroed_blocks_are_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(dir.path().join(&blob.file_names()[0]))
        .unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    // The modification time does not reveal it.
    file.write_all_at(&[0; 8192], sample.chunks[3].plain.start + 4096)
        .unwrap();
    file.set_modified(time).unwrap();
    for at in (0..sample.len()).step_by(4096) {
        sample.check(&blob, at..(at + 4096).min(sample.len()));
    }
    assert_eq!(fixture.requests(), 21);
    // Many chunks of one read.
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(&vec![0; sample.plain.len()], 0).unwrap();
    file.set_modified(time).unwrap();
    sample.check(&blob, 0..sample.len());
}

#[test]
fn only_wrong_path_fails_open() {
    let Some(disk) = Tmpfs::new("size=1m") else { return };
    disk.remount("ro");
    let sample = Sample::small();
    let fixture = Fixture::new(&disk.path().join("missing"), exact(), Fake::default());
    sample.check(&fixture.open(&sample), 0..sample.len());
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = verified(&file.path().join("below"), fixture.runtime().handle().clone())
        .unwrap_err()
        .to_string();
    assert!(error.contains("work_dir") && error.contains("below"), "{error}");
}

#[test]
fn directories_at_cache_paths_are_bypassed() {
    let sample = Sample::small();
    for name in [
        format!("{}.blob.data", sample.info.id),
        format!("{}.chunk_map", sample.info.id),
    ] {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(name)).unwrap();
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        sample.check(&fixture.open(&sample), 0..sample.len());
    }
}

#[test]
fn long_blob_ids_are_cached() {
    let dir = tempfile::tempdir().unwrap();
    let mut sample = Sample::small();
    sample.info.id = "x".repeat(255).parse().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    assert!(blob.is_ready(0..sample.len()));
}

#[test]
fn deleted_file_keeps_serving() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..5000);
    for entry in std::fs::read_dir(dir.path()).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    sample.check(&blob, 0..sample.len());
    fixture.end(vec![blob]);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    sample.check(&fixture.open(&sample), 0..sample.len());
    assert!(fixture.requests() > 0);
}

#[test]
fn reader_of_a_large_file_does_not_wait_for_the_disk() {
    const MIB: u64 = 1 << 20;
    if !nix::unistd::geteuid().is_root() {
        nydus_test_support::needs::skip("root, to mount a disk");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::mount(dir.path(), 128).unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::packed_by(&[Compressor::None], 3, &[MIB as usize; 35]);
    let blob = fixture.open(&sample);
    // The beginning of a blob goes through the page cache.
    sample.check(&blob, 0..32 * MIB);
    let verbatim = &sample.chunks[33];
    assert_eq!(blob.view().presence(&verbatim.stored), Presence::Absent);

    std::thread::scope(|scope| {
        let _frozen = disk.freeze().unwrap();
        let reader = scope.spawn(|| sample.check(&blob, verbatim.plain.clone()));
        wait::until("the read", || reader.is_finished()).unwrap();
        assert!(!blob.is_ready(verbatim.plain.clone()));
        assert_eq!(blob.view().presence(&verbatim.stored), Presence::Cached);
        assert!(blob.view().read_stored(verbatim.stored.clone()).unwrap() == sample.plain(verbatim.plain.clone()));
    });
    sample.check(&blob, 0..sample.len());
    fixture.settle();
    assert!(blob.is_ready(0..sample.len()));
    assert_eq!(blob.counters().demand_bytes.get(), sample.stored.len() as u64);
}

#[test]
fn mirror_may_rely_only_on_verbatim_chunks() {
    let cases = [
        (Compressor::None, Presence::Expected, Presence::Cached),
        (Compressor::Zstd, Presence::Absent, Presence::Absent),
    ];
    for (compressor, with_half, with_all) in cases {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let sample = Sample::packed_by(&[compressor], 3, &[8192; 2]);
        let blob = fixture.open(&sample);
        let stored = 1..sample.stored.len() as u64;
        sample.check(&blob, 0..1);
        assert_eq!(blob.view().presence(&stored), with_half);
        sample.check(&blob, 0..sample.len());
        assert_eq!(blob.view().presence(&stored), with_all);
        assert_eq!(blob.view().presence(&(1..stored.end + 1)), Presence::Absent);
    }
}

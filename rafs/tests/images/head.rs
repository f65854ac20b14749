//! The head of a bootstrap says of its blobs what the whole file does.

use std::fs::File;
use std::io::Write as _;

use nydus_rafs::Bootstrap;
use nydus_rafs::bootstrap::{HEAD_SIZE, Head, MAX_SIZE};

use crate::fixtures::fixtures;

fn bytes_read_by_this_thread() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").expect("the kernel counts reads");
    let count = counts.lines().find_map(|line| line.strip_prefix("rchar: "));
    count.expect("a count").parse().expect("a number")
}

fn unnamed_file() -> File {
    let path = std::env::temp_dir().join(format!("rafs-head-{}", std::process::id()));
    let file = File::create_new(&path).expect("a file");
    std::fs::remove_file(path).expect("removed");
    file
}

#[test]
fn head_of_a_huge_bootstrap_is_enough() {
    let mut kinds = std::collections::BTreeSet::new();
    for (name, bytes) in fixtures().bootstraps() {
        let Ok(whole) = Bootstrap::open(bytes) else { continue };
        let has_digests = |blob: u16| {
            let mut has_digests = whole.version() == 5;
            let visit = |chunk: nydus_rafs::Chunk| has_digests |= chunk.digest.is_some();
            whole.visit_chunks(blob, visit).expect("chunks");
            has_digests
        };
        let expected = Vec::from_iter((0..whole.blobs().len() as u16).map(has_digests));
        kinds.extend(expected.iter().map(|has_digests| (whole.version(), *has_digests)));

        let mut file = unnamed_file();
        file.write_all(bytes).expect("written");
        file.set_len(MAX_SIZE).expect("extended");
        let before = bytes_read_by_this_thread();
        let head = Head::read(&file, MAX_SIZE).expect("read").expect("valid");
        assert_eq!(head.blobs(), whole.blobs(), "{name}");
        let found = head.have_digests(&file, &mut |_, _| Err(std::io::ErrorKind::NotFound.into()));
        assert_eq!(found.expect("read"), expected, "{name}");
        assert!(bytes_read_by_this_thread() - before < 4 * HEAD_SIZE, "{name}");
    }
    assert_eq!(kinds, [(5, true), (6, false), (6, true)].into());
}

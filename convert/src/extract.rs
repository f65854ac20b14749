//! Unpacks a layer into a folder while containerd still downloads it.
//!
//! Four threads overlap: one follows the download and decompresses it, two hash the blob and the tar, and the caller's
//! writes the files. The queues between them are bounded.

mod follower;
pub mod writer;

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;

use anyhow::{Context as _, Result};
use bytes::{Buf as _, Bytes};
use nydus_control::unpacking::Extracted;
use nydus_rafs::{Digest, Sha256};

use crate::hashing::HashingBeside;
use crate::layer::Rules;
use crate::layer::stream::LayerCompression;
use crate::tar::Archive;
use follower::Follower;

/// The bytes that pass between two threads at once, and how many such blocks may wait.
const BLOCK: usize = 256 << 10;
const QUEUE: usize = 16;

/// Unpacks the layer that `download` has, or will have once it has grown to `size` bytes, into the empty folder `root`.
///
/// # Errors
///
/// If the layer is damaged or unusual, its download starts again, or a file cannot be written.
pub fn extract(download: File, size: u64, root: OwnedFd, rules: Rules) -> Result<Extracted> {
    let (to_writer, for_writer) = mpsc::sync_channel(QUEUE);
    let (to_hasher, for_hasher) = mpsc::sync_channel::<Bytes>(QUEUE);
    let inflater = thread::Builder::new().name("inflate".into());
    let inflater = inflater.spawn(move || decompress(Follower::new(download, size), &to_writer, &to_hasher))?;
    let hasher = thread::Builder::new().name("hash".into()).spawn(move || {
        let mut hash = Sha256::default();
        for block in for_hasher {
            hash.update(&block);
        }
        hash.finish()
    })?;

    let mut archive = Archive::new(Blocks {
        queued: for_writer,
        current: Bytes::new(),
    });
    let deferred = writer::write(&mut archive, root, rules)?;
    archive.drain()?;

    let blob = inflater
        .join()
        .ok()
        .flatten()
        .context("the layer could not be read to its end")?;
    let diff_id = hasher.join().ok().context("the layer could not be hashed")?;
    Ok(Extracted {
        blob: blob.to_string(),
        diff_id: diff_id.to_string(),
        tar_size: archive.position(),
        deferred,
    })
}

/// Sends the tar in `blob` to both threads, and returns the blob's digest. A failure goes to the writer.
fn decompress(blob: Follower, writer: &SyncSender<io::Result<Bytes>>, hasher: &SyncSender<Bytes>) -> Option<Digest> {
    let send_all = || {
        let mut blob = BufReader::with_capacity(BLOCK, HashingBeside::new(blob, None)?);
        let mut tar = LayerCompression::of(blob.fill_buf()?).open(&mut blob)?;
        loop {
            let mut block = vec![0; BLOCK];
            let length = tar.read(&mut block)?;
            if length == 0 {
                break;
            }
            block.truncate(length);
            let block = Bytes::from(block);
            if hasher.send(block.clone()).is_err() || writer.send(Ok(block)).is_err() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
        }
        drop(tar);
        Ok(blob.into_inner().finish().1)
    };
    // A writer that has gone has an error of its own.
    send_all().map_err(|error| writer.send(Err(error))).ok()
}

/// Reads the blocks that another thread sends.
struct Blocks {
    queued: Receiver<io::Result<Bytes>>,
    current: Bytes,
}

impl Read for Blocks {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.queued.recv().unwrap_or(Ok(Bytes::new()))?;
        }
        let length = into.len().min(self.current.len());
        self.current.copy_to_slice(&mut into[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests;

//! The dm-verity hash tree of a device (format 1, no salt).
//!
//! The SHA-256 of each block is stored in a page of 4,096 bytes, and that of each page in the next level, up to a
//! single page whose digest is the root hash. The levels follow the device, topmost first. As in upstream, unused slots
//! hold the digest of a zero page.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use nydus_rafs::{Algorithm, Digest};

/// Size of a page of digests.
const PAGE: u64 = 4096;
/// Digests in a page.
const DIGESTS_PER_PAGE: u64 = PAGE / 32;
/// The read size, in bytes.
const READ_SIZE: u64 = 512 << 10;

/// The parameters of a hash tree. Displays as `veritysetup` options, in the wording that callers match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display(
    "dm-verity options: --no-superblock --format=1 -s \"\" --hash=sha256 --data-block-size={block} \
     --hash-block-size={PAGE} --data-blocks {blocks} --hash-offset {at} {root}"
)]
pub struct Verity {
    block: u64,
    blocks: u64,
    at: u64,
    root: Digest,
}

/// A run of consecutive blocks.
#[derive(Debug, Clone, Copy)]
struct Level {
    at: u64,
    block: u64,
    blocks: u64,
}

impl Verity {
    /// Appends the hash tree to a device of `blocks` blocks.
    pub(super) fn append(file: &File, block: u64, blocks: u64) -> io::Result<Self> {
        let at = (block * blocks).next_multiple_of(PAGE);
        // Each level has the digests of the one below, up to a single page. `sizes` counts their pages, lowest first.
        let mut sizes = Vec::new();
        let mut left = blocks;
        while left > 1 {
            left = left.div_ceil(DIGESTS_PER_PAGE);
            sizes.push(left);
        }

        // The levels are computed from the bottom up, but dm-verity stores the topmost first.
        let mut level = Level { at: 0, block, blocks };
        for (height, &pages) in sizes.iter().enumerate() {
            let above: u64 = sizes[height + 1..].iter().sum();
            let next = Level {
                at: at + PAGE * above,
                block: PAGE,
                blocks: pages,
            };
            level.hash(file, next.at)?;
            level = next;
        }

        let mut last = vec![0; level.block as usize];
        file.read_exact_at(&mut last, level.at)?;
        Ok(Self {
            block,
            blocks,
            at,
            root: Algorithm::Sha256.digest(&last),
        })
    }
}

impl Level {
    /// Writes the digest of each block into pages that start at offset `to`.
    fn hash(self, file: &File, to: u64) -> io::Result<()> {
        let unused = Algorithm::Sha256.digest(&[0; PAGE as usize]);
        let mut page = Vec::with_capacity(PAGE as usize);
        let mut to = to;
        let end = self.at + self.block * self.blocks;
        let mut buffer = Vec::new();
        for at in (self.at..end).step_by(READ_SIZE as usize) {
            buffer.resize(READ_SIZE.min(end - at) as usize, 0);
            file.read_exact_at(&mut buffer, at)?;
            for block in buffer.chunks(self.block as usize) {
                page.extend_from_slice(&Algorithm::Sha256.digest(block).0);
                if page.len() as u64 == PAGE {
                    file.write_all_at(&page, to)?;
                    to += PAGE;
                    page.clear();
                }
            }
        }

        // As in upstream, the unused slots of the last page hold the digest of a zero page.
        if !page.is_empty() {
            while (page.len() as u64) < PAGE {
                page.extend_from_slice(&unused.0);
            }
            file.write_all_at(&page, to)?;
        }
        Ok(())
    }
}

//! A writer that counts and hashes the bytes of a blob.

use std::io::{self, Write};

use crate::digest::{Digest, Sha256};

#[derive(Debug)]
pub(super) struct Hashing<W> {
    pub(super) out: W,
    pub(super) sha256: Sha256,
    /// Upstream's hash, which omits the digest section. It is forked from `sha256` at that section.
    pub(super) builder: Option<Sha256>,
    pub(super) at: u64,
}

impl<W: Write> Hashing<W> {
    pub(super) fn new(out: W) -> Self {
        Self {
            out,
            sha256: Sha256::default(),
            builder: None,
            at: 0,
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_skipping_builder(bytes)?;
        if let Some(builder) = &mut self.builder {
            builder.update(bytes);
        }
        Ok(())
    }

    /// Writes bytes that upstream's hash omits.
    pub(super) fn write_skipping_builder(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;
        self.sha256.update(bytes);
        self.at += bytes.len() as u64;
        Ok(())
    }

    pub(super) fn digest(&self) -> Digest {
        self.sha256.clone().finish()
    }

    pub(super) fn builder_digest(&self) -> Digest {
        self.builder
            .as_ref()
            .map_or_else(|| self.digest(), |builder| builder.clone().finish())
    }
}

//! Expands sparse files: the stored segments and the holes between them.

use super::header::number;

/// The data segments of a file, sorted and not overlapping.
#[derive(Debug)]
pub(super) struct Map {
    size: u64,
    segments: Vec<(u64, u64)>,
}

/// Bounds memory, at 16 bytes per segment. No real file needs more.
const MAX_SEGMENTS: usize = 1 << 20;

impl Map {
    pub(super) fn new(size: u64) -> Self {
        Self {
            size,
            segments: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, offset: u64, len: u64) -> Result<(), String> {
        let from = self.segments.last().map_or(0, |&(offset, len)| offset + len);
        let end = offset.checked_add(len).filter(|&end| end <= self.size);
        if offset < from || end.is_none() || self.segments.len() == MAX_SEGMENTS {
            return Err(format!(
                "its sparse map has a piece of {len} bytes at {offset}, which does not fit"
            ));
        }
        self.segments.push((offset, len));
        Ok(())
    }

    /// Adds 24-byte entries in the old GNU format. Returns false at the first blank one.
    pub(super) fn extend_old(&mut self, segments: &[u8]) -> Result<bool, String> {
        for segment in segments.chunks_exact(24) {
            if segment[0] == 0 {
                return Ok(false);
            }
            let one = |field| number(field).and_then(|number| u64::try_from(number).ok());
            let (Some(offset), Some(len)) = (one(&segment[..12]), one(&segment[12..])) else {
                return Err("its sparse map holds something other than numbers".to_owned());
            };
            self.push(offset, len)?;
        }
        Ok(true)
    }
}

/// The source of a file's next bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// This many zeros.
    Hole(usize),
    /// Up to this many bytes of the archive.
    Data(usize),
}

/// Walks a file from its first byte to its last.
#[derive(Debug)]
pub(super) struct Expander {
    size: u64,
    at: u64,
    segments: std::vec::IntoIter<(u64, u64)>,
    segment: Option<(u64, u64)>,
}

impl Expander {
    /// A file without holes.
    pub(super) fn whole(size: u64) -> Self {
        Self {
            size,
            at: 0,
            segments: Vec::new().into_iter(),
            segment: Some((0, size)),
        }
    }

    /// A sparse file with `stored` bytes in the archive.
    pub(super) fn sparse(map: Map, stored: u64) -> Result<Self, String> {
        let held: u64 = map.segments.iter().map(|&(_, len)| len).sum();
        if held != stored {
            return Err(format!("its sparse map covers {held} bytes and the entry has {stored}"));
        }
        let mut segments = map.segments.into_iter();
        let segment = segments.next();
        Ok(Self {
            size: map.size,
            at: 0,
            segments,
            segment,
        })
    }

    /// Returns whether the archive holds all bytes of the file, none of which was read yet.
    pub(super) fn is_whole(&self) -> bool {
        self.segment == Some((0, self.size))
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the next step of at most `limit` bytes, or `None` at the end. A hole is consumed immediately.
    pub(super) fn step(&mut self, limit: usize) -> Option<Step> {
        while let Some((offset, len)) = self.segment
            && self.at == offset + len
        {
            self.segment = self.segments.next();
        }
        if self.at == self.size || limit == 0 {
            return None;
        }
        let clip = |left: u64| usize::try_from(left).unwrap_or(usize::MAX).min(limit);
        match self.segment {
            Some((offset, len)) if self.at >= offset => Some(Step::Data(clip(offset + len - self.at))),
            next => {
                let hole = clip(next.map_or(self.size, |(offset, _)| offset) - self.at);
                self.at += hole as u64;
                Some(Step::Hole(hole))
            }
        }
    }

    /// Advances over `len` bytes of data.
    pub(super) fn advance(&mut self, len: usize) {
        self.at += len as u64;
    }
}

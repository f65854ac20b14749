//! The pieces that have last bypassed the page cache. Their readers and the peers of a crowd are usually a few pieces behind.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;
use nydus_host::sync::lock;

use super::files::Stamp;
use super::pieces::Sum;

/// More than a caller's read-ahead in a cluster.
const CAPACITY: usize = 40;

/// Pieces by their sum, so none can be out of date. The newest is last.
#[derive(Debug, Default)]
pub(super) struct RecentPieces(Mutex<VecDeque<(Sum, Bytes, Stamp)>>);

impl RecentPieces {
    pub(super) fn get(&self, sum: &Sum) -> Option<Bytes> {
        lock(&self.0).iter().rfind(|(own, ..)| own == sum).map(|(_, bytes, _)| bytes.clone())
    }

    pub(super) fn put(&self, sum: Sum, bytes: Bytes, now: Stamp) {
        let mut pieces = lock(&self.0);
        if pieces.len() == CAPACITY {
            pieces.pop_front();
        }
        pieces.push_back((sum, bytes, now));
    }

    pub(super) fn drop_older(&self, time: Stamp) {
        lock(&self.0).retain(|(.., added)| *added >= time);
    }
}

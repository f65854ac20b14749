//! The last known member addresses, for rejoining after a restart or a partition.
//!
//! ```text
//!     DATA_DIR/members      10.0.0.3:4011          one address per line, at most 64
//! ```
//!
//! Like seeds, they are only hints: a peer found there still authenticates. The file is replaced atomically; if it is
//! lost or torn, the node relies on its seeds.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use nydus_host::{input, private};

const MAX_ADDRESSES: usize = 64;

#[derive(Debug)]
pub(super) struct PeerCache {
    path: PathBuf,
    /// Most recently seen last.
    addresses: VecDeque<SocketAddr>,
}

impl PeerCache {
    /// Loads the cache from `data_dir`. Blocks.
    pub(crate) fn read(data_dir: &Path) -> Self {
        let path = data_dir.join("members");
        let text = match input::read_text(&path, input::MAX_CONFIG) {
            Ok(text) => text,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::debug!(path = %path.display(), %error, "could not read the peer cache");
                }
                String::new()
            }
        };
        let addresses = text
            .lines()
            .filter_map(|line| line.parse().ok())
            .take(MAX_ADDRESSES)
            .collect();
        Self { path, addresses }
    }

    /// Returns the addresses, most recently seen first.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.iter().rev().copied().collect()
    }

    /// Records the current members; former members stay while capacity allows.
    pub(crate) async fn note(&mut self, current: &[SocketAddr]) {
        let before = self.addresses.clone();
        self.addresses.retain(|address| !current.contains(address));
        self.addresses.extend(current);
        while self.addresses.len() > MAX_ADDRESSES {
            self.addresses.pop_front();
        }
        let same = |one: &VecDeque<SocketAddr>, other: &VecDeque<SocketAddr>| {
            one.len() == other.len() && one.iter().all(|address| other.contains(address))
        };
        if same(&before, &self.addresses) {
            return;
        }
        let text: String = self.addresses.iter().map(|address| format!("{address}\n")).collect();
        let path = self.path.clone();
        let write = async { tokio::task::spawn_blocking(move || private::replace(&path, text)).await? };
        if let Err(error) = write.await {
            tracing::debug!(path = %self.path.display(), %error, "could not write the peer cache");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(number: u16) -> SocketAddr {
        ([10, 0, 0, 1], number).into()
    }

    #[tokio::test]
    async fn recent_members_survive_restart() {
        let dir = tempfile::tempdir().unwrap();
        let mut peer_cache = PeerCache::read(dir.path());
        assert_eq!(peer_cache.addresses(), []);
        peer_cache.note(&[at(1), at(2)]).await;
        peer_cache.note(&[at(2), at(3)]).await;
        assert_eq!(PeerCache::read(dir.path()).addresses(), [at(3), at(2), at(1)]);
        let many: Vec<SocketAddr> = (100..300).map(at).collect();
        peer_cache.note(&many).await;
        let addresses = PeerCache::read(dir.path()).addresses();
        assert_eq!((addresses.len(), addresses[0]), (MAX_ADDRESSES, at(299)));
        std::fs::write(dir.path().join("members"), "10.0.0.1:4011\nnonsense\n\u{0}").unwrap();
        assert_eq!(
            PeerCache::read(dir.path()).addresses(),
            [SocketAddr::from(([10, 0, 0, 1], 4011))]
        );
    }
}

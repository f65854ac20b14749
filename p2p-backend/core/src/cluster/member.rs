//! The member record that SWIM distributes.

use std::net::SocketAddr;
use std::sync::Arc;

use nydus_registry::http::Reach;
use serde::{Deserialize, Serialize};

use super::peer::Peer;

/// Maximum length of a zone name, in bytes.
pub(super) const MAX_ZONE_LEN: usize = 63;

/// A member's life cycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// Its address is not confirmed by a dial-back yet: it sends requests but receives none.
    Joining,
    /// Serving requests.
    Ready,
    /// Draining before shutdown.
    Leaving,
}

/// A member. Of two records for one peer, the newer wins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    peer: [u8; 32],
    /// TCP for requests and pieces, UDP on the same port for membership.
    pub address: SocketAddr,
    /// The TCP port of its gossip; zero if it has none.
    pub gossip: u16,
    /// Its self-declared zone.
    pub zone: Box<str>,
    /// Its boot counter.
    pub boot: u32,
    /// Incremented when the record changes within one boot.
    pub revision: u32,
    /// Its cache generation.
    pub generation: u64,
    /// Its life cycle state.
    pub standing: Standing,
}

/// The live members, including this node, sorted by peer id.
pub(crate) type Table = Arc<Vec<Member>>;

impl Member {
    /// Returns the first revision of the record for `peer`.
    pub fn new(peer: Peer, address: SocketAddr, zone: &str, boot: u32, generation: u64) -> Self {
        Self {
            peer: peer.0,
            address,
            gossip: 0,
            zone: zone.into(),
            boot,
            revision: 0,
            generation,
            standing: Standing::Joining,
        }
    }

    /// Returns the peer id.
    pub fn peer(&self) -> Peer {
        Peer(self.peer)
    }

    /// Returns the next revision of this record.
    pub(super) fn later(&self) -> Self {
        Self {
            revision: self.revision.wrapping_add(1),
            ..self.clone()
        }
    }

    /// Validates a record received from the network.
    pub fn is_valid(&self) -> bool {
        let ip = self.address.ip();
        let reachable = !ip.is_unspecified() && !ip.is_multicast() && Reach::NotLinkLocal.covers(ip);
        self.zone.len() <= MAX_ZONE_LEN && self.address.port() != 0 && reachable
    }
}

impl foca::Identity for Member {
    type Addr = [u8; 32];

    fn renew(&self) -> Option<Self> {
        Some(self.later())
    }

    fn addr(&self) -> [u8; 32] {
        self.peer
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.boot, self.revision) > (other.boot, other.revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_addresses_and_long_zones_are_invalid() {
        let at = |address: &str| Member::new(Peer([1; 32]), address.parse().unwrap(), "a", 1, 1);
        assert!(at("10.0.0.2:4011").is_valid() && at("[fd00::2]:4011").is_valid());
        for address in [
            "0.0.0.0:4011",
            "169.254.169.254:80",
            "[fe80::1]:4011",
            "224.0.0.1:4011",
            "10.0.0.2:0",
            "[::]:4011",
        ] {
            assert!(!at(address).is_valid(), "{address}");
        }
        let long = Member::new(Peer([1; 32]), "10.0.0.2:1".parse().unwrap(), &"z".repeat(64), 1, 1);
        assert!(!long.is_valid());
    }
}

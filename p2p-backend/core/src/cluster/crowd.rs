//! Many idle members in one process, only for benchmarking the cost of membership.

use std::io;
use std::net::UdpSocket;

use super::identity::Identity;
use super::key::{ClusterKey, ClusterKeys};
use super::member::Member;
use super::members::{Members, Start, write_list};
use super::sealed::{Opener, Sealer};

/// The members; dropping this stops them without a leave message.
#[derive(Debug)]
pub struct Crowd(Vec<Members>);

impl Crowd {
    /// Starts one member per socket, each with the full member list.
    pub async fn start(sockets: Vec<UdpSocket>) -> io::Result<Self> {
        let keys: ClusterKeys = ClusterKey::new([7; 32]).into();
        let mut all = Vec::new();
        let mut crowd = Vec::new();
        let capacity = sockets.len() * 2;
        for (number, socket) in sockets.into_iter().enumerate() {
            socket.set_nonblocking(true)?;
            let identity = Identity::from_seed(*blake3::hash(&number.to_le_bytes()).as_bytes());
            let me = Member::new(identity.peer(), socket.local_addr()?, "a", 1, 1);
            all.push(me.clone());
            let sealer = Sealer::new(&identity, &keys).map_err(io::Error::other)?;
            let opener = Opener::new(identity.peer(), keys.clone());
            let socket = tokio::net::UdpSocket::from_std(socket)?;
            crowd.push(Members::start(Start {
                me,
                socket,
                sealer,
                opener,
                capacity,
            }));
        }
        let list = write_list(all);
        for members in &crowd {
            members.apply(&list).await;
        }
        Ok(Self(crowd))
    }

    /// Returns the length of the shortest member list.
    pub fn fewest_known(&self) -> usize {
        self.0.iter().map(|members| members.table().len()).min().unwrap_or(0)
    }
}

//! Many members in one process who do nothing but know each other: for measuring what that costs, and for nothing else.

use std::io;
use std::net::UdpSocket;

use super::identity::Identity;
use super::key::{ClusterKey, ClusterKeys};
use super::member::Member;
use super::members::{Members, Start, write_list};
use super::sealed::{Opener, Sealer};

/// The members; they leave without a word when this is dropped.
#[derive(Debug)]
pub struct Crowd(Vec<Members>);

impl Crowd {
    /// Makes a member of each socket, and tells each of all of them.
    pub async fn start(sockets: Vec<UdpSocket>) -> io::Result<Self> {
        let keys: ClusterKeys = ClusterKey::new([7; 32]).into();
        let (mut everybody, mut crowd) = (Vec::new(), Vec::new());
        let most = sockets.len() * 2;
        for (number, socket) in sockets.into_iter().enumerate() {
            socket.set_nonblocking(true)?;
            let identity = Identity::from_seed(*blake3::hash(&number.to_le_bytes()).as_bytes());
            let me = Member::new(identity.peer(), socket.local_addr()?, "a", 1, 1);
            everybody.push(me.clone());
            let sealer = Sealer::new(&identity, &keys).map_err(io::Error::other)?;
            let opener = Opener::new(identity.peer(), keys.clone());
            let socket = tokio::net::UdpSocket::from_std(socket)?;
            crowd.push(Members::start(Start { me, socket, sealer, opener, most }));
        }
        let list = write_list(everybody);
        for members in &crowd {
            members.apply(&list).await;
        }
        Ok(Self(crowd))
    }

    /// Returns how many members the one knows who knows the fewest.
    pub fn fewest_known(&self) -> usize {
        self.0.iter().map(|members| members.table().len()).min().unwrap_or(0)
    }
}

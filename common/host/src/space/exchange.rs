//! Lets the caches of one file system tell each other their [`Balance`].
//!
//! The relay has an abstract datagram socket that is named after the file system, and so reaches programs in any
//! container of the same network. No call blocks, and a lost message is replaced by the next.
//!
//! Any local user can send to these sockets. That can only make idle data go, as filling the disk does.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{Balance, Role};
use crate::kubelet::FileSystem;

/// How long a balance counts. A round of eviction can keep its sender busy for some seconds.
const LIFETIME: Duration = Duration::from_secs(15);
/// The most messages that one call reads, and the most senders that are remembered.
const MAX_SENDERS: usize = 512;
const MAX_MESSAGE: usize = 512;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Message {
    /// The inode of the cache's directory, which several daemons may share.
    directory: u64,
    balance: Balance,
}

#[derive(Debug)]
struct Bound {
    socket: UnixDatagram,
    file_system: FileSystem,
    is_relay: bool,
}

#[derive(Debug)]
pub(super) struct Exchange {
    role: Role,
    bound: Option<Bound>,
    /// The last message of each socket, by its name.
    heard: HashMap<Vec<u8>, (Instant, Message)>,
}

impl Exchange {
    pub(super) fn new(role: Role) -> Self {
        Self {
            role,
            bound: None,
            heard: HashMap::new(),
        }
    }

    /// Returns the sum of the other caches.
    pub(super) fn others(&self) -> Balance {
        self.sum_without(None)
    }

    fn sum_without(&self, directory: Option<u64>) -> Balance {
        let mut current: Vec<_> = self.heard.values().filter(|(at, _)| at.elapsed() < LIFETIME).collect();
        current.sort_by_key(|(at, _)| *at);
        // Of the daemons that share a directory, the last one to speak counts.
        let by_directory: HashMap<u64, Balance> = current
            .into_iter()
            .filter(|(_, message)| Some(message.directory) != directory)
            .map(|(_, message)| (message.directory, message.balance))
            .collect();
        by_directory.into_values().fold(Balance::default(), Balance::plus)
    }

    /// Reads the pending messages, and sends this cache's.
    pub(super) fn run(&mut self, file_system: FileSystem, directory: u64, own: Balance) -> io::Result<()> {
        let bound = self.bind(file_system)?;
        self.receive(&bound.socket)?;
        if bound.is_relay {
            for (name, (_, theirs)) in &self.heard {
                let balance = own.plus(self.sum_without(Some(theirs.directory)));
                send(&bound.socket, name, Message { directory, balance })?;
            }
        } else {
            let balance = own;
            send(&bound.socket, &relay_name(file_system), Message { directory, balance })?;
        }
        self.bound = Some(bound);
        Ok(())
    }

    /// Takes the socket, or makes one. A relay whose name is taken is a member until that name is free.
    fn bind(&mut self, file_system: FileSystem) -> io::Result<Bound> {
        let earlier = self.bound.take().filter(|bound| bound.file_system == file_system);
        let bind = |name: &[u8], is_relay: bool| {
            let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
            socket.set_nonblocking(true)?;
            io::Result::Ok(Bound {
                socket,
                file_system,
                is_relay,
            })
        };
        if self.role == Role::Relay && !earlier.as_ref().is_some_and(|bound| bound.is_relay) {
            match bind(&relay_name(file_system), true) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                outcome => {
                    self.heard.clear();
                    return outcome;
                }
            }
        }
        match earlier {
            Some(bound) => Ok(bound),
            None => bind(
                format!("shoal-cache-{}", RandomState::new().hash_one(0)).as_bytes(),
                false,
            ),
        }
    }

    fn receive(&mut self, socket: &UnixDatagram) -> io::Result<()> {
        self.heard.retain(|_, (at, _)| at.elapsed() < LIFETIME);
        let mut bytes = [0; MAX_MESSAGE];
        for _ in 0..MAX_SENDERS {
            let (length, sender) = match socket.recv_from(&mut bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                received => received?,
            };
            // What is no message of a cache is passed over.
            if let Some(name) = sender.as_abstract_name()
                && let Ok(message) = serde_json::from_slice(&bytes[..length])
                && (self.heard.len() < MAX_SENDERS || self.heard.contains_key(name))
            {
                self.heard.insert(name.to_owned(), (Instant::now(), message));
            }
        }
        Ok(())
    }
}

fn relay_name(file_system: FileSystem) -> Vec<u8> {
    format!("shoal-disk-{}", file_system.0).into_bytes()
}

/// It is no error if the receiver is absent, or does not read.
fn send(socket: &UnixDatagram, name: &[u8], message: Message) -> io::Result<()> {
    let receiver = SocketAddr::from_abstract_name(name)?;
    match socket.send_to_addr(&serde_json::to_vec(&message)?, &receiver) {
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::WouldBlock) => Ok(()),
        sent => sent.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holding(used: u64) -> Balance {
        Balance {
            used,
            ..Balance::default()
        }
    }

    /// Has each cache speak often enough for all to know of all. Each is given with its directory and its size.
    fn settle(disk: FileSystem, caches: &mut [(&mut Exchange, u64, u64)]) -> Vec<u64> {
        for _ in 0..3 {
            for (exchange, directory, used) in caches.iter_mut() {
                exchange.run(disk, *directory, holding(*used)).unwrap();
            }
        }
        caches.iter().map(|(exchange, ..)| exchange.others().used).collect()
    }

    #[test]
    fn each_cache_learns_the_sum_of_the_other_directories() {
        let disk = FileSystem(fastrand::u64(..));
        let [mut mirror, mut second] = [Role::Relay; 2].map(Exchange::new);
        let [mut one, mut twin, mut far] = [Role::Member; 3].map(Exchange::new);
        assert_eq!(settle(disk, &mut [(&mut one, 2, 20)]), [0], "no mirror runs");

        far.run(FileSystem(!disk.0), 9, holding(9000)).unwrap();
        let mut all = [
            (&mut mirror, 1, 1),
            (&mut one, 2, 20),
            (&mut twin, 2, 20),
            (&mut second, 3, 300),
        ];
        assert_eq!(settle(disk, &mut all), [320, 301, 301, 21]);

        drop(mirror);
        assert_eq!(settle(disk, &mut [(&mut second, 3, 300), (&mut one, 2, 40)]), [40, 300]);
    }

    #[test]
    fn silent_or_foreign_senders_hold_up_nothing() {
        let disk = FileSystem(fastrand::u64(..));
        let mut mirror = Exchange::new(Role::Relay);
        let mut member = Exchange::new(Role::Member);
        assert_eq!(settle(disk, &mut [(&mut mirror, 1, 1), (&mut member, 2, 20)]), [20, 1]);

        let relay = SocketAddr::from_abstract_name(relay_name(disk)).unwrap();
        let foreign = UnixDatagram::unbound().unwrap();
        for bytes in [&b""[..], b"{", &[b'x'; 4 * MAX_MESSAGE]] {
            foreign.send_to_addr(bytes, &relay).unwrap();
        }
        // The member reads none of these answers.
        for _ in 0..2000 {
            mirror.run(disk, 1, holding(1)).unwrap();
        }
        assert_eq!(mirror.others().used, 20);
        for (at, _) in mirror.heard.values_mut() {
            *at -= LIFETIME;
        }
        assert_eq!(mirror.others().used, 0);
    }
}

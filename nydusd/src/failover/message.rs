//! Messages between nydusd and its holder: JSON packets with descriptors.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::sys::socket::{AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, socketpair};
use nydusd_api::holder::{HolderClient, MAX_MESSAGE, protocol_error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::sys::shared;

/// Per packet.
const MAX_DESCRIPTORS: usize = 6;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToHolder {
    /// The first packet. Carries the FUSE device, the request memory, nydusd's pidfd and its executable,
    /// and then the device and memory of a second connection, if there is one.
    Hold {
        /// The command line of a successor.
        arguments: Vec<Vec<u8>>,
        /// The path of the control socket.
        socket: Option<Vec<u8>>,
        /// nydusd's process.
        pid: i32,
        /// Whether the holder starts successors. Otherwise a supervisor does, and they register with the holder.
        starts: bool,
    },
    /// A successor serves.
    Serving,
    /// nydusd exits, and a supervisor starts the successor.
    Leaving,
    /// The mount is gone or no longer needed.
    Closing,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromHolder {
    /// Acknowledges `Hold`.
    Held,
    /// To a successor. Carries the FUSE device and the request memory of each connection.
    Take {
        /// The previous nydusd crashed, as opposed to being killed.
        by_fault: bool,
        /// Always true. A successor of 0.2.0 requires the field.
        #[serde(default)]
        extended: bool,
    },
}

/// A FUSE device with its request memory.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) device: File,
    pub(crate) memory: File,
}

impl Connection {
    /// Takes the next two descriptors of a packet.
    pub(super) fn take(descriptors: &mut impl Iterator<Item = OwnedFd>) -> Option<Self> {
        Some(Self {
            device: descriptors.next()?.into(),
            memory: descriptors.next()?.into(),
        })
    }
}

/// The state that a successor receives.
#[derive(Debug)]
pub(crate) struct Inheritance {
    pub(crate) main: Connection,
    pub(crate) noxattr: Option<Connection>,
    pub(crate) by_fault: bool,
    pub(super) socket: OwnedFd,
}

impl Inheritance {
    /// Receives the state on stdin, from the holder that started this process.
    pub(crate) fn receive() -> io::Result<Self> {
        Self::wait(shared::standard_input()?)
    }

    /// Blocks until the nydusd of this holder has exited, and receives its state.
    pub(crate) fn apply_to(holder: &HolderClient) -> io::Result<Self> {
        let (local, remote) = socket_pair()?;
        holder.apply(&remote)?;
        Self::wait(local)
    }

    /// Blocks until the holder sends the state.
    fn wait(socket: OwnedFd) -> io::Result<Self> {
        let (message, descriptors) = receive(&socket)?;
        let mut descriptors = descriptors.into_iter();
        match (message, Connection::take(&mut descriptors)) {
            (Some(FromHolder::Take { by_fault, .. }), Some(main)) => Ok(Self {
                main,
                noxattr: Connection::take(&mut descriptors),
                by_fault,
                socket,
            }),
            _ => Err(protocol_error("the holder did not hand over the connection")),
        }
    }
}

pub(super) fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(
        AddressFamily::Unix,
        SockType::SeqPacket,
        None,
        SockFlag::SOCK_CLOEXEC,
    )?)
}

/// Waits for a packet. The message is `None` if the other end is closed.
pub(super) fn receive<T: DeserializeOwned>(socket: &OwnedFd) -> io::Result<(Option<T>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; MAX_MESSAGE];
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let mut space = nix::cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let (length, descriptors) = loop {
        match recvmsg::<()>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut space),
            MsgFlags::MSG_CMSG_CLOEXEC,
        ) {
            Ok(message) => {
                let rights = message.cmsgs()?.filter_map(|control| match control {
                    ControlMessageOwned::ScmRights(descriptors) => Some(descriptors),
                    _ => None,
                });
                let numbers: Vec<RawFd> = rights.flatten().collect();
                break (message.bytes, nydus_host::activation::received(&numbers));
            }
            Err(nix::errno::Errno::EINTR) => {}
            Err(nix::errno::Errno::ECONNRESET) => return Ok((None, Vec::new())),
            Err(error) => return Err(error.into()),
        }
    };
    if length == 0 {
        return Ok((None, descriptors));
    }
    let message = serde_json::from_slice(&bytes[..length]).map_err(io::Error::other)?;
    Ok((Some(message), descriptors))
}

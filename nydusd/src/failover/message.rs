//! Messages between nydusd and its holder: JSON packets with descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg, socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::protocol_error;
use crate::sys::shared;

/// In bytes. This limits the command line of a successor.
const MAX_SIZE: usize = 128 << 10;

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

    /// Blocks until the holder sends the state.
    pub(super) fn wait(socket: OwnedFd) -> io::Result<Self> {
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

pub(super) fn send(socket: &OwnedFd, message: &impl Serialize, descriptors: &[&dyn AsFd]) -> io::Result<()> {
    let bytes = serde_json::to_vec(message).map_err(io::Error::other)?;
    if bytes.len() > MAX_SIZE {
        return Err(protocol_error(format!(
            "the command line of nydusd has more than {MAX_SIZE} bytes"
        )));
    }
    let numbers: Vec<RawFd> = descriptors
        .iter()
        .map(|descriptor| descriptor.as_fd().as_raw_fd())
        .collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let with = if numbers.is_empty() { &[] } else { &rights[..] };
    sendmsg::<()>(
        socket.as_raw_fd(),
        &[IoSlice::new(&bytes)],
        with,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    Ok(())
}

/// Waits for a packet. The message is `None` if the other end is closed.
pub(super) fn receive<T: DeserializeOwned>(socket: &OwnedFd) -> io::Result<(Option<T>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; MAX_SIZE];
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
                break (message.bytes, shared::received(&numbers));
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

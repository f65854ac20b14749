//! What nydusd and its holder tell each other: JSON in packets, with descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg, socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::broken;
use crate::sys::shared;

/// Longest packet, and thereby the longest command line that a successor can be given.
const LONGEST: usize = 128 << 10;

/// Descriptors that come with one packet at most.
const DESCRIPTORS: usize = 4;

/// What nydusd tells its holder.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToHolder {
    /// The first packet. With it come the connection, the memory, the process of nydusd and its program.
    Hold {
        /// How a successor is called.
        arguments: Vec<Vec<u8>>,
        /// Where questions are answered.
        socket: Option<Vec<u8>>,
        /// The process of nydusd.
        pid: i32,
        /// Whether the holder starts successors by itself. Else somebody else does, and they apply.
        starts: bool,
        /// The process of a holder that this one takes the place of.
        replaces: Option<i32>,
    },
    /// A successor serves.
    Serving,
    /// nydusd ends, and another one will apply.
    Leaving,
    /// The mount is gone, or nobody shall serve it any more.
    Closing,
}

/// What a holder tells its nydusd.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromHolder {
    /// It holds what it was given.
    Held,
    /// To a successor, with the connection and the memory.
    Take {
        /// The last one died by a fault of its own.
        by_fault: bool,
        /// Requests may stand beyond the slots of layout 1: each program that the holder may start next will find them.
        #[serde(default)]
        extended: bool,
    },
    /// A holder of layout 1 got SIGTERM, and ends.
    Leaving,
}

/// What a successor gets.
#[derive(Debug)]
pub(crate) struct Inheritance {
    pub(crate) device: File,
    pub(crate) memory: File,
    pub(crate) by_fault: bool,
    pub(crate) extended: bool,
    pub(super) socket: OwnedFd,
}

impl Inheritance {
    /// Takes it from the holder that started this process.
    ///
    /// # Errors
    /// When this process was not started by a holder.
    pub(crate) fn receive() -> io::Result<Self> {
        Self::wait(shared::standard_input()?)
    }

    /// Waits until a holder hands it over.
    pub(super) fn wait(socket: OwnedFd) -> io::Result<Self> {
        let (message, descriptors) = receive(&socket)?;
        let mut descriptors = descriptors.into_iter().map(File::from);
        match (message, descriptors.next(), descriptors.next()) {
            (Some(FromHolder::Take { by_fault, extended }), Some(device), Some(memory)) => {
                Ok(Self { device, memory, by_fault, extended, socket })
            }
            _ => Err(broken("the holder did not hand over the connection")),
        }
    }
}

/// Returns two ends.
pub(super) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?)
}

pub(super) fn send(socket: &OwnedFd, message: &impl Serialize, descriptors: &[&dyn AsFd]) -> io::Result<()> {
    let bytes = serde_json::to_vec(message).map_err(io::Error::other)?;
    if bytes.len() > LONGEST {
        return Err(broken(format!("the command line of nydusd has more than {LONGEST} bytes")));
    }
    let numbers: Vec<RawFd> = descriptors.iter().map(|descriptor| descriptor.as_fd().as_raw_fd()).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let with = if numbers.is_empty() { &[] } else { &rights[..] };
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&bytes)], with, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Waits for a packet; none if the other end is gone.
pub(super) fn receive<T: DeserializeOwned>(socket: &OwnedFd) -> io::Result<(Option<T>, Vec<OwnedFd>)> {
    let mut bytes = vec![0; LONGEST];
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let mut space = nix::cmsg_space!([RawFd; DESCRIPTORS]);
    let (length, descriptors) = loop {
        match recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC) {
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

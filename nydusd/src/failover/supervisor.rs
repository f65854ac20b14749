//! The supervisor protocol of upstream's snapshotter.
//!
//! That snapshotter stores some bytes and one descriptor for each nydusd, and passes both to the successor that it
//! starts. It calls `takeover` while the old nydusd may still serve, and `start` afterwards. So the bytes hold only the
//! holder's socket path, and the descriptor is a dummy: the holder passes the real connection to one nydusd at a time.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use nydus_control::address::Address;
use nydusd_api::holder::protocol_error;
use serde::{Deserialize, Serialize};

use super::{layout, layouts};

const TIMEOUT: Duration = Duration::from_secs(4);

/// In bytes: the size of a supervisor's buffer.
const MAX_SIZE: u64 = 32 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct State {
    layout: String,
    holder: Vec<u8>,
}

/// Stores the holder's socket path in the supervisor.
pub(crate) fn send(supervisor: &Path, holder: &Path, layout: u64) -> io::Result<()> {
    let stream = connect(supervisor)?;
    let state = State {
        layout: format!("{layout:#x}"),
        holder: holder.as_os_str().as_bytes().to_vec(),
    };
    let bytes = serde_json::to_vec(&state)?;
    let dummy = File::open("/dev/null")?;
    let descriptors = [dummy.as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(
        stream.as_raw_fd(),
        &[IoSlice::new(&bytes)],
        &rights,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    Ok(())
}

/// Loads the holder's socket path from the supervisor.
pub(crate) fn receive(supervisor: &Path) -> io::Result<PathBuf> {
    let stream = connect(supervisor)?;
    let mut bytes = vec![0; usize::try_from(MAX_SIZE).unwrap_or(usize::MAX)];
    let mut space = nix::cmsg_space!([RawFd; 16]);
    let length = {
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let message = recvmsg::<()>(
            stream.as_raw_fd(),
            &mut parts,
            Some(&mut space),
            MsgFlags::MSG_CMSG_CLOEXEC,
        )?;
        for control in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(descriptors) = control {
                // Close the dummy descriptor.
                drop(nydus_host::activation::received(&descriptors));
            }
        }
        message.bytes
    };
    bytes.truncate(length);
    stream.take(MAX_SIZE).read_to_end(&mut bytes)?;
    let state: State = serde_json::from_slice(&bytes)
        .map_err(|error| protocol_error(format!("the supervisor's saved state is incompatible: {error}")))?;
    if !layouts().split(' ').any(|known| known == state.layout) {
        return Err(protocol_error(format!(
            "incompatible failover state: layout {}, expected {}",
            state.layout,
            layout()
        )));
    }
    Ok(std::ffi::OsString::from_vec(state.holder).into())
}

fn connect(supervisor: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(Address::of(supervisor)?.path())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn state_round_trips_and_foreign_state_fails() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("supervisor.sock");
        let listener = UnixListener::bind(&path).unwrap();
        send(&path, Path::new("/run/holder.sock"), crate::fuse::requests::LAYOUT_3).unwrap();
        let mut state = Vec::new();
        listener.accept().unwrap().0.read_to_end(&mut state).unwrap();
        for (kept, taken) in [(state, true), (vec![0; 40_000], false), (Vec::new(), false)] {
            let listener = listener.try_clone().unwrap();
            let giving = std::thread::spawn(move || drop(listener.accept().unwrap().0.write_all(&kept)));
            let received = receive(&path);
            giving.join().unwrap();
            assert_eq!(received.ok().as_deref(), taken.then_some(Path::new("/run/holder.sock")));
        }
    }
}

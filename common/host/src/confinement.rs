//! Confines a process of root to one folder, in which it may still give files any owner and mode.

use std::io;
use std::path::Path;

use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, chdir, chroot, fchdir, getppid, setfsgid, setfsuid, setgroups, setresgid, setresuid};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};

use crate::idmap::detached_mount;

const NOBODY: u32 = 65534;

/// Makes `folder` the root, and leaves the process only the rights over its files. It ends with its parent. Call this
/// before any thread starts.
pub fn enter(folder: &Path) -> io::Result<()> {
    let parent = getppid();
    let mut rights = CapabilitySet::CHOWN
        | CapabilitySet::DAC_OVERRIDE
        | CapabilitySet::FOWNER
        | CapabilitySet::FSETID
        | CapabilitySet::SETFCAP;

    // The process may make device nodes only on a mount where it cannot open them. That needs Linux 5.12.
    match detached_mount(folder, libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC, None) {
        Ok(mount) => {
            fchdir(&mount)?;
            rights |= CapabilitySet::MKNOD;
        }
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => chdir(folder)?,
        Err(error) => return Err(error),
    }
    chroot(".")?;

    // To other processes it is nobody, so it can neither signal nor trace those of root. Its new files are still root's.
    let user = Uid::from_raw(NOBODY);
    let group = Gid::from_raw(NOBODY);
    prctl::set_keepcaps(true)?;
    setgroups(&[])?;
    setresgid(group, group, group)?;
    setresuid(user, user, user)?;
    keep_only(rights | CapabilitySet::SETUID | CapabilitySet::SETGID)?;
    setfsuid(Uid::from_raw(0));
    setfsgid(Gid::from_raw(0));
    keep_only(rights)?;
    prctl::set_no_new_privs()?;

    // A change of the user clears this signal, so it comes last.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    if getppid() == parent {
        Ok(())
    } else {
        Err(io::Error::other("its parent has ended"))
    }
}

fn keep_only(rights: CapabilitySet) -> io::Result<()> {
    let sets = CapabilitySets {
        effective: rights,
        permitted: rights,
        inheritable: CapabilitySet::empty(),
    };
    Ok(set_capabilities(None, sets)?)
}

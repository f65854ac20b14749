//! EROFS on loop devices (Linux 5.16). Unlike file-backed EROFS, it supports `O_DIRECT`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

const READ_ONLY: u32 = 1;
/// The device lets go of its file when its last user is gone.
const AUTOCLEAR: u32 = 4;
/// Only EROFS caches the pages. Ignored where the file system cannot do it.
const DIRECT_IO: u32 = 16;
/// The options of a mount must fit a page.
const MAX_BLOBS: usize = 180;
/// Others may take a free device first.
const MAX_ATTEMPTS: usize = 64;

/// `struct loop_config`, with the fields of its `loop_info64`.
#[repr(C)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    device_to_size_limit: [u64; 5],
    number_and_encryption: [u32; 3],
    flags: u32,
    names_to_reserved: [u64; 30],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

mod ioctl {
    nix::ioctl_none_bad!(get_free, 0x4C82);
    nix::ioctl_write_ptr_bad!(configure, 0x4C0A, u8);
}

/// Mounts `bootstrap` with `blobs`, in the order of its device table. The mount keeps their open file descriptions.
pub(crate) fn attach(bootstrap: &File, blobs: &[File], target: &Path) -> io::Result<()> {
    if blobs.len() > MAX_BLOBS {
        return Err(io::Error::other(format!("it has more than {MAX_BLOBS} blobs")));
    }
    let explain = |what: &'static str| move |error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
    let no_device = explain("cannot set up a loop device; is the module `loop` loaded?");
    // Metadata is read block by block, which the read-ahead of the file's own page cache makes cheap.
    let (source, _device) = loop_device(bootstrap, 0).map_err(no_device)?;
    let devices = blobs
        .iter()
        .map(|blob| loop_device(blob, DIRECT_IO))
        .collect::<io::Result<Vec<_>>>()
        .map_err(no_device)?;
    let options = devices
        .iter()
        .map(|(path, _)| format!("device={path}"))
        .collect::<Vec<_>>()
        .join(",");
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOATIME;
    let mounted = mount(
        Some(source.as_str()),
        target,
        Some("erofs"),
        flags,
        Some(options.as_str()),
    );
    mounted.map_err(io::Error::from).map_err(explain(
        "the kernel does not mount it; it needs Linux 5.16 with the module `erofs`",
    ))
}

/// Returns the path of a new device, and a descriptor that keeps it from clearing itself.
fn loop_device(file: &File, flags: u32) -> io::Result<(String, File)> {
    let control = File::open("/dev/loop-control")?;
    let config = LoopConfig {
        fd: file.as_raw_fd().cast_unsigned(),
        block_size: 0,
        device_to_size_limit: [0; 5],
        number_and_encryption: [0; 3],
        flags: flags | READ_ONLY | AUTOCLEAR,
        names_to_reserved: [0; 30],
    };
    for _ in 0..MAX_ATTEMPTS {
        // SAFETY: the call takes no argument.
        let path = format!("/dev/loop{}", unsafe { ioctl::get_free(control.as_raw_fd()) }?);
        let device = File::open(&path)?;
        // SAFETY: the kernel reads a `struct loop_config`, which `config` is and which outlives the call.
        match unsafe { ioctl::configure(device.as_raw_fd(), (&raw const config).cast()) } {
            Err(Errno::EBUSY) => {}
            outcome => return Ok(outcome.map(|_| (path, device))?),
        }
    }
    Err(Errno::EBUSY.into())
}

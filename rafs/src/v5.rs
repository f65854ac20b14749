//! RAFS v5: the older format, which the kernel cannot mount without a daemon.

pub(crate) mod format;
pub(crate) mod read;
pub(crate) mod write;

//! Exports and shares [startup profiles](nydus_rafs::profile). [`nydusd_api::profiles`] stores them.

mod files;
pub(super) mod shared;

pub(crate) use nydus_rafs::profile::{ChunkKey, Ranks, Run, key};
pub(crate) use nydusd_api::profiles::{Profiles, read_attached};

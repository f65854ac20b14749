//! The newest answer about each tag, which bridges an outage of its registry.

use std::time::Instant;

use http::HeaderValue;
use nydus_rafs::Digest;

use crate::newest::{Answer, Newest};

/// The hash of a tag with its registry and repository.
pub(super) type TagKey = [u8; 32];

/// The manifest that a tag names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Descriptor {
    pub digest: Digest,
    pub media_type: HeaderValue,
    pub size: Option<u64>,
}

/// An upstream's resolution of a tag.
#[derive(Debug, Clone)]
pub(super) struct Resolution {
    /// None if the tag is gone, or the answer did not identify a manifest.
    pub descriptor: Option<Descriptor>,
    /// The hash of the request's `Accept`.
    pub accept: [u8; 32],
    /// When the registry was asked.
    pub asked: Instant,
}

pub(super) type Tags = Newest<Resolution>;

impl Answer for Resolution {
    fn asked(&self) -> Instant {
        self.asked
    }

    fn agrees_with(&self, other: &Self) -> bool {
        let digest = |resolution: &Self| resolution.descriptor.as_ref().map(|descriptor| descriptor.digest);
        digest(self) == digest(other)
    }
}

/// Whether an `Accept` header admits a media type.
pub(crate) fn accepts(accept: Option<&HeaderValue>, media_type: &HeaderValue) -> bool {
    fn essence(text: &str) -> &str {
        text.split(';').next().unwrap_or_default().trim()
    }
    let (Some(accept), Ok(media_type)) = (accept, media_type.to_str().map(essence)) else {
        return accept.is_none();
    };
    let mut ranges = accept.to_str().unwrap_or_default().split(',').map(essence);
    ranges.any(|range| ["*/*", "application/*"].contains(&range) || range.eq_ignore_ascii_case(media_type))
}

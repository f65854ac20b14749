//! The newest answer about each tag, which bridges an outage of its registry.
//!
//! A tag has one answer for all callers: an answer per caller would give one of them an image that this node knows to be replaced.

use std::collections::HashMap;
use std::time::Instant;

use http::HeaderValue;
use nydus_rafs::Digest;

/// Beyond this many tags, the one with the oldest answer is dropped.
const MAX_TAGS: usize = 4096;

/// The hash of a tag with its registry and repository.
pub(super) type TagKey = [u8; 32];

/// The manifest that a tag names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Descriptor {
    pub(super) digest: Digest,
    pub(super) media_type: HeaderValue,
    pub(super) size: Option<u64>,
}

/// An upstream's resolution of a tag.
#[derive(Debug, Clone)]
pub(super) struct Resolution {
    /// None if the tag is gone, or the answer did not identify a manifest.
    pub(super) descriptor: Option<Descriptor>,
    /// The hash of the request's `Accept`.
    pub(super) accept: [u8; 32],
    /// When the registry was asked.
    pub(super) asked: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Tags(HashMap<TagKey, Resolution>);

impl Tags {
    pub(super) fn get(&self, key: &TagKey) -> Option<&Resolution> {
        self.0.get(key)
    }

    /// Keeps the newer of two answers. Returns false if that contradicts this one.
    pub(super) fn note(&mut self, key: TagKey, resolution: Resolution) -> bool {
        let digest = |resolution: &Resolution| resolution.descriptor.as_ref().map(|descriptor| descriptor.digest);
        if let Some(newer) = self.0.get(&key).filter(|known| known.asked > resolution.asked) {
            return digest(newer) == digest(&resolution);
        }
        self.0.insert(key, resolution);
        if self.0.len() > MAX_TAGS
            && let Some(oldest) = self.0.iter().min_by_key(|(_, known)| known.asked).map(|(key, _)| *key)
        {
            self.0.remove(&oldest);
        }
        true
    }
}

/// Whether an `Accept` header admits a media type.
pub(super) fn accepts(accept: Option<&HeaderValue>, media_type: &HeaderValue) -> bool {
    fn essence(text: &str) -> &str {
        text.split(';').next().unwrap_or_default().trim()
    }
    let (Some(accept), Ok(media_type)) = (accept, media_type.to_str().map(essence)) else { return accept.is_none() };
    let mut ranges = accept.to_str().unwrap_or_default().split(',').map(essence);
    ranges.any(|range| ["*/*", "application/*"].contains(&range) || range.eq_ignore_ascii_case(media_type))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn resolution(digest: u8, asked: Instant) -> Resolution {
        let media_type = HeaderValue::from_static("x/y");
        let descriptor = Some(Descriptor { digest: Digest([digest; 32]), media_type, size: None });
        Resolution { descriptor, accept: [0; 32], asked }
    }

    #[test]
    fn late_answer_replaces_nothing() {
        let (mut tags, early) = (Tags::default(), Instant::now());
        let late = early + Duration::from_secs(1);
        assert!(tags.note([1; 32], resolution(2, late)));
        assert!(!tags.note([1; 32], resolution(1, early)) && tags.note([1; 32], resolution(2, early)));
        let kept = tags.get(&[1; 32]).unwrap();
        assert_eq!((&kept.descriptor, kept.asked), (&resolution(2, late).descriptor, late));
    }

    #[test]
    fn oldest_tag_is_evicted() {
        let (mut tags, begin) = (Tags::default(), Instant::now());
        let key = |number: usize| blake3::hash(&number.to_le_bytes()).into();
        for number in 0..=MAX_TAGS {
            tags.note(key(number), resolution(1, begin + Duration::from_secs(number as u64)));
        }
        assert!(tags.get(&key(0)).is_none() && tags.0.len() == MAX_TAGS);
    }
}

//! The size of lazy images for kubelet.
//!
//! containerd reports the sizes in the manifest. kubelet's image collection would credit an unread image with all of
//! that, free nothing and stop. A lazy image's size here is that of its snapshots and its cached chunks; what several
//! share is divided among them.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_node::jobs;
use nydus_node::labels;
use prost::Message;
use prost::encoding::{self, DecodeContext, WireType};

use super::system_api::Sources;
use crate::blocking;
use crate::repositories::chain_id;
use crate::snapshots::{Snapshots, downloaded_usage};
use crate::status::SnapshotError;

/// After this a list gets the previous sizes. The measurement goes on.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The field of the images in CRI's responses, and that of an image's size.
const IMAGE: u32 = 1;
const SIZE: u32 = 4;

#[derive(Clone, PartialEq, Message)]
struct Image {
    #[prost(string, tag = "1")]
    id: String,
}

/// Bytes by CRI's image ID.
type Table = HashMap<String, u64>;

#[derive(Debug)]
pub(crate) struct ImageSizes {
    sources: Sources,
    snapshots: Snapshots,
    last: Mutex<Arc<Table>>,
}

impl ImageSizes {
    pub(crate) fn new(sources: Sources, snapshots: Snapshots) -> Self {
        Self {
            sources,
            snapshots,
            last: Mutex::default(),
        }
    }

    pub(super) fn last(&self) -> Arc<Table> {
        lock(&self.last).clone()
    }

    pub(super) async fn refresh(self: &Arc<Self>) {
        let this = self.clone();
        let measure = jobs::spawn(async move {
            match this.measure().await {
                Ok(table) => *lock(&this.last) = Arc::new(table),
                Err(error) => tracing::warn!(error = error.full_text(), "cannot measure the lazy images for kubelet"),
            }
        });
        if tokio::time::timeout(TIMEOUT, measure).await.is_err() {
            tracing::debug!("measuring the lazy images is slow; reporting their previous sizes");
        }
    }

    async fn measure(&self) -> Result<Table, SnapshotError> {
        let layers = self.sources.daemons.repositories().layers().await;
        let sources = self.sources.clone();
        let parts = blocking::spawn(move || parts(&sources, layers)).await;
        let (images, mut sizes) = parts.map_err(|error| SnapshotError::Task(error.to_string()))??;
        let mut users: HashMap<&Part, u64> = HashMap::new();
        for part in images.values().flatten() {
            *users.entry(part).or_default() += 1;
        }
        for &part in users.keys() {
            if let Part::Snapshot(key) = part {
                // It may have been removed meanwhile.
                let usage = self.snapshots.usage(key.clone()).await;
                let usage = usage.inspect_err(|error| tracing::debug!(key, error = error.full_text(), "no usage"));
                sizes.insert(part.clone(), usage.map_or(0, |usage| usage.size));
            }
        }
        // kubelet rejects a size of 0.
        let size = |parts: &BTreeSet<Part>| parts.iter().map(|part| sizes[part] / users[part]).sum::<u64>().max(1);
        Ok(images.iter().map(|(id, parts)| (id.clone(), size(parts))).collect())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Part {
    Snapshot(String),
    Blob(String),
    /// The whole blobs in the snapshot of a data layer.
    Downloaded(u64),
}

type Parts = (HashMap<String, BTreeSet<Part>>, HashMap<Part, u64>);

/// Returns the snapshots and cached blobs that take disk space for each image, given its chain IDs, and the sizes of
/// the blobs. Blocks.
fn parts(sources: &Sources, layers: HashMap<String, BTreeSet<String>>) -> Result<Parts, SnapshotError> {
    let records = sources.meta.list()?;
    let mut by_chain = HashMap::<_, Vec<_>>::new();
    for (key, record) in &records {
        by_chain.entry(chain_id(key, record)).or_default().push((key, record));
    }
    let (mut images, mut sizes) = Parts::default();
    'images: for (id, chains) in layers {
        let mut parts = BTreeSet::new();
        let mut blobs = Vec::new();
        for (key, record) in chains.iter().filter_map(|chain| by_chain.get(chain.as_str())).flatten() {
            match (labels::data_blob(&record.labels), sources.meta.instance(record.id)?) {
                // A layer that was not unpacked takes space in the chunk cache, and in its snapshot if it was
                // downloaded later.
                (Some(blob), _) => {
                    blobs.push(blob);
                    parts.insert(Part::Downloaded(record.id));
                    let downloaded = downloaded_usage(&sources.layout, record)?;
                    sizes.insert(Part::Downloaded(record.id), downloaded.size);
                }
                // It was loaded from an archive, so containerd has all that the manifest lists.
                (None, Some(instance)) if instance.image.is_none() => continue 'images,
                (None, instance) => {
                    parts.insert(Part::Snapshot((*key).clone()));
                    blobs.extend(instance.and_then(|instance| instance.blobs).unwrap_or_default());
                }
            }
        }
        for blob in blobs {
            sizes
                .entry(Part::Blob(blob.clone()))
                .or_insert_with(|| sources.cache.usage(&blob).size);
            parts.insert(Part::Blob(blob));
        }
        images.insert(id, parts);
    }
    Ok((images, sizes))
}

/// Replaces the sizes in the gRPC messages of a response, and keeps all other fields. `None` if it is compressed or
/// malformed.
pub(super) fn correct(mut frames: &[u8], sizes: &Table) -> Option<Vec<u8>> {
    let mut corrected = Vec::new();
    while !frames.is_empty() {
        // Each message follows a compression flag and a four-byte length.
        let ([0, length @ ..], rest) = frames.split_first_chunk::<5>()? else {
            return None;
        };
        let (mut fields, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        let mut message = Vec::new();
        while !fields.is_empty() {
            let start = fields;
            let (tag, kind) = encoding::decode_key(&mut fields).ok()?;
            if (tag, kind) == (IMAGE, WireType::LengthDelimited) {
                let mut image: Vec<u8> = Vec::new();
                encoding::bytes::merge(kind, &mut image, &mut fields, DecodeContext::default()).ok()?;
                // Of two values of a field the last counts.
                if let Some(size) = sizes.get(&Image::decode(image.as_slice()).ok()?.id) {
                    encoding::uint64::encode(SIZE, size, &mut image);
                }
                encoding::bytes::encode(IMAGE, &image, &mut message);
            } else {
                encoding::skip_field(kind, tag, &mut fields, DecodeContext::default()).ok()?;
                message.extend_from_slice(&start[..start.len() - fields.len()]);
            }
        }
        corrected.push(0);
        corrected.extend(u32::try_from(message.len()).ok()?.to_be_bytes());
        corrected.extend(message);
        frames = rest;
    }
    Some(corrected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct List {
        #[prost(message, repeated, tag = "1")]
        images: Vec<Whole>,
        #[prost(string, tag = "9")]
        future: String,
    }

    #[derive(Clone, PartialEq, Message)]
    struct Whole {
        #[prost(string, tag = "1")]
        id: String,
        #[prost(uint64, tag = "4")]
        size: u64,
        #[prost(bool, tag = "8")]
        pinned: bool,
    }

    #[test]
    fn only_sizes_of_lazy_images_change() {
        let list = |lazy| {
            let images = [("lazy", lazy), ("plain", 900)].map(|(id, size)| Whole {
                id: id.into(),
                size,
                pinned: true,
            });
            List {
                images: images.into(),
                future: "kept".into(),
            }
        };
        let message = list(900).encode_to_vec();
        let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat();
        let corrected = correct(&frame, &[("lazy".to_owned(), 7)].into()).unwrap();
        assert_eq!(List::decode(&corrected[5..]).unwrap(), list(7));
        assert_eq!(correct(&frame, &Table::new()).unwrap(), frame);
        assert!((1..frame.len()).all(|end| correct(&frame[..end], &Table::new()).is_none()));
    }
}

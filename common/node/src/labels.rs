//! Parses the labels of a snapshot.
//!
//! containerd passes a flat map of strings, which is parsed here. The database keeps the map unchanged, because
//! containerd reads it back.

use std::collections::BTreeMap;

use nydus_rafs::Digest;
use nydus_registry::registry::Reference;
use nydusd_api::owners::Owners;

/// The labels of a snapshot, as containerd sent them.
pub type Labels = BTreeMap<String, String>;

/// Chain ID of the layer being pulled. Only layers of images have it, not a container's writable layer.
pub const TARGET: &str = "containerd.io/snapshot.ref";
/// Full reference of the image.
pub const IMAGE_REF: &str = "containerd.io/snapshot/cri.image-ref";
/// The image reference from clients that support only the stargz snapshotter, such as BuildKit.
pub const STARGZ_REF: &str = "containerd.io/snapshot/remote/stargz.reference";
/// Compressed digest of the layer; for a data layer also the blob's ID.
pub const LAYER_DIGEST: &str = "containerd.io/snapshot/cri.layer-digest";
/// The layer digest from clients that support only the stargz snapshotter.
pub(crate) const STARGZ_DIGEST: &str = "containerd.io/snapshot/remote/stargz.digest";
/// The layer is a RAFS data blob.
pub const NYDUS_BLOB: &str = "containerd.io/snapshot/nydus-blob";
/// The layer holds a RAFS bootstrap.
pub const NYDUS_BOOTSTRAP: &str = "containerd.io/snapshot/nydus-bootstrap";
/// Digest of an eStargz layer's table of contents (TOC), `sha256:...`, from the layer's annotation in the manifest.
pub const TOC_DIGEST: &str = "containerd.io/snapshot/stargz/toc.digest";
/// The snapshot holds a bootstrap built from a TOC. Only the snapshotter sets this label; it is removed from requests.
pub const STARGZ_LAYER: &str = "containerd.io/snapshot/stargz";
/// The value of that label for an unconverted layer whose download was skipped.
pub const SKIPPED: &str = "plain";
/// Digest of the image's manifest.
pub const MANIFEST_DIGEST: &str = "containerd.io/snapshot/cri.manifest-digest";
/// The digests of the layer and of those above it, separated by commas. containerd cuts the list short at 4 KiB.
pub const REMAINING_LAYERS: &str = "containerd.io/snapshot/cri.image-layers";
/// Overrides `complete_after` for the image of a bootstrap layer: seconds, or `never`.
pub const COMPLETE_AFTER: &str = "containerd.io/snapshot/nydus-complete-after";
/// Requests the overlay option `volatile`.
pub const VOLATILE: &str = "containerd.io/snapshot/overlay.volatile";
/// The directory of a snapshot's files, for tools that inspect them.
pub const UPPER_DIRECTORY: &str = "containerd.io/snapshot/overlay.upperdir";
/// The UID mapping of a user namespace, `inner:outer:size`.
pub const UID_MAP: &str = "containerd.io/snapshot/uidmapping";
/// The GID mapping, in the same format.
pub const GID_MAP: &str = "containerd.io/snapshot/gidmapping";
/// User name for the registry.
pub const PULL_USER: &str = "containerd.io/snapshot/pullusername";
/// Password or token for the registry.
pub const PULL_SECRET: &str = "containerd.io/snapshot/pullsecret";

/// What a layer is, and what its files were made from.
pub const PROVENANCE: [&str; 10] = [
    STARGZ_LAYER,
    NYDUS_BLOB,
    NYDUS_BOOTSTRAP,
    TARGET,
    IMAGE_REF,
    STARGZ_REF,
    MANIFEST_DIGEST,
    LAYER_DIGEST,
    STARGZ_DIGEST,
    TOC_DIGEST,
];
/// From which repository a layer is read, and with which credential.
pub const ORIGIN: [&str; 5] = [IMAGE_REF, STARGZ_REF, MANIFEST_DIGEST, PULL_USER, PULL_SECRET];

/// The kind of layer in a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// An ordinary layer, or a container's writable layer.
    Files,
    /// A layer that was announced as a RAFS data blob, and skipped. It is a placeholder, until something needs its
    /// files.
    Data,
    /// A RAFS bootstrap, from which the image is mounted.
    Bootstrap,
    /// An eStargz or unconverted layer whose files stay in the registry, with the bootstrap of the image up to it.
    Indexed,
}

impl Content {
    /// Whether the snapshot holds the bootstrap of an image.
    pub fn is_image(self) -> bool {
        matches!(self, Self::Bootstrap | Self::Indexed)
    }
}

/// Identifies the table of contents of an eStargz layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Toc {
    /// Digest of the layer, 64 hexadecimal digits.
    pub layer: String,
    /// Digest of the table.
    pub toc: Digest,
}

/// The ID mapping of a user namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdMap {
    /// The UID mapping, as containerd sent it.
    pub users: String,
    /// The GID mapping.
    pub groups: String,
    /// The host UID of the namespace's root.
    pub root_user: u32,
    /// The host GID of the namespace's root.
    pub root_group: u32,
}

/// The credential of a pull.
#[derive(Clone, PartialEq, Eq, Hash, derive_more::Debug)]
#[debug("PullSecret {{ user: {:?}, .. }}", self.user)]
pub struct PullSecret {
    /// Empty if the secret is a bearer token.
    pub user: String,
    /// Password or token.
    pub secret: String,
}

impl PullSecret {
    /// Stands for a pull without a credential.
    pub const ANONYMOUS: Self = Self {
        user: String::new(),
        secret: String::new(),
    };
}

/// The parsed labels of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    /// The kind of layer.
    pub content: Content,
    /// The chain ID, if this is a layer of an image being pulled.
    pub target: Option<String>,
    /// The image reference, if the client sent it.
    pub image: Option<String>,
    /// Whether the overlay may skip syncing.
    pub volatile: bool,
    /// The ID mapping, if the container has a user namespace.
    pub id_map: Option<IdMap>,
    /// The credential of the pull.
    pub secret: Option<PullSecret>,
    /// The layer's table of contents, if the labels have its digest.
    pub table: Option<Toc>,
}

/// The labels are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    /// An ID mapping is malformed, omits root, or has only UIDs or only GIDs.
    #[error(
        "invalid label {label} = {value:?}: expected UID and GID mappings as comma-separated \
         inner:outer:size that include root"
    )]
    IdMap {
        /// The label.
        label: &'static str,
        /// Its value.
        value: String,
    },
}

/// Parses the labels of one snapshot.
///
/// # Errors
/// If an ID mapping is incomplete or malformed. All other labels are optional free text.
pub fn parse(labels: &Labels) -> Result<Layer, LabelError> {
    let text = |key: &str| labels.get(key).filter(|value| !value.is_empty()).cloned();
    let secret = text(PULL_SECRET).map(|secret| PullSecret {
        user: text(PULL_USER).unwrap_or_default(),
        secret,
    });
    Ok(Layer {
        content: content(labels),
        target: text(TARGET),
        image: image(labels).cloned(),
        volatile: labels.contains_key(VOLATILE),
        id_map: id_map(labels)?,
        secret,
        table: table(labels),
    })
}

/// Returns the kind of layer.
pub fn content(labels: &Labels) -> Content {
    // The converter writes "true", but only presence counts. A layer with both labels is a bootstrap.
    if labels.contains_key(NYDUS_BOOTSTRAP) {
        Content::Bootstrap
    } else if labels.contains_key(NYDUS_BLOB) {
        Content::Data
    } else if labels.contains_key(STARGZ_LAYER) {
        Content::Indexed
    } else {
        Content::Files
    }
}

/// Labels an unpacked layer as a bootstrap, or else as ordinary files.
pub fn set_unpacked(labels: &mut Labels, content: Content) {
    labels.remove(NYDUS_BLOB);
    if content == Content::Bootstrap {
        labels
            .entry(NYDUS_BOOTSTRAP.to_owned())
            .or_insert_with(|| "true".to_owned());
    } else {
        labels.remove(NYDUS_BOOTSTRAP);
    }
}

/// Returns the blob ID of a layer that is not unpacked, if the client sent its digest.
pub fn data_blob(labels: &Labels) -> Option<String> {
    let digest = labels.get(LAYER_DIGEST)?;
    matches!(content(labels), Content::Data | Content::Indexed).then(|| hex_of(digest))?
}

/// Returns the blob ID of an eStargz or unconverted layer.
pub fn indexed_blob(labels: &Labels) -> Option<String> {
    hex_of(labels.get(LAYER_DIGEST).or_else(|| labels.get(STARGZ_DIGEST))?)
}

/// Whether the snapshot is an unconverted layer whose download was skipped.
pub fn is_skipped(labels: &Labels) -> bool {
    labels.get(STARGZ_LAYER).is_some_and(|value| value == SKIPPED)
}

/// Returns the image that the layer was pulled for, if the client sent a valid reference.
pub fn reference(labels: &Labels) -> Option<Reference> {
    image(labels)?.parse().ok()
}

/// Returns that reference as the client has sent it.
pub fn image(labels: &Labels) -> Option<&String> {
    [IMAGE_REF, STARGZ_REF]
        .iter()
        .filter_map(|key| labels.get(*key))
        .find(|value| !value.is_empty())
}

pub fn table(labels: &Labels) -> Option<Toc> {
    Some(Toc {
        layer: indexed_blob(labels)?,
        toc: toc_digest(labels)?,
    })
}

pub fn toc_digest(labels: &Labels) -> Option<Digest> {
    hex_of(labels.get(TOC_DIGEST)?)?.parse().ok()
}

/// Parses the label that overrides `complete_after`; the error is its text.
pub fn complete_after(labels: &Labels) -> Option<Result<Option<u32>, &str>> {
    // An eStargz or unconverted layer is shared by images that have no say in its annotations.
    labels
        .get(COMPLETE_AFTER)
        .filter(|_| content(labels) != Content::Indexed)
        .map(|value| parse_complete_after(value))
}

pub fn parse_complete_after(value: &str) -> Result<Option<u32>, &str> {
    let value = value.trim();
    if value.eq_ignore_ascii_case("never") {
        Ok(None)
    } else {
        value.parse().map(Some).map_err(|_| value)
    }
}

/// Returns the hex part of a SHA-256 digest.
pub fn hex_of(digest: &str) -> Option<String> {
    let hex = digest.strip_prefix("sha256:")?;
    let is_digit = |byte: u8| byte.is_ascii_hexdigit() && !byte.is_ascii_uppercase();
    (hex.len() == 64 && hex.bytes().all(is_digit)).then(|| hex.to_owned())
}

/// Parses the ID mapping of a user namespace, which needs both of its labels or neither.
fn id_map(labels: &Labels) -> Result<Option<IdMap>, LabelError> {
    let invalid = |label, value: &String| LabelError::IdMap {
        label,
        value: value.clone(),
    };
    let (users, groups) = match (labels.get(UID_MAP), labels.get(GID_MAP)) {
        (None, None) => return Ok(None),
        (Some(users), None) => return Err(invalid(UID_MAP, users)),
        (None, Some(groups)) => return Err(invalid(GID_MAP, groups)),
        (Some(users), Some(groups)) => (users, groups),
    };

    // Each label is first parsed alone, so that the error names the faulty one.
    for (label, value) in [(UID_MAP, users), (GID_MAP, groups)] {
        if Owners::parse(value, value).is_none() {
            return Err(invalid(label, value));
        }
    }
    let (root_user, root_group) = Owners::parse(users, groups).expect("each is a mapping").root();
    Ok(Some(IdMap {
        users: users.clone(),
        groups: groups.clone(),
        root_user,
        root_group,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn empty_labels_mean_files() {
        let layer = parse(&Labels::new()).expect("nothing to refuse");
        assert_eq!(layer.content, Content::Files);
        assert_eq!((layer.target, layer.image, layer.volatile), (None, None, false));
    }

    #[test]
    fn label_presence_selects_content() {
        for (pairs, content) in [
            (&[(NYDUS_BLOB, "true")][..], Content::Data),
            (&[(NYDUS_BLOB, "")], Content::Data),
            (&[(NYDUS_BOOTSTRAP, "")], Content::Bootstrap),
            (&[(NYDUS_BLOB, "true"), (NYDUS_BOOTSTRAP, "true")], Content::Bootstrap),
            (&[("containerd.io/snapshot/nydus-ref", "sha256:00")], Content::Files),
        ] {
            assert_eq!(parse(&labels(pairs)).expect("valid").content, content, "{pairs:?}");
        }
    }

    #[test]
    fn reference_falls_back_to_stargz_label() {
        let both = parse(&labels(&[(IMAGE_REF, "a/b:1"), (STARGZ_REF, "c/d:2")])).expect("valid");
        assert_eq!(both.image.as_deref(), Some("a/b:1"));
        let old = parse(&labels(&[(STARGZ_REF, "c/d:2")])).expect("valid");
        assert_eq!(old.image.as_deref(), Some("c/d:2"));
    }

    #[test]
    fn blob_id_requires_sha256() {
        let hex = "ab".repeat(32);
        let digest = format!("sha256:{hex}");
        assert_eq!(
            data_blob(&labels(&[(NYDUS_BLOB, "true"), (LAYER_DIGEST, &digest)])),
            Some(hex)
        );
        assert_eq!(
            data_blob(&labels(&[(LAYER_DIGEST, &digest)])),
            None,
            "an ordinary layer has no blob"
        );
        for bad in ["sha256:../../etc", "sha512:ab", "ab", ""] {
            assert_eq!(
                data_blob(&labels(&[(NYDUS_BLOB, "true"), (LAYER_DIGEST, bad)])),
                None,
                "{bad}"
            );
        }
    }

    #[test]
    fn id_map_requires_both_maps_and_root() {
        let map = parse(&labels(&[(UID_MAP, "0:1000:65536"), (GID_MAP, "0:2000:65536")]))
            .expect("valid")
            .id_map;
        assert_eq!(map.map(|map| (map.root_user, map.root_group)), Some((1000, 2000)));
        let several = [(UID_MAP, "1:7:9,0:5:1"), (GID_MAP, "0:6:1,1:100:65535")];
        let map = parse(&labels(&several)).expect("valid").id_map;
        assert_eq!(map.map(|map| (map.root_user, map.root_group)), Some((5, 6)));
        for bad in [
            &[(UID_MAP, "0:1:2")][..],
            &[(GID_MAP, "0:1:2")],
            &[(UID_MAP, "0:1:2"), (GID_MAP, "0:1:2,3:4")],
            &[(UID_MAP, "0:1"), (GID_MAP, "0:1:2")],
            &[(UID_MAP, "1:1:2"), (GID_MAP, "0:1:2")],
            &[(UID_MAP, "0:4294967295:1"), (GID_MAP, "0:1:2")],
            &[(UID_MAP, "0:1:4294967295"), (GID_MAP, "0:1:2")],
        ] {
            parse(&labels(bad)).expect_err("half a mapping would give files to the wrong owner");
        }
    }

    #[test]
    fn debug_output_hides_secret() {
        let layer = parse(&labels(&[(PULL_USER, "me"), (PULL_SECRET, "hunter2")])).expect("valid");
        assert!(!format!("{layer:?}").contains("hunter2"));
    }
}

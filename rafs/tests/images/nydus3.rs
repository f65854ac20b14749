//! Images of Nydus 3 that are damaged, crafted, or of a later format.

use std::collections::BTreeMap;
use std::io::{self, Read as _};

use nydus_rafs::{Bootstrap, FormatError, Verified};
use proptest::prelude::*;

use crate::fixtures::fixtures;

/// The offsets in a meta of its first table, and of that table's first entry.
const GROUPS: usize = 24;
const FIRST_GROUP: usize = 48;

/// The files of a bootstrap layer.
#[derive(Clone)]
struct Layer {
    boot: Vec<u8>,
    metas: BTreeMap<String, Vec<u8>>,
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn set(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

fn blob(sample: &str, hex: &str) -> &'static [u8] {
    fixtures().get(&format!("{sample}/blobs/sha256/{hex}"))
}

impl Layer {
    fn of(sample: &str) -> Self {
        let json = |bytes| serde_json::from_slice::<serde_json::Value>(bytes).expect("JSON");
        let named = |descriptor: &serde_json::Value| blob(sample, &descriptor["digest"].as_str().expect("text")[7..]);
        let manifest = json(named(
            &json(fixtures().get(&format!("{sample}/index.json")))["manifests"][0],
        ));
        let last = manifest["layers"].as_array().and_then(|layers| layers.last());
        let mut metas = BTreeMap::new();
        let mut tar = tar::Archive::new(flate2::read::GzDecoder::new(named(last.expect("a layer"))));
        for entry in tar.entries().expect("a tar") {
            let mut entry = entry.expect("an entry");
            let path = entry.path().expect("a path").to_string_lossy().into_owned();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).expect("read");
            metas.extend((!bytes.is_empty()).then(|| (path.replace("image/", ""), bytes)));
        }
        let boot = metas.remove("image.boot").expect("a bootstrap");
        Self { boot, metas }
    }

    /// Changes the bootstrap as a builder would, with the right checksum.
    fn with_boot(mut self, change: impl FnOnce(&mut [u8])) -> Self {
        change(&mut self.boot);
        set(&mut self.boot, 1028, 0);
        let sum = !crc32c::crc32c(&self.boot[1024..4096]);
        set(&mut self.boot, 1028, sum);
        self
    }

    /// The same for each meta.
    fn with_metas(mut self, change: impl Fn(&mut [u8])) -> Self {
        for meta in self.metas.values_mut() {
            change(meta);
            set(meta, 16, 0);
            let sum = crc32c::crc32c(meta);
            set(meta, 16, sum);
        }
        self
    }

    fn open(&self) -> Result<Bootstrap<&[u8]>, FormatError> {
        let mut read = |name: &str, _| self.metas.get(name).cloned().ok_or(io::ErrorKind::NotFound.into());
        Bootstrap::open_with(&self.boot[..], &mut read)
    }

    fn refusal(&self) -> String {
        self.open().expect_err("it is refused").to_string()
    }
}

#[test]
fn what_cannot_be_read_is_refused_with_cause_and_remedy() {
    let sample = || Layer::of("lz4");
    let without_metas = Layer {
        metas: BTreeMap::new(),
        ..sample()
    };
    let large_group = |meta: &mut [u8]| set(meta, FIRST_GROUP + 24 + 8, 8193);
    for (layer, cause, remedy) in [
        (Layer::of("erofs-lz4"), "native EROFS layers", "--compressor zstd"),
        (without_metas, "native EROFS layers", "--compressor zstd"),
        (
            sample().with_boot(|boot| boot[1104] |= 0x80),
            "EROFS features 0x80",
            "upgrade Shoal",
        ),
        (
            sample().with_boot(|boot| boot[1111] = 0x20),
            "more than 4096 blobs",
            "fewer layers",
        ),
        (
            sample().with_metas(|meta| meta[12] = 2),
            "a blob with the features 0x2",
            "upgrade Shoal",
        ),
        (
            sample().with_metas(|meta| meta[GROUPS + 6] = 1),
            "in table 1",
            "upgrade Shoal",
        ),
        (
            sample().with_metas(|meta| meta[GROUPS + 17] = 3),
            "compressor number 3",
            "upgrade Shoal",
        ),
        (
            sample().with_metas(large_group),
            "above the limit of 33554432",
            "default chunk size",
        ),
    ] {
        let refusal = layer.refusal();
        assert!(refusal.contains(cause) && refusal.contains(remedy), "{refusal}");
    }
}

#[test]
fn compatible_features_are_ignored_and_damage_is_not() {
    let later = Layer::of("lz4").with_boot(|boot| boot[1033] = 1).with_metas(|meta| {
        meta[8] = 0xff;
        meta[12] = 1;
        meta[GROUPS + 4] = 0xff;
    });
    assert_eq!(later.open().expect("valid").version(), 7);

    let mut damaged = later.clone();
    damaged.boot[4000] ^= 1;
    assert!(damaged.refusal().contains("wrong checksum"));
    let mut damaged = later;
    damaged.metas.values_mut().for_each(|meta| meta[4000] ^= 1);
    assert!(damaged.refusal().contains(".blob.meta: header at byte 16"));
}

#[test]
fn pack_with_other_lengths_is_another_chunk() {
    let honest = Layer::of("zstd");
    // The first two members that can trade a byte do so. The payload, its digest and the pack's blocks stay the same.
    let crafted = honest.clone().with_metas(|meta| {
        let groups_end = FIRST_GROUP + 24 * u32_at(meta, GROUPS + 12) as usize;
        let count = u32_at(meta, groups_end + 12) as usize;
        let in_first_group = u32_at(meta, FIRST_GROUP + 24 + 12) as usize;
        let can_trade = |at: &usize| [*at, at + 4].iter().all(|at| u32_at(meta, *at) % 4096 > 1);
        let mut members = (0..count.min(in_first_group).saturating_sub(2)).map(|member| groups_end + 16 + 4 * member);
        if let Some(at) = members.find(can_trade) {
            set(meta, at, u32_at(meta, at) + 1);
            set(meta, at + 4, u32_at(meta, at + 4) - 1);
        }
    });
    let [honest, crafted] = [&honest, &crafted].map(|layer| layer.open().expect("valid"));
    let mut compared = 0;
    for (number, info) in (0..).zip(honest.blobs()) {
        let [ours, theirs] = [&honest, &crafted].map(|image| image.chunks(number).expect("chunks"));
        for (ours, theirs) in ours.all().iter().zip(theirs.all()).filter(|(one, other)| one != other) {
            let stored = &blob("zstd", info.id.as_str())[ours.stored.start as usize..ours.stored.end as usize];
            let poison = Verified::decode(theirs, stored).expect("its own bytes").into_bytes();
            assert!(ours.plain == theirs.plain && !ours.has_bytes_of(theirs));
            assert!(Verified::check(ours, poison).is_err());
            compared += 1;
        }
    }
    assert!(compared > 0, "no pack was changed");
}

#[test]
fn only_used_groups_count_and_the_ondemand_blob_has_none() {
    let layer = Layer::of("ondemand");
    let image = layer.open().expect("valid");
    assert_eq!(image.startup_copies().len(), 4);
    for copy in image.startup_copies() {
        let ondemand = &image.blobs()[usize::from(copy.ondemand)];
        let length = (copy.chunk.stored.end - copy.chunk.stored.start) as usize;
        let mut stored = blob("ondemand", ondemand.id.as_str())[copy.at as usize..][..length].to_vec();
        assert!(Verified::decode(&copy.chunk, &stored).is_ok());
        stored.truncate(length / 2);
        stored.resize(length, 1);
        assert!(Verified::decode(&copy.chunk, &stored).is_err());
        assert!(image.chunks(copy.ondemand).expect("chunks").all().is_empty());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn changed_numbers_give_an_error_or_valid_chunks(
        in_boot in prop::collection::vec((256usize..2048, any::<u32>()), 0..2),
        in_metas in prop::collection::vec((5usize..60, prop_oneof![0u32..40, any::<u32>()]), 0..3),
    ) {
        let layer = Layer::of("none")
            .with_boot(|boot| in_boot.iter().for_each(|(word, value)| set(boot, 4 * word, *value)))
            .with_metas(|meta| in_metas.iter().for_each(|(word, value)| set(meta, 4 * word, *value)));
        if let Ok(image) = layer.open() {
            for (number, info) in (0..).zip(image.blobs()) {
                let chunks = image.chunks(number).expect("chunks");
                prop_assert!(chunks.all().is_sorted_by(|one, next| one.plain.end <= next.plain.start));
                prop_assert!(chunks.all().iter().all(|chunk| chunk.plain.end <= info.plain_size));
            }
        }
    }
}

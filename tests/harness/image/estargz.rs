//! Builds eStargz layers from tars: each chunk of a file starts a gzip member, and the layer ends with a table of
//! contents (TOC) and a footer that holds the TOC's offset.

use std::io::Write as _;

use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use nydus_convert::tar::{Archive, Entry, EntryKind};
use nydus_rafs::Algorithm;
use serde_json::{Map, Value, json};

use crate::image::Layer;

/// The layer annotation that holds the digest of the TOC.
pub const TOC_DIGEST: &str = "containerd.io/snapshot/stargz/toc.digest";

struct Writer {
    stored: Vec<u8>,
    plain: Vec<u8>,
    member: GzEncoder<Vec<u8>>,
}

impl Writer {
    fn new() -> Self {
        Self {
            stored: Vec::new(),
            plain: Vec::new(),
            member: member(),
        }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.plain.extend_from_slice(bytes);
        Ok(self.member.write_all(bytes)?)
    }

    /// Starts a new gzip member and returns its offset.
    fn start_member(&mut self) -> Result<usize> {
        let ended = std::mem::replace(&mut self.member, member()).finish()?;
        self.stored.extend(ended);
        Ok(self.stored.len())
    }
}

fn member() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::new(6))
}

/// Builds an annotated layer from a tar, with chunks of `chunk_size` bytes.
pub fn layer(tar: &[u8], chunk_size: usize) -> Result<Layer> {
    layer_with(tar, chunk_size, |_| {})
}

/// Like [`layer`], but lets `change` edit the TOC entries.
pub fn layer_with(tar: &[u8], chunk_size: usize, change: impl FnOnce(&mut Vec<Value>)) -> Result<Layer> {
    let mut writer = Writer::new();
    let mut entries = Vec::new();
    let mut at = 0;
    let mut archive = Archive::new(tar);
    while let Some(entry) = archive.next_entry()? {
        let body_at = usize::try_from(archive.position())?;
        let body = &tar[body_at..body_at + usize::try_from(entry.size)?];
        // A tar header goes into the preceding member.
        writer.write(&tar[at..body_at])?;
        let mut toc_entry = toc_entry(&entry);
        for (number, chunk) in body.chunks(chunk_size).enumerate() {
            if number > 0 {
                toc_entry = json!({"name": toc_entry["name"], "type": "chunk", "chunkOffset": number * chunk_size});
            }
            toc_entry["offset"] = json!(writer.start_member()?);
            toc_entry["chunkDigest"] = json!(format!("sha256:{}", Algorithm::Sha256.digest(chunk)));
            if (number + 1) * chunk_size < body.len() {
                toc_entry["chunkSize"] = json!(chunk_size);
            }
            writer.write(chunk)?;
            entries.push(toc_entry.clone());
        }
        if body.is_empty() {
            entries.push(toc_entry);
        }
        at = (body_at + body.len()).next_multiple_of(512);
        writer.write(&tar[body_at + body.len()..at])?;
    }
    change(&mut entries);
    finish(writer, &json!({"version": 1, "entries": entries}))
}

/// Writes the TOC and the footer.
fn finish(mut writer: Writer, toc: &Value) -> Result<Layer> {
    let toc = serde_json::to_vec_pretty(toc)?;
    let position = writer.start_member()?;
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_ustar();
    header.set_size(toc.len() as u64);
    header.set_mode(0);
    builder.append_data(&mut header, "stargz.index.json", &toc[..])?;
    writer.write(&builder.into_inner()?)?;
    writer.start_member()?;
    let extra = format!("{position:016x}STARGZ");
    writer
        .stored
        .extend([0x1f, 0x8b, 8, 4, 0, 0, 0, 0, 0, 255, 26, 0, b'S', b'G', 22, 0]);
    writer.stored.extend(extra.bytes());
    writer.stored.extend([1, 0, 0, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0]);
    let annotations = [(
        TOC_DIGEST.to_owned(),
        format!("sha256:{}", Algorithm::Sha256.digest(&toc)),
    )]
    .into();
    Ok(Layer {
        diff_id: Algorithm::Sha256.digest(&writer.plain),
        gzip: writer.stored,
        annotations,
    })
}

/// Returns the TOC entry of a tar entry. Names that are not UTF-8 are converted lossily, as by any JSON writer.
fn toc_entry(entry: &Entry) -> Value {
    let kind = match entry.kind {
        EntryKind::Directory => "dir",
        EntryKind::Regular => "reg",
        EntryKind::Symlink => "symlink",
        EntryKind::HardLink => "hardlink",
        EntryKind::CharDevice => "char",
        EntryKind::BlockDevice => "block",
        EntryKind::Fifo => "fifo",
    };
    let xattrs = entry
        .xattrs
        .iter()
        .map(|(name, value)| (name.display().to_string(), json!(STANDARD.encode(value))));
    let mut toc_entry = json!({
        "name": String::from_utf8_lossy(&entry.path), "type": kind, "size": entry.size, "mode": entry.permissions,
        "uid": entry.uid, "gid": entry.gid, "modtime": rfc_3339(entry.mtime.unsigned_abs()),
        "linkName": String::from_utf8_lossy(&entry.link), "devMajor": entry.device.0, "devMinor": entry.device.1,
        "xattrs": xattrs.collect::<Map<_, _>>(),
    });
    // Zero and empty values are omitted.
    if let Value::Object(toc_entry) = &mut toc_entry {
        toc_entry.retain(|_, value| !matches!(value.as_str(), Some("")) && *value != json!(0) && *value != json!({}));
    }
    toc_entry
}

fn rfc_3339(seconds: u64) -> String {
    let days = seconds / 86_400;
    let second = seconds % 86_400;
    // Years start in March, so that the leap day is the last day.
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day = shifted % 146_097;
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let of_year = day - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month + 2) / 5 + 1;
    let month_number = if month < 10 { month + 3 } else { month - 9 };
    let year = era * 400 + year + u64::from(month_number <= 2);
    format!(
        "{year:04}-{month_number:02}-{day:02}T{:02}:{:02}:{:02}Z",
        second / 3600,
        second / 60 % 60,
        second % 60
    )
}

//! `nydusctl cache verify`: has the daemons compare their data with its digests.

use std::collections::BTreeMap;

use nydus_control::socket::{self, VerifiedBlob};
use nydus_host::space::Size;
use nydusd_api::Client;
use nydusd_api::cache::{Verification, Verify};
use nydusd_api::client::ClientError;
use serde_json::json;

use super::select::Selection;
use super::survey::{Cache, Kind, Severity, Survey, call};
use super::terminal::{count, escape};
use super::{BLOBS_PER_REQUEST, Outcome, short_id};

/// The results for one cache, by file.
type Files = BTreeMap<String, Verification>;

/// Runs `nydusctl cache verify` on the selected blobs, or on all, and reports corrupt and unchecked data per cache.
pub(super) async fn run(survey: &Survey, selection: Option<&Selection>) -> Outcome {
    let mut lines = Vec::new();
    let mut caches = Vec::new();
    let mut any_corrupt = false;
    let mut unchecked = survey.lacks(Severity::Unchecked);
    for cache in &survey.caches {
        let blobs = cache
            .blobs
            .keys()
            .filter(|id| selection.is_none_or(|selection| selection.blobs.contains(*id)));
        let (files, errors) = verify(cache, &blobs.collect::<Vec<_>>()).await;

        let kind = cache.kind;
        let unit = if cache.kind == Kind::Nydusd { "chunk" } else { "piece" };
        for file in files.values() {
            let subject = || {
                let image = survey.images.iter().find(|image| image.blobs.contains(&file.blob));
                let of_image = image.map(|image| format!(" of {}", image.title())).unwrap_or_default();
                format!("{kind}: blob {}{of_image}", short_id(&file.blob))
            };
            if file.corrupt > 0 {
                lines.push(format!("{}: {} corrupt", subject(), count(file.corrupt, unit)));
            }
            if let Some(error) = &file.error {
                lines.push(format!("{}: not checked: {error}", subject()));
            }
        }
        lines.extend(errors.iter().map(|error| format!("{kind}: not checked: {error}")));

        let sum = |field: fn(&Verification) -> u64| files.values().map(field).sum::<u64>();
        let chunks = sum(|file| file.chunks);
        let bytes = sum(|file| file.bytes);
        let corrupt = sum(|file| file.corrupt);
        lines.push(format!(
            "{kind}: {} checked ({}), {corrupt} corrupt",
            count(chunks, unit),
            Size(bytes)
        ));
        any_corrupt |= corrupt > 0;
        unchecked |= !errors.is_empty() || files.values().any(|file| file.error.is_some());
        caches.push(json!({
            "cache": kind, "path": cache.path.to_string_lossy(), "chunks": chunks, "bytes": bytes, "corrupt": corrupt,
            "files": files, "errors": errors,
        }));
    }

    let failures = [
        any_corrupt.then_some("corrupt data was found and dropped; it is fetched again when it is read"),
        unchecked.then_some("not everything could be checked"),
    ];
    let failure = failures
        .into_iter()
        .flatten()
        .map(str::to_owned)
        .reduce(|one, other| format!("{one}; {other}"));
    if lines.is_empty() {
        lines.push("nothing is cached".to_owned());
    }
    let text = lines.iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n");
    Outcome {
        text,
        json: json!({"ok": failure.is_none(), "caches": caches}),
        failure,
    }
}

/// Has the daemons of a cache verify `blobs`. Returns the results, and the errors of daemons that failed altogether.
/// Each daemon gets only its own blobs, or all of them would check the same files.
async fn verify(cache: &Cache, blobs: &[&String]) -> (Files, Vec<String>) {
    let mut files = Files::new();
    let mut errors = Vec::new();
    if cache.servers.is_empty() && !blobs.is_empty() {
        errors.push(format!(
            "no nydusd that can verify has an image mounted from {}",
            cache.path.display()
        ));
    }
    for (index, server) in cache.servers.iter().enumerate() {
        let own: Vec<String> = blobs
            .iter()
            .filter(|id| cache.concerns(index, id))
            .map(|id| (*id).clone())
            .collect();
        for part in own.chunks(BLOBS_PER_REQUEST) {
            match request(cache.kind, &server.client, part.to_vec()).await {
                Ok(results) => {
                    for (name, result) in results {
                        merge(&mut files, name, result);
                    }
                }
                Err(error) => {
                    errors.push(error.to_string());
                    break;
                }
            }
        }
    }
    (files, errors)
}

/// Keeps the most telling result: a daemon cannot check a file that another has open, and a second check finds no
/// corruption.
fn merge(files: &mut Files, name: String, result: Verification) {
    let rank = |result: &Verification| (result.corrupt, result.error.is_none());
    if files.get(&name).is_none_or(|known| rank(&result) > rank(known)) {
        files.insert(name, result);
    }
}

/// Asks nydusd or the mirror to verify `blobs`, and returns the results in nydusd's format.
async fn request(kind: Kind, client: &Client, blobs: Vec<String>) -> Result<Files, ClientError> {
    let blobs = Some(blobs);
    if kind == Kind::Nydusd {
        return client.verify_cache(&Verify { blobs }).await;
    }
    let results: socket::Verified = call(client, "/cache/verify", Some(json!(Verify { blobs }))).await?;
    let convert = |(blob, found): (String, VerifiedBlob)| {
        let verification = Verification {
            blob: blob.clone(),
            chunks: found.pieces,
            bytes: found.bytes,
            corrupt: found.corrupt,
            error: found.error,
        };
        (blob, verification)
    };
    Ok(results.into_iter().map(convert).collect())
}

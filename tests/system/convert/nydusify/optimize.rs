//! `nydusify optimize`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_backend::registry::BlobRequest;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::met;
use nydus_tests::process::{run, shoal};

use super::{Bed, NEEDS, opened};

#[tokio::test(flavor = "multi_thread")]
async fn an_optimized_image_is_the_same_with_one_blob_more_of_what_its_start_needs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("optimize").await?;
    let list = bed.scratch.path().join("list");
    std::fs::write(
        &list,
        r#"{"version":"v1","files":[{"path":"/data/random","ranges":[[0,1]]},{"path":"/bin/busybox"}]}"#,
    )?;
    let optimize = |from: &str, to: &str, list: &Path| {
        let host = &bed.registry.host;
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["optimize", "--source", &format!("{host}/{from}"), "--target", &format!("{host}/{to}:nydus")]);
        run(command.arg("--work-dir").arg(bed.scratch.path().join("work")).arg("--prefetch-files").arg(list))
    };
    for (name, arguments) in [("six", &[][..]), ("five", &["--fs-version", "5"]), ("original", &["--oci-ref"])] {
        bed.convert(name, arguments)?;
        let target = format!("hot-{name}");
        optimize(&format!("{name}:nydus"), &target, &list).context(name)?;
        bed.check(&target, Some("app:1")).with_context(|| name.to_owned())?;
        let (before, after) = (bed.pulled(name).await?, bed.pulled(&target).await?);
        let layers = |image: &Converted| image.manifest["layers"].as_array().cloned().unwrap_or_default();
        let (old, new) = (layers(&before), layers(&after));
        ensure!(new.len() == old.len() + 1 && new[..old.len() - 1] == old[..old.len() - 1], "{name}: other layers");
        let info = opened(&after.bootstrap)?.blobs().last().cloned().context("blobs")?;
        let (id, digest) = (info.id.to_string(), &new[old.len() - 1]["digest"]);
        ensure!(*digest == format!("sha256:{id}").as_str(), "{name}: {digest} is not the blob {id}");
        let told = &new[old.len()]["annotations"]["containerd.io/snapshot/nydus-separated-blob-with-prefetch-files"];
        ensure!(*told == id.as_str(), "{name}: the bootstrap layer tells of {told}");
        let layer = new[old.len()]["digest"].as_str().context("a digest")?;
        let layer = bed.client.blob(&target, layer, &BlobRequest::default()).await?.read(1 << 30).await?;
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&layer[..]));
        let mut names = Vec::new();
        for entry in archive.entries()? {
            names.push(entry?.path()?.display().to_string());
        }
        let tables = names.iter().filter(|name| name.ends_with(".blob.meta")).count();
        ensure!(names.iter().any(|name| name == "image/prefetch.files"), "{name}: {names:?}");
        ensure!(tables == if name == "five" { 0 } else { new.len() - 1 }, "{name}: {names:?}");
    }
    let told = |result: Result<String>| result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    std::fs::write(&list, "/nowhere\n")?;
    let text = told(optimize("six:nydus", "none", &list));
    ensure!(text.contains("there is nothing to optimize"), "{text}");
    let text = told(optimize("app:1", "none", &list));
    ensure!(text.contains("is not a nydus image"), "{text}");
    let text = told(optimize("six:nydus", "none", &list.join("nowhere")));
    ensure!(text.contains("reading the prefetch files"), "{text}");
    ensure!(bed.client.manifest("none", "nydus").await.is_err(), "half an image has a name");
    Ok(())
}

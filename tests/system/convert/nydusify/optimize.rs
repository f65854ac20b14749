//! `nydusify optimize`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::BlobRequest;
use nydus_tests::image::converted::Converted;
use nydus_tests::needs::met;
use nydus_tests::process::{nydusify, run};

use super::{Fixture, NEEDS, opened};

#[tokio::test(flavor = "multi_thread")]
async fn optimize_adds_one_startup_blob() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("optimize").await?;
    let list = fixture.scratch.path().join("list");
    std::fs::write(
        &list,
        r#"{"version":"v1","files":[{"path":"/data/random","ranges":[[0,1]]},{"path":"/bin/busybox"}]}"#,
    )?;
    let optimize = |from: &str, to: &str, list: &Path| {
        let host = &fixture.registry.host;
        let source = format!("{host}/{from}");
        let target = format!("{host}/{to}:nydus");
        run(
            nydusify("optimize", &source, &target, &fixture.scratch.path().join("work"))?
                .arg("--prefetch-files")
                .arg(list),
        )
    };
    for (name, arguments) in [
        ("six", &[][..]),
        ("five", &["--fs-version", "5"]),
        ("original", &["--oci-ref"]),
    ] {
        fixture.convert(name, arguments)?;
        let target = format!("hot-{name}");
        optimize(&format!("{name}:nydus"), &target, &list).context(name)?;
        fixture.check(&target, Some("app:1")).with_context(|| name.to_owned())?;
        let before = fixture.pulled(name).await?;
        let after = fixture.pulled(&target).await?;
        let layers = |image: &Converted| image.manifest["layers"].as_array().cloned().unwrap_or_default();
        let old = layers(&before);
        let new = layers(&after);
        ensure!(
            new.len() == old.len() + 1 && new[..old.len() - 1] == old[..old.len() - 1],
            "{name}: unexpected layers"
        );
        let info = opened(&after.bootstrap)?.blobs().last().cloned().context("blobs")?;
        let id = info.id.to_string();
        let digest = &new[old.len() - 1]["digest"];
        ensure!(
            *digest == format!("sha256:{id}").as_str(),
            "{name}: {digest} is not the blob {id}"
        );
        let annotation =
            &new[old.len()]["annotations"]["containerd.io/snapshot/nydus-separated-blob-with-prefetch-files"];
        ensure!(
            *annotation == id.as_str(),
            "{name}: the bootstrap layer names {annotation}"
        );
        let layer = new[old.len()]["digest"].as_str().context("a digest")?;
        let layer = fixture
            .client
            .blob(&target, layer, &BlobRequest::default())
            .await?
            .read(1 << 30)
            .await?;
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&layer[..]));
        let mut names = Vec::new();
        for entry in archive.entries()? {
            names.push(entry?.path()?.display().to_string());
        }
        let tables = names.iter().filter(|name| name.ends_with(".blob.meta")).count();
        ensure!(
            names.iter().any(|name| name == "image/prefetch.files"),
            "{name}: {names:?}"
        );
        let blobs = opened(&after.bootstrap)?.blobs().len();
        ensure!(tables == if name == "five" { 0 } else { blobs }, "{name}: {names:?}");
    }
    let error_of = |result: Result<String>| result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    std::fs::write(&list, "/nowhere\n")?;
    let text = error_of(optimize("six:nydus", "none", &list));
    ensure!(text.contains("there is nothing to optimize"), "{text}");
    let text = error_of(optimize("app:1", "none", &list));
    ensure!(text.contains("is not a nydus image"), "{text}");
    let text = error_of(optimize("six:nydus", "none", &list.join("nowhere")));
    ensure!(text.contains("reading the prefetch files"), "{text}");
    ensure!(
        fixture.client.manifest("none", "nydus").await.is_err(),
        "a failed run left a tag"
    );
    Ok(())
}

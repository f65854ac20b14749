//! Image indexes and referrers.

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::BlobRequest;
use nydus_test_support::registry::descriptor;
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::process::run;
use serde_json::{Value, json};

use super::{Fixture, NEEDS};

impl Fixture {
    /// Pushes an index of the image for two platforms under `app:both`; returns the digests of its manifests.
    async fn push_index(&self) -> Result<Vec<String>> {
        let mut entries = Vec::new();
        let manifest: Value = serde_json::from_slice(&self.client.manifest("app", "1").await?.bytes)?;
        for architecture in [HOST, OTHER] {
            let mut manifest = manifest.clone();
            let digest = manifest["config"]["digest"].as_str().context("a digest")?;
            let bytes = self
                .client
                .blob("app", digest, &BlobRequest::default())
                .await?
                .read(1 << 20)
                .await?;
            let mut config: Value = serde_json::from_slice(&bytes)?;
            config["architecture"] = architecture.into();
            let bytes = serde_json::to_vec(&config)?;
            let config = descriptor(CONFIG, &bytes);
            self.client
                .push_blob("app", config["digest"].as_str().unwrap_or_default(), bytes.into())
                .await?;
            manifest["config"] = config;
            let bytes = serde_json::to_vec(&manifest)?;
            let mut entry = descriptor(MANIFEST, &bytes);
            let digest = entry["digest"].as_str().unwrap_or_default().to_owned();
            self.client.put_manifest("app", &digest, MANIFEST, bytes.into()).await?;
            entry["platform"] = json!({"architecture": architecture, "os": "linux"});
            entries.push(entry);
        }
        let digests = entries
            .iter()
            .map(|entry| entry["digest"].as_str().unwrap_or_default().to_owned())
            .collect();
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        self.client
            .put_manifest("app", "both", INDEX, serde_json::to_vec(&index)?.into())
            .await?;
        Ok(digests)
    }

    /// Pushes `app:attested`: the index `app:both` with an attestation for each image. Returns their digests.
    async fn push_attestations(&self, images: &[String]) -> Result<Vec<String>> {
        let mut index = self.document("app", "both").await?;
        let mut digests = Vec::new();
        for image in images {
            let mut blobs = Vec::new();
            for (kind, text) in [
                (CONFIG, "{}".to_owned()),
                ("application/vnd.in-toto+json", json!([image]).to_string()),
            ] {
                let blob = descriptor(kind, text.as_bytes());
                self.client
                    .push_blob("app", blob["digest"].as_str().context("a digest")?, text.into())
                    .await?;
                blobs.push(blob);
            }
            let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": blobs[0], "layers": blobs[1..]});
            let mut entry = descriptor(MANIFEST, manifest.to_string().as_bytes());
            let digest = entry["digest"].as_str().context("a digest")?.to_owned();
            self.client
                .put_manifest("app", &digest, MANIFEST, manifest.to_string().into())
                .await?;
            entry["platform"] = json!({"architecture": "unknown", "os": "unknown"});
            entry["annotations"] =
                json!({"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": image});
            index["manifests"].as_array_mut().context("entries")?.push(entry);
            digests.push(digest);
        }
        self.client
            .put_manifest("app", "attested", INDEX, serde_json::to_vec_pretty(&index)?.into())
            .await?;
        Ok(digests)
    }
}

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const HOST: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
const OTHER: &str = "s390x";

#[tokio::test(flavor = "multi_thread")]
async fn index_converts_all_one_or_merged() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("index").await?;
    let sources = fixture.push_index().await?;
    fixture.convert_from("app:both", "all", &["--all-platforms"])?;
    let all = fixture.document("all", "nydus").await?;
    let platforms = |index: &Value| -> Vec<String> {
        let entries = index["manifests"].as_array().into_iter().flatten();
        entries
            .map(|entry| entry["platform"]["architecture"].as_str().unwrap_or("none").to_owned())
            .collect()
    };
    ensure!(platforms(&all) == [HOST, OTHER], "the index is {all}");

    fixture.convert_from("app:both", "one", &["--platform", &format!("linux/{OTHER}")])?;
    let one = fixture.document("one", "nydus").await?;
    let from = &one["annotations"]["containerd.io/snapshot/nydus-source-digest"];
    ensure!(*from == sources[1].as_str(), "--platform was ignored: {one}");

    fixture.convert_from("app:both", "merged", &["--merge-platform"])?;
    let merged = fixture.document("merged", "nydus").await?;
    ensure!(platforms(&merged) == [HOST, HOST], "the merged index is {merged}");
    ensure!(
        merged["manifests"][0]["digest"] == sources[0].as_str(),
        "the first manifest is not the original"
    );
    let kind = "application/vnd.nydus.image.manifest.v1+json";
    ensure!(
        merged["manifests"][1]["artifactType"] == kind,
        "the converted manifest has no artifactType: {merged}"
    );

    // A client without nydus support still gets the original.
    let options = Options::plain(&fixture.registry.host);
    let containerd = Containerd::start(&fixture.scratch.dir("ctd")?, &options)?;
    let name = format!("{}/merged:nydus", fixture.registry.host);
    run(containerd
        .ctr()
        .args(["images", "pull", "--plain-http", "--snapshotter", "overlayfs", &name]))?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn attestations_are_kept_or_named() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("attested").await?;
    let images = fixture.push_index().await?;
    let attestations = fixture.push_attestations(&images).await?;
    let inner = fixture.client.manifest("app", "attested").await?;
    let outer = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [descriptor(INDEX, &inner.bytes)]});
    fixture
        .client
        .put_manifest("app", "nested", INDEX, outer.to_string().into())
        .await?;
    for tag in ["nested", "attested"] {
        let log = fixture.nydusify("copy", &format!("app:{tag}"), &format!("{tag}:1"), &["--all-platforms"])?;
        let copy = fixture.client.manifest(tag, "1").await?;
        let source = fixture.client.manifest("app", tag).await?;
        ensure!(
            copy.digest == source.digest && !log.contains("left out"),
            "{tag} was changed: {log}"
        );
        fixture.document(tag, &attestations[1]).await?;
    }

    let signature = format!("{}.sig", inner.digest.replace(':', "-"));
    fixture
        .client
        .put_manifest("app", &signature, INDEX, outer.to_string().into())
        .await?;
    let log = fixture.nydusify("copy", "app:attested", "one:1", &[])?;
    for omitted in [&images[1], &attestations[0], &attestations[1], &signature] {
        ensure!(log.contains(omitted), "{omitted} is not named: {log}");
    }

    let log = fixture.nydusify("convert", "app:attested", "merged:1", &["--merge-platform"])?;
    let merged = fixture.document("merged", "1").await?;
    ensure!(
        merged["manifests"][2]["digest"] == attestations[0].as_str(),
        "the merged index is {merged}"
    );
    ensure!(
        log.contains(&attestations[1]) && !log.contains(&attestations[0]),
        "{log}"
    );

    let log = fixture.nydusify("check", "app:attested", "one:1", &[])?;
    ensure!(
        log.contains("not compared in the source's") && log.contains(&images[1]),
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn referrer_links_source_to_target() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("referrer").await?;
    fixture.convert("app", &["--with-referrer"])?;
    let source = fixture.client.manifest("app", "1").await?;
    let made = fixture.client.manifest("app", "nydus").await?;
    let manifest: Value = serde_json::from_slice(&made.bytes)?;
    ensure!(
        manifest["subject"]["digest"] == source.digest.as_str(),
        "the subject is {}",
        manifest["subject"]
    );
    let known = fixture.client.referrers("app", &source.digest, None).await?;
    let found: Vec<_> = known.iter().map(|entry| entry.digest.clone()).collect();
    ensure!(found == [made.digest], "the referrers are {found:?}");
    Ok(())
}

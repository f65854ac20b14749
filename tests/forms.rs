//! The commands of `nydusify`, against a registry with the smoke image.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_backend::registry::{BlobRequest, Client};
use nydus_rafs::{Bootstrap, Compressor};
use nydus_tests::authority::Authority;
use nydus_tests::containerd::{Containerd, Options};
use nydus_tests::converted::Converted;
use nydus_tests::front::Front;
use nydus_tests::fuse::Mounted;
use nydus_tests::liar::descriptor;
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::process::{Process, READY, run, shoal};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::{Scratch, mounts_below};
use nydus_tests::tree::{self, Table};
use nydus_tests::{image, smoke};
use serde_json::{Value, json};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("docker-registry"), Need::Program("busybox")];

struct Bed {
    registry: Registry,
    client: Client,
    scratch: Scratch,
}

impl Bed {
    async fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        image::push(&client, "app", "1", &smoke::layers()?, json!({"Cmd": ["/bin/sh"]})).await?;
        Ok(Self { scratch, registry, client })
    }

    /// Converts `app:1` to `target:nydus`.
    fn convert(&self, target: &str, arguments: &[&str]) -> Result<String> {
        self.convert_from("app:1", target, arguments)
    }

    fn convert_from(&self, source: &str, target: &str, arguments: &[&str]) -> Result<String> {
        let host = &self.registry.host;
        let mut command = Command::new(shoal("nydusify")?);
        command.args([
            "convert",
            "--source",
            &format!("{host}/{source}"),
            "--target",
            &format!("{host}/{target}:nydus"),
        ]);
        run(command.arg("--work-dir").arg(self.scratch.path().join("work")).args(arguments))
    }

    async fn pulled(&self, target: &str) -> Result<Converted> {
        Converted::pull(&self.client, target, "nydus", &self.scratch.dir(target)?).await
    }

    fn mounted(&self, image: &Converted, target: &str) -> Result<Table> {
        let fuse = Mounted::localfs(&image.bootstrap, &image.blobs, &self.scratch.dir(&format!("{target}-mount"))?)?;
        tree::read(&fuse.path).context("reading the mount")
    }
}

fn opened(path: &Path) -> Result<Bootstrap<Vec<u8>>> {
    Ok(Bootstrap::open(std::fs::read(path)?)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_form_shows_the_same_files() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("forms").await?;
    bed.convert("plain", &[])?;
    let plain = bed.pulled("plain").await?;
    let wanted = tokio::task::block_in_place(|| bed.mounted(&plain, "plain"))?;
    ensure!(wanted.len() > 200, "the image has only {} entries", wanted.len());
    let forms: [(&str, &[&str], u8, Compressor); 7] = [
        ("v5", &["--fs-version", "5"], 5, Compressor::Zstd),
        ("v5-lz4", &["--fs-version", "5", "--compressor", "lz4_block", "--fs-align-chunk"], 5, Compressor::Lz4Block),
        ("none", &["--compressor", "none"], 6, Compressor::None),
        ("lz4", &["--compressor", "lz4_block", "--fs-chunk-size", "0x1000"], 6, Compressor::Lz4Block),
        ("batch", &["--batch-size", "0x40000"], 6, Compressor::Zstd),
        ("ref", &["--oci-ref"], 6, Compressor::Gzip),
        ("oci", &["--oci", "--no-verify"], 6, Compressor::Zstd),
    ];
    for (name, arguments, version, compressor) in forms {
        bed.convert(name, arguments).context(name)?;
        let image = bed.pulled(name).await.context(name)?;
        let found = tokio::task::block_in_place(|| bed.mounted(&image, name)).context(name)?;
        let lines = tree::differences(&found, &wanted, |_, _, _| ());
        ensure!(lines.is_empty(), "{name} shows other files:\n  {}", lines.join("\n  "));
        let bootstrap = opened(&image.bootstrap)?;
        ensure!(bootstrap.version() == version, "{name} has version {}", bootstrap.version());
        ensure!(!bootstrap.prefetch()?.is_empty(), "{name}: nothing is predicted of the start of its shell");
        let stored = bootstrap.flags().compressor();
        ensure!(stored == compressor, "{name} is compressed with {stored:?}");
        let last = image.manifest["layers"].as_array().and_then(|layers| layers.last()).context("a bootstrap layer")?;
        if name == "ref" {
            // Read from the registry: the original layers, and their chunk tables from separate blobs.
            let dir = bed.scratch.dir("ref-registry")?;
            let config = json!({
                "device": {
                    "backend": {"type": "registry", "config": {"scheme": "http", "host": bed.registry.host, "repo": name}},
                    "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache")}},
                },
                "mode": "direct", "digest_validate": true, "enable_xattr": true,
            });
            let fuse = Mounted::start(&image.bootstrap, &config, &dir)?;
            let found = tokio::task::block_in_place(|| tree::read(&fuse.path))?;
            let lines = tree::differences(&found, &wanted, |_, _, _| ());
            ensure!(lines.is_empty(), "{name} shows other files over a registry:\n  {}", lines.join("\n  "));
        }
        let told = &last["annotations"]["containerd.io/snapshot/nydus-fs-version"];
        ensure!(*told == version.to_string().as_str(), "{name} says version {told}");
    }
    Ok(())
}

impl Bed {
    /// Pushes an index of the image for two platforms under `app:both`; returns the digests of its manifests.
    async fn push_index(&self) -> Result<Vec<String>> {
        let mut entries = Vec::new();
        let manifest: Value = serde_json::from_slice(&self.client.manifest("app", "1").await?.bytes)?;
        for architecture in [HOST, OTHER] {
            let mut manifest = manifest.clone();
            let digest = manifest["config"]["digest"].as_str().context("a digest")?;
            let bytes = self.client.blob("app", digest, &BlobRequest::default()).await?.read(1 << 20).await?;
            let mut config: Value = serde_json::from_slice(&bytes)?;
            config["architecture"] = architecture.into();
            let bytes = serde_json::to_vec(&config)?;
            let config = descriptor(CONFIG, &bytes);
            self.client.push_blob("app", config["digest"].as_str().unwrap_or_default(), bytes.into()).await?;
            manifest["config"] = config;
            let bytes = serde_json::to_vec(&manifest)?;
            let mut entry = descriptor(MANIFEST, &bytes);
            let digest = entry["digest"].as_str().unwrap_or_default().to_owned();
            self.client.put_manifest("app", &digest, MANIFEST, bytes.into()).await?;
            entry["platform"] = json!({"architecture": architecture, "os": "linux"});
            entries.push(entry);
        }
        let digests = entries.iter().map(|entry| entry["digest"].as_str().unwrap_or_default().to_owned()).collect();
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        self.client.put_manifest("app", "both", INDEX, serde_json::to_vec(&index)?.into()).await?;
        Ok(digests)
    }

    fn convert_both(&self, target: &str, arguments: &[&str]) -> Result<String> {
        let host = &self.registry.host;
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["convert", "--source", &format!("{host}/app:both")]);
        command.args(["--target", &format!("{host}/{target}:nydus")]);
        run(command.arg("--work-dir").arg(self.scratch.path().join("work")).args(arguments))
    }

    async fn document(&self, repo: &str, target: &str) -> Result<Value> {
        Ok(serde_json::from_slice(&self.client.manifest(repo, target).await?.bytes)?)
    }
}

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const HOST: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
const OTHER: &str = "s390x";

#[tokio::test(flavor = "multi_thread")]
async fn an_index_is_converted_whole_in_part_or_beside_the_original() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let bed = Bed::new("index").await?;
    let sources = bed.push_index().await?;
    bed.convert_both("all", &["--all-platforms"])?;
    let all = bed.document("all", "nydus").await?;
    let platforms = |index: &Value| -> Vec<String> {
        let entries = index["manifests"].as_array().into_iter().flatten();
        entries.map(|entry| entry["platform"]["architecture"].as_str().unwrap_or("none").to_owned()).collect()
    };
    ensure!(platforms(&all) == [HOST, OTHER], "the index is {all}");

    bed.convert_both("one", &["--platform", &format!("linux/{OTHER}")])?;
    let one = bed.document("one", "nydus").await?;
    let from = &one["annotations"]["containerd.io/snapshot/nydus-source-digest"];
    ensure!(*from == sources[1].as_str(), "the platform was not heeded: {one}");

    bed.convert_both("merged", &["--merge-platform"])?;
    let merged = bed.document("merged", "nydus").await?;
    ensure!(platforms(&merged) == [HOST, HOST], "the merged index is {merged}");
    ensure!(merged["manifests"][0]["digest"] == sources[0].as_str(), "the original is not first, or not the original");
    let kind = "application/vnd.nydus.image.manifest.v1+json";
    ensure!(merged["manifests"][1]["artifactType"] == kind, "the converted one is not told apart: {merged}");

    // A client without nydus support still gets the original.
    let options = Options::plain(&bed.registry.host);
    let containerd = Containerd::start(&bed.scratch.dir("ctd")?, &options)?;
    let name = format!("{}/merged:nydus", bed.registry.host);
    run(containerd.ctr().args(["images", "pull", "--plain-http", "--snapshotter", "overlayfs", &name]))?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_converted_image_is_found_from_its_original() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("referrer").await?;
    bed.convert("app", &["--with-referrer"])?;
    let source = bed.client.manifest("app", "1").await?;
    let made = bed.client.manifest("app", "nydus").await?;
    let manifest: Value = serde_json::from_slice(&made.bytes)?;
    ensure!(manifest["subject"]["digest"] == source.digest.as_str(), "the subject is {}", manifest["subject"]);
    let known = bed.client.referrers("app", &source.digest, None).await?;
    let found: Vec<_> = known.manifests().iter().map(|entry| entry.digest().to_string()).collect();
    ensure!(found == [made.digest], "the referrers are {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_the_same_image_with_everything_that_it_needs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("copy").await?;
    bed.convert("ref", &["--oci-ref"])?;
    let made = bed.client.manifest("ref", "nydus").await?;
    let other = Registry::start(&bed.scratch.dir("other")?)?;
    let archive = bed.scratch.path().join("copy.tar");
    let copy = |from: String, to: String| -> Result<String> {
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["copy", "--source", &from, "--target", &to]);
        run(command.arg("--work-dir").arg(bed.scratch.path().join("work")))
    };
    copy(format!("{}/ref:nydus", bed.registry.host), format!("file://{}", archive.display()))?;
    copy(format!("file://{}", archive.display()), format!("{}/far:copied", other.host))?;
    let client = image::client(&other.host)?;
    ensure!(client.manifest("far", "copied").await?.digest == made.digest, "the copy is another image");
    // The copy includes the referenced layers.
    Converted::pull(&client, "far", "copied", &bed.scratch.dir("pulled")?).await?;
    // Converting a nydus image copies it.
    let mut convert = Command::new(shoal("nydusify")?);
    convert.args(["convert", "--source", &format!("{}/ref:nydus", bed.registry.host)]);
    convert.args(["--target", &format!("{}/near:passed", other.host)]);
    run(convert.arg("--work-dir").arg(bed.scratch.path().join("work")))?;
    ensure!(client.manifest("near", "passed").await?.digest == made.digest, "a nydus image was changed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_fails_is_explained() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("openssl")]) {
        return Ok(());
    }
    let bed = Bed::new("login").await?;
    let authority = Authority::make(&bed.scratch.dir("authority")?)?;
    let front = Front::start(&bed.registry.host, &authority).await?;
    let docker = bed.scratch.dir("docker")?;
    let config = docker.join("config.json");
    let refused = || -> Result<String> {
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["convert", "--source", &format!("{}/app:1", front.host), "--target", "localhost:1/x:1"]);
        command.arg("--work-dir").arg(bed.scratch.path().join("work"));
        command.env("DOCKER_CONFIG", &docker).env("SSL_CERT_FILE", authority.ca());
        Ok(format!("{:#}", run(&mut command).err().context("it was let in")?))
    };
    let says = |said: &str, words: &[&str]| -> Result<()> {
        for word in words {
            ensure!(said.contains(word), "`{word}` is not in: {said}");
        }
        Ok(())
    };
    says(&refused()?, &["no Docker configuration", &format!("docker login {}", front.host), "401"])?;
    std::fs::write(&config, "{}")?;
    says(&refused()?, &["has no entry", &config.display().to_string(), "docker login", "401"])?;
    std::fs::write(&config, front.docker_config().replace("\"auth\":\"", "\"auth\":\"eDp5\", \"was\":\""))?;
    says(&refused()?, &[&format!("used entry `{}`", front.host), &config.display().to_string(), "/token", "401"])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_chunk_dictionary_holds_is_used_and_brought_along() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("dictionary").await?;
    bed.convert("base", &[])?;
    let base = bed.pulled("base").await?;
    let wanted = tokio::task::block_in_place(|| bed.mounted(&base, "base"))?;
    let named = format!("bootstrap:registry:{}/base:nydus", bed.registry.host);
    bed.convert("derived", &["--chunk-dict", &named])?;
    let derived = bed.pulled("derived").await?;
    let found = tokio::task::block_in_place(|| bed.mounted(&derived, "derived"))?;
    let lines = tree::differences(&found, &wanted, |_, _, _| ());
    ensure!(lines.is_empty(), "with a dictionary it shows other files:\n  {}", lines.join("\n  "));
    let (known, used) = (blob_names(&base)?, blob_names(&derived)?);
    ensure!(used == known, "the same image was stored again: {used:?}, not {known:?}");
    let local = format!("bootstrap:local:{}", base.bootstrap.display());
    let said = bed.convert("elsewhere", &["--chunk-dict", &local]).err().context("blobs that nobody brings")?;
    ensure!(format!("{said:#}").contains("of the chunk dictionary is not in"), "{said:#}");
    bed.convert("base", &["--chunk-dict", &local])?;
    Ok(())
}

/// Returns the sorted blob IDs of an image.
fn blob_names(image: &Converted) -> Result<Vec<String>> {
    let mut names: Vec<_> = opened(&image.bootstrap)?.blobs().iter().map(|blob| blob.id.to_string()).collect();
    names.sort();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dictionary_of_two_images_names_what_they_share_and_the_next_image_uses_it() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("common").await?;
    let own = |name: &str| -> Result<image::Layer> {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(9000);
        tar.append_data(&mut header, name, &*name.repeat(9000).as_bytes()[..9000].to_vec())?;
        image::Layer::new(&tar.into_inner()?)
    };
    for version in ["5", "6"] {
        let mut names = Vec::new();
        for number in 1..=3 {
            let (source, target) = (format!("app:v{number}"), format!("app{number}-{version}"));
            let layers = [&smoke::layers()?[..], &[own(&format!("own{number}"))?]].concat();
            image::push(&bed.client, "app", &format!("v{number}"), &layers, json!({"Cmd": ["/bin/sh"]})).await?;
            bed.convert_from(&source, &target, &["--fs-version", version])?;
            names.push(blob_names(&bed.pulled(&target).await?)?);
        }
        let host = &bed.registry.host;
        let sources = format!("{host}/app1-{version}:nydus,{host}/app2-{version}:nydus");
        let dictionary = format!("dictionary{version}");
        let mut command = Command::new(shoal("nydusify")?);
        command.args([
            "chunkdict",
            "generate",
            "--sources",
            &sources,
            "--target",
            &format!("{host}/{dictionary}:nydus"),
        ]);
        run(command.arg("--work-dir").arg(bed.scratch.path().join("work")))?;
        bed.check(&dictionary, None)?;
        let made = bed.pulled(&dictionary).await?;
        let shared: Vec<_> = names[0].iter().filter(|name| names[1].contains(name)).cloned().collect();
        ensure!(names[0].len() > shared.len() && !shared.is_empty(), "the images are not what they are meant to be");
        ensure!(blob_names(&made)? == shared, "v{version}: the dictionary has other blobs than the images share");
        // Each file is one chunk, so reading it verifies the digest.
        let files = tokio::task::block_in_place(|| bed.mounted(&made, &dictionary))?;
        ensure!(files.len() > 10, "v{version}: the dictionary has {} entries", files.len());

        let plain = bed.pulled(&format!("app3-{version}")).await?;
        let wanted = tokio::task::block_in_place(|| bed.mounted(&plain, "wanted"))?;
        let target = format!("third{version}");
        let named = format!("bootstrap:registry:{host}/{dictionary}:nydus");
        bed.convert_from("app:v3", &target, &["--fs-version", version, "--chunk-dict", &named])?;
        let third = bed.pulled(&target).await?;
        ensure!(blob_names(&third)? == names[2], "v{version}: what the dictionary names was stored again");
        let found = tokio::task::block_in_place(|| bed.mounted(&third, &target))?;
        let lines = tree::differences(&found, &wanted, |_, _, _| ());
        ensure!(lines.is_empty(), "v{version}: with the dictionary it shows other files:\n  {}", lines.join("\n  "));
        let data = third.manifest["layers"].as_array().map_or(0, Vec::len) - 1;
        ensure!(data >= names[2].len(), "v{version}: the manifest names {data} blobs");
    }
    Ok(())
}

impl Bed {
    fn check(&self, target: &str, source: Option<&str>) -> Result<String> {
        let host = &self.registry.host;
        let mut command = Command::new(shoal("nydusify")?);
        command.args(["check", "--target", &format!("{host}/{target}:nydus")]);
        if let Some(source) = source {
            command.args(["--source", &format!("{host}/{source}")]);
        }
        run(command.arg("--work-dir").arg(self.scratch.path().join("output")))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_tells_an_image_from_one_that_is_not_its_source() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let bed = Bed::new("check").await?;
    for (name, arguments) in [("six", &[][..]), ("five", &["--fs-version", "5"]), ("original", &["--oci-ref"])] {
        bed.convert(name, arguments)?;
        bed.check(name, None).with_context(|| name.to_owned())?;
        bed.check(name, Some("app:1")).with_context(|| name.to_owned())?;
    }
    for left in [
        "source/oci_manifest.json",
        "source/oci_config.json",
        "target/nydus_manifest.json",
        "target/nydus_config.json",
        "target/nydus_bootstrap/image/image.boot",
    ] {
        ensure!(bed.scratch.path().join("output").join(left).is_file(), "{left} is not left in the work directory");
    }
    let at = bed.scratch.path().join("image-fs");
    let mut mount = Command::new(shoal("nydusify")?);
    mount.args(["mount", "--target", &format!("{}/six:nydus", bed.registry.host), "--mount-path"]).arg(&at);
    mount.arg("--work-dir").arg(bed.scratch.path().join("mount"));
    let mut mounted = Process::start("nydusify", mount, &bed.scratch.path().join("mount.log"))?;
    mounted.wait_until(READY, || at.join("data/random").exists())?;
    ensure!(std::fs::read(at.join("data/random"))? == smoke::random(), "the mount shows another file");
    mounted.stop(Duration::from_secs(20))?;
    ensure!(
        mounts_below(&at).is_empty() && !bed.scratch.path().join("mount").exists(),
        "something is left of the mount"
    );

    // An extra file, another command, a layer without its annotation, and a missing blob.
    let mut layers = smoke::layers()?;
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(4);
    tar.append_data(&mut header, "etc/more", &b"more"[..])?;
    let more = image::Layer::new(&tar.into_inner()?)?;
    let told = |result: Result<String>| result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    image::push(&bed.client, "app", "other", &[&layers[..], &[more]].concat(), json!({"Cmd": ["/bin/sh"]})).await?;
    let text = told(bed.check("six", Some("app:other")));
    ensure!(text.contains("etc"), "another source is not told: {text}");
    image::push(&bed.client, "app", "command", &layers.split_off(0), json!({"Cmd": ["/bin/other"]})).await?;
    let text = told(bed.check("six", Some("app:command")));
    ensure!(text.contains("configuration") && text.contains("/bin/other"), "another command is not told: {text}");

    let mut manifest: Value = serde_json::from_slice(&bed.client.manifest("six", "nydus").await?.bytes)?;
    let media_type = manifest["mediaType"].as_str().context("a media type")?.to_owned();
    let whole = manifest.clone();
    manifest["layers"][0]["annotations"] = json!({});
    bed.client.put_manifest("six", "nydus", &media_type, serde_json::to_vec(&manifest)?.into()).await?;
    let text = told(bed.check("six", None));
    ensure!(text.contains("nydus-blob"), "a layer without its mark is not told: {text}");
    manifest.clone_from(&whole);
    manifest["layers"][0]["digest"] = manifest["layers"][1]["digest"].clone();
    bed.client.put_manifest("six", "nydus", &media_type, serde_json::to_vec(&manifest)?.into()).await?;
    let text = told(bed.check("six", None));
    ensure!(text.contains("does not name it"), "a blob that is not named is not told: {text}");
    Ok(())
}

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

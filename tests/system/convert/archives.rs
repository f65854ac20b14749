//! Archives and OCI layouts as source and target of a conversion: containerd exports and imports, legacy `docker save`
//! archives, and directories.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::Client;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, smoke, tree};
use nydus_tests::needs::{CONTAINERD, met, skip_optional};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

struct Fixture {
    registry: Registry,
    client: Client,
    /// The layers of the converted image in the registry.
    expected: Value,
    scratch: Scratch,
}

impl Fixture {
    async fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        image::push(&client, "app", "1", &smoke::layers()?, json!({"Cmd": ["/bin/sh"]})).await?;
        let mut fixture = Self {
            scratch,
            registry,
            client,
            expected: Value::Null,
        };
        fixture.convert(&[])?;
        fixture.expected = fixture.layers_in_registry().await?;
        Ok(fixture)
    }

    fn name(&self, tag: &str) -> String {
        format!("{}/app:{tag}", self.registry.host)
    }

    fn convert(&self, arguments: &[&str]) -> Result<String> {
        run(nydusify(
            "convert",
            &self.name("1"),
            &self.name("nydus"),
            &self.scratch.path().join("work"),
        )?
        .args(arguments))
    }

    async fn layers_in_registry(&self) -> Result<Value> {
        let manifest: Value = serde_json::from_slice(&self.client.manifest("app", "nydus").await?.bytes)?;
        Ok(manifest["layers"].clone())
    }

    /// Checks that an OCI layout contains the same layers as the registry.
    fn check_layout(&self, dir: &Path) -> Result<()> {
        let read = |path: PathBuf| -> Result<Value> {
            let bytes = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            Ok(serde_json::from_slice(&bytes)?)
        };
        let blob = |descriptor: &Value| {
            dir.join("blobs")
                .join(descriptor["digest"].as_str().unwrap_or_default().replace(':', "/"))
        };
        ensure!(
            read(dir.join("oci-layout"))? == json!({"imageLayoutVersion": "1.0.0"}),
            "invalid oci-layout"
        );
        let index = read(dir.join("index.json"))?;
        let root = &index["manifests"][0];
        ensure!(
            root["annotations"]["io.containerd.image.name"] == self.name("nydus"),
            "the image has no name: {root}"
        );
        let manifest = read(blob(root))?;
        ensure!(
            manifest["layers"] == self.expected,
            "the layers differ from the registry's: {manifest}"
        );
        for descriptor in manifest["layers"]
            .as_array()
            .into_iter()
            .flatten()
            .chain([&manifest["config"]])
        {
            let path = blob(descriptor);
            let bytes = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            let digest = format!("sha256:{}", nydus_rafs::Algorithm::Sha256.digest(&bytes));
            ensure!(
                descriptor["digest"] == digest.as_str(),
                "digest mismatch for {}",
                path.display()
            );
        }
        Ok(())
    }

    fn unpacked(&self, archive: &Path) -> Result<PathBuf> {
        let dir = self.scratch.dir("unpacked")?;
        std::fs::remove_dir_all(&dir)?;
        tar::Archive::new(File::open(archive)?).unpack(&dir)?;
        Ok(dir)
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("scratch paths are UTF-8")
}

#[tokio::test(flavor = "multi_thread")]
async fn containerd_export_converts_and_imports() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("archive").await?;
    let options = Options::plain(&fixture.registry.host);
    let containerd = Containerd::start(&fixture.scratch.dir("ctd")?, &options)?;
    run(containerd.ctr().args([
        "images",
        "pull",
        "--plain-http",
        "--snapshotter",
        "overlayfs",
        &fixture.name("1"),
    ]))?;
    let (exported, packed) = (
        fixture.scratch.path().join("exported.tar"),
        fixture.scratch.path().join("exported.tar.gz"),
    );
    run(containerd
        .ctr()
        .args(["images", "export", text(&exported), &fixture.name("1")]))?;
    let mut gzip = flate2::write::GzEncoder::new(File::create(&packed)?, flate2::Compression::fast());
    gzip.write_all(&std::fs::read(&exported)?)?;
    gzip.finish()?;

    let made = fixture.scratch.path().join("made.tar");
    fixture.convert(&["--source-archive", text(&exported), "--target-archive", text(&made)])?;
    fixture.check_layout(&fixture.unpacked(&made)?)?;
    run(containerd.ctr().args(["images", "import", "--no-unpack", text(&made)]))?;
    let images = run(containerd.ctr().args(["images", "ls", "-q"]))?;
    ensure!(
        images.lines().any(|line| line == fixture.name("nydus")),
        "containerd did not import it by name: {images}"
    );
    ensure!(
        run(containerd.ctr().args(["images", "check"]))?.contains("complete"),
        "the import is incomplete"
    );

    let dir = fixture.scratch.dir("layout")?;
    fixture.convert(&["--source-archive", text(&packed), "--target-archive", text(&dir)])?;
    fixture.check_layout(&dir)?;
    // Mount the blobs in place: from the layout, and from containerd's content store.
    let image = Converted::pull(&fixture.client, "app", "nydus", &fixture.scratch.dir("pulled")?).await?;
    let imported = containerd
        .dir
        .join("root/io.containerd.content.v1.content/blobs/sha256");
    for (name, blobs) in [("from-layout", dir.join("blobs/sha256")), ("from-import", imported)] {
        let fuse = Mounted::localfs(&image.bootstrap, &blobs, &fixture.scratch.dir(name)?)?;
        let sum = nydus_rafs::Algorithm::Sha256.digest(&std::fs::read(fuse.path.join("data/random"))?);
        ensure!(
            sum == nydus_rafs::Algorithm::Sha256.digest(&smoke::random()),
            "{name}: wrong file content"
        );
        ensure!(tree::read(&fuse.path)?.len() > 200, "{name}: files are missing");
    }
    // From a directory to the registry.
    let source = fixture.unpacked(&exported)?;
    fixture.convert(&["--source-archive", text(&source)])?;
    ensure!(
        fixture.layers_in_registry().await? == fixture.expected,
        "converting from a directory gives other layers"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn imported_image_runs_from_content_store() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("imported").await?;
    let made = fixture.scratch.path().join("made.tar");
    fixture.convert(&["--target-archive", text(&made)])?;
    let binary = nydus_tests::node::containerd::custom_binaries().pop();
    let stack = Stack::for_imports(&fixture.scratch.dir("stack")?, binary)?;
    let name = fixture.name("nydus");
    drop(fixture.registry);
    // Without the transfer service, the client unpacks an import and passes no layer annotations to the snapshotter.
    let version = stack.containerd.version();
    if version.trim_start_matches('v').starts_with("1.6.") {
        skip_optional(format_args!("containerd 1.7 or newer, not {version}"));
        return Ok(());
    }
    run(stack.ctr().args([
        "images",
        "import",
        "--local=false",
        "--snapshotter",
        "nydus",
        text(&made),
    ]))?;
    let sum = nydus_rafs::Algorithm::Sha256.digest(&smoke::random());
    let output = stack
        .output(&name, "imported", &["/bin/sh", "-c", "sha256sum /data/random"])
        .with_context(|| stack.log())?;
    ensure!(output.starts_with(&sum.to_string()), "wrong checksum: {output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn legacy_docker_archive_converts() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("docker").await?;
    let tars = smoke::tars()?;
    let diff_ids: Vec<_> = tars
        .iter()
        .map(|tar| format!("sha256:{}", nydus_rafs::Algorithm::Sha256.digest(tar)))
        .collect();
    let config = json!({"architecture": "amd64", "os": "linux", "config": {"Cmd": ["/bin/sh"]}, "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    // Docker writes plain tars; other tools compress them under the same names.
    let names: Vec<_> = (0..tars.len()).map(|number| format!("{number}/layer.tar")).collect();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tars[1])?;
    let layers = [
        tars[0].clone(),
        gzip.finish()?,
        zstd::encode_all(tars[2].as_slice(), 1)?,
    ];
    let saved = json!([{"Config": "config.json", "RepoTags": ["app:1"], "Layers": names}]);
    let path = fixture.scratch.path().join("saved.tar");
    let mut archive = tar::Builder::new(File::create(&path)?);
    let mut add = |name: &str, bytes: &[u8]| -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, name, bytes)?;
        Ok(())
    };
    for (name, layer) in names.iter().zip(&layers) {
        add(name, layer)?;
    }
    add("config.json", config.to_string().as_bytes())?;
    add("manifest.json", saved.to_string().as_bytes())?;
    archive.into_inner()?;
    let dir = fixture.scratch.path().join("layout/");
    fixture.convert(&[
        "--source-archive",
        text(&path),
        "--oci",
        "--target-archive",
        &format!("{}/", text(&dir)),
    ])?;
    fixture.check_layout(&dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_archives_are_reported() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("odd").await?;
    let dir = fixture.scratch.path().join("layout/");
    fixture.convert(&["--target-archive", &format!("{}/", text(&dir))])?;
    let target = fixture.scratch.path().join("never.tar");
    let fails = |source: &Path, words: &[&str]| -> Result<()> {
        let arguments = ["--source-archive", text(source), "--target-archive", text(&target)];
        let output = format!(
            "{:#}",
            fixture.convert(&arguments).err().context("the source was accepted")?
        );
        for word in words {
            ensure!(output.contains(word), "`{word}` is not in: {output}");
        }
        ensure!(!target.exists(), "the target file exists");
        Ok(())
    };
    let junk = fixture.scratch.path().join("junk");
    fails(&junk, &["--source-archive", "junk", "No such file"])?;
    std::fs::write(&junk, "no archive at all")?;
    fails(&junk, &["--source-archive", "junk"])?;
    std::fs::write(&junk, image::rawtar::tar(&[]))?;
    fails(&junk, &["junk", "index.json", "manifest.json"])?;
    let index = dir.join("index.json");
    let good = std::fs::read_to_string(&index)?;
    std::fs::write(&index, "{")?;
    fails(&dir, &["index.json", "is invalid"])?;
    std::fs::write(&index, json!({"schemaVersion": 2, "manifests": []}).to_string())?;
    fails(&dir, &["any image"])?;
    let mut two: Value = serde_json::from_str(&good)?;
    let mut other = two["manifests"][0].clone();
    other["annotations"] = json!({"io.containerd.image.name": "elsewhere/app:2"});
    two["manifests"].as_array_mut().context("a list")?.push(other);
    std::fs::write(&index, two.to_string())?;
    fails(&dir, &["several images", "elsewhere/app:2", "--source"])?;
    Ok(())
}

//! ModelPack and ORAS artifacts as sources.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::registry::BlobRequest;
use nydus_test_support::registry::{MockRegistry, descriptor};
use nydus_tests::image::rawtar::{Entry, dir, file, symlink, tar};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{Layer, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, run};
use serde_json::{Value, json};

use super::{Fixture, NEEDS};

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const MODEL: &str = "application/vnd.cncf.model.manifest.v1+json";
const OCI_TAR: &str = "application/vnd.oci.image.layer.v1.tar";
const METADATA: &str = "org.cncf.model.file.metadata+json";
const TITLE: &str = "org.opencontainers.image.title";

#[derive(Clone)]
struct Blob {
    descriptor: Value,
    bytes: Vec<u8>,
}

impl Blob {
    fn new(media_type: &str, bytes: impl AsRef<[u8]>) -> Self {
        Self {
            descriptor: descriptor(media_type, bytes.as_ref()),
            bytes: bytes.as_ref().to_vec(),
        }
    }

    fn with(mut self, key: &str, value: &str) -> Self {
        self.descriptor["annotations"][key] = value.into();
        self
    }

    fn digest(&self) -> &str {
        self.descriptor["digest"].as_str().expect("a descriptor has a digest")
    }
}

fn model_layer(kind: &str, bytes: impl AsRef<[u8]>) -> Blob {
    Blob::new(&format!("application/vnd.cncf.model.{kind}"), bytes)
}

fn raw(path: &str, bytes: impl AsRef<[u8]>) -> Blob {
    model_layer("weight.v1.raw", bytes).with("org.cncf.model.filepath", path)
}

fn tarred(entries: &[Entry]) -> Blob {
    model_layer("code.v1.tar", tar(entries))
}

struct Artifact {
    config: Blob,
    layers: Vec<Blob>,
}

impl Artifact {
    fn model(layers: Vec<Blob>) -> Self {
        let ids: Vec<_> = layers.iter().map(Blob::digest).collect();
        let config = json!({"descriptor": {}, "config": {}, "modelfs": {"type": "layers", "diffIds": ids}});
        Self {
            config: Blob::new("application/vnd.cncf.model.config.v1+json", config.to_string()),
            layers,
        }
    }

    fn oras(layers: Vec<Blob>) -> Self {
        Self {
            config: Blob::new("application/vnd.oci.empty.v1+json", "{}"),
            layers,
        }
    }

    fn manifest(&self) -> Value {
        let layers: Vec<_> = self.layers.iter().map(|layer| &layer.descriptor).collect();
        json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": self.config.descriptor, "layers": layers})
    }

    fn write_layout(&self, dir: &Path) -> Result<()> {
        let manifest = Blob::new(MANIFEST, self.manifest().to_string());
        std::fs::create_dir_all(dir.join("blobs/sha256"))?;
        for blob in self.layers.iter().chain([&self.config, &manifest]) {
            std::fs::write(dir.join("blobs").join(blob.digest().replace(':', "/")), &blob.bytes)?;
        }
        let index = json!({"schemaVersion": 2, "manifests": [manifest.descriptor]});
        Ok(std::fs::write(dir.join("index.json"), index.to_string())?)
    }
}

/// Converts from a registry that accepts any artifact, to `model:nydus` in a real one.
struct Conversion {
    source: MockRegistry,
    fixture: Fixture,
}

impl Conversion {
    async fn new(purpose: &str) -> Result<Self> {
        Ok(Self {
            source: MockRegistry::start(),
            fixture: Fixture::new(purpose).await?,
        })
    }

    /// Makes `artifact` the source, and returns its descriptor.
    fn serve(&self, artifact: &Artifact) -> Value {
        let repo = self.source.repository("model");
        for blob in artifact.layers.iter().chain([&artifact.config]) {
            repo.blob_as(&blob.descriptor, &blob.bytes);
        }
        repo.document_as("1", MANIFEST, &artifact.manifest());
        repo.document(MANIFEST, &artifact.manifest())
    }

    fn target(&self) -> String {
        format!("{}/model:nydus", self.fixture.registry.host)
    }

    fn run(&self, verb: &str, arguments: &[&str]) -> Result<String> {
        let source = format!("{}/model:1", self.source.host);
        run(nydusify(verb, &source, &self.target(), &self.fixture.scratch.path().join(verb))?.args(arguments))
    }

    /// Returns the message of a command that must fail.
    fn refusal(&self, verb: &str, arguments: &[&str]) -> Result<String> {
        let error = self.run(verb, arguments).err().context("it succeeded")?.to_string();
        let (command, message) = error.split_once('\n').context("it printed nothing")?;
        ensure!(command.ends_with("exit status: 1:"), "it crashed: {error}");
        Ok(message.to_owned())
    }

    async fn manifest(&self, target: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.fixture.client.manifest("model", target).await?.bytes,
        )?)
    }

    async fn config(&self, manifest: &Value) -> Result<Value> {
        let digest = manifest["config"]["digest"].as_str().context("a digest")?;
        let blob = self
            .fixture
            .client
            .blob("model", digest, &BlobRequest::default())
            .await?;
        Ok(serde_json::from_slice(&blob.read(1 << 20).await?)?)
    }

    async fn mounted(&self) -> Result<Table> {
        self.fixture.mounted(&self.fixture.pulled("model").await?, "model")
    }
}

/// Compares the regular files of `table` by path, mode and content, and checks that root owns everything.
fn ensure_files(table: &Table, expected: &[(&str, u32, &[u8])]) -> Result<()> {
    let found: BTreeMap<PathBuf, (u32, Digest)> = table
        .iter()
        .filter_map(|(path, record)| Some((path.clone(), (record.permissions, record.content?))))
        .collect();
    let expected = expected
        .iter()
        .map(|&(path, mode, bytes)| (path.into(), (mode, Algorithm::Sha256.digest(bytes))));
    ensure!(found == expected.collect(), "the files are {found:#?}");
    ensure!(
        table.values().all(|record| (record.uid, record.gid) == (0, 0)),
        "root does not own all of {table:#?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn model_becomes_image_of_its_files() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let conversion = Conversion::new("modelpack").await?;
    let weights = smoke::random();
    let long = format!("{}/é", "d".repeat(255));
    let gzip = Layer::of(&[dir("code").mode(0o755), file("code/b.py", "b")])?.gzip;
    let mut model = Artifact::model(vec![
        raw("model.safetensors", &weights),
        raw("./copy/model.safetensors", &weights),
        raw("empty", ""),
        raw(&long, "long").with(METADATA, r#"{"mode":0}"#),
        raw("run.sh", "run").with(METADATA, &json!({"mode": 0o4755, "uid": 1000}).to_string()),
        raw("kept.tar.gz", &gzip),
        tarred(&[
            file("code/a.py", "a").mode(0o6750).owner(1000, 1000),
            symlink("code/link", "a.py"),
        ]),
        model_layer("weight.config.v1.tar+gzip", &gzip),
        model_layer(
            "doc.v1.tar+zstd",
            zstd::encode_all(&tar(&[file("README.md", "read")])[..], 1)?,
        ),
    ]);
    conversion.serve(&model);
    conversion.run("convert", &[])?;
    let table = conversion.mounted().await?;
    ensure_files(
        &table,
        &[
            ("model.safetensors", 0o644, &weights),
            ("copy/model.safetensors", 0o644, &weights),
            ("empty", 0o644, b""),
            (&long, 0o644, b"long"),
            ("run.sh", 0o755, b"run"),
            ("kept.tar.gz", 0o644, &gzip),
            ("code/a.py", 0o750, b"a"),
            ("code/b.py", 0o644, b"b"),
            ("README.md", 0o644, b"read"),
        ],
    )?;
    ensure!(
        table[Path::new("code/link")].target.as_deref() == Some(b"a.py"),
        "the link differs"
    );

    let first = conversion.manifest("nydus").await?;
    let layout = conversion.fixture.scratch.dir("layout")?;
    model.write_layout(&layout)?;
    conversion.run(
        "convert",
        &["--source-archive", layout.to_str().context("a UTF-8 path")?],
    )?;
    ensure!(
        conversion.manifest("nydus").await? == first,
        "the same model in a layout gives another image"
    );

    conversion.run("check", &[])?;
    model.layers[4] = raw("run.sh", "RUN").with(METADATA, r#"{"mode":493}"#);
    conversion.serve(&model);
    let message = conversion.refusal("check", &[])?;
    ensure!(
        message.contains("differs") && message.contains("run.sh"),
        "a changed file is not reported: {message}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn oras_unpacks_only_directories() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let conversion = Conversion::new("oras").await?;
    let gzip = Layer::of(&[dir("data").mode(0o755), file("data/rows.csv", "1,2")])?.gzip;
    let archive = Blob::new(&format!("{OCI_TAR}+gzip"), &gzip);
    let layers = vec![
        Blob::new(OCI_TAR, "no tar").with(TITLE, "model.gguf"),
        archive.clone().with(TITLE, "data.tgz"),
        archive.with(TITLE, "data").with("io.deis.oras.content.unpack", "true"),
    ];
    conversion.serve(&Artifact {
        config: Blob::new("application/vnd.example.config", "no JSON"),
        layers,
    });
    conversion.run("convert", &[])?;
    conversion.run("check", &[])?;
    ensure_files(
        &conversion.mounted().await?,
        &[
            ("model.gguf", 0o644, b"no tar"),
            ("data.tgz", 0o644, &gzip),
            ("data/rows.csv", 0o644, b"1,2"),
        ],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn containerd_mounts_more_files_than_blobs() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let conversion = Conversion::new("shards").await?;
    let names: Vec<_> = (0..300).map(|number| format!("shards/{number}")).collect();
    let layer = |(number, name): (usize, &String)| match number % 7 {
        0 => tarred(&[file(name, name)]),
        _ => raw(name, name),
    };
    conversion.serve(&Artifact::model(names.iter().enumerate().map(layer).collect()));
    conversion.run("convert", &[])?;
    conversion.run("check", &[])?;

    let Fixture { scratch, registry, .. } = &conversion.fixture;
    let stack = Stack::start(&scratch.dir("stack")?, &registry.host, "nydus", None)?;
    stack.cri().await?.pull(&conversion.target()).await?;
    let volume = scratch.dir("volume")?;
    let config = conversion.config(&conversion.manifest("nydus").await?).await?;
    let diff_ids: Vec<String> = serde_json::from_value(config["rootfs"]["diff_ids"].clone())?;
    let link = |chain, id| {
        format!(
            "sha256:{}",
            Algorithm::Sha256.digest(format!("{chain} {id}").as_bytes())
        )
    };
    let chain_id = diff_ids.into_iter().reduce(link).context("a diff ID")?;
    stack.mount_volume(&chain_id, "volume", &volume)?;
    let table = tree::read(&volume)?;
    run(Command::new("umount").arg(&volume))?;
    ensure_files(
        &table,
        &names
            .iter()
            .map(|name| (name.as_str(), 0o644, name.as_bytes()))
            .collect::<Vec<_>>(),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn platforms_come_from_flag_or_index() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let conversion = Conversion::new("model-platforms").await?;
    let signature = conversion.serve(&Artifact::oras(vec![
        Blob::new("text/plain", "signed").with(TITLE, "sig"),
    ]));
    let mut model = conversion.serve(&Artifact::model(vec![raw("weights", "w")]));
    model["artifactType"] = MODEL.into();
    let serve_index = |entries: &[&Value]| {
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries});
        conversion.source.repository("model").document_as("1", INDEX, &index);
    };
    serve_index(&[&signature, &model]);
    conversion.run("convert", &["--platform", "linux/s390x,linux/arm/v7"])?;
    let index = conversion.manifest("nydus").await?;
    ensure!(
        index["manifests"].as_array().map(Vec::len) == Some(2),
        "the index is {index}"
    );
    for (number, architecture) in ["s390x", "arm"].into_iter().enumerate() {
        let entry = &index["manifests"][number];
        let manifest = conversion
            .manifest(entry["digest"].as_str().context("a digest")?)
            .await?;
        let config = conversion.config(&manifest).await?;
        ensure!(
            entry["platform"]["architecture"] == architecture,
            "the index is {index}"
        );
        ensure!(
            config["architecture"] == architecture && config["os"] == "linux",
            "the configuration is {config}"
        );
        ensure!(config["rootfs"]["type"] == "layers", "the configuration is {config}");
    }

    model["platform"] = json!({"architecture": "riscv64", "os": "linux"});
    serve_index(&[&signature, &model]);
    conversion.run("convert", &["--all-platforms"])?;
    let config = conversion.config(&conversion.manifest("nydus").await?).await?;
    ensure!(config["architecture"] == "riscv64", "the configuration is {config}");
    ensure_files(&conversion.mounted().await?, &[("weights", 0o644, b"w")])
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_artifacts_and_flags_are_refused() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let conversion = Conversion::new("bad-models").await?;
    let mut huge = raw("huge", "x");
    huge.descriptor["size"] = u64::MAX.into();
    let cases = [
        (raw("a/../../up", "x"), "contains `..`"),
        (raw("/etc/passwd", "x"), "is absolute"),
        (raw("a\nb", "x"), r#""a\nb" contains a control character"#),
        (raw("..\\up", "x"), "a backslash"),
        (raw("..;/up", "x"), r#"the name "..;" has"#),
        (raw("dir/.wh.taken", "x"), "whiteout"),
        (raw(&"n".repeat(256), "x"), "too long"),
        (raw(".", "x"), "no file name"),
        (raw("./dir//taken", "x"), "collides"),
        (raw("dir", "x"), "collides"),
        (raw("dir/taken/below", "x"), "collides"),
        (raw("mode", "x").with(METADATA, "{"), METADATA),
        (model_layer("weight.v1.raw", "x"), "annotation org.cncf.model.filepath"),
        (Blob::new(OCI_TAR, "x"), "annotation org.opencontainers.image.title"),
        (model_layer("weight.v1.tar+xz", "x"), "unsupported media type"),
        (model_layer("weight.v1.tar", [b'x'; 512]), "not a tar header"),
        (tarred(&[file("../up", "x")]), "contains `..`"),
        (tarred(&[file("dir/.wh.taken", "")]), "whiteout"),
        (tarred(&[file("dir/taken", "x")]), "collides"),
        (tarred(&[symlink("link", "dir"), file("link/taken", "x")]), "collides"),
        (tarred(&[Entry::new(b'3', "device")]), "is a device"),
        (
            Blob {
                bytes: b"wrong".to_vec(),
                ..raw("corrupt", "right")
            },
            "digest mismatch",
        ),
        (
            Blob {
                bytes: b"sh".to_vec(),
                ..raw("short", "short")
            },
            "size mismatch",
        ),
        (huge, "impossible size"),
    ];
    for (layer, expected) in cases {
        let name = format!("layer {}", layer.digest());
        conversion.serve(&Artifact::oras(vec![raw("dir/taken", "first"), layer]));
        let message = conversion.refusal("convert", &[]).context(expected)?;
        ensure!(
            message.contains(expected) && message.contains(&name),
            "no `{expected}` or `{name}` in: {message}"
        );
    }
    conversion.serve(&Artifact::model(vec![raw("weights", "w")]));
    for flag in [
        "--oci-ref",
        "--merge-platform",
        "--all-platforms",
        "--platform=windows/amd64",
    ] {
        let message = conversion.refusal("convert", &[flag]).context(flag)?;
        ensure!(
            flag.split('=').all(|word| message.contains(word)),
            "{flag} is not named: {message}"
        );
    }
    ensure!(
        conversion.manifest("nydus").await.is_err(),
        "a refused artifact was tagged"
    );
    Ok(())
}

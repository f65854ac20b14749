//! Edge-case images: a converted image must match what containerd's overlayfs unpacks, and both must reject the same
//! images.
//!
//! [`cases`] lists the images and the expected verdicts. containerd runs on every case, so an outdated verdict fails
//! the test too. `SHOAL_CONTAINERD` selects another containerd.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use futures::StreamExt;
use nydus_registry::registry::Client;
use nydus_test_support::registry::MockRegistry;
use nydus_tests::image;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::signed::{self, Key};
use nydus_tests::image::tree::{self, Record, Table};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;

mod builder;
mod cases;
mod large;

use self::cases::{Case, Source, Verdict};

/// The default cases. `SHOAL_ALL` runs all cases, and `SHOAL_CASE` the named ones.
const QUICK_CASES: &[&str] = &[
    "whiteout before what it hides",
    "whiteout of a file in a batch",
    "whiteout that is a directory with entries",
    "opaque through a link",
    "opaque and whiteout together",
    "directory by link in a layer",
    "implied over a special directory",
    "pax global header",
    "times at the edges",
    "capabilities",
    "acls",
    "devices",
    "size beyond 64 bits",
    "sparse pax 1 0",
    "dot dot inside",
    "names that are not text",
    "through a link out of the root",
    "hard link across layers",
    "names lost in their own layer",
    "gzip cut",
    "zstd frames",
    "wrong digest",
    "wrong diff id",
    "config without platform",
];

/// Concurrent cases; most of their time is spent waiting for programs to start.
const CONCURRENCY: usize = 4;

struct Fixture {
    containerd: Containerd,
    registry: Registry,
    unvalidated: MockRegistry,
    client: Client,
    key: Key,
    /// The Unix time before the first image was unpacked.
    started: i64,
    /// Dropped last, because stopping the others needs its files.
    scratch: Scratch,
}

#[tokio::test(flavor = "multi_thread")]
async fn cases_match_containerd() -> Result<()> {
    let Some(fixture) = Fixture::open("edge").await? else {
        return Ok(());
    };
    let fixture = Arc::new(fixture);
    let only = std::env::var("SHOAL_CASE").ok();
    let all = std::env::var_os("SHOAL_ALL").is_some();
    let is_selected = |case: &Case| match &only {
        Some(only) => only.split(',').any(|part| case.name.contains(part)),
        None => all || QUICK_CASES.contains(&case.name),
    };
    let cases: Vec<Case> = cases::all().into_iter().filter(is_selected).collect();
    ensure!(
        only.is_some() || cases.len() >= QUICK_CASES.len(),
        "QUICK_CASES names an unknown case"
    );
    let results = futures::stream::iter(cases)
        .map(|case| {
            let fixture = Arc::clone(&fixture);
            tokio::spawn(async move {
                fixture
                    .check_case(&case)
                    .await
                    .with_context(|| format!("case `{}`", case.name))
            })
        })
        .buffered(CONCURRENCY)
        .collect::<Vec<_>>()
        .await;
    let total = results.len();
    let mut wrong = Vec::new();
    for result in results {
        if let Err(error) = result? {
            wrong.push(format!("{error:#}"));
        }
    }
    ensure!(
        wrong.is_empty(),
        "{} of {total} cases failed:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    Ok(())
}

/// containerd removes the lower layers of a rejected image, even if a concurrent pull has just found them.
#[test]
fn rejected_cases_share_no_base_layer() {
    let pushed = |case: Case| match case.source {
        Source::Pushed(image) => Some((case.name, case.verdict, image)),
        Source::Static(_) => None,
    };
    let (taken, refused): (Vec<_>, Vec<_>) = cases::all()
        .into_iter()
        .filter_map(pushed)
        .partition(|(_, verdict, _)| *verdict == Verdict::Same);
    let mut clashes = Vec::new();
    for (name, _, image) in refused.iter().filter(|(.., image)| image.len() > 1) {
        let alike = taken.iter().filter(|(.., other)| other.lowest() == image.lowest());
        clashes.extend(alike.map(|(other, ..)| (name, other)));
    }
    assert!(
        clashes.is_empty(),
        "rejected and accepted cases share their lowest layer: {clashes:?}"
    );
}

impl Fixture {
    /// Returns `None` if the machine lacks a requirement.
    async fn open(purpose: &str) -> Result<Option<Self>> {
        if !met(CONTAINERD) || !met(&[Need::ErofsFiles]) {
            return Ok(None);
        }
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let unvalidated = MockRegistry::start();
        let options = Options {
            plain_http: vec![registry.host.clone(), unvalidated.host.clone()],
            binary: nydus_tests::node::containerd::custom_binaries().pop(),
            ..Options::plain(&registry.host)
        };
        let containerd = Containerd::start(&scratch.dir("ctd")?, &options)?;
        let client = image::client(&registry.host)?;
        let started = i64::try_from(
            std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)?
                .as_secs(),
        )?;
        let key = Key::generate(&scratch.dir("key")?)?;
        Ok(Some(Self {
            key,
            scratch,
            registry,
            unvalidated,
            containerd,
            client,
            started,
        }))
    }

    async fn check_case(&self, case: &Case) -> Result<()> {
        let repo = case.name.replace(' ', "-");
        let dir = self.scratch.dir(&repo)?;
        let (host, layers) = match &case.source {
            Source::Pushed(image) => {
                let data = self.scratch.path().join("registry/data");
                image.push(&self.client, &repo, &data).await?;
                (&self.registry.host, image.len())
            }
            Source::Static(publish) => {
                publish(&self.unvalidated.repository(&repo));
                (&self.unvalidated.host, 1)
            }
        };
        let source = format!("{host}/{repo}:oci");
        let oracle = tokio::task::block_in_place(|| self.unpacked(&source, layers, &dir));
        let converted = tokio::task::block_in_place(|| self.convert(case, &source, &repo, &dir));
        let tagged = self.client.manifest(&repo, "nydus").await.is_ok();
        match (case.verdict, oracle, converted) {
            (Verdict::Same, Ok(want), Ok(())) => {
                self.compare(&Converted::pull(&self.client, &repo, "nydus", &dir).await?, &dir, &want)?;
                self.compare_signed(case, &repo, &dir, &want).await?;
                self.compare_indexed(case, &repo, &dir.join("indexed"), &want)
                    .await
                    .context("by the cluster's index")
            }
            (Verdict::Refused(why), Err(_), Err(error)) => {
                let message = format!("{error:#}");
                ensure!(message.contains(why), "expected `{why}` in nydusify's error: {message}");
                ensure!(!tagged, "the target has its tag though the conversion failed");
                let signed = matches!(case.source, Source::Pushed(_))
                    .then(|| tokio::task::block_in_place(|| self.key.index(&source)));
                ensure!(signed.is_none_or(|signed| signed.is_err()), "it was indexed and signed");
                Ok(())
            }
            (Verdict::Tolerated, Err(_), Ok(())) => {
                ensure!(tagged, "the conversion succeeded without a tag");
                Ok(())
            }
            (_, Ok(_), Err(error)) => Err(error).context("containerd accepts it, nydusify rejects it"),
            (_, Err(oracle), Ok(())) => Err(oracle).context("nydusify accepts it, containerd rejects it"),
            (Verdict::Same | Verdict::Tolerated, Err(oracle), Err(error)) => {
                bail!("both reject it: {oracle:#}\n{error:#}")
            }
            (Verdict::Refused(_) | Verdict::Tolerated, Ok(_), Ok(())) => bail!("both accept it"),
        }
    }

    /// Unpacks the image with containerd and reads the tree that a container would see.
    fn unpacked(&self, reference: &str, layers: usize, dir: &Path) -> Result<Table> {
        let root = dir.join("overlay");
        std::fs::create_dir_all(&root)?;
        let ctr = || self.containerd.ctr();
        run(ctr().args([
            "images",
            "pull",
            "--plain-http",
            "--snapshotter",
            "overlayfs",
            reference,
        ]))?;
        let mut mount = ctr();
        mount.args(["images", "mount", "--snapshotter", "overlayfs"]);
        // A view of one layer is the layer itself; a container has an overlay above it.
        if layers < 2 {
            mount.arg("--rw");
        }
        run(mount.arg(reference).arg(&root))?;
        tree::read_overlay(&root).context("reading what containerd unpacked")
    }

    fn convert(&self, case: &Case, source: &str, repo: &str, dir: &Path) -> Result<()> {
        let mut convert = Command::new(bin("nydusify")?);
        convert.args(["--log-level", "warn", "convert", "--source", source]);
        convert
            .arg("--target")
            .arg(format!("{}/{repo}:nydus", self.registry.host));
        run(convert.arg("--work-dir").arg(dir.join("work")).args(case.arguments)).map(drop)
    }

    async fn compare_signed(&self, case: &Case, repo: &str, dir: &Path, want: &Table) -> Result<()> {
        if !matches!(&case.source, Source::Pushed(image) if image.len() > 0) {
            return Ok(());
        }
        signed::push_as_zstd(&self.client, repo, "oci").await?;
        for tag in ["oci", "zstd"] {
            tokio::task::block_in_place(|| self.key.index(&format!("{}/{repo}:{tag}", self.registry.host)))?;
            let dir = &dir.join(tag);
            self.compare(&signed::pull(&self.client, repo, tag, dir).await?, dir, want)
                .with_context(|| format!("by the signed index of `{tag}`"))?;
        }
        Ok(())
    }

    async fn compare_indexed(&self, case: &Case, repo: &str, dir: &Path, want: &Table) -> Result<()> {
        if !matches!(&case.source, Source::Pushed(image) if image.len() > 0) {
            return Ok(());
        }
        match image::indexed::pull(&self.client, repo, "oci", dir).await? {
            Ok(image) => self.compare(&image, dir, want),
            // Such layers are unpacked.
            Err(why)
                if ["sparse file", "zstd", "not compressed with gzip", "too long"]
                    .iter()
                    .any(|it| why.contains(it)) =>
            {
                Ok(())
            }
            Err(why) => bail!("no index: {why}"),
        }
    }

    fn compare(&self, image: &Converted, dir: &Path, want: &Table) -> Result<()> {
        let (fuse, erofs) = tokio::task::block_in_place(|| {
            let fuse = Mounted::whole(&image.bootstrap, &image.blobs, dir)?;
            let erofs = match fuse.erofs()? {
                // Mount options are limited to one page, which limits the number of devices.
                Err(reason) if reason.contains("more than 180 blobs") => None,
                mounted => Some(mounted.map_err(anyhow::Error::msg)?),
            };
            anyhow::Ok((fuse, erofs))
        })?;
        let mounts = [
            ("nydusd", Some(&fuse.path)),
            ("the kernel's EROFS", erofs.as_ref().map(|erofs| &erofs.path)),
        ];
        for (reader, root) in mounts {
            let Some(root) = root else { continue };
            let got = tree::read(root).with_context(|| format!("reading the mount of {reader}"))?;
            let lines = tree::differences(&got, want, |_, got, want| {
                if self.unpacked_now(want) {
                    got.mtime = want.mtime;
                }
            });
            ensure!(
                lines.is_empty(),
                "{reader} differs from containerd:\n  {}",
                lines.join("\n  ")
            );
        }
        Ok(())
    }

    /// containerd gives implied directories the time of unpacking.
    fn unpacked_now(&self, record: &Record) -> bool {
        record.kind == 'd' && record.mtime.0 >= self.started
    }
}

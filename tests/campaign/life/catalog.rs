//! The images of a life, each with the tree that its container has on overlayfs.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_tests::image::rawtar::{empty, file, tar, unterminated};
use nydus_tests::image::signed::{Key, push_as_zstd};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::versions::Version;
use nydus_tests::image::{self, Layer, debian, estargz, smoke};
use nydus_tests::node::Setup;
use nydus_tests::node::containerd::Containerd;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::{nydusify, run};
use nydus_tests::scratch::Scratch;
use serde_json::json;

const VERSIONS: u64 = 3;
pub(super) const IDLE: &[&str] = &["/bin/sleep", "1000000"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Ordinary,
    Converted,
    ConvertedV5,
    Reference,
    Attached,
    Estargz,
    Signed,
    SignedZstd,
}

impl Kind {
    pub(super) const ALL: [Self; 8] = [
        Self::Ordinary,
        Self::Converted,
        Self::ConvertedV5,
        Self::Reference,
        Self::Attached,
        Self::Estargz,
        Self::Signed,
        Self::SignedZstd,
    ];
}

pub(super) struct Image {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// Its name for overlayfs.
    pub(super) source: String,
    /// Set if containerd can import it.
    pub(super) archive: Option<PathBuf>,
    tree: Table,
}

impl Image {
    /// Reads a file below `root`, and fails unless it has the image's bytes.
    pub(super) fn check_file(&self, root: &Path, file: &Path) -> Result<()> {
        let bytes = std::fs::read(root.join(file)).with_context(|| format!("reading /{}", file.display()))?;
        let digest = Algorithm::Sha256.digest(&bytes);
        ensure!(
            self.tree[file].content == Some(digest),
            "/{} has wrong bytes",
            file.display()
        );
        Ok(())
    }
}

pub(super) struct Catalog {
    pub(super) images: Vec<Image>,
    pub(super) key: Key,
    /// A containerd with overlayfs, which has all images.
    pub(super) control: Containerd,
    /// In seconds since 1970. A later time is not from a layer: containerd or runc has made or changed that file.
    published: i64,
}

impl Catalog {
    /// The last version has a base of its own. Most files of the next layer are in all images, and but for version 2,
    /// those of a version share that layer.
    pub(super) async fn publish(scratch: &Scratch, setup: &Setup) -> Result<Self> {
        let published = i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?;
        let mut catalog = Self {
            images: Vec::new(),
            key: Key::generate(&scratch.dir("key")?)?,
            control: setup.plain_containerd(&scratch.dir("control")?)?,
            published,
        };
        let pause = debian::pause(&scratch.dir("pause")?)?;
        image::push(
            &image::client(&setup.registry)?,
            "pause",
            "1",
            &[pause],
            json!({"Entrypoint": ["/pause"]}),
        )
        .await?;
        let control = &catalog.control;
        let cri = Cri::connect(&control.socket, &scratch.dir("control/pods")?).await?;
        let has_transfer_service = !control.version().trim_start_matches('v').starts_with("1.");

        let mut base = smoke::tars()?;
        // A signed image is lazy only if that saves 8 MiB.
        let mut files = Version::new(0, 12, 720_000);
        for version in 1..=VERSIONS {
            files = files.changed(version, 3);
            if version == VERSIONS {
                base[0] = [unterminated(&[empty("rebuilt")]), base[0].clone()].concat();
            }
            for kind in Kind::ALL {
                let own = format!("{kind:?}-{version}");
                let top = tar(&[file("etc/replaced", &own), empty(format!(".wh.{}", Version::name(0)))]);
                let files = if version == 2 {
                    files.changed(100 + kind as u64, 1)
                } else {
                    files.clone()
                };
                // The second layer has a name that is not UTF-8, with which eStargz would be unpacked.
                let base = if kind == Kind::Estargz { &base[..1] } else { &base };
                let tars = [base, &[files.tar(), top]].concat();
                let (source, name) = catalog
                    .push(kind, version, &tars, &setup.registry, &scratch.dir("work")?)
                    .await?;

                cri.pull(&source).await?;
                let container = cri.start(&own, &source, IDLE).await?;
                let tree = read_tree(&container.root(&control.dir))?;
                ensure!(
                    tree.contains_key(Path::new("bin/busybox")),
                    "the container of {source} has no files"
                );
                cri.remove(container).await?;

                let is_importable = match kind {
                    Kind::Converted | Kind::ConvertedV5 => has_transfer_service,
                    // Its archive would lack the original layers.
                    Kind::Reference => false,
                    _ => true,
                };
                let archive = is_importable.then(|| scratch.path().join(format!("{own}.tar")));
                if let Some(archive) = &archive {
                    run(control.ctr().args(["content", "fetch", "--plain-http", &name]))?;
                    // Through that service, ctr may exit before it has written all of the archive.
                    let local = has_transfer_service.then_some("--local");
                    run(control
                        .ctr()
                        .args(["images", "export"])
                        .args(local)
                        .arg(archive)
                        .arg(&name))?;
                }
                catalog.images.push(Image {
                    kind,
                    name,
                    source,
                    archive,
                    tree,
                });
            }
        }
        Ok(catalog)
    }

    /// Returns the names for overlayfs and for Shoal.
    async fn push(
        &self,
        kind: Kind,
        version: u64,
        tars: &[Vec<u8>],
        host: &str,
        work: &Path,
    ) -> Result<(String, String)> {
        let client = image::client(host)?;
        let mut repository = format!("{kind:?}").to_lowercase();
        if kind == Kind::SignedZstd {
            // Its tag is fixed.
            repository += &version.to_string();
        }
        let compress = |tar: &Vec<u8>| match kind {
            Kind::Estargz => estargz::layer(tar, 1 << 20),
            _ => Layer::seekable(tar),
        };
        let layers = tars.iter().map(compress).collect::<Result<Vec<_>>>()?;
        image::push(
            &client,
            &repository,
            &version.to_string(),
            &layers,
            json!({"Env": ["PATH=/bin"]}),
        )
        .await?;

        let source = format!("{host}/{repository}:{version}");
        let convert = |flags: &[&str]| {
            let target = format!("{source}-nydus");
            run(nydusify("convert", &source, &target, work)?.args(flags))?;
            anyhow::Ok(target)
        };
        let name = match kind {
            Kind::Ordinary | Kind::Estargz | Kind::Signed => source.clone(),
            Kind::Converted => convert(&[])?,
            Kind::ConvertedV5 => convert(&["--fs-version", "5"])?,
            Kind::Reference => convert(&["--oci-ref"])?,
            Kind::Attached => {
                convert(&["--with-referrer"])?;
                source.clone()
            }
            Kind::SignedZstd => {
                push_as_zstd(&client, &repository, &version.to_string()).await?;
                format!("{host}/{repository}:zstd")
            }
        };
        if matches!(kind, Kind::Signed | Kind::SignedZstd) {
            self.key.index(&name)?;
        }
        Ok((source, name))
    }

    /// Reads all of a container's tree, and fails unless it is as on overlayfs.
    pub(super) fn compare(&self, image: &Image, root: &Path) -> Result<()> {
        self.compare_with(root, &image.tree)
    }

    /// The same for a container that has changed its files, as its twin on overlayfs has.
    pub(super) fn compare_with_twin(&self, root: &Path, twin: &Path) -> Result<()> {
        self.compare_with(root, &read_tree(twin)?)
    }

    /// Returns the regular files that are equal in all versions of a kind, without those that a start needs.
    pub(super) fn common_files(&self, kind: Kind) -> Vec<&Path> {
        let versions = Vec::from_iter(self.images.iter().filter(|image| image.kind == kind));
        let mut common = Vec::new();
        for (path, record) in &versions[0].tree {
            let is_from_layer = record.kind == 'f' && record.mtime.0 < self.published;
            let is_needed = path.starts_with("bin") || path.starts_with("etc/passwd");
            if is_from_layer && !is_needed && versions.iter().all(|image| image.tree.get(path) == Some(record)) {
                common.push(path.as_path());
            }
        }
        common
    }

    fn compare_with(&self, root: &Path, expected: &Table) -> Result<()> {
        let mut differences = tree::differences(&read_tree(root)?, expected, |_, found, expected| {
            if expected.mtime.0 >= self.published {
                found.mtime = expected.mtime;
            }
        });
        differences.truncate(5);
        ensure!(differences.is_empty(), "it differs from overlayfs: {differences:#?}");
        Ok(())
    }
}

fn read_tree(root: &Path) -> Result<Table> {
    let mut tree = tree::read(root)?;
    // A lazy eStargz image lacks it: see the guarantee V3.
    tree.remove(Path::new("stargz.index.json"));
    Ok(tree)
}

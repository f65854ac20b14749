//! An honest tenant gets the same results with and without a second tenant, whatever that pulls, and with whichever
//! password.
#![expect(clippy::print_stdout, reason = "the test runner shows the steps of a failed seed")]

use fastrand::Rng;
use nydus_tests::image::rawtar::{dir, empty, symlink};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::registry::basic_auth::{BasicAuthProxy, USER};

use super::*;

const HONEST: &str = "honest";
const STEPS: usize = 40;

/// The honest tenant's images are on a private registry. The other tenant has a public one, and at times a password for
/// the first.
struct Cluster {
    fixture: Fixture,
    private: BasicAuthProxy,
    /// By repository.
    images: Vec<(&'static str, Vec<Layer>)>,
}

impl Cluster {
    async fn new(purpose: &str) -> Result<Option<Self>> {
        let Some(fixture) = Fixture::as_installed(purpose)? else {
            return Ok(None);
        };
        let private = BasicAuthProxy::start(&fixture.registry.host, Some(HONEST)).await?;
        let base = Layer::of(&[
            dir("tmp").mode(0o1777),
            file("data", "base"),
            file("gone", ""),
            symlink("link", "data"),
        ])?;
        let patch = Layer::of(&[file("tmp/patch", "patch"), file("data", "patched"), empty(".wh.gone")])?;
        let raw = fixture.raw_image("raw")?;
        let converted = fixture.convert("converted", &[base.clone(), patch.clone()]).await?;
        let mut images = vec![
            ("base", vec![base.clone()]),
            ("app", vec![base.clone(), patch.clone(), plain("top", "app")?]),
            ("patched", vec![base, patch]),
            ("estargz", vec![lazy("data", "estargz")?]),
            ("original", vec![Layer::new(&raw[0].gzip)?]),
            ("raw", raw.to_vec()),
            (
                "extended",
                [converted.clone(), vec![plain("tmp/top", "extended")?]].concat(),
            ),
        ];
        for (repository, layers) in &images {
            fixture.push(repository, layers).await?;
        }
        images.push(("converted", converted));
        Ok(Some(Self {
            fixture,
            private,
            images,
        }))
    }

    fn name(&self, image: usize) -> String {
        format!("{}/{}:1", self.private.host, self.images[image].0)
    }

    async fn pull(&self, image: usize, password: &str) -> Result<()> {
        self.fixture
            .images()
            .await?
            .pull_as(&self.name(image), USER, password)
            .await
    }

    /// Pulls an image as the honest tenant, and starts a container.
    async fn run(&self, image: usize) -> Result<PathBuf> {
        self.pull(image, HONEST).await?;
        self.fixture.start(&self.images[image].1)
    }

    /// Reads all files of a container, and removes it.
    async fn finish(&self, root: &Path) -> Result<Table> {
        let owned = root.to_owned();
        let files = tokio::task::spawn_blocking(move || tree::read_overlay(&owned)).await??;
        self.fixture.stop(root).map(|()| files)
    }

    /// Returns an image that has some diff IDs of an honest one, with any annotations and blobs.
    fn forge(&self, rng: &mut Rng) -> Result<Vec<Layer>> {
        let (repository, honest) = &self.images[rng.usize(..self.images.len())];
        let mut layers = honest[..rng.usize(1..=honest.len())].to_vec();
        if rng.u8(..5) == 0 {
            let covered = rng.usize(1..=layers.len());
            layers = [vec![alias_of(&layers[..covered])?], layers[covered..].to_vec()].concat();
        }
        for layer in &mut layers {
            if rng.u8(..4) == 0 {
                *layer = Layer {
                    annotations: layer.annotations.clone(),
                    ..posing_as(layer)?
                };
            }
            *layer = match rng.u8(..8) {
                0..=3 => as_data(&stripped(layer)),
                4 => annotated(layer, BOOTSTRAP, "true"),
                5 => stripped(layer),
                6 => annotated(
                    layer,
                    "containerd.io/snapshot/cri.image-ref",
                    &format!("{}/{repository}:1", self.private.host),
                ),
                _ => layer.clone(),
            };
        }
        // Below a bootstrap, nothing makes the other tenant's own pull fill its layers.
        if rng.bool() {
            layers.push(annotated(
                &self.fixture.bootstrap_of(&tar(&[empty("other")]))?,
                BOOTSTRAP,
                "true",
            ));
        }
        Ok(layers)
    }

    /// Does one thing as the other tenant, and says what. Its own calls may fail.
    async fn misbehave(&self, rng: &mut Rng, step: usize) -> Result<String> {
        let fixture = &self.fixture;
        let image = rng.usize(..self.images.len());
        let password = format!("other-{step}");
        match rng.u8(..6) {
            0 => {
                ensure!(self.pull(image, &password).await.is_err(), "a wrong password pulls");
                Ok(format!("a wrong password for {}", self.name(image)))
            }
            1 => {
                self.private.set_valid(&password, true);
                self.pull(image, &password).await?;
                self.private.set_valid(&password, false);
                Ok(format!("a password for {}, which is then withdrawn", self.name(image)))
            }
            _ => {
                let repository = format!("other-{step}");
                let layers = self.forge(rng)?;
                fixture.push(&repository, &layers).await?;
                let pulled = fixture.pull(&repository).await.is_ok();
                if !pulled {
                    // Before 1.6.32, containerd may collect what a failed pull has left while the next pull builds on
                    // it.
                    fixture.ctr(CRI, &["leases", "create", "--id", "collection"])?;
                    fixture.ctr(CRI, &["leases", "delete", "--sync", "collection"])?;
                }
                let started = rng.bool() && fixture.start(&layers).and_then(|root| fixture.stop(&root)).is_ok();
                match rng.u8(..4) {
                    0 => fixture.remove(&repository).await?,
                    1 => {}
                    _ => {
                        let blobs = layers
                            .iter()
                            .map(|layer| (&layer.gzip, layer))
                            .collect::<std::collections::BTreeMap<_, _>>();
                        blobs
                            .values()
                            .try_for_each(|layer| fixture.delete_blob(&repository, layer))?;
                    }
                }
                let claims = Vec::from_iter(
                    layers
                        .iter()
                        .map(|layer| (format!("{:.8}", layer.diff_id.to_string()), layer.annotations.keys())),
                );
                Ok(format!(
                    "{repository}, pulled: {pulled}, started: {started}, {claims:?}"
                ))
            }
        }
    }

    /// Plays one seed, and compares each container with `alone`.
    async fn play(&self, seed: u64, alone: &[Table]) -> Result<()> {
        let rng = &mut Rng::with_seed(seed);
        let mut running: Vec<(usize, PathBuf)> = Vec::new();
        for step in 0..STEPS + self.images.len() {
            // The other tenant has a head start, and the honest one runs all of its images at the end.
            let last = step.checked_sub(STEPS);
            if last.is_none() && (step < STEPS / 4 || rng.u8(..5) < 3) {
                println!("{step}: {}", self.misbehave(rng, step).await?);
                continue;
            }
            let image = last.unwrap_or_else(|| rng.usize(..self.images.len()));
            if last.is_none() && rng.u8(..3) == 0 {
                println!("{step}: the honest tenant removes {}", self.name(image));
                self.fixture.images().await?.remove_image(&self.name(image)).await?;
                continue;
            }
            println!("{step}: the honest tenant runs {}", self.name(image));
            running.push((image, self.run(image).await?));
            // Its other containers read later, when passwords and blobs may be gone.
            if rng.bool() {
                let (image, root) = running.swap_remove(rng.usize(..running.len()));
                self.compare(image, &root, alone).await?;
            }
        }
        for (image, root) in running {
            self.compare(image, &root, alone).await?;
        }
        Ok(())
    }

    async fn compare(&self, image: usize, root: &Path, alone: &[Table]) -> Result<()> {
        let files = self.finish(root).await.with_context(|| self.name(image))?;
        // A directory that no tar lists has the time of its pull.
        let differences = tree::differences(&files, &alone[image], |_, got, wanted| {
            if wanted.kind == 'd' {
                got.mtime = wanted.mtime;
            }
        });
        ensure!(differences.is_empty(), "{}: {differences:#?}", self.name(image));
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_tenant_changes_no_result() -> Result<()> {
    let Some(control) = Cluster::new("tenant-alone").await? else {
        return Ok(());
    };
    let mut alone = Vec::new();
    for image in 0..control.images.len() {
        alone.push(control.finish(&control.run(image).await?).await?);
    }
    drop(control);
    let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let first = number("SHOAL_SEED", 1)?;
    for seed in first..first + number("SHOAL_CASES", 2)? {
        let cluster = Cluster::new("tenants").await?.context("the requirements were met")?;
        cluster
            .play(seed, &alone)
            .await
            .with_context(|| format!("SHOAL_SEED={seed}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn valid_password_outlasts_wrong_and_withdrawn_ones() -> Result<()> {
    let Some(mut cluster) = Cluster::new("tenant-passwords").await? else {
        return Ok(());
    };
    let converted = cluster.images.len() - 1;
    cluster.private.set_valid("withdrawn", true);
    cluster.pull(converted, "withdrawn").await?;
    let root = cluster.fixture.start(&cluster.images[converted].1)?;
    for password in [HONEST, "withdrawn"] {
        cluster.pull(converted, password).await?;
    }
    cluster.private.set_valid("withdrawn", false);
    ensure!(cluster.pull(converted, "wrong").await.is_err());
    // kubelet's list of images waits for a scan, which records the passwords.
    cluster
        .fixture
        .images()
        .await?
        .image_size(&cluster.name(converted))
        .await?;
    cluster.fixture.restart()?;
    ensure!(cluster.finish(&root).await?.contains_key(Path::new("tmp/patch")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawn_password_stops_no_anonymous_reader() -> Result<()> {
    let Some(fixture) = Fixture::as_installed("tenant-anonymous")? else {
        return Ok(());
    };
    let registry = BasicAuthProxy::start(&fixture.registry.host, Some(HONEST)).await?;
    let layers = fixture
        .convert("app", &[plain("first", "1")?, plain("data", "right")?])
        .await?;
    let image = format!("{}/app:1", registry.host);
    registry.set_valid("withdrawn", true);
    fixture.images().await?.pull_as(&image, USER, "withdrawn").await?;
    // From this read on, nydusd sends the password with each request.
    fixture.inspect(&layers, |root| fs::read(root.join("first")))??;
    registry.make_public();
    fixture.images().await?.pull(&image).await?;
    registry.set_valid("withdrawn", false);
    ensure!(fixture.read(&layers)? == "right");
    ensure!(
        registry.foreign().len() == 1,
        "the registry has not been asked with the withdrawn password"
    );
    Ok(())
}

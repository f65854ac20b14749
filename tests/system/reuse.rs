//! A new version of an image takes its chunks from the cached old one: a real nydusd against a mock registry.

mod donors;
mod rights;
mod seeding;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::wait;
use nydus_tests::image::versions::{Built, Format, Version};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::shared::SharedNydusd;
use nydus_tests::scratch::Scratch;
use serde_json::json;

const MOUNTS: &[Need] = &[Need::Root, Need::Fuse];
const APP: &str = "team/app";
const FILE: u64 = 100_000;
const V6: Format<'_> = Format::Converted(&[]);

/// Two versions of [`APP`], of whose files two differ.
struct Update {
    registry: MockRegistry,
    old: Version,
    new: Version,
    built: [Built; 2],
    scratch: Scratch,
}

impl Update {
    fn new(files: u64, size: u64, formats: [Format<'_>; 2]) -> Result<Self> {
        let scratch = Scratch::new("reuse")?;
        let registry = MockRegistry::start();
        let old = Version::new(1, files, size);
        let new = old.changed(2, 2);
        let build =
            |version: &Version, format, name| version.build(format, &scratch.dir(name)?)?.pushed(&registry, APP);
        let built = [build(&old, formats[0], "old")?, build(&new, formats[1], "new")?];
        Ok(Self {
            registry,
            old,
            new,
            built,
            scratch,
        })
    }

    fn unchanged(&self) -> u64 {
        self.new.size() - 2 * self.new.0[0].size
    }

    fn node(&self, name: &str) -> Result<SharedNydusd> {
        SharedNydusd::start(&self.scratch.dir(name)?, &self.registry.host, None)
    }

    /// Has a node read all of the old version, and forgets what the registry has sent.
    async fn run_old(&self, node: &SharedNydusd) -> Result<()> {
        self.old
            .check(&node.mount("old", &self.built[0].bootstrap, APP).await?)?;
        node.wait_until_cached("old").await?;
        wait_for_donor(node, &self.built[0], 1)?;
        self.registry.take_sent();
        Ok(())
    }

    async fn mount_new(&self, node: &SharedNydusd) -> Result<PathBuf> {
        node.mount("new", &self.built[1].bootstrap, APP).await
    }

    fn sent(&self) -> u64 {
        self.registry.sent() as u64
    }
}

/// Lists the cache files of a blob whose extensions begin so.
fn cache_files(node: &SharedNydusd, built: &Built, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.dir.join("cache"))
        .into_iter()
        .flatten()
        .flatten();
    let prefix = format!("{}.{extension}", built.id());
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
        .map(|entry| entry.path())
        .collect()
}

fn wait_for_donor(node: &SharedNydusd, built: &Built, repositories: usize) -> Result<()> {
    let is_finished = |path: &&PathBuf| path.extension().is_some_and(|scope| scope.len() == 64);
    wait::until("a donor", || {
        cache_files(node, built, "donor").iter().filter(is_finished).count() == repositories
    })
}

async fn wait_for_reuse(node: &SharedNydusd, name: &str, bytes: u64) -> Result<()> {
    wait::until_async("the copy", async || anyhow::Ok(node.reused(name).await? >= bytes)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetch_and_completion_fetch_only_changes() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let v5 = Format::Converted(&["--fs-version", "5", "--compressor", "lz4_block"]);
    let batches = Format::Converted(&["--batch-size", "0x40000"]);
    // The last number is what one changed file costs.
    for (formats, cost) in [
        ([v5, V6], FILE),
        ([V6, batches], 3 * FILE),
        ([Format::Indexed; 2], 15 * FILE),
    ] {
        let update = Update::new(80, FILE, formats)?;
        for (key, value) in [
            ("complete_after", json!(0)),
            ("fs_prefetch", json!({"enable": true, "prefetch_all": true})),
        ] {
            let mut node = update.node(key)?;
            update.run_old(&node).await?;
            node.template[key] = value;
            let root = update.mount_new(&node).await?;
            node.wait_until_cached("new").await?;
            update.new.check(&root)?;
            ensure!(
                update.sent() <= 2 * cost + FILE / 2,
                "{formats:?}, {key}: {} bytes",
                update.sent()
            );
            ensure!(node.reused("new").await? == update.unchanged(), "{formats:?}, {key}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_need_no_registry_for_unchanged_files() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut update = Update::new(8, 25 * FILE, [V6; 2])?;
    let node = update.node("node")?;
    update.run_old(&node).await?;
    update.registry.stop();
    let root = update.mount_new(&node).await?;
    [0, 1, 3, 4, 5, 7]
        .into_iter()
        .try_for_each(|file| update.new.check_file(&root, file))?;
    ensure!(node.client.cache().await?.reused_bytes == update.unchanged());
    update.registry.restart()?;
    update.new.check(&root)
}

#[tokio::test(flavor = "multi_thread")]
async fn daemons_of_one_directory_share_changed_and_unchanged_blobs() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(20, FILE, [V6; 2])?;
    let first = update.node("first")?;
    update.run_old(&first).await?;
    // A container keeps the files locked.
    let containers = [("/old".to_owned(), 1)].into();
    first
        .client
        .change_cache(&nydusd_api::cache::CacheChange {
            containers,
            ..Default::default()
        })
        .await?;
    wait::until("the lock", || {
        std::fs::File::open(&cache_files(&first, &update.built[0], "blob.data")[0])
            .is_ok_and(|it| it.try_lock().is_err())
    })?;
    let mut second = update.node("second")?;
    second.template = first.template.clone();
    let same = second.mount("same", &update.built[0].bootstrap, APP).await?;
    let new = update.mount_new(&second).await?;
    wait_for_reuse(&second, "same", update.old.size()).await?;
    wait_for_reuse(&second, "new", update.unchanged()).await?;
    update.old.check(&same)?;
    update.new.check(&new)?;
    second.settle()?;
    ensure!(update.sent() < 3 * FILE, "{} bytes", update.sent());
    Ok(())
}

//! What nydusd prefetches for a container start, and in which order.

use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Bootstrap;
use nydus_test_support::jobs;
use nydus_tests::cluster::noise;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::rawtar::{self, Entry, file, symlink};
use nydus_tests::image::{self, Layer};
use nydus_tests::needs::{Need, met};
use nydus_tests::node::cache::has_profile;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use nydusd_api::client::Client;
use serde_json::{Value, json};

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Program("docker-registry"),
    Need::Program("cc"),
];

/// A registry with `app:nydus`, whose prefetch table names `/table`.
struct Fixture {
    throttle: ThrottlingProxy,
    registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    /// Each entry gets a separate layer, so that none is fetched as the neighbor of another.
    async fn new(scratch: Scratch, entries: Vec<Entry>) -> Result<Self> {
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let layers: Vec<Layer> = entries
            .into_iter()
            .map(|entry| Layer::stored(&rawtar::tar(&[entry])))
            .collect::<Result<_>>()?;
        image::push(&image::client(&registry.host)?, "app", "oci", &layers, json!({})).await?;
        let throttle = ThrottlingProxy::open(
            &registry.host,
            LinkSpeed {
                round_trip: Duration::from_millis(100),
                ..LinkSpeed::default()
            },
        )?;
        let fixture = Self {
            throttle,
            registry,
            scratch,
        };
        run(fixture
            .nydusify("convert", "oci", "nydus")?
            .args(["--prefetch-dir", "/table"]))?;
        Ok(fixture)
    }

    fn nydusify(&self, verb: &str, source: &str, target: &str) -> Result<Command> {
        let [source, target] = [source, target].map(|tag| format!("{}/app:{tag}", self.registry.host));
        nydusify(verb, &source, &target, &self.scratch.dir(verb)?)
    }

    /// Mounts a tag with the cache `NAME/cache`, and with `config` as the other keys.
    async fn mount(&self, tag: &str, name: &str, mut config: Value) -> Result<(Mounted, Cache)> {
        let dir = self.scratch.dir(name)?;
        let image = Converted::pull(&image::client(&self.registry.host)?, "app", tag, &dir).await?;
        let cache = Cache {
            dir: dir.join("cache"),
            bootstrap: Bootstrap::open(std::fs::read(&image.bootstrap)?)?,
        };
        config["mode"] = json!("direct");
        config["device"] = json!({
            "backend": {"type": "registry", "config": {"scheme": "http", "host": self.throttle.host, "repo": "app"}},
            "cache": {"type": "blobcache", "config": {"work_dir": cache.dir, "keep_free": "0%"}},
        });
        Ok((Mounted::start(&image.bootstrap, &config, &dir)?, cache))
    }
}

struct Cache {
    dir: std::path::PathBuf,
    bootstrap: Bootstrap<Vec<u8>>,
}

impl Cache {
    /// Returns whether no chunk of a file is a hole in its cache file.
    fn has(&self, path: &str) -> bool {
        let bootstrap = &self.bootstrap;
        let ino = path.split('/').fold(bootstrap.root(), |dir, name| {
            bootstrap.lookup(dir, name.as_ref()).unwrap().unwrap()
        });
        bootstrap
            .extents(ino, 0..u64::MAX)
            .unwrap()
            .map(Result::unwrap)
            .all(|extent| {
                let name = format!("{}.blob.data", bootstrap.blobs()[usize::from(extent.blob)].id);
                let mut first = [0; 4];
                std::fs::File::open(self.dir.join(name))
                    .unwrap()
                    .read_exact_at(&mut first, extent.plain.start)
                    .unwrap();
                first != [0; 4]
            })
    }

    /// Reads the first byte of a file, and waits until the `expected` files are cached.
    fn expect_prefetch(&self, mounted: &mut Mounted, read: &str, expected: &[&str]) -> Result<()> {
        ensure!(
            !expected.iter().any(|path| self.has(path)),
            "one of {expected:?} was fetched before {read}"
        );
        std::fs::File::open(mounted.path.join(read))?.read_exact_at(&mut [0], 0)?;
        let waited = mounted
            .process
            .wait_until(|| expected.iter().all(|path| self.has(path)));
        waited.with_context(|| format!("waiting for {expected:?} after {read}"))
    }
}

fn texts(paths: &[&str]) -> Vec<Entry> {
    paths.iter().map(|path| file(path, path)).collect()
}

#[tokio::test]
async fn program_prefetches_libraries_transitively() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let scratch = Scratch::new("libraries")?;
    let link = |name: &str, needs: &[&str]| -> Result<Vec<u8>> {
        let mut cc = Command::new("cc");
        cc.current_dir(scratch.path())
            .args(["-shared", "-nostdlib", "-Wl,--no-as-needed", "-o", name]);
        run(cc.args(needs).args(["-x", "c", "/dev/null"]))?;
        Ok(std::fs::read(scratch.path().join(name))?)
    };
    let mut entries = texts(&["etc/passwd", "lib/libc.so.6", "lib/libunused.so", "lib/libb.so"]);
    entries.extend([
        file("opt/lib/libb.so", link("libb.so", &[])?),
        file(
            "opt/lib/liba.so.1.2",
            [link("liba.so.1", &["libb.so"])?, noise(1, 3 << 20)].concat(),
        ),
        symlink("opt/lib/liba.so.1", "liba.so.1.2"),
        file("bin/app", [link("app", &["liba.so.1"])?, noise(2, 5 << 20)].concat()).mode(0o755),
        file("bin/data", noise(3, 5 << 20)).mode(0o755),
        file("bin/cut", &link("cut", &["libb.so"])?[..200]).mode(0o755),
    ]);
    let fixture = Fixture::new(scratch, entries).await?;
    let mut off = Vec::new();
    for (key, value) in [("amplify_io", json!(0)), ("startup_prefetch", json!(false))] {
        let (mut mounted, cache) = fixture.mount("nydus", key, json!({key: value})).await?;
        cache.expect_prefetch(&mut mounted, "bin/app", &[])?;
        off.push((key, mounted, cache));
    }
    let (mut mounted, cache) = fixture.mount("nydus", "on", json!({})).await?;
    cache.expect_prefetch(&mut mounted, "bin/data", &[])?;
    cache.expect_prefetch(&mut mounted, "bin/cut", &[])?;
    cache.expect_prefetch(&mut mounted, "etc/passwd", &["lib/libc.so.6"])?;
    cache.expect_prefetch(
        &mut mounted,
        "bin/app",
        &["bin/app", "opt/lib/liba.so.1.2", "opt/lib/libb.so"],
    )?;
    for path in ["bin/data", "lib/libunused.so", "lib/libb.so"] {
        ensure!(!cache.has(path), "{path} was fetched");
    }
    for (key, _mounted, cache) in off {
        ensure!(!cache.has("opt/lib/liba.so.1.2"), "{key} did not turn it off");
    }
    Ok(())
}

#[tokio::test]
async fn trace_tells_read_guesses_from_unread_ones() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let entries = vec![
        file("etc/passwd", "root"),
        file("lib/libc.so.6", noise(1, 1 << 20)),
        file("data", noise(2, 1 << 16)),
    ];
    let fixture = Fixture::new(Scratch::new("usage")?, entries).await?;
    let (mut mounted, cache) = fixture.mount("nydus", "on", json!({})).await?;
    let client = Client::new(&mounted.socket);
    client.record_trace(true).await?;
    cache.expect_prefetch(&mut mounted, "etc/passwd", &["lib/libc.so.6"])?;
    std::fs::read(mounted.path.join("data"))?;
    jobs::settle(|| Ok(vec![jobs::of_socket(&mounted.socket)?]))?;

    let trace = client.trace().await?;
    let sources = trace["otherData"]["sources"].as_object().context("no sources")?;
    let sum = |key: &str| sources.values().filter_map(|source| source[key].as_u64()).sum::<u64>();
    let read = "root".len() as u64 + (1 << 16);
    assert_eq!((sum("fetched"), sum("read")), (read + (1 << 20), read), "{sources:?}");
    assert_eq!(sources["related code"], json!({"fetched": 1 << 20, "read": 0}));
    Ok(())
}

#[tokio::test]
async fn module_prefetches_package_then_siblings() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let package = ["site/a/__pycache__/one.pyc", "site/a/two.py", "site/a/deep/three.py"];
    let others = ["site/b/one.py", "site/c/one.py"];
    let unrelated = [
        "site/a/tests/one.py",
        "site/a/README",
        "site/a/page.js",
        "elsewhere/one.py",
    ];
    let fixture = Fixture::new(
        Scratch::new("modules")?,
        texts(&[&package[..], &others, &unrelated].concat()),
    )
    .await?;
    let (mut mounted, cache) = fixture.mount("nydus", "node", json!({})).await?;
    cache.expect_prefetch(&mut mounted, package[0], &package)?;
    cache.expect_prefetch(&mut mounted, others[0], &others)?;
    ensure!(
        !unrelated.iter().any(|path| cache.has(path)),
        "one of {unrelated:?} was fetched"
    );
    Ok(())
}

#[tokio::test]
async fn headers_helpers_and_mapped_files_need_no_known_language() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let headers = ["usr/src/a/one.q", "usr/src/a/two.q", "usr/src/a/deep/three.q"];
    let unrelated = ["usr/src/a/notes.txt", "usr/src/b/one.q"];
    let mut entries = texts(&[&headers[..], &unrelated].concat());
    entries.extend([
        file("bin/launch", "#!/bin/sh\nexec helper \"$@\"\n").mode(0o755),
        symlink("bin/helper", "helper-2"),
        file("bin/helper-2", "helper").mode(0o755),
        file("bin/unnamed", "unnamed").mode(0o755),
        file("index", noise(1, 16 << 20)),
    ]);
    let fixture = Fixture::new(Scratch::new("generic")?, entries).await?;
    let (mut mounted, cache) = fixture.mount("nydus", "node", json!({})).await?;
    cache.expect_prefetch(&mut mounted, headers[0], &[])?;
    cache.expect_prefetch(&mut mounted, "bin/launch", &["bin/helper-2"])?;
    cache.expect_prefetch(&mut mounted, headers[1], &headers[2..])?;
    let index = std::fs::File::open(mounted.path.join("index"))?;
    [13 << 20, 6 << 20]
        .into_iter()
        .try_for_each(|at| index.read_exact_at(&mut [0], at))?;
    mounted.process.wait_until(|| cache.has("index"))?;
    ensure!(
        !unrelated.iter().chain(&["bin/unnamed"]).any(|path| cache.has(path)),
        "an unrelated file was fetched"
    );
    Ok(())
}

#[tokio::test]
async fn profile_follows_the_paths_of_rebuilt_files() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let build = |version: u8| {
        let library = format!("lib/guava-{version}.jar");
        let names = [
            "a.pyc", "b/b", "c/c", "d/d", "shards/1", &library, "shards/2", "unread/e",
        ];
        names.map(|name| (name.to_owned(), format!("{name} of build {version}")))
    };
    let entries = |version| build(version).map(|(name, text)| file(name, text));
    let fixture = Fixture::new(Scratch::new("paths")?, entries(1).into()).await?;
    let (mut mounted, cache) = fixture.mount("nydus", "first", json!({})).await?;
    for (name, _) in &build(1)[..6] {
        std::fs::read(mounted.path.join(name))?;
    }
    mounted
        .process
        .wait_until(|| has_profile(&cache.dir.join("profiles")))?;
    std::fs::rename(
        cache.dir.join("profiles"),
        fixture.scratch.dir("next/cache")?.join("profiles"),
    )?;

    let layers: Vec<Layer> = entries(2)
        .into_iter()
        .map(|entry| Layer::of(&[entry]))
        .collect::<Result<_>>()?;
    image::push(
        &image::client(&fixture.registry.host)?,
        "app",
        "oci-2",
        &layers,
        json!({}),
    )
    .await?;
    run(&mut fixture.nydusify("convert", "oci-2", "nydus-2")?)?;
    let (mut mounted, cache) = fixture.mount("nydus-2", "next", json!({})).await?;
    let names = build(2).map(|(name, _)| name);
    let (read, unread) = names.split_at(6);
    mounted.process.wait_until(|| read.iter().all(|name| cache.has(name)))?;
    jobs::settle(|| Ok(vec![jobs::of_socket(&mounted.socket)?]))?;
    ensure!(!unread.iter().any(|name| cache.has(name)));
    Ok(())
}

#[tokio::test]
#[ignore = "slow: each answer of the registry takes seconds"]
async fn slow_registry_is_waited_for_once() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let names = ["first", "a/a", "b/b", "c/c"];
    let mut fixture = Fixture::new(Scratch::new("slow-registry")?, texts(&names)).await?;
    for (seconds, is_whole) in [(0, false), (1, true), (3, true)] {
        let speed = LinkSpeed {
            round_trip: Duration::from_secs(seconds),
            ..LinkSpeed::default()
        };
        fixture.throttle = ThrottlingProxy::open(&fixture.registry.host, speed)?;
        let (mounted, cache) = fixture.mount("nydus", &format!("n{seconds}"), json!({})).await?;
        for name in &names[..3] {
            std::fs::read(mounted.path.join(name))?;
        }
        jobs::settle(|| Ok(vec![jobs::of_socket(&mounted.socket)?]))?;
        ensure!(mounted.process.log().contains("slow to answer") == is_whole && cache.has(names[3]) == is_whole);
    }
    Ok(())
}

#[tokio::test]
async fn profile_is_prefetched_first() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let latest_first = ["rest", "table/file", "optimized", "learned"];
    let fixture = Fixture::new(Scratch::new("order")?, texts(&latest_first)).await?;
    let list = fixture.scratch.path().join("list");
    std::fs::write(
        &list,
        json!({"version": "v1", "files": [{"path": "/optimized", "ranges": [[0, 4]]}]}).to_string(),
    )?;
    run(fixture
        .nydusify("optimize", "nydus", "fast")?
        .arg("--prefetch-files")
        .arg(list))?;
    let (mut mounted, cache) = fixture.mount("nydus", "first", json!({})).await?;
    cache.expect_prefetch(&mut mounted, "learned", &["learned"])?;
    mounted
        .process
        .wait_until(|| has_profile(&cache.dir.join("profiles")))?;
    std::fs::rename(
        cache.dir.join("profiles"),
        fixture.scratch.dir("next/cache")?.join("profiles"),
    )?;

    let config = json!({"fs_prefetch": {"enable": true, "prefetch_all": true}});
    let (mut mounted, cache) = fixture.mount("fast", "next", config).await?;
    mounted.process.wait_until(|| {
        // In this order, a chunk that arrives during the check cannot appear to be out of order.
        let cached = latest_first.map(|path| cache.has(path));
        assert!(cached.is_sorted(), "of {latest_first:?} are cached: {cached:?}");
        cached[0]
    })
}

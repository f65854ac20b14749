//! A release on a node that runs the version before.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nydus_test_support::needs::released;
use nydus_test_support::wait;
use nydus_tests::image::rawtar::hardlink;
use nydus_tests::node::cache::data_files;
use nydus_tests::process::{Process, nydusify};

use super::keys::{CHECKING, replace_key};
use super::*;

const BASE: u64 = 12 * MIB;
/// Prints each file's type, mode, owner, links and name, and the digests of the regular ones.
const DESCRIBE: &str = "find /bin /etc/passwd /etc/replaced /data /opaque /replaced-by-dir /var /usr | busybox sort | \
    while read -r f; do stat -c '%F %a %u:%g %N' \"$f\"; if test -f \"$f\"; then stat -c %h \"$f\"; sha256sum \"$f\"; fi; done; \
    ls -a /etc | busybox grep -c deleted; true";

fn base() -> Result<[Layer; 2]> {
    Ok([shell()?, noise("data", 1, BASE)?])
}

/// Pushes an image under a tag of its own.
pub(super) async fn push_version(site: &Site, repository: &str, tag: &str, layers: &[Layer]) -> Result<String> {
    image::push(&client(site)?, repository, tag, layers, json!({"Env": ["PATH=/bin"]})).await?;
    Ok(format!("{}/{repository}:{tag}", site.link.host))
}

/// Starts a container, and returns its root.
fn root_of(node: &Node, image: &str) -> Result<PathBuf> {
    Ok(Path::new(&start(node, image)?).with_file_name(""))
}

fn content(node: &Node, root: &Path, name: &str) -> Result<Vec<u8>> {
    read(node, &root.join(name).to_string_lossy())
}

/// Keeps a container's large files in the page cache, which some machines empty of pages that are idle for seconds.
fn lock_in_memory(root: &Path, log: &Path) -> Result<Process> {
    const SCRIPT: &str = "import ctypes, mmap, os, signal, sys
maps = [mmap.mmap(os.open(path, os.O_RDONLY), 0, prot=mmap.PROT_READ) for path in sys.argv[1:]]
MCL_CURRENT = 1
assert ctypes.CDLL(None).mlockall(MCL_CURRENT) == 0
print('locked', flush=True)
signal.pause()";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", SCRIPT]);
    python.args(["data", "bin/busybox"].map(|name| root.join(name)));
    let mut process = Process::start("python3", python, log)?;
    process.wait_until(|| std::fs::read_to_string(log).is_ok_and(|text| text == "locked\n"))?;
    Ok(process)
}

/// Returns the inode number of a file without overlayfs's bits for its layer.
fn number(root: &Path, name: &str) -> Result<u64> {
    Ok(root.join(name).metadata()?.ino() << 3)
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_files_are_read_once() -> Result<()> {
    let Some(site) = Site::new("release-shared")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let tops = [
        [
            file("text", "old"),
            file("mode", "m"),
            file("noted", "n"),
            file("one", "twin"),
            hardlink("two", "one"),
            file("a", "ab"),
            hardlink("b", "a"),
        ],
        [
            file("text", "new"),
            file("mode", "m").mode(0o600),
            file("noted", "n").pax("SCHILY.xattr.user.note", "x"),
            file("one", "twin"),
            file("two", "twin"),
            file("a", "ab"),
            hardlink("b", "a"),
        ],
    ];
    for is_signed in [false, true] {
        let node = lone(&site, &format!("n-{is_signed}"), &trusting(&site, &[&key]))?;
        let mut roots = Vec::new();
        let mut read_bytes = Vec::new();
        let mut locker = None;
        // The last is another service on the same base.
        for (repository, tag, top) in [("app", "1", &tops[0]), ("app", "2", &tops[1]), ("other", "1", &tops[0])] {
            let more = [
                noise(repository, repository.len() as u64, 9 * MIB)?,
                Layer::of(&[file("attribute", "").pax("SCHILY.xattr.user.a", "b")])?,
            ];
            let top = Layer::of(
                &[
                    &top[..],
                    &[file("padding", Content::noise(tag.parse()?, 9 * MIB).bytes())],
                ]
                .concat(),
            )?;
            let layers = [&base()?[..], &more, &[top]].concat();
            let mut image = push_version(&site, repository, tag, &layers).await?;
            if is_signed {
                key.index(&image)?;
            } else {
                let source = std::mem::replace(&mut image, format!("{}/{repository}:{tag}-nydus", site.link.host));
                run(&mut nydusify(
                    "convert",
                    &source,
                    &image,
                    &site.scratch.path().join("work"),
                )?)?;
            }
            node.cri().await?.pull(&image).await?;
            let root = root_of(&node, &image)?;
            ensure!(content(&node, &root, "data")? == Content::noise(1, BASE).bytes());
            if locker.is_none() {
                locker = Some(lock_in_memory(&root, &node.dir.join("locker.log"))?);
            }
            read_bytes.push(node.fuse_bytes()?);
            roots.push(root);
        }
        ensure!(
            read_bytes[0] >= BASE && read_bytes[2] - read_bytes[0] < MIB / 8,
            "{read_bytes:?}: {}",
            node.nydusd_log()
        );

        let [old, new, _] = &roots[..] else { unreachable!() };
        ensure!(content(&node, old, "text")? == b"old" && content(&node, new, "text")? == b"new");
        for (name, is_shared) in [
            ("data", true),
            ("a", true),
            ("text", false),
            ("mode", false),
            ("noted", false),
            ("one", false),
        ] {
            ensure!((number(old, name)? == number(new, name)?) == is_shared, "{name}");
        }
        ensure!(number(new, "one")? != number(new, "two")? && number(new, "a")? == number(new, "b")?);

        // A write stays in its container, and the file keeps its number.
        let before = number(new, "data")?;
        std::fs::write(new.join("data"), "written")?;
        ensure!(number(new, "data")? == before && content(&node, old, "data")? == Content::noise(1, BASE).bytes());
    }
    Ok(())
}

/// Returns a node that has unpacked the two lower layers of the smoke image, and a signed release on them.
async fn release_on_unpacked_base(site: &Site, key: &Key) -> Result<(Node, String, Vec<Layer>)> {
    let layers = [smoke::layers()?, vec![noise("own", 2, 9 * MIB)?]].concat();
    let node = lone(
        site,
        "n",
        &Setup {
            complete_after: 1,
            ..trusting(site, &[key])
        },
    )?;
    node.cri()
        .await?
        .pull(&push_version(site, "app", "1", &layers[..2]).await?)
        .await?;
    let image = push_version(site, "app", "2", &layers).await?;
    key.index(&image)?;
    pull_lazily(&node, &image, &layers[3]).await?;
    Ok((node, image, layers))
}

#[tokio::test(flavor = "multi_thread")]
async fn lazy_layers_rest_on_an_unpacked_base() -> Result<()> {
    let Some(site) = Site::new("release-on-base")? else {
        return Ok(());
    };
    let [key, next_key] = [key(&site, "key")?, key(&site, "next")?];
    let (mut node, image, layers) = release_on_unpacked_base(&site, &key).await?;
    let unpacking = lone(&site, "unpacking", &trusting(&site, &[]))?;
    unpacking.cri().await?.pull(&image).await?;
    let expected = output(&unpacking, &image, DESCRIBE)?;
    ensure!(expected.contains("/opaque/new") && output(&node, &image, DESCRIBE)? == expected);

    start(&node, &image)?;
    until(&node, || Ok(node.nydusd_log().contains("image complete")))?;
    let mut cached = 0;
    for path in data_files(&node.dir.join("cache")) {
        cached += path.metadata()?.blocks() * 512;
    }
    ensure!((9 * MIB..10 * MIB).contains(&cached), "{cached}");

    // One image ends among the lazy layers, and one has an unpacked layer on them.
    let on_top = [&layers[..], &[Layer::of(&[empty("top")])?]].concat();
    for (tag, layers) in [("shorter", &layers[..3]), ("longer", &on_top)] {
        let other = push_version(&site, "app", tag, layers).await?;
        node.cri().await?.pull(&other).await?;
        ensure!(output(&node, &other, DESCRIBE)? == expected, "{tag}");
    }

    // The check against the layers covers the base too.
    replace_key(&mut node, &key, &next_key)?;
    ensure!(output(&node, &image, smoke::CHECK)?.ends_with("checked\n") && node.snapshotter.log().contains(CHECKING));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn version_without_an_index_keeps_the_lazy_base_of_its_repository() -> Result<()> {
    let Some(site) = Site::new("release-unindexed")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let version = async |tag| {
        push_version(
            &site,
            "app",
            tag,
            &[&base()?[..], &[Layer::of(&[empty(tag)])?]].concat(),
        )
        .await
    };
    let old = version("1").await?;
    key.index(&old)?;
    pull_lazily(&node, &old, &base()?[1]).await?;
    start(&node, &old)?;
    // The release will find the bootstrap of its base, which has its chunk tables in common with the old version's.
    let links_of_tables = || {
        let mut find = std::process::Command::new("find");
        run(find
            .arg(node.dir.join("snap/snapshots"))
            .args(["-name", "*.blob.meta", "-printf", "%n"]))
    };
    wait::until_ok("the bootstrap of the base", || {
        let links = links_of_tables()?;
        ensure!(links == "2222", "{links}");
        Ok(())
    })?;
    node.settle()?;

    let new = version("2").await?;
    let before = site.link.traffic();
    node.cri().await?.pull(&new).await?;
    let is_judged = |snapshot: &Path| {
        Ok::<_, std::io::Error>(
            snapshot
                .read_dir()?
                .flatten()
                .any(|it| it.file_name().to_string_lossy().starts_with("lazy-")),
        )
    };
    until(&node, || {
        Ok(node
            .dir
            .join("snap/snapshots")
            .read_dir()?
            .flatten()
            .any(|it| is_judged(&it.path()).unwrap_or(false)))
    })?;
    node.settle()?;
    ensure!(!has(&node, &base()?[1])? && (site.link.traffic() - before).bytes < BASE / 2);
    ensure!(read(&node, &start(&node, &new)?)? == Content::noise(1, BASE).bytes());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_snapshotter_serves_layers_on_a_base() -> Result<()> {
    let (Some(released), Some(site)) = (released("containerd-nydus-grpc"), Site::new("release-rollback")?) else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let (mut node, image, _) = release_on_unpacked_base(&site, &key).await?;
    let root = root_of(&node, &image)?;
    node.replace_snapshotter(released)?;

    output(&node, &image, "true").context("after the rollback")?;
    ensure!(content(&node, &root, "own")? == Content::noise(2, 9 * MIB).bytes() && !root.join("etc/deleted").exists());

    node.replace_snapshotter(nydus_tests::process::bin("containerd-nydus-grpc")?)?;
    output(&node, &image, "true").context("after the second upgrade")?;
    Ok(())
}

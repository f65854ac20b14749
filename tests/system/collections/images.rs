//! Models and artifacts as images: through containerd, and by `nydusctl mount`.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_rafs::Algorithm;
use nydus_test_support::authority::Authority;
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::sources::hub::TOKEN;
use nydus_tests::image::rawtar::{file, tar};
use nydus_tests::image::{self, Layer};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::nydusify;
use nydus_tests::registry::Registry;
use nydus_tests::registry::auth_proxy::{AuthProxy, PASSWORD, USER};
use serde_json::json;

use super::*;

const TRUSTING: &str = "trust_peer_sums = true";

impl Member {
    /// Returns a manifest and its digest; it asks again as containerd does.
    fn manifest(&self, repository: &str, reference: &str, headers: &[&str]) -> Result<(Value, String)> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        let answer = self.mirror.until(&path, || {
            self.get(&path, headers).map(|it| (it.status != 429).then_some(it))
        })?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok((
            serde_json::from_slice(&answer.body)?,
            answer.header("docker-content-digest").to_owned(),
        ))
    }

    pub(super) fn stack(&self) -> Result<Stack> {
        Stack::of_mirror(&self.dir.join("stack"), &self.host)
    }

    /// Mounts the only image of a stack as a volume.
    pub(super) fn volume(&self, stack: &Stack, name: &str) -> Result<PathBuf> {
        std::fs::create_dir(self.dir.join(name))?;
        stack
            .mount_volume(&stack.only_chain_id()?, name, &self.dir.join(name))
            .map(|()| self.dir.join(name))
    }

    fn cached(&self) -> u64 {
        self.metric("nydus_p2p_disk_usage_bytes")
    }

    /// Waits until the first node's sums have reached this one, which is a home node of everything in a small cluster.
    fn await_sums(&mut self) -> Result<()> {
        let has_sums = |bytes: Vec<u8>| bytes.windows(9).any(|word| word == b"signature");
        self.until(|node| {
            node.entries("p2p/documents")
                .iter()
                .any(|name| std::fs::read(node.dir.join("p2p/documents").join(name)).is_ok_and(has_sums))
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn gated_model_is_volume_with_token_only() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::new("model-volume")?;
    let files = model(1, 5 * MIB + 1);
    site.hub.push("Org/gated-7B", &files);
    let [mut node] = site.cluster([""])?;
    let stack = node.stack()?;
    let image = format!("{}/hf/hub/org--1/gated-7b--8:main", node.host);
    // Without kubelet's image service the snapshotter has the token from here.
    let auths = json!({"auths": {&node.host: {"username": "anyone", "password": TOKEN}}});
    write(
        &node.dir,
        &[("stack/docker/config.json".into(), Content::of(auths.to_string()))],
    )?;
    let cri = stack.cri().await?;
    cri.pull_as(&image, "anyone", TOKEN).await?;
    let first = node.volume(&stack, "first")?;
    let second = node.volume(&stack, "second")?;
    ensure!(
        cri.pull(&image).await.is_err() && cri.pull_as(&image, "anyone", "wrong").await.is_err(),
        "it was not refused"
    );
    let blob = node.get(
        &format!("/v2/hf/hub/org--1/gated-7b--8/blobs/sha256:{}", files[0].1.sha256()),
        &[],
    )?;
    ensure!(blob.status == 401, "{blob:?}");

    // The branch moves, and the mirror forgets what it had in memory and all blobs.
    site.hub.push("Org/gated-7B", &model(2, MIB));
    node.mirror.crash()?;
    std::fs::remove_dir_all(node.dir.join("p2p/blobs"))?;
    node.restart()?;
    ensure_tree(&first, &files)
        .and_then(|()| ensure_tree(&second, &files))
        .with_context(|| stack.log())?;
    let listed = node.json(&["cache", "ls"])?;
    ensure!(
        listed["images"][0]["containers"] == 2 && stack.processes("nydusd").len() == 1,
        "{listed}"
    );
    run(Command::new("umount").args([first, second])).map(drop)
}

#[test]
fn later_nodes_are_lazy_by_digest_or_by_trust() -> Result<()> {
    let mut site = Site::new("model-lazy")?;
    let files = model(3, 12 * MIB);
    let commit = site.hub.push("o/m", &files);
    let [first, mut by_digest, mut wary, mut trusting] = site.cluster(["", "", "", TRUSTING])?;
    let (index, digest) = first.manifest("hf/hub/o/m", "main", &[])?;
    ensure!(
        index["annotations"]["org.opencontainers.image.revision"] == commit,
        "{index}"
    );
    [&mut by_digest, &mut wary, &mut trusting]
        .into_iter()
        .try_for_each(Member::await_sums)?;
    site.hub.push("o/m", &model(4, MIB));

    by_digest.until(|node| node.manifest("hf/hub/o/m", &digest, &[]).is_ok())?;
    ensure!(trusting.manifest("hf/hub/o/m", &commit, &[])?.1 == digest);
    let proves = |node: &Member| node.mirror.log().contains("the files of an image match");
    ensure!(
        !proves(&by_digest) && !trusting.entries("p2p/collections").is_empty(),
        "{}",
        trusting.mirror.log()
    );
    ensure!(
        wary.manifest("hf/hub/o/m", &commit, &[])?.1 == digest && proves(&wary),
        "{}",
        wary.mirror.log()
    );
    trusting.until(proves)?;
    ensure!(
        trusting.metric("nydus_p2p_swarm_quarantines_total") == 0 && site.hub.sent() < 15 * MIB,
        "{}",
        site.hub.sent()
    );

    // A name with the commit needs nothing that a cluster remembers.
    let name = first.run(&["image", &format!("hf://o/m@{commit}")])?;
    ensure!(name == format!("{}/hf/hub/o/m/{commit}@{digest}", first.host), "{name}");
    drop((first, by_digest, wary, trusting));
    site.seeds.iter_mut().for_each(|seed| *seed = "127.0.0.1:1".into());
    let alone = site.join("")?;
    let unknown = alone.get(&format!("/v2/hf/hub/o/m/manifests/{digest}"), &[])?;
    ensure!(
        unknown.status == 404 && unknown.text().contains("nydusctl image"),
        "{unknown:?}"
    );
    alone.manifest(&format!("hf/hub/o/m/{commit}"), &digest, &[]).map(drop)
}

/// Changes a byte of a blob in a stopped mirror's cache, and seals its piece map again.
fn forge(node: &Member, content: &Content) -> Result<()> {
    let file = node.dir.join("p2p/blobs").join(content.sha256());
    let mut bytes = content.bytes();
    bytes[0] ^= 1;
    let sums: Vec<u8> = bytes
        .chunks(MIB as usize)
        .flat_map(|piece| Algorithm::Blake3.digest(piece).0)
        .collect();
    let seal = Algorithm::Blake3.digest(&[b"seal", &sums[..]].concat());
    std::fs::write(file.with_extension("data"), bytes)?;
    Ok(std::fs::File::options()
        .write(true)
        .open(file.with_extension("pieces"))?
        .write_all_at(&[&seal.0, &sums[..]].concat(), 32)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn false_sums_quarantine_signer_and_name_containers() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::new("model-lie")?;
    let files = model(5, 3 * MIB);
    site.hub.push("o/m", &files);
    let mut liar = site.join("")?;
    liar.run(&["cache", "pin", "hf://o/m"])?;
    liar.mirror.crash()?;
    forge(&liar, &files[0].1)?;
    liar.restart()?;
    let mut trusting = site.join(TRUSTING)?;
    let mut wary = site.join("")?;
    [&mut liar, &mut trusting, &mut wary]
        .into_iter()
        .try_for_each(|node| node.await_members(3))?;
    let (forged, lie) = liar.manifest("hf/hub/o/m", "main", &[])?;
    trusting.await_sums()?;

    let stack = trusting.stack()?;
    // The proof needs the true file. It must not end before the pull, which would then be refused.
    site.hub.cdn.state().fault = Some(Fault::Down);
    ensure!(
        trusting.manifest("hf/hub/o/m", "main", &[])?.1 == lie,
        "the sums were not trusted"
    );
    stack
        .cri()
        .await?
        .pull(&format!("{}/hf/hub/o/m@{lie}", trusting.host))
        .await?;
    let volume = trusting.volume(&stack, "victim")?;
    site.hub.cdn.state().fault = None;
    trusting
        .until(|_| {
            stack
                .log()
                .lines()
                .any(|line| line.contains("false checksums") && line.contains("victim"))
        })
        .with_context(|| stack.log())?;
    trusting.refuses(&["cache", "ls"], "victim")?;
    let listed: Vec<String> = serde_json::from_slice(&trusting.get("/v2/_refuted", &[])?.body)?;
    let known = forged.to_string();
    ensure!(
        !listed.is_empty() && listed.iter().all(|name| !known.contains(name)),
        "{listed:?}"
    );
    ensure!(
        trusting.metric("nydus_p2p_swarm_quarantines_total") == 1,
        "{}",
        trusting.mirror.log()
    );
    let (_, truth) = wary.manifest("hf/hub/o/m", "main", &[])?;
    ensure!(truth != lie && trusting.manifest("hf/hub/o/m", "main", &[])?.1 == truth);
    for node in [&wary, &trusting] {
        node.run(&["mount", "hf://o/m", "mounted"])?;
        ensure_tree(&node.dir.join("mounted"), &files)?;
    }
    run(Command::new("umount").arg(volume)).map(drop)
}

/// Whether any process has a file below `dir` open. Processes and descriptors vanish while they are listed.
fn has_open_file(dir: &Path) -> bool {
    let entries = |dir: &Path| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let descriptors = entries(Path::new("/proc")).flat_map(|process| entries(&process.join("fd")));
    descriptors
        .flat_map(std::fs::read_link)
        .any(|file| file.starts_with(dir) && file != dir)
}

#[test]
fn host_mount_survives_crashes_and_leaves_nothing() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("model-mount")?;
    let mut files = model(6, 9 * MIB);
    files.extend((0..300).map(|number| (format!("shards/{number}"), Content::noise(100 + number, 500))));
    site.hub.push("datasets/o/d", &files);
    let [mut node] = site.cluster([""])?;
    node.run(&["mount", "hf://datasets/o/d", "here"])?;
    ensure!(node.cached() >= 8 * MIB, "the first node reads all files");
    node.refuses(&["mount", "hf://datasets/o/d", "here"], "already")?;
    node.refuses(&["mount", "hf://datasets/o/d/notes", "there"], "name a whole model")?;
    let open = std::fs::File::open(node.dir.join("here/model.safetensors"))?;
    let socket = node
        .dir
        .join("mounts")
        .join(&node.entries("mounts")[0])
        .join("api.sock");
    let pid = nydusd_api::holder::HolderClient::of(&socket)
        .status()?
        .pid
        .context("no nydusd")?;
    kill(Pid::from_raw(pid), Signal::SIGKILL)?;
    node.restart()?;
    let mut bytes = [0; 100];
    open.read_exact_at(&mut bytes, 8 * MIB)?;
    ensure!(bytes == files[0].1.bytes()[8 * MIB as usize..][..100]);
    ensure_tree(&node.dir.join("here"), &files)?;
    ensure!(std::fs::write(node.dir.join("here/new"), "").is_err(), "it is writable");
    node.refuses(&["umount", "here"], "in use")?;
    drop(open);
    // A child of another test may hold the descriptor until it executes.
    node.until(|node| !has_open_file(&node.dir.join("here")))?;
    node.run(&["umount", "here"])?;
    // The mount namespace of another test may have a copy of the mount, which ends with its directory.
    std::fs::remove_dir(node.dir.join("here"))?;
    node.until(|node| node.refuses(&["umount", "here"], "nothing").is_ok() && node.entries("mounts").is_empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn private_model_pack_is_image() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("model-pack")?;
    let mut files = model(7, 3 * MIB);
    files.push(("two wörds".into(), Content::of("x")));
    let registry = MockRegistry::start();
    let authority = Authority::generate(&site.scratch.dir("ca")?)?;
    let proxy = AuthProxy::start(&registry.host, &authority).await?;
    let repository = registry.repository("team/m");
    let serve = |tag, kind: &str, files: &[(String, Content)]| {
        let layer = |(path, content): &(String, Content)| {
            let mut layer = repository.blob(
                &format!("application/vnd.cncf.model.weight.v1.{kind}"),
                &content.bytes(),
            );
            layer["annotations"] = json!({"org.cncf.model.filepath": path});
            layer
        };
        let config = repository.blob("application/vnd.cncf.model.config.v1+json", b"{}");
        let layers = files.iter().map(layer).collect::<Vec<_>>();
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": layers});
        repository.document_as(tag, "application/vnd.oci.image.manifest.v1+json", &manifest);
        repository.document("application/vnd.oci.image.manifest.v1+json", &manifest);
    };
    serve("1", "raw", &files);
    serve("tar", "tar", &files[1..2]);
    let odd = [
        ("line", "line\nbreak"),
        ("escape", "a\x1b[2J"),
        ("backslash", "..\\a"),
        ("step", "..;/a"),
    ];
    odd.iter()
        .for_each(|&(tag, title)| serve(tag, "raw", &[(title.into(), Content::of("x"))]));
    serve("up", "raw", &[("../a".into(), Content::of("x"))]);
    let [mut node] = site.cluster([&format!(
        "[[registry]]\nname = {:?}\nca_files = [{:?}]",
        proxy.host,
        authority.ca()
    )])?;
    let url = |tag| format!("oci://{}/team/m:{tag}", proxy.host);
    node.refuses(&["get", &url("1")], "give a credential")?;
    std::fs::write(node.dir.join("account"), format!("{USER}:{PASSWORD}"))?;
    let name = format!("{}/model/{}/team/m:1", node.host, proxy.host.replace(':', "-"));
    node.run(&["mount", &name, "mounted", "--credential-file", "account"])?;
    node.restart()?;
    ensure_tree(&node.dir.join("mounted"), &files)?;
    node.refuses(&["mount", &name, "other"], "give a credential")?;
    std::fs::write(node.dir.join("config.json"), proxy.docker_config())?;
    node.run(&["get", &url("1")])?;
    ensure_tree(&node.dir.join("m"), &files)?;
    for (tag, _) in odd {
        node.refuses(&["get", &url(tag)], "a backslash or a control character")?;
        node.refuses(&["image", &url(tag)], "a backslash or a control character")?;
    }
    node.refuses(&["image", &url("tar")], "nydusify convert")?;
    node.refuses(&["image", &url("up")], "without `.` and `..`")
}

#[tokio::test(flavor = "multi_thread")]
async fn nydus_image_is_mounted_and_pinned() -> Result<()> {
    if !met(&[Need::Root, Need::Fuse, Need::Program("docker-registry")]) {
        return Ok(());
    }
    let mut site = Site::new("image-mount")?;
    let files = model(8, 2 * MIB);
    let registry = Registry::start(&site.scratch.dir("registry")?)?;
    let layer = Layer::stored(&tar(&files
        .iter()
        .map(|(path, content)| file(path, content.bytes()))
        .collect::<Vec<_>>()))?;
    image::push(&image::client(&registry.host)?, "app", "oci", &[layer], json!({})).await?;
    let [source, target] = ["oci", "nydus"].map(|tag| format!("{}/app:{tag}", registry.host));
    run(&mut nydusify("convert", &source, &target, &site.scratch.dir("work")?)?)?;
    let [node] = site.cluster([&format!(
        "[[registry]]\nname = {0:?}\nurl = \"http://{0}\"",
        registry.host
    )])?;
    node.refuses(&["mount", &source, "app"], "nydusify convert")?;
    node.run(&["cache", "pin", &target])?;
    node.run(&["mount", &target, "app"])?;
    node.run(&["cache", "prune", "--unused"])?;
    drop(registry);
    ensure_tree(&node.dir.join("app"), &files)?;
    node.run(&["cache", "unpin", &target])?;
    node.run(&["cache", "prune", "--unused"])?;
    ensure!(node.cached() > 0, "a mounted image is in use");
    node.run(&["umount", "app"])?;
    // The mount namespace of another test may have a copy of the mount, which ends with its directory.
    std::fs::remove_dir(node.dir.join("app"))?;
    node.until(|node| node.run(&["cache", "prune", "--unused"]).is_ok() && node.cached() == 0)
}

#[test]
fn too_many_files_for_an_image_are_refused() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("model-many")?;
    let files = |count: u64| Vec::from_iter((0..count).map(|number| (format!("{number}"), Content::noise(number, 50))));
    site.hub.push("o/most", &files(2049));
    site.hub.push("o/many", &files(260));
    let [node] = site.cluster([""])?;
    node.refuses(&["image", "hf://o/most"], "an image takes 2048")?;
    let mount = node.command(&["mount", "hf://o/many", "mounted"])?;
    let mut limited = Command::new("prlimit");
    limited
        .arg("--nofile=600:600")
        .args(["setpriv", "--bounding-set=-sys_resource"])
        .arg(mount.get_program());
    let refused = format!(
        "{:#}",
        run(limited.args(mount.get_args()).current_dir(&node.dir)).expect_err("too few")
    );
    ensure!(refused.contains("LimitNOFILE"), "{refused}");
    Ok(())
}

#[test]
fn next_revision_costs_a_later_node_its_changed_tensor() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("model-update")?;
    let [first, later] = site.cluster(["", ""])?;
    let mut files = model(9, 24 * MIB);
    files.push(("same.safetensors".into(), Content::noise(10, 8 * MIB)));
    site.hub.push("o/m", &files);
    later.run(&[
        "mount",
        &first.run(&["image", "hf://o/m"])?.replace(&first.host, &later.host),
        "old",
    ])?;
    ensure_tree(&later.dir.join("old"), &files)?;

    let mut weights = files[0].1.bytes();
    weights[10_000_000..12_000_000].reverse();
    files[0].1 = Content::of(weights);
    let commit = site.hub.push("o/m", &files);
    let image = first
        .run(&["image", &format!("hf://o/m@{commit}")])?
        .replace(&first.host, &later.host);
    later.run(&["mount", &image, "new"])?;
    // Three chunks differ. A read would not wait for a late scan of the cache, so the files are read afterwards.
    later.mirror.until("the copies from the old revision", || {
        let mut reused = 0;
        for state in later.entries("mounts") {
            let socket = format!("mounts/{state}/api.sock");
            let listed = run(Command::new(bin("nydusctl")?)
                .current_dir(&later.dir)
                .args(["cache", "ls", "--raw", "--sock", &socket]))?;
            reused += serde_json::from_str::<Value>(&listed)?["images"][0]["reused"]
                .as_u64()
                .context("no reused bytes")?;
        }
        anyhow::Ok(reused >= 29 * MIB)
    })?;
    ensure_tree(&later.dir.join("new"), &files)
}

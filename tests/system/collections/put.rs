//! `nydusctl put`.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;
use nydus_tests::needs::met;

use super::*;

fn holds(node: &Member) -> bool {
    node.json(&["cache", "ls"])
        .is_ok_and(|listed| listed["items"][0]["replica"] == true)
}

fn is_empty(node: &Member) -> bool {
    node.entries("p2p/blobs")
        .iter()
        .all(|name| name == "id" || name == "ports")
        && node.entries("p2p/collections").is_empty()
}

#[test]
fn put_outlives_its_node_and_restarts() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("put")?;
    let mut files = model(1, 6 * MIB + 1);
    files.extend((0..300).map(|number| (format!("shards/{number}"), Content::noise(number, 100 + number))));
    files.push(("line\nbreak".into(), Content::of("#!/bin/sh\n")));
    let [mut one, two, three] = site.cluster(["", "", ""])?;
    let source = one.dir.join("checkpoint");
    write(&source, &files)?;
    std::fs::create_dir(source.join("hollow"))?;
    std::fs::set_permissions(source.join("line\nbreak"), std::fs::Permissions::from_mode(0o755))?;
    std::os::unix::fs::symlink("config.json", source.join("link"))?;
    files.push(("link".into(), files[1].1.clone()));
    let name = one.run(&["put", "checkpoint"])?;
    one.mirror.crash()?;

    let (mut replica, reader) = if holds(&two) { (two, three) } else { (three, two) };
    ensure!(holds(&replica) && !holds(&reader), "one other node holds it");
    replica.restart()?;
    replica.run(&["cache", "prune", "--unused"])?;
    replica.await_members(2)?;
    reader.await_members(2)?;
    reader.run(&["get", &name])?;
    reader.run(&["mount", &name, "mounted"])?;
    for dir in ["checkpoint", "mounted"].map(|dir| reader.dir.join(dir)) {
        ensure_tree(&dir, &files)?;
        let modes = [
            dir.join("line\nbreak").metadata()?.mode() & 0o100,
            dir.join("link").metadata()?.mode() & 0o100,
        ];
        ensure!(dir.join("hollow").is_dir() && modes == [0o100, 0], "{modes:?}");
    }
    reader.run(&["umount", "mounted"])?;
    reader.run(&["get", &format!("{name}/notes/copy")])?;
    ensure!(std::fs::read(reader.dir.join("copy"))? == files[3].1.bytes());
    reader.run(&["cache", "rm", &name])?;
    ensure!(
        is_empty(&reader) && is_empty(&replica),
        "{:?} {:?}",
        reader.entries("p2p/blobs"),
        replica.entries("p2p/blobs")
    );
    Ok(())
}

#[test]
fn kill_during_put_is_survived_and_put_expires() -> Result<()> {
    let mut site = Site::new("put-kill")?;
    let files = model(2, 40 * MIB);
    let [mut one, two] = site.cluster(["", ""])?;
    write(&one.dir, &files[..1])?;
    // So the put cannot end before the kill.
    suspend(two.mirror.pid())?;
    let put = one
        .command(&["put", "model.safetensors", "--ttl", "1h"])?
        .stdout(Stdio::piped())
        .spawn()?;
    one.until(|one| one.metric("nydus_p2p_disk_usage_bytes") > 0)?;
    one.mirror.crash()?;
    kill(two.mirror.pid(), Signal::SIGCONT)?;
    one.restart()?;
    let name = String::from_utf8(put.wait_with_output()?.stdout)?;
    two.run(&["get", name.trim(), "-o", "out/", "--digest", &files[0].1.sha256()])?;
    ensure_tree(&two.dir.join("out"), &files[..1])?;
    one.run(&["cache", "rm", name.trim()])?;

    write(&one.dir, &files[1..2])?;
    // It may expire before it is replicated.
    let mut ttls = [3, 10, 60].into_iter();
    let name = ttls
        .find_map(|ttl| one.run(&["put", "config.json", "--ttl", &format!("{ttl}s")]).ok())
        .context("no put")?;
    one.until(is_empty).and_then(|()| two.until(is_empty))?;
    two.refuses(&["get", &name], "expired")
}

#[test]
fn put_without_room_is_refused_and_undone() -> Result<()> {
    let mut site = Site::new("put-room")?;
    let files = model(3, 6 * MIB);
    let [large, small] = site.cluster(["", "quota = \"10MiB\""])?;
    write(&large.dir.join("m"), &files).and_then(|()| write(&small.dir.join("m"), &files))?;
    small.refuses(&["put", "m"], "half of the mirror's quota, 5.0 MiB")?;
    large.refuses(&["put", "m"], "only 1 of 2 nodes can hold it")?;
    large.refuses(&["put", "m", "--replicas", "3"], "--replicas 2")?;
    ensure!(
        is_empty(&large) && is_empty(&small),
        "{:?} {:?}",
        large.entries("p2p/blobs"),
        small.entries("p2p/blobs")
    );
    std::os::unix::fs::symlink("..", large.dir.join("m/notes/up"))?;
    large.refuses(&["put", "m"], "a link to a directory above it")?;
    large.refuses(&["put", "p2p"], "neither a file nor a directory")
}

#[test]
fn hash_alone_unlocks_nothing() -> Result<()> {
    let mut site = Site::new("put-space")?;
    let files = model(4, 2 * MIB);
    site.hub.push("o/m", &files);
    let [node] = site.cluster([""])?;
    let sha256 = files[0].1.sha256();
    node.run(&["get", "hf://o/m"])?;
    let curl = |path: &str, more: &[&str]| {
        let url = format!("http://localhost{path}");
        run(Command::new("curl")
            .args(["-sS", "--unix-socket"])
            .arg(node.dir.join("p2p/control.sock"))
            .arg(url)
            .args(more))
    };
    let file = serde_json::json!({"path": "f", "size": 2 * MIB, "sha256": sha256});
    let put = serde_json::json!({"name": "d", "files": [file], "expires": 4_000_000_000_u64, "replicas": 1});
    let upload: Value = serde_json::from_str(&curl("/puts", &["-d", &put.to_string()])?)?;
    let path = format!("/puts/{}", upload["id"].as_str().context("an id")?);
    ensure!(upload["missing"][&sha256] == 0, "{upload}");
    std::fs::write(node.dir.join("zeros"), vec![0; 2 * MIB as usize])?;
    let refusal = curl(
        &format!("{path}/{sha256}"),
        &["-T", &node.dir.join("zeros").to_string_lossy()],
    )?;
    ensure!(
        refusal.contains("do not match") && curl(&path, &["-X", "POST"])?.contains("not uploaded"),
        "{refusal}"
    );

    let name = node.run(&["put", "m/config.json", "--replicas", "1"])?;
    let answer = node.get(&format!("/v2/{}/blobs/sha256:{sha256}", name.replace("://", "/")), &[])?;
    ensure!(answer.status == 404, "{answer:?}");
    Ok(())
}

#[test]
fn manual_uses_api() -> Result<()> {
    if !met(&[Need::Program("jq")]) {
        return Ok(());
    }
    let mut site = Site::new("put-api")?;
    let weights = Content::noise(1, 3 * MIB);
    let [one, _two] = site.cluster(["", ""])?;
    let manual = include_str!("../../../docs/reference/apis.md");
    let script = manual
        .split("```sh")
        .nth(1)
        .and_then(|rest| rest.split("```").next())
        .context("a script")?;
    std::fs::write(one.dir.join("weights.bin"), weights.bytes())?;
    let said = run(Command::new("bash")
        .args(["-ec", &script.replace("/var/lib/nydus-p2p", "p2p")])
        .current_dir(&one.dir))?;
    ensure!(
        said.contains("\"pinned\":true") && std::fs::read(one.dir.join("copy.bin"))? == weights.bytes(),
        "{said}"
    );
    ensure!(is_empty(&one), "{:?}", one.entries("p2p/blobs"));
    Ok(())
}

#[test]
#[ignore = "slow: a holder counts as lost after half a minute"]
fn lost_replica_is_replaced() -> Result<()> {
    let mut site = Site::new("put-repair")?;
    let files = model(5, 5 * MIB);
    let [mut one, two, three] = site.cluster(["", "", ""])?;
    write(&one.dir.join("m"), &files)?;
    let name = one.run(&["put", "m"])?;
    let (mut replica, spare) = if holds(&two) { (two, three) } else { (three, two) };
    replica.mirror.crash()?;
    spare.until(holds)?;
    one.mirror.crash()?;
    spare.run(&["get", &name])?;
    ensure_tree(&spare.dir.join("m"), &files)
}

#[test]
fn put_that_shares_a_file_is_removed() -> Result<()> {
    let mut site = Site::new("put-shared")?;
    let [node] = site.cluster([""])?;
    let mut names = Vec::new();
    for name in ["one", "two"] {
        write(
            &node.dir.join(name),
            &[
                ("config".into(), Content::of("same")),
                ("own".into(), Content::of(name)),
            ],
        )?;
        names.push(node.run(&["put", name, "--replicas", "1"])?);
    }
    node.run(&["cache", "rm", &names[0]])?;
    node.run(&["get", &names[1], "-o", "copy"])?;
    let files = [
        ("config".into(), Content::of("same")),
        ("own".into(), Content::of("two")),
    ];
    ensure_tree(&node.dir.join("copy"), &files)
}

#[test]
fn removed_put_stays_removed() -> Result<()> {
    let mut site = Site::new("put-removed")?;
    let [mut one, two, three] = site.cluster(["", "", ""])?;
    std::fs::write(one.dir.join("file"), "secret")?;
    let name = one.run(&["put", "file"])?;
    let (mut holder, mut remover) = if holds(&two) { (two, three) } else { (three, two) };
    let status = holder
        .mirror
        .ask(&holder.mirror.metrics_listen, "GET", "/swarm/status", &[])?;
    let status: Value = serde_json::from_slice(&status.body)?;
    holder.mirror.stop()?;
    remover.mirror.wait_for_members(2)?;
    let said = remover.run(&["cache", "rm", &name])?;
    let line = format!("not reached: {}", status["peer"].as_str().context("a peer id")?);
    ensure!(
        said.contains(&line) && said.matches("not reached").count() == 1,
        "{said}"
    );

    // Only the disk of a node that was told still knows it.
    remover.mirror.stop()?;
    one.restart()?;
    holder.restart()?;
    holder.until(is_empty)?;
    [one, holder]
        .iter()
        .try_for_each(|node| node.refuses(&["get", &name, "-o", "copy"], "was removed with"))
}

#[test]
fn same_put_gets_a_new_name_after_removal() -> Result<()> {
    let mut site = Site::new("put-again")?;
    let [node] = site.cluster([""])?;
    let post = |path: &str, body: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--unix-socket", "p2p/control.sock", "-d", body])
            .arg(format!("http://localhost{path}"));
        let lines = run(curl.current_dir(&node.dir))?;
        anyhow::Ok(serde_json::from_str::<Value>(
            lines.lines().last().context("an answer")?,
        )?)
    };
    let put = || {
        let request = r#"{"name": "d", "files": [{"path": "f", "size": 0}], "expires": 4000000000, "replicas": 1}"#;
        let end = post(
            &format!("/puts/{}", post("/puts", request)?["id"].as_str().context("an id")?),
            "",
        )?;
        end["result"]["url"]
            .as_str()
            .map(str::to_owned)
            .with_context(|| end.to_string())
    };
    let first = put()?;
    ensure!(put()? == first);
    node.run(&["cache", "rm", &first])?;
    node.run(&["get", &put()?])?;
    node.refuses(&["get", &first, "-o", "copy"], "was removed with")
}

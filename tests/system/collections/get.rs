//! `nydusctl get`.

use std::os::unix::fs::MetadataExt as _;
use std::process::Stdio;

use nydus_test_support::registry::MockRegistry;
use nydus_test_support::sources::files::{KEY_ID, REGION, SECRET};
use nydus_test_support::sources::hub::TOKEN;
use nydus_test_support::sources::rate_limit::Quota;
use serde_json::json;

use super::*;

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn second_node_gets_model_from_peers() -> Result<()> {
    let mut site = Site::new("get-model")?;
    let files = model(1, 9 * MIB + 5);
    let other = ("pytorch_model.bin".to_owned(), Content::noise(2, MIB));
    let commit = site
        .hub
        .push("Org/paged", &[&files[..], std::slice::from_ref(&other)].concat());
    let one = site.join("")?;
    let first = one.json(&["get", "hf://Org/paged"])?;
    ensure!(first["url"] == format!("hf://Org/paged@{commit}"), "{first}");
    ensure_tree(&one.dir.join("paged"), &files)?;
    let sent = site.hub.sent();
    ensure!(sent < 10 * MIB, "the hub sent {sent} bytes");
    let two = site.join("")?;
    two.await_members(2).and_then(|()| one.await_members(2))?;
    let second = two.json(&["get", &format!("hf:///Org/paged@{commit}"), "-o", "a/b"])?;
    ensure!(
        first["percent_from_peers"] == 0 && second["percent_from_peers"] == 100,
        "{first} {second}"
    );
    ensure_tree(&two.dir.join("a/b"), &files)?;
    ensure!(
        site.hub.sent() == sent && two.entries("a") == ["b"],
        "{} bytes, {:?}",
        site.hub.sent(),
        two.entries("a")
    );
    ensure!(two.dir.join("a/b/notes/copy").metadata()?.nlink() == 1, "a hard link");

    two.run(&["get", "hf://Org/paged@main--BIN", "-o", "bin"])?;
    ensure_tree(&two.dir.join("bin"), &[&files[1..], &[other]].concat())?;
    two.run(&[
        "get",
        "hf:///Org/paged/notes/a b+ü..txt",
        "-o",
        "single/",
        "--digest",
        &files[2].1.sha256(),
    ])?;
    two.run(&[
        "get",
        &format!("{}/Org/paged/resolve/main/config.json", site.hub.server.url()),
        "-o",
        "single",
    ])?;
    ensure_tree(
        &two.dir.join("single"),
        &[("a b+ü..txt".into(), files[2].1.clone()), files[1].clone()],
    )
}

#[test]
fn digest_mismatch_drops_a_wrong_answer_from_all_nodes() -> Result<()> {
    let mut site = Site::new("get-refute")?;
    let files = model(1, 3 * MIB);
    site.files.put("/public/file", &files[0].1);
    let [one, two] = site.cluster(["", ""])?;
    let url = format!("{}/public/file", site.files.server.url());
    let checked = ["get", &url, "-o", "checked", "--digest", &files[0].1.sha256()];

    site.files.server.state().fault = Some(Fault::AlwaysWrong(MIB + 1));
    one.run(&["get", &url, "-o", "wrong"])?;
    site.files.server.state().fault = None;
    two.refuses(&checked, "the next attempt")?;

    two.run(&checked)?;
    one.run(&checked).map(drop)
}

#[test]
#[ignore = "slow: waits for the stated 30 s"]
fn silent_server_ends_get_as_stated() -> Result<()> {
    let mut site = Site::new("get-silent")?;
    let files = model(1, 6 * MIB);
    site.files.put("/public/file", &files[0].1);
    let [node] = site.cluster([""])?;
    let url = format!("{}/public/file", site.files.server.url());
    let get = ["get", &url, "--digest", &files[0].1.sha256()];

    site.files.server.state().fault = Some(Fault::Silent(6 * MIB - 1));
    node.refuses(&get, "no byte has arrived for 30 s")?;
    site.files.server.state().fault = None;
    node.run(&get).map(drop)
}

#[test]
fn refusals_name_fix_and_leave_nothing() -> Result<()> {
    let mut site = Site::new("get-refusals")?;
    let files = model(1, MIB);
    site.hub.push("o/m", &files);
    site.hub.push("o/gated", &files);
    site.hub.push("o/up", &[("a/../../b", Content::of("x"))]);
    site.hub.push("o/line", &[("a\nb", Content::of("x"))]);
    site.files.put("/public/weak", &files[1].1);
    let [node] = site.cluster([""])?;
    let zeros = "0".repeat(64);
    let server = site.files.server.url();
    std::fs::create_dir(node.dir.join("out"))?;
    for (words, expected) in [
        (
            &["hf://o/m/model.safetensors", "--digest", &zeros][..],
            &*files[0].1.sha256(),
        ),
        (&["hf://o/m/config.json", "--digest", &zeros], &files[1].1.sha256()),
        (&["hf://o/m", "--digest", &zeros], "is a directory"),
        (&["hf://o/m/none"], "no file or directory \"none\""),
        (&["hf://o/m@main--gguf"], "model.safetensors"),
        (&["hf://o/m@none"], "RevisionNotFound"),
        (&["hf://o/m?source=other"], "[[source]]"),
        (&["hf://m"], "hf://ORG/MODEL"),
        (&["hf://o/typo"], "no such repository: check its spelling"),
        (&["hf://o/m", "--include", "*.gguf"], "leave no file"),
        (&["hf://o/gated"], "give a credential"),
        (&["hf://o/up"], "without `.` and `..`"),
        (&["hf://o/line"], "control character"),
        (&[&format!("{server}/public/weak")], "no strong ETag"),
        (
            &[&format!("{server}/private/a?signature=secret")],
            "/private/a\": no source",
        ),
        (&["oci://other.example/a:1"], "[[registry]]"),
        (&["put://12"], "`nydusctl put`"),
        (&["model"], "begins with hf://"),
    ] {
        node.refuses(&[&["get", "-o", "out/"], words].concat(), expected)?;
        ensure!(
            node.entries("out").is_empty(),
            "{words:?} left {:?}",
            node.entries("out")
        );
    }
    node.refuses(&["get", "hf://o/m", "-o", "p2p"], "exists")?;
    node.refuses(
        &["get", "hf://o/m/config.json", "-o", "p2p/control.sock"],
        "no regular file",
    )?;

    std::fs::write(node.dir.join("token"), format!("{TOKEN}\r\n"))?;
    node.run(&["get", "hf://o/gated", "--credential-file", "token"])?;
    ensure_tree(&node.dir.join("gated"), &files)?;
    node.refuses(&["get", "hf://o/gated", "-o", "out/"], "401")?;
    site.files.put("/public/file", &files[1].1);
    for url in [
        format!("{}/o/gated/resolve/main/config.json", site.hub.server.url()),
        format!("{server}/public/file"),
    ] {
        run(node.command(&["get", &url])?.env("HF_TOKEN", TOKEN))?;
    }
    ensure!(
        !format!("{:?}", site.files.server.take_requests()).contains(TOKEN),
        "the token has left for another host"
    );
    ensure!(
        run(Command::new("grep")
            .args(["-r", TOKEN, "p2p", "p2p.log"])
            .current_dir(&node.dir))
        .is_err(),
        "the token was stored"
    );
    Ok(())
}

#[test]
fn buckets_and_signed_urls_are_read() -> Result<()> {
    let mut site = Site::new("get-s3")?;
    let files = model(3, 2 * MIB);
    files
        .iter()
        .for_each(|(path, content)| site.files.put(&format!("/signed/run 1/{path}"), content));
    site.files.put("/signed/run 10", &files[1].1);
    let server = site.files.server.url();
    let secret = site.scratch.path().join("secret");
    std::fs::write(&secret, SECRET)?;
    let [node] = site.cluster([&format!(
        "[[source]]\nname = \"b\"\nkind = \"files\"\nurl = \"{server}/signed\"\n\
         [source.lend]\nusername = {KEY_ID:?}\npassword_file = {secret:?}\ns3_region = {REGION:?}"
    )])?;
    node.run(&["get", "s3://signed/run 1"])?;
    ensure_tree(&node.dir.join("run 1"), &files)?;
    for (secret, is_right) in [(SECRET, true), ("wrong", false)] {
        std::fs::write(node.dir.join("key"), format!("{KEY_ID}:{secret}"))?;
        let got = node.run(&["get", "s3://signed/run 10", "--credential-file", "key"]);
        ensure!(got.is_ok() == is_right, "{got:?}");
    }
    let path = "/signed/run 1/model.safetensors";
    node.run(&[
        "get",
        &format!("{server}{path}?{}", site.files.presign(path, 60)),
        "-o",
        "signed/",
    ])?;
    ensure_tree(&node.dir.join("signed"), &files[..1])
}

#[test]
fn kills_resume_at_byte_and_wrong_part_is_replaced() -> Result<()> {
    let mut site = Site::new("get-kills")?;
    let files = model(4, 24 * MIB);
    let commit = site.hub.push("o/m", &files);
    let [mut node] = site.cluster([""])?;
    let url = format!("hf://o/m@{commit}/model.safetensors");
    let part = node.dir.join(".weights.part/files/model.safetensors");
    // Only the beginning is cached when the files stop coming.
    node.get(
        &format!("/hf/hub/o/m/resolve/{commit}/model.safetensors"),
        &["Range: bytes=0-4194303"],
    )?;
    node.until(|node| node.metric("nydus_p2p_disk_usage_bytes") >= 4 * MIB)?;
    site.hub.cdn.state().fault = Some(Fault::Down);
    let start = |node: &Member| {
        anyhow::Ok(
            node.command(&["get", &url, "-o", "weights", "--raw"])?
                .stdout(Stdio::piped())
                .spawn()?,
        )
    };
    let mut first = start(&node)?;
    node.until(|_| part.metadata().is_ok_and(|part| part.len() >= 4 * MIB))?;
    node.refuses(&["get", &url, "-o", "weights"], "another `nydusctl get`")?;
    first.kill().and_then(|()| first.wait())?;
    ensure!(!node.dir.join("weights").exists(), "half a file has appeared");
    let kept = 3 * MIB + 17;
    std::fs::File::options().write(true).open(&part)?.set_len(kept)?;

    let second = start(&node)?;
    node.until(|_| part.metadata().is_ok_and(|part| part.len() >= 4 * MIB))?;
    node.mirror.crash()?;
    site.set(None);
    node.restart()?;
    let result: Value = serde_json::from_slice(&second.wait_with_output()?.stdout)?;
    ensure!(result["received"] == 24 * MIB - kept, "{result}");
    ensure!(std::fs::read(node.dir.join("weights"))? == files[0].1.bytes() && !node.dir.join(".weights.part").exists());

    let changed = model(5, 8 * MIB);
    let url = "hf://o/m/model.safetensors";
    site.hub.push("o/m", &changed);
    site.hub.cdn.state().fault = Some(Fault::Wrong(MIB));
    node.run(&["get", url, "-o", "weights"])?;
    ensure!(site.hub.cdn.state().fault.is_none() && std::fs::read(node.dir.join("weights"))? == changed[0].1.bytes());
    Ok(())
}

#[test]
fn get_sees_changes_at_once_and_keeps_owner_and_mode() -> Result<()> {
    if !nydus_tests::needs::met(&[Need::Root]) {
        return Ok(());
    }
    use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};

    let mut site = Site::new("get-anew")?;
    let server = site.files.server.url();
    let [node] = site.cluster([&format!(
        "[[source]]\nname = \"b\"\nkind = \"files\"\nurl = \"{server}/anew\""
    )])?;
    for seed in [1, 2] {
        let files = model(seed, MIB);
        let private = node.dir.join(format!("private{seed}"));
        site.hub.push("o/m", &files);
        site.files.put("/anew/file", &files[0].1);
        std::fs::DirBuilder::new().mode(0o750).create(&private)?;
        std::os::unix::fs::chown(&private, Some(1000), Some(1001))?;
        node.run(&["get", "hf://o/m", "-o", &private.to_string_lossy()])?;
        node.run(&["get", &format!("{server}/anew/file")])?;
        ensure_tree(&private, &files)?;
        let found = private.metadata()?;
        ensure!(
            (found.uid(), found.gid(), found.mode() & 0o777) == (1000, 1001, 0o750),
            "{found:?}"
        );
        ensure!(std::fs::read(node.dir.join("file"))? == files[0].1.bytes());
    }
    ensure!(
        node.json(&["cache", "rm", "hf://o/m"])?["removed"]
            .as_array()
            .map(Vec::len)
            == Some(2)
    );
    Ok(())
}

#[test]
fn nested_index_is_followed_and_empty_one_refused() -> Result<()> {
    const INDEX: &str = "application/vnd.oci.image.index.v1+json";
    let registry = MockRegistry::start();
    let repository = registry.repository("a");
    let mut layer = repository.blob("application/octet-stream", b"text");
    layer["annotations"] = json!({"org.opencontainers.image.title": "file"});
    let mut below = repository.document(
        "application/vnd.oci.image.manifest.v1+json",
        &json!({"layers": [layer]}),
    );
    for depth in 1..=9 {
        let index = json!({"manifests": [below]});
        repository.document_as(&depth.to_string(), INDEX, &index);
        below = repository.document(INDEX, &index);
    }
    let unnamed = repository.blob("application/vnd.ollama.image.model", b"GGUF");
    let config = repository.blob("application/vnd.docker.container.image.v1+json", b"{}");
    repository.document_as(
        "odd",
        "application/vnd.oci.image.manifest.v1+json",
        &json!({"config": config, "layers": [unnamed]}),
    );
    repository.document_as("null", INDEX, &json!({"manifests": null}));

    let mut site = Site::new("get-nested")?;
    let [node] = site.cluster([&format!(
        "[[registry]]\nname = {:?}\nurl = {:?}",
        registry.host,
        registry.url()
    )])?;
    let url = |tag| format!("oci://{}/a:{tag}", registry.host);
    node.run(&["get", &url("8"), "-o", "out"])?;
    ensure!(std::fs::read(node.dir.join("out/file"))? == b"text");
    node.refuses(
        &["get", &url("odd")],
        "\"application/vnd.ollama.image.model\" has no file name",
    )?;
    node.run(&["cache", "pin", &url("odd")])?;
    node.refuses(&["cache", "pin", &url("9")], "more than 8 nested")?;
    node.refuses(&["cache", "pin", &url("null")], "neither images nor layers")
}

#[test]
fn commands_wait_for_a_rate_limit_and_say_so() -> Result<()> {
    let mut site = Site::new("get-limit")?;
    let [node, _peer] = site.cluster(["", ""])?;
    for (seed, words) in (1..).zip([&["get"][..], &["cache", "pin"], &["image"], &["preheat"]]) {
        let commit = site.hub.push("o/m", &model(seed, MIB));
        // With this the listing succeeds, and the limit strikes at the other files.
        let url = format!("hf://o/m@{commit}");
        node.run(&["get", &format!("{url}/model.safetensors")])?;
        site.hub.limit().reset(Some(Quota {
            anonymous: 0,
            account: 0,
            window: std::time::Duration::from_secs(1),
        }));
        let log = node.dir.join("said");
        let mut command = node
            .command(words)?
            .arg(url)
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log)?)
            .spawn()?;
        let said = || std::fs::read_to_string(&log).expect("it was created");
        node.until(|_| said().contains("waiting for 1 s: "))
            .with_context(|| format!("{words:?}: {}", said()))?;
        site.hub.limit().reset(None);
        ensure!(command.wait()?.success(), "{words:?}: {}", said());
    }
    ensure_tree(&node.dir.join("m"), &model(1, MIB))
}

#[test]
fn long_names_that_begin_alike_are_got_at_once() -> Result<()> {
    let mut site = Site::new("get-alike")?;
    let files: Tree = (0..4)
        .map(|at| {
            (
                format!("{}{at}", "n".repeat(if at < 2 { 70 } else { 254 })),
                Content::noise(at, MIB),
            )
        })
        .collect();
    site.hub.push("o/m", &files);
    let [node] = site.cluster([""])?;
    site.hub.cdn.state().holds_below = 1;
    let start = |(name, _): &(String, Content)| {
        Ok(node
            .command(&["get", &format!("hf://o/m/{name}"), "-o", "out/"])?
            .stdout(Stdio::null())
            .spawn()?)
    };
    let running = files.iter().map(start).collect::<Result<Vec<_>>>()?;
    node.until(|node| node.entries("out").len() == files.len())?;
    site.hub.cdn.state().holds_below = 0;
    for mut get in running {
        ensure!(get.wait()?.success());
    }
    ensure_tree(&node.dir.join("out"), &files)
}

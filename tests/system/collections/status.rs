//! Preheating of models and files, and what the status page and `nydusctl top` then show.

use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::sources::hub::TOKEN;
use nydus_tests::needs::{met, program, skip_optional};

use super::*;

const MARKUP: &str = "<img src=x onerror=document.title='broken'>&amp;";

impl Member {
    fn status(&self) -> Value {
        let answer = self.mirror.ask(&self.mirror.metrics_listen, "GET", "/status.json", &[]);
        answer
            .ok()
            .and_then(|answer| serde_json::from_slice(&answer.body).ok())
            .unwrap_or_default()
    }

    /// Waits until the status is as expected, and returns it.
    fn await_status(&self, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        let mut last = Value::Null;
        let reached = self.mirror.until("the status", || {
            last = self.status();
            holds(&last)
        });
        reached.with_context(|| last.to_string())?;
        Ok(last)
    }
}

/// Returns the number of nodes that hold all of each item, by its name.
fn holders(status: &Value) -> BTreeMap<String, usize> {
    let whole = |item: &Value| {
        item["held"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|it| it[1] == item["size"])
            .count()
    };
    let items = status["items"].as_array().into_iter().flatten();
    items
        .map(|item| (item["name"].as_str().unwrap_or("private").to_owned(), whole(item)))
        .collect()
}

/// Preheats a file with markup in its name, and a private model. Returns their names.
fn fill(site: &Site, member: &Member) -> Result<[String; 2]> {
    let file = format!("{}/public/{MARKUP}", site.files.server.url());
    site.files
        .put(&format!("/public/{MARKUP}"), &Content::noise(1, 3 * MIB));
    let commit = site.hub.push("org/private", &model(2, 10 * MIB));
    std::fs::write(member.dir.join("token"), TOKEN)?;
    member.run(&["preheat", &file])?;
    member.refuses(&["preheat", "hf://org/private"], "only with its token")?;
    member.run(&["preheat", "hf://org/private", "--credential-file", "token"])?;
    Ok([file, format!("hf://org/private@{}", &commit[..7])])
}

#[test]
fn preheat_passes_over_absent_foreign_layers() -> Result<()> {
    const LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
    const FOREIGN: &str = "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip";
    const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    let registry = MockRegistry::start();
    let mut site = Site::new("foreign")?;
    let member = site.join(&format!(
        "[[registry]]\nname = {:?}\nurl = {:?}",
        registry.host,
        registry.url()
    ))?;
    let repository = registry.repository("team/app");
    let config = repository.blob("application/vnd.oci.image.config.v1+json", b"{}");
    let url = |tag: &str, kind: &str, urls: &[String]| {
        let digest = format!("sha256:{}", "5".repeat(64));
        let absent = serde_json::json!({"mediaType": kind, "digest": digest, "size": 9, "urls": urls});
        let layers = [
            absent,
            repository.blob(FOREIGN, &[1; 30]),
            repository.blob(LAYER, &[2; 400]),
        ];
        repository.document_as(
            tag,
            MANIFEST,
            &serde_json::json!({"schemaVersion": 2, "config": config, "layers": layers}),
        );
        format!("{}/v2/team/app/manifests/{tag}", registry.url())
    };
    for url in [
        url("typed", FOREIGN, &[]),
        url("linked", LAYER, &[site.files.server.url()]),
    ] {
        let report = member.json(&["preheat", &url])?;
        ensure!(report["size"] == 432, "{report}");
    }
    member.refuses(&["preheat", &url("broken", LAYER, &[])], "404")
}

#[test]
fn page_adds_up_and_hides_private_names() -> Result<()> {
    let mut site = Site::new("status")?;
    let [mut first, mut second, third] = site.cluster(["", "", "show_private_names = true"])?;
    let [file, private] = fill(&site, &first)?;
    ensure!(
        second
            .get("/hf/hub/org/private/resolve/main/model.safetensors", &[])?
            .status
            == 401,
        "a caller gained access"
    );
    let sent = site.hub.sent() + site.files.server.state().sent;
    let path = format!(
        "/files/data/{}",
        MARKUP.replace(' ', "%20").replace('<', "%3C").replace('>', "%3E")
    );
    for member in [&first, &second, &third] {
        ensure!(member.get(&path, &[])?.body == Content::noise(1, 3 * MIB).bytes());
    }
    ensure!(
        site.hub.sent() + site.files.server.state().sent == sent,
        "a preheated file was fetched again"
    );

    let status = second.await_status(|it| it["traffic"]["served"] == 9 * MIB && it["traffic"]["cache"] == 9 * MIB)?;
    let traffic = &status["traffic"];
    let size = 13 * MIB + 3000 + model(2, 0)[1].1.size;
    let number = |key: &str| traffic[key].as_u64().unwrap_or(0);
    // A piece that two peers have sent is accepted once.
    ensure!(
        number("sent") >= number("peers") && (size..=sent).contains(&number("origin")),
        "{traffic}, {sent} sent"
    );
    ensure!(
        number("origin") + number("peers") >= 3 * size && status["problems"] == serde_json::json!([]),
        "{status}"
    );
    ensure!(
        holders(&status) == [(file.clone(), 3), ("private".into(), 3)].into(),
        "{status}"
    );
    ensure!(!status.to_string().contains("org/private"), "{status}");
    let named: BTreeMap<_, _> = [(file, 3), (private.clone(), 3)].into();
    third.await_status(|status| holders(status) == named)?;
    let top = second.run(&["top", "--root", "none"])?;
    ensure!(
        top.starts_with("Healthy: 3 of 3 nodes up") && top.contains(&private) && top.contains(MARKUP),
        "{top}"
    );

    // The node that knows the model's name keeps it.
    first.mirror.stop()?;
    first.restart()?;
    third.await_status(|status| holders(status) == named && status["nodes"][1]["state"] == "ready")?;
    second.mirror.crash()?;
    let status = third.await_status(|status| status["problems"][0].is_object())?;
    let node = &status["nodes"][status["problems"][0]["node"].as_u64().context("a node")? as usize];
    ensure!(node["state"] == "down" && node["address"] == site.seeds[1], "{status}");
    Ok(())
}

#[test]
fn only_waits_for_uncached_pieces_are_timed() -> Result<()> {
    let mut site = Site::new("waits")?;
    let [node] = site.cluster([""])?;
    site.files.put("/public/a", &Content::noise(1, 3 * MIB));
    site.files.put("/public/b", &Content::noise(2, 3 * MIB));
    node.run(&["preheat", &format!("{}/public/a", site.files.server.url())])?;
    for (path, waits) in [("/files/data/a", 0), ("/files/data/b", 3)] {
        ensure!(node.get(path, &[])?.status == 200);
        let found = node.metric("nydus_p2p_reader_wait_seconds_count{stage=\"piece\"}");
        ensure!(found == waits, "{found} waits after {path}");
    }
    Ok(())
}

#[test]
#[ignore = "quiet: it must look before the peer is tried again"]
fn top_names_a_slow_peer() -> Result<()> {
    let mut site = Site::new("slow-peer")?;
    let [reader, slow] = site.cluster(["", ""])?;
    suspend(slow.mirror.pid())?;
    let mut number = 0;
    reader.mirror.until("a file whose home node is stopped", || {
        number += 1;
        site.files
            .put(&format!("/public/{number}"), &Content::noise(number, 2 * MIB));
        ensure!(reader.get(&format!("/files/data/{number}"), &[])?.status == 200);
        Ok(reader.metric("nydus_p2p_swarm_slow_peers") == 1)
    })?;
    kill(slow.mirror.pid(), Signal::SIGCONT)?;
    let top = reader.run(&["top", "--root", "none"])?;
    ensure!(
        top.lines()
            .any(|line| line.contains(&site.seeds[1]) && line.contains("is slow")),
        "{top}"
    );
    Ok(())
}

#[test]
fn preheat_names_failed_nodes_and_continues() -> Result<()> {
    let mut site = Site::new("preheat")?;
    let [first, mut second, third, _small] = site.cluster(["", "", "", "quota = \"2MiB\""])?;
    let url = format!("{}/public/a", site.files.server.url());
    let size = 20 * MIB;
    site.files.put("/public/a", &Content::noise(1, size));
    first.refuses(&["preheat", &url, "--zone", "west"], "no node is in the zone")?;
    first.refuses(&["preheat", &url, "--nodes", "0"], "a number from 1")?;
    first.refuses(&["preheat", &format!("{url}b")], "404")?;
    let report = first.json(&["preheat", &url, "--nodes", "1"])?;
    ensure!(
        report["nodes"].as_array().map(Vec::len) == Some(1) && report["nodes"][0]["done"] == size,
        "{report}"
    );

    second.mirror.crash()?;
    let output = first.command(&["preheat", &url])?.output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    let cause = |node: usize| {
        said.split("; ")
            .find(|cause| cause.contains(&site.seeds[node]))
            .unwrap_or_default()
    };
    ensure!(
        output.status.code() == Some(1) && said.contains("only 2 of 4 nodes"),
        "{said}"
    );
    ensure!(
        cause(1).contains("it ") && cause(2).is_empty() && cause(3).contains("no room for 20.0 MiB"),
        "{said}"
    );
    ensure!(third.metric("nydus_p2p_disk_usage_bytes") == size);

    // The small node is replaced, and those that have it all fetch nothing.
    second.restart()?;
    second.await_members(4)?;
    let received = || [&first, &third].map(|node| node.metric("nydus_p2p_source_bytes_total{source=\"peer\"}"));
    let before = received();
    second.run(&["preheat", &url, "--nodes", "3"])?;
    ensure!(received() == before && second.metric("nydus_p2p_disk_usage_bytes") == size);
    Ok(())
}

#[test]
fn preheat_ends_when_its_origin_stays_down() -> Result<()> {
    let mut site = Site::new("preheat-outage")?;
    let [first, _second] = site.cluster(["", ""])?;
    site.hub.push("org/model", &model(1, 20 * MIB));
    let url = "hf://org/model";
    site.hub.cdn.state().fault = Some(Fault::Down);
    let mut preheat = first.command(&["preheat", url])?;
    let running = preheat
        .stderr(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .spawn()?;
    first.until(|_| !site.hub.cdn.state().requests.is_empty())?;
    site.set(Some(Fault::Down));
    let said = String::from_utf8(running.wait_with_output()?.stderr)?;
    ensure!(
        said.contains("source hub") && said.contains("repeat the command"),
        "{said}"
    );
    site.set(None);
    first.run(&["preheat", url]).map(drop)
}

/// Returns the page as a browser has it after its script has run.
fn rendered(member: &Member) -> Result<String> {
    let mut browser = Command::new("chromium");
    browser.args([
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--no-first-run",
        "--disable-background-networking",
    ]);
    // Nothing else can be reached.
    browser.args([
        "--no-proxy-server",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    ]);
    browser.arg(format!("--user-data-dir={}", member.dir.join("browser").display()));
    run(browser.args([
        "--virtual-time-budget=1500",
        "--dump-dom",
        &format!("http://{}/", member.mirror.metrics_listen),
    ]))
}

#[test]
#[ignore = "tool: Chromium"]
fn browser_shows_names_as_text_and_a_lost_node() -> Result<()> {
    if program("chromium").is_none() || !met(&[Need::Root]) {
        skip_optional("chromium");
        return Ok(());
    }
    let mut site = Site::new("page")?;
    let [first, mut second, mut third] = site.cluster(["", "", ""])?;
    let page = rendered(&first)?;
    ensure!(
        page.contains("Healthy · 3 nodes") && page.contains("Nothing is cached yet"),
        "{page}"
    );

    fill(&site, &second)?;
    first.await_status(|status| holders(status).values().eq(&[3, 3]))?;
    let page = rendered(&first)?;
    let escaped = MARKUP.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    ensure!(
        page.contains(&escaped) && !page.contains("<img") && page.contains("<title>Shoal</title>"),
        "{page}"
    );
    ensure!(
        page.contains(">private<") && !page.contains("org/private") && page.matches("100 %\"").count() == 6,
        "{page}"
    );

    let tile = |label: &str| {
        page.split(&format!("<dt>{label}</dt><dd>"))
            .nth(1)?
            .split_once('<')
            .map(|it| it.0)
    };
    ensure!(tile("Received").is_some_and(|size| size.ends_with("iB")), "{page}");
    ensure!(
        tile("Received") != tile("From origin") && tile("From cache").is_none(),
        "{page}"
    );

    // A node that leaves is no problem, and one that is killed is.
    second.mirror.stop()?;
    first.await_status(|status| status["nodes"][1].is_object() && status["nodes"][2].is_null())?;
    ensure!(rendered(&first)?.contains("Healthy · 2 nodes"));
    second.restart()?;
    first.await_members(3)?;
    third.mirror.crash()?;
    first.await_status(|status| {
        status["problems"][0]["text"]
            .as_str()
            .is_some_and(|text| text.contains("vanished"))
    })?;
    let page = rendered(&first)?;
    ensure!(
        page.contains("1 problem · 2 of 3 nodes up") && page.contains(&site.seeds[2]),
        "{page}"
    );
    Ok(())
}

//! What containerd has is shared.

use nydus_tests::node::containerd::Containerd;
use nydus_tests::scratch::only_file;

use super::*;

const SHARED: &str = "image of the content store shared";

/// Makes containerd's pulls go through its mirror, tags too, or past it.
fn set_hosts(containerd: &Containerd, registry: &str, mirror: Option<&str>) -> Result<()> {
    let keys = "capabilities = [\"pull\", \"resolve\"]";
    let entries =
        |url| format!("[host.\"{url}\"]\n{keys}\n[host.\"{url}/v2/_outage\"]\n{keys}\noverride_path = true\n");
    let mirror = mirror.map(entries);
    let text = format!("server = \"http://{registry}\"\n{}", mirror.unwrap_or_default());
    Ok(std::fs::write(
        containerd.dir.join("certs.d").join(registry).join("hosts.toml"),
        text,
    )?)
}

/// Also waits until the snapshotter has told the mirror of its entries.
fn share_pulls(node: &Node, registry: &str) -> Result<()> {
    set_hosts(&node.containerd, registry, Some(&node.mirror_url))?;
    let table = node.dir.join("p2p/hosts.json");
    node.mirror.until("containerd's hosts", || {
        std::fs::read_to_string(&table).is_ok_and(|text| text.contains("_outage"))
    })
}

fn allow_stale_tags(node: &mut Node) -> Result<()> {
    node.mirror.stop()?;
    node.mirror.edit("data_dir", "stale_tags = true\ndata_dir")?;
    node.mirror.restart()?;
    node.mirror.wait_for_members(2)
}

fn allocated(node: &Node) -> Result<u64> {
    let du = run(std::process::Command::new("du")
        .args(["-sB1"])
        .arg(node.dir.join("p2p/blobs")))?;
    Ok(du.split_whitespace().next().context("du prints a number")?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_image_is_pulled_while_registry_is_down() -> Result<()> {
    let Some(mut site) = Site::new("plain-store")? else {
        return Ok(());
    };
    let layers = [
        noise("small", 1, 1000)?,
        noise("large", 2, 20 * MIB)?,
        debian::pause(&site.scratch.dir("pause")?)?,
    ];
    let image = site.push("lib/app", &layers).await?;
    let setup = site.setup(&[]);
    let [mut first] = site.cluster([&setup])?;
    set_hosts(&first.containerd, &site.link.host, None)?;
    first.cri().await?.pull(&image).await?;
    run(first
        .containerd
        .ctr()
        .args(["-n", "k8s.io", "images", "tag", &image, &image.replace("app", "tagged")]))?;
    await_log(&first, SHARED, 1)?;
    first.settle()?;
    ensure!(
        allocated(&first)? < 2 * MIB,
        "the mirror has a copy of {} bytes",
        allocated(&first)?
    );

    // A prune loses nothing for long.
    let shared = first.snapshotter.log().matches(SHARED).count();
    control(&first, "/cache/prune", &["-d", r#"{"to": 0}"#])?;
    run(first
        .containerd
        .ctr()
        .args(["-n", "k8s.io", "images", "tag", &image, &image.replace("app", "again")]))?;
    await_log(&first, SHARED, shared + 1)?;
    first.settle()?;

    site.link.block();
    first.mirror.crash()?;
    first.mirror.restart()?;
    let mut second = site.join(&setup)?;
    [&first, &second]
        .iter()
        .try_for_each(|node| node.mirror.wait_for_members(2))?;
    share_pulls(&second, &site.link.host)?;
    let cri = second.cri().await?;
    ensure!(cri.pull(&image).await.is_err(), "the tag may name another image by now");
    let names = run(first.containerd.ctr().args(["-n", "k8s.io", "images", "ls", "-q"]))?;
    let by_digest = names
        .lines()
        .find(|name| name.contains("/app@sha256:"))
        .context("no digest")?;
    cri.pull(by_digest).await.with_context(|| second.mirror.log())?;
    allow_stale_tags(&mut second)?;
    cri.pull(&image).await.with_context(|| second.mirror.log())?;
    ensure!(
        cri.pull(&image.replace("app", "tagged")).await.is_err(),
        "a name that was only tagged was shared"
    );

    // The second mirror frees its copy, and the first forgets what containerd deletes.
    until(&second, || Ok(allocated(&second)? < 2 * MIB))?;
    site.link.unblock();
    for node in [&first, &second] {
        node.cri().await?.remove_image(&image).await?;
        until(node, || Ok(!has(node, &layers[1])?))?;
    }
    cri.pull(&image).await.with_context(|| second.mirror.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_and_private_content_is_not_served() -> Result<()> {
    use nydus_test_support::authority::Authority;
    use nydus_tests::node::Private;
    use nydus_tests::registry::auth_proxy::{AuthProxy, PASSWORD, USER};

    let Some(mut site) = Site::new("plain-closed")? else {
        return Ok(());
    };
    let layers = [noise("sound", 3, 6 * MIB)?, noise("damaged", 4, 2 * MIB)?];
    site.push("team/app", &layers).await?;
    let authority = Authority::generate(&site.scratch.dir("authority")?)?;
    let proxy = AuthProxy::start(&site.registry.host, &authority).await?;
    let private = Private {
        ca: authority.ca(),
        lazy_ca: authority.ca(),
        docker_config: site.scratch.dir("none")?,
    };
    let setup = Setup {
        registry: proxy.host.clone(),
        private: Some(private),
        ..site.setup(&[])
    };
    let [mut first, second] = site.cluster([&setup, &setup])?;
    let image = format!("{}/team/app:1", proxy.host);
    first.mirror.crash()?;
    first.cri().await?.pull_as(&image, USER, PASSWORD).await?;
    first.snapshotter.crash()?;
    let name = digest(&layers[1]);
    let stored = only_file(&first.containerd.dir, |path, _| path.ends_with(&name))?;
    std::fs::write(stored, vec![1; layers[1].gzip.len()])?;
    first.mirror.restart()?;
    first.restart_snapshotter()?;
    await_log(&first, "does not match its digest", 1)?;
    first.settle()?;
    [&first, &second]
        .iter()
        .try_for_each(|node| node.mirror.wait_for_members(2))?;

    proxy.block();
    for path in ["manifests/1".to_owned(), format!("blobs/sha256:{}", digest(&layers[0]))] {
        let url = format!("{}/v2/team/app/{path}?ns={}", first.mirror_url, proxy.host);
        let status = run(std::process::Command::new("curl").args(["-so", "/dev/null", "-w", "%{http_code}", &url]))?;
        ensure!(status != "200", "a caller without rights got {path}");
    }
    proxy.unblock();
    second.cri().await?.pull_as(&image, USER, PASSWORD).await
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_gives_newest_tag_and_no_lazy_image() -> Result<()> {
    let Some(mut site) = Site::new("plain-moved")? else {
        return Ok(());
    };
    let setup = site.setup(&["enable_cluster_index"]);
    let [mut first, second] = site.cluster([&setup, &setup])?;
    allow_stale_tags(&mut first)?;
    share_pulls(&first, &site.link.host)?;
    let image = site.push("app", &[noise("old", 5, 1000)?]).await?;
    first.cri().await?.pull(&image).await?;
    first.settle()?;
    let new = noise("new", 6, 9 * MIB)?;
    site.push("app", std::slice::from_ref(&new)).await?;
    second.cri().await?.pull(&image).await?;
    second.settle()?;

    site.link.block();
    first
        .cri()
        .await?
        .pull(&image)
        .await
        .with_context(|| first.mirror.log())?;
    ensure!(
        has(&first, &new)?,
        "{}\n{}",
        first.snapshotter.log(),
        first.mirror.log()
    );
    Ok(())
}

//! What a node requests while containerd still reads an image's configuration.

use nydus_rafs::profile;
use nydus_registry::image::host_architecture;
use nydus_tests::node::cache::has_profile;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::nydusify;
use nydus_tests::registry::basic_auth::{BasicAuthProxy, USER};
use nydus_tests::registry::scripted::{Action, ScriptedRegistry};

use super::releases::push_version;
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn artifact_and_profile_are_requested_before_the_first_prepare_and_only_then() -> Result<()> {
    let Some(mut site) = Site::new("signed-ahead")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let layers = [shell()?, noise("data", 1, 9 * MIB)?];
    key.index(&site.push("app", &layers).await?)?;
    let proxy = BasicAuthProxy::start(&site.registry.host, Some("right")).await?;
    let setup = Setup {
        registry: proxy.host.clone(),
        image_service: true,
        direct: false,
        ..trusting(&site, &[&key])
    };
    let [first, second] = site.cluster([&setup; 2])?;
    let image = format!("{}/app:1", proxy.host);
    let pull = async |node: &Node| {
        node.cri().await?;
        let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
        kubelet.pull_as(&image, USER, "right").await
    };
    let searches = || proxy.paths().iter().filter(|path| path.ends_with(".index")).count();

    pull(&first).await?;
    ensure!(!has(&first, &layers[1])?, "{}", first.snapshotter.log());
    let of_one_pull = searches();
    let manifest: Value = serde_json::from_slice(&client(&site)?.manifest("app", "1").await?.bytes)?;
    let layer = manifest["layers"][0]["digest"].as_str().context("no layer")?;
    let shared = reqwest::Client::new()
        .put(format!(
            "{}/v2/app/profiles/{layer}?ns={}",
            first.mirror.url(),
            proxy.host
        ))
        .basic_auth(USER, Some("right"))
        .body(profile::encode(&[vec![[1; 8]]]));
    shared.send().await?.error_for_status()?;

    // Without its configuration, the pull never reaches a Prepare.
    let configuration = manifest["config"]["digest"].as_str().context("no configuration")?;
    delete_blob(&site, "app", configuration)?;
    ensure!(pull(&second).await.is_err());
    until(&second, || Ok(has_profile(&second.dir.join("cache/profiles"))))?;
    second.settle()?;
    ensure!(of_one_pull > 0 && searches() == 2 * of_one_pull, "{:?}", proxy.paths());
    ensure!(proxy.wrong_logins() == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn artifacts_of_other_platforms_are_not_requested() -> Result<()> {
    let Some(mut site) = Site::new("signed-ahead-platforms")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let mut manifests = Vec::new();
    for (seed, architecture) in [(1, host_architecture()), (2, "s390x")] {
        push_version(&site, "app", architecture, &[noise("data", seed, 9 * MIB)?]).await?;
        let image = client.manifest("app", architecture).await?;
        let platform = json!({"os": "linux", "architecture": architecture});
        manifests.push(json!({"mediaType": image.media_type, "digest": image.digest, "size": image.bytes.len(), "platform": platform}));
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    client
        .put_manifest("app", "all", INDEX, index.to_string().into())
        .await?;
    let proxy = BasicAuthProxy::start(&site.registry.host, None).await?;
    let node = site.join(&Setup {
        registry: proxy.host.clone(),
        ..trusting(&site, &[&key])
    })?;

    let mut fetch = node.containerd.ctr();
    fetch.args(["content", "fetch", "--all-platforms", "--hosts-dir"]);
    run(fetch
        .arg(node.containerd.dir.join("certs.d"))
        .arg(format!("{}/app:all", proxy.host)))?;
    let is_sought = |manifest: &Value| {
        let path = format!("/v2/app/referrers/{}", manifest["digest"].as_str().unwrap());
        proxy.paths().contains(&path)
    };
    until(&node, || Ok(is_sought(&manifests[0])))?;
    node.settle()?;
    ensure!(!is_sought(&manifests[1]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn index_repository_is_asked_before_the_first_prepare_and_grants_no_layer() -> Result<()> {
    let Some(mut site) = Site::new("signed-ahead-apart")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let layers = [shell()?, noise("data", 1, 9 * MIB)?];
    let image = site.push("app", &layers).await?;
    let own = Registry::start(&site.scratch.dir("own")?)?;
    key.index_with(&image, &["--allow-public", "--to", &format!("{}/indexes", own.host)])?;
    let indexes = BasicAuthProxy::start(&own.host, None).await?;
    let setup = Setup {
        image_section: format!("index_repository = '{}/indexes'", indexes.host),
        direct: false,
        ..trusting(&site, &[&key])
    };
    let [first, second] = site.cluster([&setup; 2])?;
    let searches = || indexes.paths().iter().filter(|path| path.ends_with(".index")).count();

    first.cri().await?.pull(&image).await?;
    ensure!(!has(&first, &layers[1])?, "{}", first.snapshotter.log());
    ensure!(searches() == 1, "{:?}", indexes.paths());

    // The same manifest, in a repository that lacks a layer, and then the configuration too.
    let copy = image.replace("/app:", "/thief:");
    run(&mut nydusify("copy", &image, &copy, &site.scratch.path().join("work"))?)?;
    let manifest: Value = serde_json::from_slice(&client(&site)?.manifest("thief", "1").await?.bytes)?;
    let delete = |blob: &Value| delete_blob(&site, "thief", blob["digest"].as_str().context("no digest")?);
    delete(&manifest["layers"][1])?;
    ensure!(second.cri().await?.pull(&copy).await.is_err());
    ensure!(!second.snapshotter.log().contains(LAZY), "{}", second.snapshotter.log());
    ensure!(searches() == 2, "{:?}", indexes.paths());

    // This pull never reaches a Prepare.
    delete(&manifest["config"])?;
    let third = site.join(&setup)?;
    ensure!(third.cri().await?.pull(&copy).await.is_err());
    until(&third, || Ok(searches() == 3))
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_of_a_converted_image_are_probed_before_the_first_prepare() -> Result<()> {
    let Some(mut site) = Site::new("converted-ahead")? else {
        return Ok(());
    };
    let source = site.push("source", &[shell()?, noise("data", 1, MIB)?]).await?;
    let target = source.replace("/source:", "/app:");
    run(&mut nydusify(
        "convert",
        &source,
        &target,
        &site.scratch.path().join("work"),
    )?)?;
    let proxy = BasicAuthProxy::start(&site.registry.host, None).await?;
    let setup = Setup {
        registry: proxy.host.clone(),
        direct: false,
        ..trusting(&site, &[])
    };
    let [first, second] = site.cluster([&setup; 2])?;
    let image = format!("{}/app:1", proxy.host);
    let manifest: Value = serde_json::from_slice(&client(&site)?.manifest("app", "1").await?.bytes)?;
    let data = manifest["layers"][1]["digest"].as_str().context("no layer")?;
    let probes = || proxy.paths().iter().filter(|path| path.ends_with(data)).count();

    // Without its configuration, the pull never reaches a Prepare.
    let configuration = manifest["config"]["digest"].as_str().context("no configuration")?;
    delete_blob(&site, "app", configuration)?;
    ensure!(first.cri().await?.pull(&image).await.is_err());
    until(&first, || Ok(probes() > 0))?;

    // The early probe refuses a pull as the ordinary one does.
    run(&mut nydusify(
        "convert",
        &source,
        &target,
        &site.scratch.path().join("work"),
    )?)?;
    for layer in &manifest["layers"].as_array().context("no layers")?[..2] {
        delete_blob(&site, "app", layer["digest"].as_str().context("no digest")?)?;
    }
    let refusal = second
        .cri()
        .await?
        .pull(&image)
        .await
        .err()
        .context("the pull has passed")?;
    ensure!(format!("{refusal:#}").contains("nydusd"), "{refusal:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn search_among_other_versions_keeps_the_login_of_the_early_search() -> Result<()> {
    let Some(mut site) = Site::new("signed-ahead-login")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let base = noise("data", 1, 9 * MIB)?;
    key.index(&push_version(&site, "app", "1", &[shell()?, base.clone()]).await?)?;
    push_version(&site, "app", "2", &[shell()?, base.clone(), noise("top", 2, MIB)?]).await?;
    let client = client(&site)?;
    let tags = client.tags("app").await?;
    let tag = tags.iter().find(|tag| tag.ends_with(".index")).context("no artifact")?;
    let artifact: Value = serde_json::from_slice(&client.manifest("app", tag).await?.bytes)?;
    // That search begins with this blob.
    let marker = artifact["config"]["digest"]
        .as_str()
        .context("no configuration")?
        .to_owned();
    let (seen, logins) = std::sync::mpsc::channel();
    let registry = ScriptedRegistry::start(&site.registry.host, move |request| {
        if request.uri.path().ends_with(&marker) {
            seen.send(request.has_login).expect("the test still runs");
        }
        if request.has_login {
            return Action::Forward;
        }
        let challenge = ("www-authenticate", "Basic realm=\"test\"".to_owned());
        Action::Refuse(reqwest::StatusCode::UNAUTHORIZED, Some(challenge))
    })
    .await?;
    let node = site.join(&Setup {
        registry: registry.host.clone(),
        image_service: true,
        direct: false,
        ..trusting(&site, &[&key])
    })?;

    node.cri().await?;
    // A route that has been opened before the node knows containerd's hosts is opened again, and logs in again.
    let has_hosts =
        || std::fs::read_to_string(node.dir.join("snap/socket/hosts.json")).map(|it| it.contains(&registry.host));
    until(&node, || Ok(has_hosts()?))?;
    let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
    kubelet
        .pull_as(&format!("{}/app:2", registry.host), USER, "any")
        .await?;
    ensure!(!has(&node, &base)?, "{}", node.snapshotter.log());
    ensure!(
        logins.try_recv()?,
        "the search has had to log in again: {}",
        node.snapshotter.log()
    );
    node.settle()
}

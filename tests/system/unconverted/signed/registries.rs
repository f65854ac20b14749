//! Signed indexes at registries with the referrers API, policies, limits and mirrors.

use std::collections::BTreeSet;
use std::sync::Mutex;

use axum::http::{Method, StatusCode};
use nydus_test_support::registry::descriptor;
use nydus_tests::process::nydusify;
use nydus_tests::registry::referrers::ReferrersApi;
use nydus_tests::registry::scripted::{Action, ScriptedRegistry};

use super::*;

const RETENTION: &str = "from retention rules";

/// Returns a site whose registry has the referrers API.
async fn with_api(purpose: &str) -> Result<Option<(Site, ReferrersApi)>> {
    let Some(mut site) = Site::new(purpose)? else {
        return Ok(None);
    };
    let api = ReferrersApi::start(&site.registry.host).await?;
    site.link = ThrottlingProxy::open(&api.host, LinkSpeed::default())?;
    Ok(Some((site, api)))
}

fn tags(site: &Site, repository: &str) -> Result<usize> {
    Ok(storage(site, &format!("repositories/{repository}/_manifests/tags"))
        .read_dir()?
        .count())
}

async fn ensure_lazy(node: &Node, image: &str) -> Result<()> {
    node.cri().await?.pull(image).await?;
    let log = node.snapshotter.log();
    ensure!(
        log.contains(LAZY) && output(node, image, "echo runs")? == "runs\n",
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn artifact_gets_a_tag_only_where_it_needs_one() -> Result<()> {
    let Some((site, _api)) = with_api("signed-untagged").await? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = site.push("app", &[shell()?]).await?;
    let log = key.index(&image)?;
    ensure!(tags(&site, "app")? == 1 && !log.contains(RETENTION), "{log}");
    ensure!(key.index(&image)?.contains("was indexed already") && tags(&site, "app")? == 1);
    for direct in [true, false] {
        let node = lone(
            &site,
            &direct.to_string(),
            &Setup {
                direct,
                ..trusting(&site, &[&key])
            },
        )?;
        ensure_lazy(&node, &image).await?;
    }

    // Without the API there is also a tag for the list of referrers.
    for (host, repository, expected) in [(&site.link.host, "listed", 1), (&site.registry.host, "unlisted", 3)] {
        let target = format!("{host}/{repository}:1");
        run(nydusify("copy", &image, &target, &site.scratch.dir("work")?)?.arg("--referrers"))?;
        ensure!(tags(&site, repository)? == expected && key.index(&target)?.contains("was indexed already"));
    }
    site.push("bare", &[shell()?]).await?;
    ensure!(
        key.index(&format!("{}/bare:1", site.registry.host))?
            .contains(RETENTION)
            && tags(&site, "bare")? == 3
    );
    ensure!(key.index_with(&image, &["--always-tag"])?.contains(RETENTION) && tags(&site, "app")? == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_artifact_is_passed_over_and_idle_run_pulls_one_manifest() -> Result<()> {
    const FOREIGN: &str = "application/vnd.amazon.soci.index.v2+json";
    let Some((site, api)) = with_api("signed-idle").await? else {
        return Ok(());
    };
    let [key, other] = [key(&site, "key")?, key(&site, "other")?];
    let client = client(&site)?;
    let mut entries = Vec::new();
    for architecture in ["amd64", "arm64"] {
        image::push(
            &client,
            "app",
            architecture,
            &[Layer::of(&[file(architecture, "")])?],
            json!({}),
        )
        .await?;
        entries.push(descriptor(MANIFEST, &client.manifest("app", architecture).await?.bytes));
    }
    let [config, layer] = [FOREIGN, "application/octet-stream"].map(|kind| descriptor(kind, b"{}"));
    client
        .push_blob("app", config["digest"].as_str().context("a digest")?, "{}".into())
        .await?;
    let foreign = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}).to_string();
    client
        .put_manifest("app", "foreign", MANIFEST, foreign.clone().into())
        .await?;
    entries.push(descriptor(MANIFEST, foreign.as_bytes()));
    entries[2]["artifactType"] = FOREIGN.into();
    for (entry, architecture) in entries.iter_mut().zip(["amd64", "arm64", "amd64"]) {
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}).to_string();
    client.put_manifest("app", "1", INDEX, index.into()).await?;
    let image = format!("{}/app:1", site.link.host);
    run(nydusify("convert", &image, &format!("{image}-nydus"), &site.scratch.dir("work")?)?.arg("--all-platforms"))?;

    key.index_with(&image, &["--platform=linux/arm64"])?;
    for (key, new) in [(&key, 1), (&other, 2)] {
        ensure!(
            key.index_with(&image, &["--if-missing"])?
                .matches("is indexed and verified")
                .count()
                == new
        );
        api.take_pulls();
        ensure!(
            key.index_with(&image, &["--if-missing"])?
                .contains("was indexed already")
                && api.take_pulls() == 1
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_that_demands_signatures_is_explained() -> Result<()> {
    let Some((site, api)) = with_api("signed-policy").await? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = site.push("app", &[shell()?]).await?;
    api.demand_signatures(true);
    let log = key.index(&image)?;
    let repeated = key
        .index(&image)
        .err()
        .context("it has verified what it cannot read")?
        .to_string();
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let forecast = doctor(&node, Some(&image))?;
    ensure!(
        forecast.contains("reading its signed index") && forecast.contains("412"),
        "{forecast}"
    );

    api.demand_signatures(false);
    let (digest, _) = artifact(&image::client(&api.host)?, "app", "1").await?;
    let advice = format!("sign {}/app@{digest} too", site.link.host);
    ensure!(log.contains(&advice) && repeated.contains(&advice), "{log}\n{repeated}");
    ensure_lazy(&node, &image).await
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_site_mirror_and_one_429_hide_no_index() -> Result<()> {
    let Some(mut site) = Site::new("signed-site")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    site.push("app", &[shell()?]).await?;
    key.index(&format!("{}/app:1", site.registry.host))?;
    let asked = Mutex::new(BTreeSet::new());
    let busy = ScriptedRegistry::start(&site.registry.host, move |request| {
        let path = request.uri.path();
        let is_lookup = path.contains("/referrers/") || path.ends_with(".index");
        if is_lookup && asked.lock().expect("no holder has panicked").insert(path.to_owned()) {
            return Action::Refuse(StatusCode::TOO_MANY_REQUESTS, None);
        }
        Action::Forward
    });
    site.link = ThrottlingProxy::open(&busy.await?.host, LinkSpeed::default())?;
    let empty = ScriptedRegistry::start(&site.registry.host, |_| Action::Refuse(StatusCode::NOT_FOUND, None)).await?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let hosts = format!(
        "server = \"http://{}\"\n[host.\"http://{}\"]\n",
        site.link.host, empty.host
    );
    std::fs::write(
        node.containerd
            .dir
            .join("certs.d")
            .join(&site.link.host)
            .join("hosts.toml"),
        hosts,
    )?;
    ensure_lazy(&node, &format!("{}/app:1", site.link.host)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_list_of_a_site_mirror_hides_no_index() -> Result<()> {
    let Some((site, _api)) = with_api("signed-site-list").await? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = site.push("app", &[shell()?]).await?;
    key.index(&image)?;
    // It has the API too, but nothing was attached through it.
    let site_mirror = ReferrersApi::start(&site.registry.host).await?;
    let node = lone(
        &site,
        "n",
        &Setup {
            direct: false,
            only_hosts: true,
            ..trusting(&site, &[&key])
        },
    )?;
    let hosts = format!(
        "server = \"http://{}\"\n[host.\"http://{}\"]\n",
        site.link.host, site_mirror.host
    );
    std::fs::write(
        node.containerd
            .dir
            .join("certs.d")
            .join(&site.link.host)
            .join("hosts.toml"),
        hosts,
    )?;
    ensure_lazy(&node, &image).await
}

#[tokio::test(flavor = "multi_thread")]
async fn unreadable_artifact_hides_no_other() -> Result<()> {
    let Some(mut site) = Site::new("signed-unreadable")? else {
        return Ok(());
    };
    let [first, second] = [key(&site, "first")?, key(&site, "second")?];
    let image = site.push("app", &[shell()?]).await?;
    second.index(&image)?;
    first.index(&image)?;
    let (newest, _) = artifact(&client(&site)?, "app", "1").await?;
    let refusing = ScriptedRegistry::start(&site.registry.host, move |request| {
        let path = request.uri.path();
        if request.method == Method::GET && (path.ends_with(&newest) || path.ends_with(".index")) {
            return Action::Refuse(StatusCode::PRECONDITION_FAILED, None);
        }
        Action::Forward
    });
    site.link = ThrottlingProxy::open(&refusing.await?.host, LinkSpeed::default())?;
    let node = lone(&site, "n", &trusting(&site, &[&first, &second]))?;
    ensure_lazy(&node, &format!("{}/app:1", site.link.host)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_list_of_quay_causes_no_tag() -> Result<()> {
    let Some((site, api)) = with_api("signed-quay").await? else {
        return Ok(());
    };
    api.imitate_quay();
    let key = key(&site, "key")?;
    let image = site.push("app", &[shell()?]).await?;
    let log = key.index(&image)?;
    ensure!(
        tags(&site, "app")? == 1 && !log.contains(RETENTION) && log.contains("--always-tag"),
        log
    );
    api.expire_lists();
    ensure_lazy(&lone(&site, "n", &trusting(&site, &[&key]))?, &image).await
}

#[tokio::test(flavor = "multi_thread")]
async fn quay_can_free_a_tagged_artifact_and_its_copy() -> Result<()> {
    let Some((site, api)) = with_api("signed-quay-tag").await? else {
        return Ok(());
    };
    api.imitate_quay();
    let image = site.push("app", &[shell()?]).await?;
    key(&site, "key")?.index_with(&image, &["--always-tag"])?;
    api.expire_lists();
    run(nydusify(
        "copy",
        &image,
        &image.replace("app:", "copy:"),
        &site.scratch.dir("work")?,
    )?
    .arg("--referrers"))?;
    assert_eq!([tags(&site, "app")?, tags(&site, "copy")?], [2, 2]);
    assert_eq!(api.untagged_arrivals(), 0);
    Ok(())
}

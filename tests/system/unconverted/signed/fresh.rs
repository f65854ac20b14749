//! A release that has no artifact yet, on a node that has no image; and what it costs to index it.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use nydus_tests::registry::referrers::ReferrersApi;
use nydus_tests::registry::scripted::{Action, RequestInfo, ScriptedRegistry};

use super::releases::push_version;
use super::*;

const BASE: u64 = 12 * MIB;
const OF_OTHER: &str = "the signed index of another version";

/// The lower two layers are the same in all versions.
fn layers(version: &str) -> Result<[Layer; 3]> {
    let data = Layer::stored(&tar(&[file("data", data())]))?;
    Ok([shell()?, data, Layer::of(&[file("version", version)])?])
}

/// It does not repeat itself, and so is large with zstd too.
fn data() -> Vec<u8> {
    (0..2 * BASE / MIB)
        .flat_map(|seed| Content::noise(seed, MIB / 2).bytes())
        .collect()
}

fn check_files(node: &Node, image: &str, version: &str) -> Result<()> {
    let path = start(node, image)?;
    ensure!(read(node, &path)? == data());
    ensure!(read(node, &path.replace("/data", "/version"))? == version.as_bytes());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lower_layers_are_skipped_by_the_index_of_an_earlier_version() -> Result<()> {
    let Some(site) = Site::new("fresh")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let with_api = ReferrersApi::start(&site.link.host).await?;
    let indexes = format!("{}/indexes", site.link.host);
    let apart = ["--allow-public", "--to", &indexes];
    for (repository, host, flags) in [
        ("apart", &site.link.host, &apart[..]),
        ("tagged", &site.link.host, &[]),
        ("referred", &with_api.host, &[]),
    ] {
        // The newer of the earlier versions has another base.
        let other_base = [shell()?, noise("data", 2, MIB)?];
        for (tag, layers) in [("v1.9", &layers("old")?[..]), ("v1.10", &other_base)] {
            push_version(&site, repository, tag, layers).await?;
            key.index_with(&format!("{host}/{repository}:{tag}"), flags)?;
        }
        let new = layers("new")?;
        push_version(&site, repository, "v1.11", &new).await?;
        let image = format!("{host}/{repository}:v1.11");
        let setup = Setup {
            registry: host.clone(),
            image_section: format!("index_repository = '{indexes}'"),
            ..trusting(&site, &[&key])
        };

        let node = lone(&site, repository, &setup)?;
        let report = doctor(&node, Some(&image))?;
        ensure!(
            report.contains("its lower layers, by the signed layer indexes of another"),
            "{report}"
        );
        let before = site.link.traffic();
        pull_lazily(&node, &image, &new[1]).await?;
        ensure!(has(&node, &new[2])? && node.snapshotter.log().contains(OF_OTHER));
        node.settle()?;
        ensure!(
            (site.link.traffic() - before).bytes < BASE / 4,
            "{repository}: the base stays lazy"
        );
        check_files(&node, &image, "new")?;
    }
    ensure!(client.tags("apart").await?.len() == 3 && client.tags("referred").await?.len() == 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn index_of_a_layer_serves_only_its_repository_and_pulls_that_are_granted_it() -> Result<()> {
    let Some(site) = Site::new("fresh-rights")? else {
        return Ok(());
    };
    let [key, foreign] = [key(&site, "key")?, key(&site, "foreign")?];
    let client = client(&site)?;
    let indexes = format!("{}/indexes", site.link.host);
    let setup = |key| Setup {
        image_section: format!("index_repository = '{indexes}'"),
        ..trusting(&site, &[key])
    };
    let new = layers("new")?;
    let old = push_version(&site, "app", "1", &layers("old")?).await?;
    key.index_with(&old, &["--allow-public", "--to", &indexes])?;
    for (name, repository, key) in [("stranger", "other", &key), ("distrusting", "app", &foreign)] {
        let node = lone(&site, name, &setup(key))?;
        node.cri()
            .await?
            .pull(&push_version(&site, repository, "2", &new).await?)
            .await?;
        ensure!(has(&node, &new[1])?, "{name}: {}", node.snapshotter.log());
    }

    // The repository keeps the recompressed chunks of a layer that it no longer has.
    for version in ["1", "2"] {
        push_version(&site, "lost", version, &layers(version)?).await?;
        push_as_zstd(&client, "lost", version).await?;
        if version == "1" {
            key.index(&format!("{}/lost:zstd", site.link.host))?;
        }
    }
    let manifest: Value = serde_json::from_slice(&client.manifest("lost", "zstd").await?.bytes)?;
    let image = format!("{}/lost:zstd", site.link.host);
    let granted = lone(&site, "granted", &setup(&key))?;
    granted.cri().await?.pull(&image).await?;
    ensure!(
        granted.snapshotter.log().contains(OF_OTHER),
        "{}",
        granted.snapshotter.log()
    );
    check_files(&granted, &image, "2")?;
    delete_blob(&site, "lost", blobs(&manifest, "")[1])?;
    let refused = lone(&site, "refused", &setup(&key))?;
    ensure!(refused.cri().await?.pull(&image).await.is_err() && !refused.snapshotter.log().contains(LAZY));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_knows_the_version_that_no_tag_leads_to() -> Result<()> {
    let Some(mut site) = Site::new("fresh-cluster")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let with_api = ReferrersApi::start(&site.link.host).await?;
    let setup = Setup {
        registry: with_api.host.clone(),
        direct: false,
        ..trusting(&site, &[&key])
    };
    let [old_node, new_node] = site.cluster([&setup; 2])?;
    let image = format!("{}/app:main", with_api.host);
    let [old, new] = [layers("old")?, layers("new")?];
    push_version(&site, "app", "main", &old).await?;
    key.index(&image)?;
    pull_lazily(&old_node, &image, &old[1]).await?;
    old_node.settle()?;

    push_version(&site, "app", "main", &new).await?;
    pull_lazily(&new_node, &image, &new[1]).await?;
    check_files(&new_node, &image, "new")
}

#[tokio::test(flavor = "multi_thread")]
async fn indexing_a_release_reads_only_what_has_changed() -> Result<()> {
    let Some(site) = Site::new("fresh-cost")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let script = |name: &str, runs: &str| file(name, format!("#!/bin/sh\n{runs}\n")).mode(0o755);
    let data = |name: &str, seed| file(name, Content::noise(seed, 4 * MIB).bytes());
    let base = [
        script("a", "/b"),
        data("one", 1),
        script("b", ""),
        data("two", 2),
        script("c", ""),
    ];
    let base = Layer::stored(&tar(&base))?;
    let indexes = format!("{}/indexes", site.link.host);
    for (repository, flags) in [("beside", &[][..]), ("apart", &["--allow-public", "--to", &indexes])] {
        // The last version starts a file of the base that none has read before.
        for (version, runs, list, most) in [
            ("1", "/a", "/main\n/a\n/b\n", 20 * MIB),
            ("2", "/b", "/main\n/b\n", MIB / 2),
            ("3", "/c", "/main\n/c\n", 6 * MIB),
        ] {
            let layers = [base.clone(), Layer::of(&[script("main", runs)])?];
            image::push(&client, repository, version, &layers, json!({"Cmd": ["/main"]})).await?;
            let before = site.link.traffic();
            key.index_with(&format!("{}/{repository}:{version}", site.link.host), flags)?;
            let read = (site.link.traffic() - before).bytes;
            ensure!(read < most, "{repository}:{version} has cost {read} bytes");
            let place = if flags.is_empty() { repository } else { "indexes" };
            let list = format!("sha256:{}", Algorithm::Sha256.digest(list.as_bytes()));
            ensure!(client.has_blob(place, &list).await?, "{repository}:{version}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn platforms_share_the_index_of_a_layer() -> Result<()> {
    let Some(site) = Site::new("fresh-platforms")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let mut manifests = Vec::new();
    for architecture in ["amd64", "arm64"] {
        let layers = [Layer::of(&[empty(architecture)])?, noise("model", 1, BASE)?];
        push_version(&site, "app", architecture, &layers).await?;
        let image = client.manifest("app", architecture).await?;
        let platform = json!({"os": "linux", "architecture": architecture});
        manifests.push(json!({"mediaType": image.media_type, "digest": image.digest, "size": image.bytes.len(), "platform": platform}));
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    client
        .put_manifest("app", "both", INDEX, index.to_string().into())
        .await?;
    let before = site.link.traffic();
    key(&site, "key")?.index(&format!("{}/app:both", site.link.host))?;
    ensure!((site.link.traffic() - before).bytes < BASE + BASE / 4);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn repetition_restores_the_tags_that_a_deleted_artifact_had_taken_over() -> Result<()> {
    let Some(site) = Site::new("fresh-tags")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let flags = ["--allow-public", "--to", &format!("{}/indexes", site.link.host)];
    let old = push_version(&site, "app", "1", &layers("1")?).await?;
    key.index_with(&old, &flags)?;
    let before = BTreeSet::from_iter(client.tags("indexes").await?);
    key.index_with(&push_version(&site, "app", "2", &layers("2")?).await?, &flags)?;
    let layer_tag = before
        .first()
        .filter(|tag| tag.starts_with("layer-"))
        .context("no tag of a layer")?;
    client
        .delete_manifest("indexes", &client.manifest("indexes", layer_tag).await?.digest)
        .await?;
    ensure!(client.tags("indexes").await?.len() == 1);
    key.index_with(&old, &flags)?;
    ensure!(BTreeSet::from_iter(client.tags("indexes").await?) == before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_of_one_place_spares_the_other_and_is_named() -> Result<()> {
    let Some(site) = Site::new("fresh-failures")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let new = layers("2")?;
    key.index(&push_version(&site, "app", "1", &layers("1")?).await?)?;
    push_version(&site, "app", "2", &new).await?;
    for (name, refused, message) in [
        ("indexes", "/v2/indexes/", OF_OTHER),
        ("referrers", "/referrers/", OF_OTHER),
        ("tags", "/app/tags/", "the search among its other versions has failed"),
    ] {
        let decide = move |request: &RequestInfo<'_>| match request.uri.path().contains(refused) {
            true => Action::Refuse(StatusCode::FORBIDDEN, None),
            false => Action::Forward,
        };
        let host = ScriptedRegistry::start(&site.registry.host, decide).await?.host;
        let setup = Setup {
            registry: host.clone(),
            image_section: match name {
                "referrers" => String::new(),
                _ => format!("index_repository = '{host}/indexes'"),
            },
            ..trusting(&site, &[&key])
        };
        let node = lone(&site, name, &setup)?;
        node.cri().await?.pull(&format!("{host}/app:2")).await?;
        ensure!(node.snapshotter.log().contains(message), "{}", node.snapshotter.log());
        ensure!(has(&node, &new[1])? == (message != OF_OTHER));
    }
    Ok(())
}

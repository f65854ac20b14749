//! Preheating of a private image, and the listeners as other machines see them.

use std::process::Command;

use anyhow::{Result, ensure};
use nydus_rafs::Algorithm;
use nydus_tests::cluster::network::NETNS;
use nydus_tests::cluster::{Cluster, Endpoint, REPOSITORY, noise};
use nydus_tests::image::{self, Layer, rawtar};
use nydus_tests::needs::{Need, met};
use nydus_tests::process::run;
use nydus_tests::registry::auth_proxy::{PASSWORD, USER};
use serde_json::{Value, json};

fn can_run() -> bool {
    met(&[
        NETNS,
        &[
            Need::Program("docker-registry"),
            Need::Program("openssl"),
            Need::Program("curl"),
        ],
    ]
    .concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn private_image_is_read_by_the_caller_and_opens_nothing() -> Result<()> {
    if !can_run() {
        return Ok(());
    }
    let cluster = Cluster::start(3, "").await?;
    let client = image::client(&cluster.registry.host)?;
    let mut entries = Vec::new();
    let mut layers = Vec::new();
    for (seed, architecture) in [(1, "riscv64"), (2, "s390x")] {
        layers.push(Layer::stored(&rawtar::tar(&[rawtar::file(
            "weights",
            noise(seed, 18 << 20),
        )]))?);
        image::push(
            &client,
            REPOSITORY,
            architecture,
            &layers[layers.len() - 1..],
            json!({}),
        )
        .await?;
        let manifest = client.manifest(REPOSITORY, architecture).await?;
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&manifest.bytes));
        let size = manifest.bytes.len();
        let platform = json!({"os": "linux", "architecture": architecture});
        entries.push(json!({"mediaType": manifest.media_type, "digest": digest, "size": size, "platform": platform}));
    }
    let kind = "application/vnd.oci.image.index.v1+json";
    let index = json!({"schemaVersion": 2, "mediaType": kind, "manifests": entries}).to_string();
    client.put_manifest(REPOSITORY, "1", kind, index.into()).await?;
    let name = format!("{}/{REPOSITORY}:1", cluster.host(Endpoint::Private));
    let account = cluster.dir(0).join("account");
    std::fs::write(&account, format!("{USER}:{PASSWORD}"))?;
    let preheat = |platform: &str| {
        let mut command = cluster.nydusctl(0, "preheat")?;
        run(command
            .args([&name, "--platform", platform, "--credential-file"])
            .arg(&account))
    };
    let refusal = format!("{:#}", preheat("linux/mips").unwrap_err());
    ensure!(refusal.contains("nothing for the platform linux/mips"), "{refusal}");
    ensure!(preheat("linux/s390x")?.contains("on 3 of 3 nodes"));

    let origin = |node| {
        cluster
            .mirror(node)
            .and_then(|mirror| mirror.metric("nydus_p2p_source_bytes_total{source=\"registry\"}"))
            .unwrap_or(0)
    };
    let layer = &layers[1].gzip;
    let read = [0, 1, 2].map(origin);
    ensure!(
        read[0] / layer.len() as u64 == 1 && read[1..] == [0, 0],
        "{read:?}\n{}",
        cluster.decisions()
    );
    let path = format!("/v2/{REPOSITORY}/blobs/sha256:{}", Algorithm::Sha256.digest(layer));
    let anonymous = format!("X-Dragonfly-Registry: {}\r\n", cluster.host(Endpoint::Private));
    for node in [1, 2] {
        for headers in [&anonymous, &cluster.invalid_auth_headers()] {
            ensure!(cluster.get(node, 4001, &path, headers)?.0 == 401);
        }
        ensure!(cluster.read(node, &path, &cluster.auth_headers(Endpoint::Private))? == *layer);
    }
    ensure!([0, 1, 2].map(origin) == read);

    let (_, page) = cluster.get(2, 4002, "/status.json", "")?;
    let page = String::from_utf8(page)?;
    ensure!(page.contains("\"name\":null") && !page.contains(REPOSITORY), "{page}");
    let top: Value = serde_json::from_str(&run(cluster.nydusctl(2, "top")?.args(["--raw", "--root", "/none"]))?)?;
    let item = json!({"name": name, "size": layer.len(), "held": ([0, 1, 2].map(|node| [node, layer.len()]))});
    ensure!(top["cluster"]["items"] == json!([item]), "{top}");

    let on_node = |node: &str| {
        let mut command = cluster.nydusctl(0, "preheat")?;
        run(command
            .args([
                &name,
                "--raw",
                "--platform",
                "linux/s390x",
                "--node",
                node,
                "--credential-file",
            ])
            .arg(&account))
    };
    let last = run(cluster
        .nydusctl(2, "preheat")?
        .args([&name, "--raw", "--platform", "linux/s390x", "--credential-file"])
        .arg(&account))?;
    let address = serde_json::from_str::<Value>(&last)?["nodes"][0]["address"].clone();
    let ip = address
        .as_str()
        .unwrap_or_default()
        .split(':')
        .next()
        .unwrap_or_default();
    let report: Value = serde_json::from_str(&on_node(ip)?)?;
    let nodes = report["nodes"].as_array().into_iter().flatten();
    let counted = Vec::from_iter(nodes.filter(|node| node["counts"] == true).map(|node| &node["address"]));
    ensure!(report["wanted"] == 1 && counted == [&address], "{report}");
    let refusal = format!("{:#}", on_node("elsewhere").unwrap_err());
    ensure!(refusal.contains("host name or address \"elsewhere\""), "{refusal}");

    let mut single = cluster.nydusctl(0, "preheat")?;
    single
        .arg(format!("{}/{REPOSITORY}:s390x", cluster.host(Endpoint::Public)))
        .args(["--platform", "linux/mips"]);
    let refusal = format!("{:#}", run(&mut single).unwrap_err());
    ensure!(refusal.contains("not for linux/mips"), "{refusal}");

    let host = cluster.host(Endpoint::Private);
    let login = json!({"auths": {host.to_string(): {"username": USER, "password": PASSWORD}}});
    for revision in ["s390x", entries[1]["digest"].as_str().unwrap_or_default()] {
        let url = format!("https://{host}/v2/{REPOSITORY}/manifests/{revision}");
        let report = run(cluster
            .nydusctl(0, "preheat")?
            .arg(url)
            .env("DOCKER_AUTH_CONFIG", login.to_string()))?;
        ensure!(report.contains("18.0 MiB, on 3 of 3 nodes"), "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn other_machines_need_password_and_store_nothing() -> Result<()> {
    if !can_run() {
        return Ok(());
    }
    let password = tempfile::NamedTempFile::new()?;
    std::fs::write(&password, "secret")?;
    let cluster = Cluster::start(
        2,
        &format!("[proxy]\nusername = 'ci'\npassword_file = {:?}", password.path()),
    )
    .await?;
    let (path, _) = cluster.push(1, 100).await?;
    let status = |mut curl: Command, path: &str, words: &[&str]| {
        curl.args(["-qs", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"])
            .args(words);
        run(curl.arg(format!("http://{}:4001{path}", cluster.net.address(0))))
    };
    let own = || cluster.net.command(0, "curl");
    let other = || cluster.net.command(1, "curl");
    let account = "Proxy-Authorization: Basic Y2k6c2VjcmV0";
    let profile = path.replace("/blobs/", "/profiles/");
    let found = [
        status(own(), &path, &[])?,
        status(other(), &path, &[])?,
        status(other(), &path, &["-H", account])?,
        status(other(), &profile, &["-H", account, "-XPUT", "-dx"])?,
    ];
    ensure!(found == ["200", "407", "200", "403"], "{found:?}");
    ensure!(status(own(), &profile, &["-XPUT", "-dx"])?.starts_with("20"));
    Ok(())
}

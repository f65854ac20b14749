//! An image whose password only kubelet can renew needs no registry after its pull.

use nydus_tests::image::estargz;

use super::*;
use crate::runtime::doctor::doctor;

impl Site {
    async fn add_provider(&mut self) -> Result<()> {
        self.node.add_provider_with_token_attributes(NAME)?;
        self.reconnect().await
    }

    async fn reconnect(&mut self) -> Result<()> {
        self.cri = Cri::connect(&self.node.dir.join("snap.sock"), &self.node.dir.join("pods")).await?;
        Ok(())
    }

    /// Starts the only host, which asks for the password.
    async fn private_host(&self, rules: Rules) -> Result<SiteHost> {
        let host = self
            .host(Rules {
                root: "/v2",
                account: Some(ACCOUNT),
                ..rules
            })
            .await?;
        self.configure(NAME, &format!("[host.{:?}]\nskip_verify = true", host.url))?;
        Ok(host)
    }

    fn read_all(&self, repository: &str) -> Result<()> {
        (0..FILES).try_for_each(|file| self.read(repository, file))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_needs_no_registry_after_its_pull_even_if_it_was_lazy() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::start(false).await?;
    let host = site.private_host(Rules::default()).await?;
    site.push("running").await?;
    site.mount(NAME, "running").await?;
    let tar = |file: usize| rawtar::tar(&[rawtar::file(file.to_string(), format!("child {file}"))]);
    let layers = (0..FILES)
        .map(|file| estargz::layer(&tar(file), 1 << 20))
        .collect::<Result<Vec<_>>>()?;
    for (repository, layers) in [("base", &layers[..FILES - 1]), ("child", &layers[..])] {
        image::push(
            &image::client(&site.registry.host)?,
            repository,
            "lazy",
            layers,
            json!({"Cmd": ["x"]}),
        )
        .await?;
    }
    site.mount_converted(NAME, "base").await?;

    site.add_provider().await?;
    let running = format!("{NAME}/running:lazy");
    site.cri.pull_as(&running, "u", "p").await?;
    site.mount_converted(NAME, "child").await?;
    site.push("original").await?;
    run(site.convert(&site.registry.host, "original")?.arg("--oci-ref"))?;
    site.mount_converted(NAME, "original").await?;
    assert_eq!(
        site.node.snapshotter.log().matches("so it is downloaded whole").count(),
        3
    );
    let report = doctor(&site.node, Some(&running))?;
    assert!(report.contains(&format!("{running} is downloaded whole")), "{report}");
    drop(host);
    ["running", "child", "original"]
        .into_iter()
        .try_for_each(|repository| site.read_all(repository))
}

#[tokio::test(flavor = "multi_thread")]
async fn image_is_absent_until_a_pull_gets_every_byte() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::start(false).await?;
    site.add_provider().await?;
    let corrupt = MockRegistry::start();
    corrupt.answer_any_digest(&vec![7; 6 << 20]);
    let _host = site
        .private_host(Rules {
            redirect: Some(corrupt.url()),
            ..Rules::default()
        })
        .await?;
    // A blob of up to 4 MiB is one range, and so one request anyway.
    site.push_padded("app", 5 << 20).await?;
    let refusal = format!("{:#}", site.mount(NAME, "app").await.expect_err("it is damaged"));
    assert!(
        refusal.contains("damaged") && refusal.contains("own identity"),
        "{refusal}"
    );

    let image = format!("{NAME}/app:lazy");
    let rules = Rules::default();
    let closed = rules.gate.clone().lock_owned().await;
    let host = site.private_host(rules).await?;
    let scratch = site.node.dir.join("snap/index");
    let is_downloading = || scratch.read_dir().expect("it was used").next().is_some();
    tokio::select! {
        pulled = site.cri.pull_as(&image, "u", "p") => panic!("it has not waited: {pulled:?}"),
        begun = wait::until_async("the download", async || is_downloading()) => begun?,
    }
    wait::until_async("the end of the cancelled download", async || !is_downloading()).await?;
    drop(closed);
    site.node.snapshotter.crash()?;
    site.node.restart_snapshotter()?;
    site.reconnect().await?;
    assert!(!site.cri.has_image(&image).await?);

    let prepare = || {
        run(site
            .node
            .containerd
            .ctr()
            .args(["snapshots", "--snapshotter", "nydus", "prepare", "again"]))
    };
    wait::until_ok("containerd's new connection", prepare)?;
    let create = [
        "-n",
        "k8s.io",
        "containers",
        "create",
        "--snapshotter",
        "nydus",
        &image,
        "early",
    ];
    let refusal = format!(
        "{:#}",
        run(site.node.containerd.ctr().args(create)).expect_err("its data is missing")
    );
    assert!(refusal.contains("has not ended"), "{refusal}");
    host.take_requests();
    site.mount_converted(NAME, "app").await?;
    let requests = host.take_requests();
    let is_whole = |head: &&String| head.starts_with("GET /v2/app/blobs/") && !head.contains("| range: ");
    assert!(
        requests.iter().filter(is_whole).count() >= FILES,
        "a range needs the password anew: {requests:?}"
    );
    drop(host);
    site.cri
        .pull_as(&image, "u", "p")
        .await
        .expect_err("its registry is gone");
    assert!(site.cri.has_image(&image).await?);
    site.read_all("app")
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_the_node_may_read_stays_lazy() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::start(false).await?;
    site.add_provider().await?;
    let path = site.node.dir.join("providers.json");
    let mut config: serde_json::Value = serde_json::from_slice(&fs::read(&path)?)?;
    let response = json!({"cacheKeyType": "Registry", "auth": {NAME: {"username": "u", "password": "p"}}});
    config["providers"][0]["name"] = json!("echo");
    config["providers"][0]["args"] = json!([response.to_string()]);
    fs::write(path, config.to_string())?;
    let _host = site.private_host(Rules::default()).await?;
    site.push("app").await?;
    site.mount(NAME, "app").await?;
    assert!(!site.node.snapshotter.log().contains("so it is downloaded whole"));
    assert!(site.cri.has_image(&format!("{NAME}/app:lazy")).await?);
    Ok(())
}

//! Images that bring their own index.

use nydus_tests::node::cri::Cri;
use nydus_tests::process::nydusify;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn nydus_variant_is_found_and_its_base_serves_other_images() -> Result<()> {
    let Some(site) = Site::new("plain-detect")? else {
        return Ok(());
    };
    let base = [smoke::layers()?, vec![Layer::of(&[file("doomed", "x")])?]].concat();
    let on_base = |top: Layer| [base.clone(), vec![top]].concat();
    let patched = site
        .push("patched", &on_base(Layer::of(&[file("patch", "new\n")])?))
        .await?;
    for (key, flag, tag) in [
        ("enable_index_detect", "--merge-platform", "both"),
        ("enable_referrer_detect", "--with-referrer", "1"),
    ] {
        let app = on_base(Layer::of(&[empty(".wh.doomed"), file("app", key)])?);
        site.push(key, &app).await?;
        let [source, target] = ["1", "both"].map(|tag| format!("{}/{key}:{tag}", site.registry.host));
        run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg(flag))?;
        let node = Node::start(&site.scratch.dir(tag)?, &site.setup(&[key]))?;
        let image = format!("{}/{key}:{tag}", site.link.host);
        node.cri().await?.pull(&image).await?;
        ensure!(!has(&node, &base[0])?, "{}", node.snapshotter.log());
        let script = format!("test -e /app -a ! -e /doomed || exit 1\n{}", smoke::CHECK);
        ensure!(output(&node, &image, &script)?.ends_with("checked\n"));

        node.cri().await?.pull(&patched).await?;
        ensure!(output(&node, &patched, "test ! -e /app && cat /patch /doomed")? == "new\nx");
    }

    let node = Node::start(&site.scratch.dir("off")?, &site.setup(&[]))?;
    node.cri()
        .await?
        .pull(&format!("{}/enable_index_detect:both", site.link.host))
        .await?;
    ensure!(has(&node, &base[0])?, "the keys are on by default");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_whose_password_cannot_be_renewed_is_downloaded() -> Result<()> {
    let Some(site) = Site::new("plain-token")? else {
        return Ok(());
    };
    let layers = smoke::layers()?;
    site.push("app", &layers).await?;
    let [source, target] = ["1", "both"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--merge-platform"))?;
    let mut node = Node::start(&site.scratch.dir("n")?, &site.setup(&["enable_index_detect"]))?;
    node.add_provider_with_token_attributes(&site.link.host)?;
    node.cri().await?.pull(&format!("{}/app:both", site.link.host)).await?;
    ensure!(has(&node, &layers[0])?, "{}", node.snapshotter.log());
    await_log(&node, "its password cannot be renewed", 1)
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_layers_are_downloaded_for_a_password_that_cannot_be_renewed() -> Result<()> {
    let Some(site) = Site::new("plain-late-token")? else {
        return Ok(());
    };
    let on_base = |name| anyhow::Ok([smoke::layers()?, vec![Layer::of(&[file(name, "x")])?]].concat());
    let layers = on_base("app")?;
    site.push("app", &layers).await?;
    let images = [
        format!("{}/app:both", site.link.host),
        site.push("patched", &on_base("patch")?).await?,
    ];
    let [source, target] = ["1", "both"].map(|tag| format!("{}/app:{tag}", site.registry.host));
    run(nydusify("convert", &source, &target, &site.scratch.path().join("work"))?.arg("--merge-platform"))?;
    let setup = Setup {
        image_service: true,
        direct: true,
        ..site.setup(&["enable_index_detect"])
    };
    let mut node = Node::start(&site.scratch.dir("n")?, &setup)?;
    node.cri().await?.pull(&images[0]).await?;
    ensure!(!has(&node, &layers[0])?, "{}", node.snapshotter.log());

    node.add_provider_with_token_attributes(&site.link.host)?;
    let kubelet = Cri::connect(&node.dir.join("snap.sock"), &node.dir.join("pods")).await?;
    for image in &images {
        kubelet.pull_as(image, "u", "p").await?;
    }
    drop(site.registry);
    for image in &images {
        ensure!(output(&node, image, smoke::CHECK)?.ends_with("checked\n"));
    }
    Ok(())
}

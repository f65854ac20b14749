//! The longer part of the demo: an update, a second node and a cluster, with a table of where the bytes came from.

use anyhow::Result;
use nydus_tests::image::debian;
use nydus_tests::node::{Node, Setup};

use crate::cluster::Swarm;
use crate::stage::Stage;
use crate::table::{Row, Table};

pub(crate) async fn run(stage: &Stage) -> Result<()> {
    let mut table = Table::default();
    table.extend(on_overlayfs(stage).await?);

    let first = Node::start(&stage.scratch.dir("n1")?, &stage.setup)?;
    table.extend(on_first_node(stage, &first).await?);
    table.extend(on_second_node(stage, &first).await?);
    drop(first);

    table.extend(in_cluster(stage).await?);
    println!();
    table.print();
    println!();
    Ok(())
}

async fn on_overlayfs(stage: &Stage) -> Result<Vec<Row>> {
    stage.step("the ordinary image on overlayfs: everything is pulled before anything runs")?;
    let containerd = stage.setup.plain_containerd(&stage.scratch.dir("plain")?)?;
    let runner = stage.runner(&containerd, "overlayfs").await?;
    let image = stage.image("oci");
    Ok(vec![
        Row::measure("OCI image", &stage.short, &runner, &stage.link, None, &image, true).await?,
        Row::measure("OCI image", &stage.long, &runner, &stage.link, None, &image, false).await?,
    ])
}

async fn on_first_node(stage: &Stage, node: &Node) -> Result<Vec<Row>> {
    stage.step("the converted image on a new node, and again on the same one")?;
    let runner = stage.runner(&node.containerd, "nydus").await?;
    let image = stage.image("nydus");
    let mut rows = vec![
        Row::measure("nydus", &stage.short, &runner, &stage.link, Some(node), &image, true).await?,
        Row::measure("nydus", &stage.long, &runner, &stage.link, Some(node), &image, false).await?,
        Row::measure(
            "nydus again",
            &stage.long,
            &runner,
            &stage.link,
            Some(node),
            &image,
            false,
        )
        .await?,
    ];
    if let Some(layers) = &stage.python {
        stage.step("an update on that node: the layer of Python is rebuilt with one more module, and converted")?;
        stage.push_python("oci-next", &debian::next_python(layers)?).await?;
        stage.convert("oci-next", "next")?;
        node.wait_for_backfill()?;
        let next = stage.image("next");
        rows.push(Row::measure("update", &stage.long, &runner, &stage.link, Some(node), &next, true).await?);
    }
    Ok(rows)
}

async fn on_second_node(stage: &Stage, first: &Node) -> Result<Vec<Row>> {
    stage.step("a second node, with the first node's mirror as its upstream")?;
    let setup = Setup {
        upstream_mirrors: vec![first.mirror_url.clone()],
        ..stage.setup.clone()
    };
    let node = Node::start(&stage.scratch.dir("n2")?, &setup)?;
    let runner = stage.runner(&node.containerd, "nydus").await?;
    let image = stage.image("nydus");
    Ok(vec![
        Row::measure(
            "second node",
            &stage.short,
            &runner,
            &stage.link,
            Some(&node),
            &image,
            true,
        )
        .await?,
        Row::measure(
            "second node",
            &stage.long,
            &runner,
            &stage.link,
            Some(&node),
            &image,
            false,
        )
        .await?,
    ])
}

async fn in_cluster(stage: &Stage) -> Result<Vec<Row>> {
    stage.step("three new nodes in one cluster start the image at the same time")?;
    let mut swarm = Swarm::start(&stage.scratch, &stage.setup, &stage.interrupted).await?;
    let mut rows = swarm.run(&stage.long, &stage.link, &stage.image("nydus"))?;

    stage.step("the unconverted image: one of them unpacks and indexes it, and another starts it lazily")?;
    rows.extend(
        swarm
            .run_plain(&stage.long, &stage.image("oci"), &stage.descriptors)
            .await?,
    );
    Ok(rows)
}

//! The first start of an unconverted image with signed layer indexes, and a crowd that starts it at once.

use std::time::Instant;

use anyhow::{Result, ensure};
use nydus_tests::image::client;
use nydus_tests::image::signed::{Key, push_as_zstd};
use nydus_tests::node::{Node, Setup};

use super::{CROWD, cluster, start};
use crate::fixture::Fixture;
use crate::series::Series;
use crate::updates::settled;

fn require_lazy(node: &Node) -> Result<()> {
    ensure!(
        node.snapshotter.log().contains("its signed index"),
        "a node is not lazy: {}",
        node.snapshotter.log()
    );
    Ok(())
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let key = Key::generate(&fixture.dir("key")?)?;
    let setup = Setup {
        index_keys: vec![key.public.clone()],
        ..fixture.setup()
    };
    let workload = &fixture.workloads[fixture.workloads.len() - 1];
    push_as_zstd(&client(&fixture.registry.host)?, "image", "source").await?;
    println!(
        "\n## An unconverted image with signed layer indexes on a first node, until `{}` exits",
        workload.name
    );
    for (name, tag) in [("gzip", "source"), ("zstd", "zstd")] {
        let begin = Instant::now();
        let log = key.index(&format!("{}/image:{tag}", fixture.registry.host))?;
        let added = log
            .rsplit("; ")
            .next()
            .and_then(|end| end.split(" platform=").next())
            .unwrap_or_default();
        println!(
            "\n{name}: indexed in {:.1} s; {added}.\n",
            begin.elapsed().as_secs_f64()
        );
        let image = &format!("{}/image:{tag}", fixture.throttle.host);
        let mut unpacked: [Series; 2] = Default::default();
        let mut lazy: [Series; 2] = Default::default();
        for round in 0..fixture.rounds {
            let dir = fixture.dir(&format!("{name}-{round}"))?;
            let containerd = fixture.setup().plain_containerd(&dir.join("overlayfs"))?;
            start(
                &fixture.runner(&containerd, "overlayfs").await?,
                image,
                workload,
                &mut unpacked,
            )
            .await?;
            drop(containerd);
            let (node, runner) = &cluster(fixture, &setup, &dir, 1).await?[0];
            start(runner, image, workload, &mut lazy).await?;
            require_lazy(node)?;
        }
        println!("| seconds | total | of the first row | pull |\n| --- | ---: | ---: | ---: |");
        for (row, [pull, total]) in [("overlayfs, without Shoal", &unpacked), ("first node", &lazy)] {
            println!(
                "| {row} | {total} | {:.2} | {:.2} |",
                total.ratio(&unpacked[1]),
                pull.median()
            );
        }
        let one = egress(fixture, &setup, image, &format!("{name}-one"), 1).await?;
        let all = egress(fixture, &setup, image, &format!("{name}-all"), CROWD).await?;
        println!(
            "\n{CROWD} nodes at once are all lazy, and take {:.2}x the {:.1} MB of one (one round).",
            all / one,
            one / 1e6
        );
    }
    Ok(())
}

/// Returns the bytes that the registry sends while so many nodes start the image together.
async fn egress(fixture: &Fixture, setup: &Setup, image: &str, name: &str, size: usize) -> Result<f64> {
    let workload = &fixture.workloads[fixture.workloads.len() - 1];
    let nodes = cluster(fixture, setup, &fixture.dir(name)?, size).await?;
    let before = fixture.throttle.traffic();
    let runtime = &tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        let run =
            |runner| scope.spawn(move || runtime.block_on(start(runner, image, workload, &mut Default::default())));
        let starts = Vec::from_iter(nodes.iter().map(|(_, runner)| run(runner)));
        starts
            .into_iter()
            .try_for_each(|start| start.join().expect("no start panics"))
    })?;
    nodes.iter().try_for_each(|(node, _)| require_lazy(node))?;
    Ok(settled(|| Ok((fixture.throttle.traffic() - before).bytes))? as f64)
}

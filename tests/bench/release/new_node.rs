//! A release on a new node, whose peer runs the version before.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::node::containerd::Containerd;
use nydus_tests::node::{Node, SwarmSettings};
use nydus_tests::scratch::Scratch;

use super::{Bench, FORMS, Form, OLD, RELEASES, STAMPED, deploy, start};
use crate::fixture::Fixture;
use crate::series::Series;
use crate::updates::settled;

#[derive(Default)]
struct Figures {
    seconds: Series,
    /// Of a second container.
    warm: Series,
    /// The MB that the registry has sent until the answer.
    registry: Series,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let bench = &Bench::new(fixture).await?;
    println!("\n## A release on a new node\n");
    println!("| changed | form | seconds | of tuned | of a warm start | MB from the registry |");
    println!("| --- | --- | ---: | ---: | ---: | ---: |");
    for versions in [[OLD, RELEASES[0]], [OLD, RELEASES[1]], STAMPED] {
        let release = versions[1];
        let mut all = FORMS.map(|_| Figures::default());
        for _ in 0..fixture.rounds {
            for (form, figures) in FORMS.into_iter().zip(&mut all) {
                ensure!(!fixture.interrupted.load(Ordering::Relaxed), "interrupted");
                let scratch = Scratch::new("release-new")?;
                measure(bench, form, versions, scratch.path(), figures)
                    .with_context(|| format!("{release}, {form:?}"))?;
            }
        }
        for (form, Figures { seconds, registry, .. }) in FORMS.iter().zip(&all) {
            let [of_tuned, of_warm] = [&all[0].seconds, &all[0].warm].map(|control| seconds.ratio(control));
            println!(
                "| {release} | {form:?} | {seconds} | {of_tuned:.2} | {of_warm:.2} | {:.0} |",
                registry.median()
            );
        }
    }
    Ok(())
}

fn measure(bench: &Bench, form: Form, versions: [&str; 2], dir: &Path, figures: &mut Figures) -> Result<()> {
    let [old, new] = versions.map(|version| bench.image(form, version));
    if form == Form::Tuned {
        return time(bench, &bench.tuned(dir)?, "overlayfs", &new, figures);
    }
    let member = SwarmSettings::new(dir, &[])?;
    let joining = SwarmSettings::new(dir, std::slice::from_ref(&member.listen))?;
    let _peer = bench.running(&old, member, dir)?;
    let node = Node::start(&dir.join("new"), &bench.setup(joining))?;
    node.mirror.wait_for_members(2)?;
    time(bench, &node.containerd, "nydus", &new, figures)
}

fn time(bench: &Bench, containerd: &Containerd, snapshotter: &str, image: &str, figures: &mut Figures) -> Result<()> {
    let settle = || settled(|| Ok(bench.origin.counts().bytes));
    bench.origin.load(image)?;
    let before = settle()?;
    nix::unistd::sync();
    let begin = Instant::now();
    deploy(containerd, snapshotter, image)?;
    figures.seconds.push(begin.elapsed().as_secs_f64());
    figures
        .registry
        .push((bench.origin.counts().bytes - before) as f64 / 1e6);

    settle()?;
    let begin = Instant::now();
    start(containerd, snapshotter, image)?;
    figures.warm.push(begin.elapsed().as_secs_f64());
    Ok(())
}

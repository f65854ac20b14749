//! A pull ends right, and leaves nothing behind, whatever happens to its workers.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::needs::released;
use nydus_tests::node::Alternative;
use nydus_tests::process::running_below;
use nydus_tests::registry::throttling_proxy::Disconnect;

use super::trees::compare;
use super::*;

/// Returns the labs whose transfer service names the layers that it pulls.
fn labs(purpose: &str) -> impl Iterator<Item = Result<Lab>> {
    Lab::each(purpose).filter(|lab| !lab.as_ref().is_ok_and(|lab| lab.version < (2, 1)))
}

fn workers(lab: &Lab) -> Vec<Pid> {
    running_below("nydus-image", &lab.node.dir)
}

fn await_tidy(lab: &Lab) -> Result<()> {
    until(&lab.node, || Ok(lab.staging().is_empty() && workers(lab).is_empty()))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 2.1 or newer in SHOAL_CONTAINERD"]
async fn killed_workers_leave_their_layers_to_containerd() -> Result<()> {
    for lab in labs("streamed-kill") {
        let lab = lab?;
        let (mut pull, image, layers) = lab.hold_pull("app").await?;
        let running = workers(&lab);
        ensure!(running.len() == 2);
        for worker in running {
            let status = fs::read_to_string(format!("/proc/{worker}/status"))?;
            ensure!(
                status.contains("Uid:\t65534\t65534") && status.contains("NoNewPrivs:\t1"),
                "{status}"
            );
            ensure!(fs::read_dir(format!("/proc/{worker}/root"))?.count() <= 2);
            kill(worker, Signal::SIGKILL)?;
        }
        lab.site.link.set_rate(0);
        ensure!(pull.wait()?.success());
        ensure!(lab.streamed(&layers)? == [false; 2]);
        compare(&lab, &image, &layers)?;
        await_tidy(&lab)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 2.1 or newer in SHOAL_CONTAINERD"]
async fn next_pull_works_after_any_interruption() -> Result<()> {
    type Interruption = fn(&mut Lab, &mut Child) -> Result<()>;
    let interruptions: [(&str, Interruption); 3] = [
        ("cancel", |lab, pull| {
            pull.kill()?;
            await_tidy(lab)
        }),
        ("reset", |lab, _| {
            lab.site.link.cut(Disconnect::Reset)?;
            lab.site.link.unblock();
            Ok(())
        }),
        ("crash", |lab, _| {
            lab.node.snapshotter.crash()?;
            until(&lab.node, || Ok(workers(lab).is_empty()))?;
            lab.node.restart_snapshotter()
        }),
    ];
    for lab in labs("streamed-break") {
        let mut lab = lab?;
        for (name, interrupt) in interruptions {
            let (mut pull, image, layers) = lab.hold_pull(name).await?;
            interrupt(&mut lab, &mut pull).context(name)?;
            lab.site.link.set_rate(0);
            pull.wait()?;
            wait::until_ok("the next pull", || lab.pull(&image)).context(name)?;
            compare(&lab, &image, &layers)?;
            await_tidy(&lab).context(name)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn layer_with_another_diff_id_is_not_committed() -> Result<()> {
    for lab in Lab::each("streamed-forged") {
        let lab = lab?;
        let honest = noise("data", 1, MIB)?;
        let forged = Layer {
            diff_id: honest.diff_id,
            ..noise("data", 2, MIB)?
        };
        let error = lab.pull(&lab.site.push("forged", &[forged]).await?).unwrap_err();
        ensure!(format!("{error:#}").contains("wrong diff id"), "{error:#}");
        ensure!(is_streamed(&lab, "honest", honest).await?);
        await_tidy(&lab)?;
    }
    Ok(())
}

/// Pulls an image of one layer, and returns whether Shoal has unpacked it.
async fn is_streamed(lab: &Lab, name: &str, layer: Layer) -> Result<bool> {
    let layers = [layer];
    let image = lab.site.push(name, &layers).await?;
    lab.pull(&image)?;
    compare(lab, &image, &layers)?;
    Ok(lab.streamed(&layers)? == [true])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn overlayfs_is_pulled_through_the_list_without_a_snapshotter() -> Result<()> {
    for lab in Lab::each("streamed-alone") {
        let mut lab = lab?;
        lab.node.snapshotter.crash()?;
        let image = lab.site.push("app", &smoke::layers()?).await?;
        let mut ctr = lab.node.containerd.ctr();
        run(ctr.args([
            "images",
            "pull",
            "--local",
            "--plain-http",
            "--snapshotter",
            "overlayfs",
            &image,
        ]))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the last release in SHOAL_RELEASED"]
async fn released_snapshotter_pulls_through_the_differ() -> Result<()> {
    let Some((snapshotter, nydusd)) = released("containerd-nydus-grpc").zip(released("nydusd")) else {
        return Ok(());
    };
    for lab in Lab::each("streamed-rollback") {
        let mut lab = lab?;
        let setup = Setup {
            alternative: Some(Alternative {
                snapshotter: snapshotter.clone(),
                nydusd: nydusd.clone(),
            }),
            ..lab.setup.clone()
        };
        lab.node = Node::start(&lab.site.scratch.path().join("old"), &setup)?;
        ensure!(!is_streamed(&lab, "app", noise("data", 1, MIB)?).await?);
        let image = lab.site.push("local", &smoke::layers()?).await?;
        lab.node.cri().await?.pull(&image).await?;
        output(&lab.node, &image, smoke::CHECK)?;
    }
    Ok(())
}

//! Each layer has the files that containerd's own differ gives it.
#![expect(clippy::print_stdout, reason = "prints how many layers Shoal has unpacked")]

use nydus_tests::image::rawtar::{Entry, dir, hardlink, symlink};
use nydus_tests::image::signed::push_as_zstd;
use nydus_tests::image::tree;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;

use super::*;
use crate::convert::random_layers::{images, packed};

/// Later times than this come from the clock, and not from a layer.
const LATEST_IN_TAR: i64 = 1_750_000_000;

/// Pulls an image that the snapshotter has onto overlayfs, and compares the layers.
pub(super) fn compare(lab: &Lab, image: &str, layers: &[Layer]) -> Result<()> {
    run(&mut lab.pull_command("overlayfs", image))?;
    for (own, reference) in lab
        .folders("nydus", layers)?
        .iter()
        .zip(lab.folders("overlayfs", layers)?)
    {
        let lines = tree::differences(&tree::read(own)?, &tree::read(&reference)?, |_, got, want| {
            if got.mtime.0.min(want.mtime.0) > LATEST_IN_TAR {
                got.mtime = want.mtime;
            }
        });
        ensure!(lines.is_empty(), "{image}, {}:\n{}", own.display(), lines.join("\n"));
    }
    Ok(())
}

/// Returns for each layer whether Shoal has unpacked it, or nothing for an image that containerd refuses too.
async fn pull_and_compare(lab: &Lab, name: &str, layers: &[Layer]) -> Result<Vec<bool>> {
    let image = lab.site.push(name, layers).await?;
    if let Err(error) = lab.pull(&image) {
        let is_refused = run(&mut lab.pull_command("overlayfs", &image)).is_err();
        return if is_refused { Ok(Vec::new()) } else { Err(error) };
    }
    compare(lab, &image, layers)?;
    lab.streamed(layers)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn random_layers_match_containerd() -> Result<()> {
    let cases = std::env::var("SHOAL_CASES").map_or(Ok(40), |cases| cases.parse())?;
    for lab in Lab::each("streamed-random") {
        let lab = lab?;
        let mut runner = TestRunner::deterministic();
        let mut streamed = Vec::new();
        for case in 0..cases {
            let entries = images().new_tree(&mut runner).map_err(anyhow::Error::msg)?.current();
            let compared = pull_and_compare(&lab, &format!("case{case}"), &packed(&entries)?).await;
            streamed.extend(compared.with_context(|| format!("{entries:?}"))?);
        }
        let own = streamed.iter().filter(|is_streamed| **is_streamed).count();
        println!("Shoal has unpacked {own} of {} layers", streamed.len());
        ensure!(2 * own > streamed.len(), "{}", lab.node.snapshotter.log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn edge_layers_match_containerd() -> Result<()> {
    const NET_RAW: [u8; 20] = [1, 0, 0, 2, 0, 0x20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let base = Layer::of(&[
        dir("home")
            .owner(7, 8)
            .mode(0o710)
            .pax("SCHILY.xattr.user.note", "kept"),
        dir("shared").owner(0, 9).mode(0o2775),
        dir("usr"),
        dir("usr/lib"),
        symlink("lib", "usr/lib"),
        file("usr/lib/old", "old"),
    ])?;
    let cases: [(&str, Vec<Entry>, bool); 9] = [
        ("implied", vec![file("home/deep/file", "x")], true),
        (
            "listed-late",
            vec![file("home/file", "x"), dir("home").mode(0o700)],
            true,
        ),
        (
            "whiteouts",
            vec![empty("usr/lib/.wh.old"), empty("home/.wh..wh..opq")],
            true,
        ),
        (
            "set-id",
            vec![file("su", "x").owner(5, 6).mode(0o6755), hardlink("same", "su")],
            true,
        ),
        (
            "capability",
            vec![
                file("ping", "x")
                    .owner(1, 1)
                    .pax("SCHILY.xattr.security.capability", NET_RAW),
            ],
            true,
        ),
        (
            "trusted",
            vec![dir("usr").pax("SCHILY.xattr.trusted.overlay.opaque", "y")],
            true,
        ),
        (
            "upwards",
            vec![file("../../outside", "x"), file("/absolute", "y")],
            true,
        ),
        ("lower-link", vec![file("lib/new", "x")], false),
        ("lower-group", vec![file("shared/file", "x")], false),
    ];
    for lab in Lab::each("streamed-edges") {
        let lab = lab?;
        for (name, entries, is_streamed) in &cases {
            let streamed = pull_and_compare(&lab, name, &[base.clone(), Layer::of(entries)?]).await?;
            ensure!(
                streamed == [true, *is_streamed],
                "{name}: {}",
                lab.node.snapshotter.log()
            );
        }

        let layers = smoke::layers()?;
        let image = lab.site.push("smoke", &layers).await?.replace("smoke:1", "smoke:zstd");
        push_as_zstd(&image::client(&lab.site.registry.host)?, "smoke", "1").await?;
        lab.pull(&image)?;
        compare(&lab, &image, &layers)?;
        ensure!(
            !lab.streamed(&layers)?.contains(&false),
            "{}",
            lab.node.snapshotter.log()
        );
        output(&lab.node, &image, smoke::CHECK)?;
    }
    Ok(())
}

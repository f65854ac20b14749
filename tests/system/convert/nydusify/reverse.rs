//! `nydusify convert --reverse`, and conversions of Nydus images with layers on top.

use anyhow::{Context, Result, ensure};
use nydus_tests::image::rawtar::{dir, file, hardlink};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{Layer, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::process::run;

use super::{Fixture, NEEDS, fails_with};

/// A default ACL: version 2, then tag, permissions and ID of the owner, user 7, the group, the mask and others.
fn default_acl() -> Vec<u8> {
    let entries = [
        (1_u16, 7_u16, u32::MAX),
        (2, 5, 7),
        (4, 5, u32::MAX),
        (0x10, 5, u32::MAX),
        (0x20, 5, u32::MAX),
    ];
    let entries =
        entries.map(|(tag, bits, id)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    [2_u32.to_le_bytes().to_vec(), entries.concat()].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn reversed_image_unpacks_to_the_original_tree() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("reverse").await?;
    // The older file has no ACL, although its directory has a default one.
    let older = Layer::of(&[dir("acl"), file("acl/older", "older")])?;
    let newer = Layer::of(&[
        dir("acl").pax("SCHILY.xattr.system.posix_acl_default", default_acl()),
        file("acl/newer", ""),
    ])?;
    fixture
        .push("app:acl", &[smoke::layers()?, vec![older, newer]].concat())
        .await?;
    let containerd = Containerd::start(&fixture.scratch.dir("ctd")?, &Options::plain(&fixture.registry.host))?;
    let unpacked = |name: &str| -> Result<Table> {
        let image = format!("{}/{name}", fixture.registry.host);
        let at = fixture.scratch.dir(&name.replace(':', "-"))?;
        run(containerd
            .ctr()
            .args(["images", "pull", "--plain-http", "--snapshotter", "overlayfs", &image]))?;
        run(containerd
            .ctr()
            .args(["images", "mount", "--snapshotter", "overlayfs", &image])
            .arg(&at))?;
        let table = tree::read_overlay(&at);
        run(containerd.ctr().args(["images", "unmount"]).arg(&at))?;
        Ok(table?)
    };
    let expected = unpacked("app:acl")?;
    ensure!(expected.len() > 200, "the image has only {} entries", expected.len());
    for (name, arguments) in [
        ("five", &["--fs-version", "5"][..]),
        ("batch", &["--batch-size", "0x40000"]),
        ("ref", &["--oci-ref"]),
    ] {
        fixture.convert_from("app:acl", name, arguments)?;
        let log = fixture.nydusify(
            "convert",
            &format!("{name}:nydus"),
            &format!("{name}:back"),
            &["--reverse"],
        )?;
        ensure!(log.contains("pushed image verified"), "{log}");
        let lines = tree::differences(
            &unpacked(&format!("{name}:back"))?,
            &expected,
            |path, found, expected| {
                // No entry sets these times.
                if ["", "var", "var/lib", "var/lib/implied", "etc"]
                    .iter()
                    .any(|implied| path.as_os_str() == *implied)
                {
                    found.mtime = expected.mtime;
                }
            },
        );
        ensure!(lines.is_empty(), "{name}: the tree differs:\n  {}", lines.join("\n  "));
        let manifest = fixture.document(name, "back").await?;
        ensure!(!manifest.to_string().contains("nydus"), "{manifest}");
        let config = fixture.config(name, &manifest).await?;
        let history = config["history"].as_array().context("a history")?;
        ensure!(
            history.iter().filter(|entry| entry["empty_layer"] != true).count() == 1,
            "{config}"
        );
    }
    fails_with(
        fixture.nydusify("convert", "app:1", "app:back", &["--reverse"]),
        &["not a Nydus image"],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_on_a_nydus_image_convert_both_ways() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("stacked").await?;
    let lower = [
        Layer::of(&[
            dir("d").mode(0o750),
            file("d/a", "a"),
            hardlink("d/b", "d/a"),
            hardlink("d/c", "d/a"),
            file("d/gone", ""),
        ])?,
        Layer::of(&[file("d/.wh.c", "")])?,
    ];
    let upper = Layer::of(&[file("d/.wh.gone", ""), file("d/new", "new"), file("d/same", "a")])?;
    fixture.push("lower:1", &lower).await?;
    fixture
        .push("plain:1", &[&lower[..], std::slice::from_ref(&upper)].concat())
        .await?;
    for (name, arguments) in [
        ("five", &["--fs-version", "5", "--fs-chunk-size", "0x1000"][..]),
        ("ref", &["--oci-ref"]),
    ] {
        fixture.convert_from("lower:1", name, arguments)?;
        fixture.stack(name, &upper).await?;
        let source = format!("{name}:nydus");
        let lazy = format!("{name}-lazy");
        let back = format!("{name}-back");
        fixture.convert_from(&source, &lazy, &[])?;
        let layers = fixture.document(&lazy, "nydus").await?["layers"].take();
        ensure!(
            layers.to_string().matches("tar+gzip").count() == 1,
            "more than the bootstrap is plain: {layers}"
        );
        fixture.check(&lazy, Some("plain:1"))?;
        fixture.convert_from(&source, &back, &["--reverse"])?;
        fixture.check(&back, Some("plain:1"))?;
    }
    Ok(())
}

//! File ownership, permissions and POSIX ACLs, also in a user namespace. containerd's overlayfs is the reference.

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::image::rawtar::{dir, file, symlink};
use nydus_tests::image::{self, Layer, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::containerd::container_output;
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::{Scratch, mounts_below};
use serde_json::json;

/// Returns `u::rw- u:1000:r-- g::--- m::r-- o::---` in the kernel's format: user 1000 may read, the owning group may
/// not.
fn acl() -> Vec<u8> {
    const NO_ID: u32 = u32::MAX;
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in [
        (1_u16, 6_u16, NO_ID),
        (2, 4, 1000),
        (4, 0, NO_ID),
        (16, 4, NO_ID),
        (32, 0, NO_ID),
    ] {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

fn layers() -> Result<Vec<Layer>> {
    let busybox = smoke::busybox()?;
    let mut system = vec![
        dir("bin"),
        file("bin/busybox", busybox).mode(0o755),
        dir("proc"),
        dir("etc"),
        dir("app"),
    ];
    system.extend(["sh", "cat", "stat", "su", "chown"].map(|applet| symlink(format!("bin/{applet}"), "busybox")));
    system.push(file(
        "etc/passwd",
        "root:x:0:0::/:/bin/sh\nlisted:x:1000:1000::/:/bin/sh\nother:x:1001:50::/:/bin/sh\n",
    ));
    system.push(file("etc/group", "root:x:0:\nstaff:x:50:\nlisted:x:1000:\n"));
    let files = [
        file("app/root", "root's\n"),
        file("app/private", "the user's\n").owner(1000, 50).mode(0o600),
        file("app/last", "the last one's\n").owner(65535, 65535),
        file("app/key", "secret\n")
            .owner(0, 50)
            .mode(0o640)
            .pax("SCHILY.xattr.system.posix_acl_access", acl()),
        dir("app/home").owner(1000, 1000),
    ];
    Ok(vec![Layer::of(&system)?, Layer::of(&files)?])
}

/// Prints the owners, and what each user can read and write.
const SCRIPT: &str = r#"cd /app; stat -c '%n %u %g %a' . *
for user in root listed other; do echo "$user:"; su $user -c '
    for name in root private key; do cat $name 2>/dev/null || echo "may not read $name"; done
    for name in . home; do { echo x > $name/new; } 2>/dev/null && stat -c "%n %u %g" $name/new || echo "may not write to $name"; done
    chown 7:8 root 2>/dev/null && stat -c "%u %g" root || echo "may not chown"'
done; echo over"#;

#[tokio::test(flavor = "multi_thread")]
async fn owners_and_acls_match_overlayfs() -> Result<()> {
    compare(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_and_acls_match_overlayfs_on_erofs() -> Result<()> {
    if met(&[Need::ErofsFiles]) {
        compare(true).await
    } else {
        Ok(())
    }
}

async fn compare(erofs: bool) -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("owners")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    image::push(&client, "owners", "oci", &layers()?, json!({"Env": ["PATH=/bin"]})).await?;
    let name = |tag: &str| format!("{}/owners:{tag}", registry.host);
    run(&mut nydusify(
        "convert",
        &name("oci"),
        &name("nydus"),
        &scratch.path().join("work"),
    )?)?;
    let mut stack = Stack::start(&scratch.dir("stack")?, &registry.host, "nydus", custom_binaries().pop())?;
    if erofs {
        stack.turn_erofs_on()?;
    }
    let cri = stack.cri().await?;
    for tag in ["oci", "nydus"] {
        cri.pull(&name(tag)).await?;
    }

    let output = |snapshotter: &str, tag: &str, flags: &[&str]| -> Result<String> {
        let container = format!("{snapshotter}-{tag}-{erofs}-{}-{}", flags.len(), std::process::id());
        let image = name(tag);
        let arguments = [
            &["--snapshotter", snapshotter],
            flags,
            &[&image, &container, "/bin/sh", "-c", SCRIPT],
        ]
        .concat();
        let output = container_output(stack.ctr(), &arguments).with_context(|| stack.log())?;
        ensure!(output.ends_with("over\n"), "{output}");
        Ok(output)
    };
    let expected = output("overlayfs", "oci", &[])?;
    ensure!(
        expected.contains("\nlisted:\nroot's\nthe user's\nsecret\n"),
        "ACLs have no effect:\n{expected}"
    );
    let has_mount = |part: &str| {
        mounts_below(&stack.dir.join("snap/erofs"))
            .iter()
            .any(|it| it.to_string_lossy().contains(part))
    };
    if erofs {
        // Only a new container asks for the mount.
        wait::until("the EROFS mount", || {
            ensure!(output("nydus", "nydus", &[])? == expected);
            Ok(has_mount(""))
        })
        .with_context(|| stack.log())?;
    }
    // A user namespace must make no difference.
    let mapped = [
        "--remap-labels",
        "--uidmap",
        "0:100000:65536",
        "--gidmap",
        "0:200000:65536",
    ];
    for flags in [&[][..], &mapped] {
        for tag in ["oci", "nydus"] {
            let found = output("nydus", tag, flags)?;
            ensure!(
                found == expected,
                "{tag}, {flags:?}:\n{found}\nand on overlayfs:\n{expected}"
            );
        }
    }
    ensure!(has_mount("~0-100000-65536") == erofs, "{}", stack.log());
    Ok(())
}

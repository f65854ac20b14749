//! What works on containerd's overlayfs goes on working, whichever way an image is read.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use nydus_test_support::needs::skip_optional;
use nydus_tests::image::estargz;
use nydus_tests::image::rawtar::{dir, unterminated};
use nydus_tests::image::signed::{Key, push_as_zstd};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::process::{free_port, nydusify};
use nydus_tests::registry::throttling_proxy::Disconnect;

use super::equivalents::shell;
use super::index::is_on_erofs;
use super::*;

/// Reports an address without making a network, which these pods do not use.
const CNI_PLUGIN: &str = r#"#!/bin/sh
cat >/dev/null
echo '{"cniVersion": "0.4.0", "interfaces": [{"name": "eth0"}], "ips": [{"version": "4", "interface": 0, "address": "192.0.2.2/24"}]}'
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    Ordinary,
    Estargz,
    Signed,
    SignedZstd,
    Converted,
    Reference,
}

/// A node that trusts one key. Its CRI pulls through the transfer service, if its containerd can.
struct Lab {
    node: Node,
    key: Key,
    site: Site,
}

/// Returns the major and minor version of a program.
pub(super) fn version(program: PathBuf) -> Result<(u32, u32)> {
    let line = run(Command::new(program).arg("--version"))?;
    let mut numbers = line
        .split_whitespace()
        .nth(2)
        .unwrap_or_default()
        .trim_start_matches('v')
        .split('.');
    let mut next = || numbers.next()?.parse().ok();
    next().zip(next()).with_context(|| format!("no version in {line}"))
}

impl Lab {
    /// None if containerd is older than `oldest`, or the machine lacks a requirement.
    async fn new(purpose: &str, oldest: (u32, u32), erofs: bool) -> Result<Option<Self>> {
        let Some(site) = Site::new(purpose)? else {
            return Ok(None);
        };
        let containerd = custom_binaries().pop();
        let version = version(containerd.clone().unwrap_or("containerd".into()))?;
        if version < oldest {
            skip_optional(format_args!(
                "containerd {}.{} or newer in SHOAL_CONTAINERD",
                oldest.0, oldest.1
            ));
            return Ok(None);
        }
        let config = json!({"Cmd": ["/bin/sleep", "600"]});
        image::push(&image::client(&site.registry.host)?, "pause", "1", &[shell()?], config).await?;
        let key = Key::generate(&site.scratch.dir("key")?)?;
        let setup = Setup {
            index_keys: vec![key.public.clone()],
            direct: true,
            differ: version >= (1, 7),
            containerd,
            erofs,
            prefetch: erofs,
            ..Setup::new(&site.link.host, format!("{}/pause:1", site.link.host))
        };
        let mut lab = Self {
            node: Node::start(&site.scratch.path().join("n"), &setup)?,
            key,
            site,
        };
        if version >= (2, 1) {
            lab.reconfigure(|text| text.replace("disable_snapshot_annotations = false", ""))?;
        }
        lab.node.cri().await?.pull(&setup.pause).await?;
        Ok(Some(lab))
    }

    fn reconfigure(&mut self, edit: impl FnOnce(String) -> String) -> Result<()> {
        let path = self.node.containerd.dir.join("config.toml");
        fs::write(&path, edit(fs::read_to_string(&path)?))?;
        self.node.containerd.process.stop(wait::PATIENCE)?;
        self.node.containerd.restart()
    }

    /// Pushes an image that shares no layer with another. `/data` is a volume, and `/data/seed` has 1 MiB.
    async fn publish(&self, purpose: &str, form: Form) -> Result<String> {
        let repository = format!("{purpose}-{form:?}").to_lowercase();
        let seed = file("data/seed", Content::noise(1, MIB).bytes()).owner(999, 998);
        let own = unterminated(&[empty(repository.clone()), dir("data").owner(999, 998), seed]);
        let whole = [&own[..], &smoke::tars()?[0]].concat();
        let layer = if form == Form::Estargz {
            estargz::layer(&whole, 1 << 20)?
        } else {
            Layer::stored(&whole)?
        };
        let client = image::client(&self.site.registry.host)?;
        image::push(
            &client,
            &repository,
            "1",
            &[layer],
            json!({"Env": ["PATH=/bin"], "Volumes": {"/data": {}}}),
        )
        .await?;
        let name = |tag: &str| format!("{}/{repository}:{tag}", self.site.link.host);
        match form {
            Form::Ordinary | Form::Estargz => Ok(name("1")),
            Form::Signed => self.key.index(&name("1")).map(|_| name("1")),
            Form::SignedZstd => {
                push_as_zstd(&client, &repository, "1").await?;
                self.key.index(&name("zstd")).map(|_| name("zstd"))
            }
            Form::Converted | Form::Reference => {
                let mut convert = nydusify(
                    "convert",
                    &name("1"),
                    &name("nydus"),
                    &self.site.scratch.path().join("w"),
                )?;
                run(convert.args((form == Form::Reference).then_some("--oci-ref"))).map(|_| name("nydus"))
            }
        }
    }

    /// Publishes and pulls an image, which must be lazy unless it is ordinary.
    async fn pulled(&self, purpose: &str, form: Form) -> Result<String> {
        let image = self.publish(purpose, form).await?;
        self.node.cri().await?.pull(&image).await?;
        ensure!(
            self.has_layers(&image)? == (form == Form::Ordinary),
            "{image}: {}",
            self.node.snapshotter.log()
        );
        Ok(image)
    }

    fn has_layers(&self, image: &str) -> Result<bool> {
        Ok(self
            .ctr(&["images", "check", &format!("name=={image:?}")])?
            .contains(" complete "))
    }

    /// Fills the content store and makes no snapshot, as an import for another snapshotter does.
    fn preload(&self, image: &str) -> Result<()> {
        self.ctr(&["content", "fetch", "--plain-http", image]).map(drop)
    }

    fn ctr(&self, words: &[&str]) -> Result<String> {
        run(self.node.containerd.ctr().args(["-n", "k8s.io"]).args(words))
    }

    async fn pod(&self, cri: &Cri, image: &str, script: &str) -> Result<String> {
        let exit = cri
            .run(&format!("p{}", free_port()?), image, &["/bin/sh", "-ec", script])
            .await;
        let exit = exit.with_context(|| format!("{image}: {}", self.node.snapshotter.log()))?;
        ensure!(exit.code == 0, "{image}: {}", exit.output);
        Ok(exit.output)
    }

    async fn read_seed(&self, cri: &Cri, image: &str) -> Result<()> {
        let expected = Algorithm::Sha256.digest(&Content::noise(1, MIB).bytes()).to_string();
        ensure!(
            self.pod(cri, image, "sha256sum /data/seed")
                .await?
                .starts_with(&expected),
            "{image}"
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn settings_of_overlayfs_apply() -> Result<()> {
    let Some(mut lab) = Lab::new("options", (1, 7), false).await? else {
        return Ok(());
    };
    let section = "[plugins.'io.containerd.snapshotter.v1.overlayfs']\nmount_options = ['volatile', 'nosuid']\nupperdir_label = true\n";
    lab.reconfigure(|text| text + section)?;
    let cri = lab.node.cri().await?;
    for form in [Form::Ordinary, Form::Signed, Form::Converted] {
        let root = lab
            .pod(&cri, &lab.pulled("app", form).await?, "busybox grep ' / ' /proc/mounts")
            .await?;
        ensure!(root.contains("nosuid") && root.contains("volatile"), "{form:?}: {root}");
    }
    let info = lab.ctr(&[
        "snapshots",
        "--snapshotter",
        "nydus",
        "info",
        &format!("sha256:{}", shell()?.diff_id),
    ])?;
    let info: serde_json::Value = serde_json::from_str(&info)?;
    let upper = info["Labels"]["containerd.io/snapshot/overlay.upperdir"]
        .as_str()
        .context("no label")?;
    ensure!(fs::exists(format!("{upper}/bin/busybox"))?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn handler_with_own_snapshotter_starts_earlier_and_later_images() -> Result<()> {
    const FORMS: [Form; 3] = [Form::Estargz, Form::Signed, Form::SignedZstd];
    let Some(mut lab) = Lab::new("handler", (1, 7), false).await? else {
        return Ok(());
    };
    let mut earlier = Vec::new();
    for form in FORMS {
        earlier.push(lab.pulled("earlier", form).await?);
    }
    let section = "[plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.guarded]\n\
                   runtime_type = 'io.containerd.runc.v2'\nsnapshotter = 'native'\n";
    lab.reconfigure(|text| text + section)?;
    let cri = lab.node.cri().await?.with_handler("guarded");
    for image in earlier {
        until(&lab.node, || lab.has_layers(&image))?;
        // This runs containerd's garbage collection.
        lab.ctr(&["leases", "rm", "--sync", lab.ctr(&["leases", "create"])?.trim()])?;
        lab.read_seed(&cri, &image).await?;
    }
    for form in FORMS {
        let image = lab.publish("later", form).await?;
        cri.pull(&image).await?;
        lab.read_seed(&cri, &image).await?;
    }
    await_log(
        &lab.node,
        "has a snapshotter of its own, which needs all layers",
        FORMS.len(),
    )?;
    lab.pulled("later", Form::Converted).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_layers_are_not_downloaded() -> Result<()> {
    let Some(lab) = Lab::new("stored", (1, 6), false).await? else {
        return Ok(());
    };
    let cri = lab.node.cri().await?;
    for form in [
        Form::Estargz,
        Form::Signed,
        Form::SignedZstd,
        Form::Converted,
        Form::Reference,
    ] {
        let image = lab.publish("app", form).await?;
        lab.preload(&image)?;
        if form == Form::Reference {
            lab.preload(&image.replace(":nydus", ":1"))?;
        }
        let before = lab.site.link.traffic();
        cri.pull(&image).await?;
        lab.read_seed(&cri, &image).await?;
        lab.node.settle()?;
        let sent = lab.site.link.traffic() - before;
        ensure!(sent.bytes < 16 << 10, "{form:?}: {sent:?}\n{}", lab.node.nydusd_log());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_base_of_lazy_image_is_not_downloaded() -> Result<()> {
    let Some(lab) = Lab::new("base", (1, 6), false).await? else {
        return Ok(());
    };
    let cri = lab.node.cri().await?;
    let layers = [shell()?, noise("base", 1, 4 * MIB)?, noise("top", 2, 9 * MIB)?];
    cri.pull(&lab.site.push("base", &layers[..2]).await?).await?;
    let image = lab.site.push("app", &layers).await?;
    lab.key.index(&image)?;
    let before = lab.site.link.traffic();
    cri.pull(&image).await?;
    lab.pod(&cri, &image, "sha256sum /base").await?;
    lab.node.settle()?;
    let sent = lab.site.link.traffic() - before;
    ensure!(sent.bytes < MIB, "{sent:?}\n{}", lab.node.nydusd_log());
    lab.pod(&cri, &image, "sha256sum /top").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_zstd_layer_replaces_its_chunks_in_outage() -> Result<()> {
    let Some(lab) = Lab::new("stored-zstd", (1, 6), false).await? else {
        return Ok(());
    };
    let image = lab.pulled("app", Form::SignedZstd).await?;
    lab.preload(&image)?;
    lab.site.link.cut(Disconnect::Reset)?;
    lab.read_seed(&lab.node.cri().await?, &image).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 2 in SHOAL_CONTAINERD, and runc 1.2"]
async fn volume_keeps_owners_in_user_namespace() -> Result<()> {
    check_volumes(&[Form::Ordinary, Form::Estargz, Form::Signed, Form::Converted], false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 2 in SHOAL_CONTAINERD, and runc 1.2"]
async fn volume_keeps_owners_on_erofs() -> Result<()> {
    if met(&[Need::ErofsFiles]) {
        check_volumes(&[Form::Converted], true).await
    } else {
        Ok(())
    }
}

async fn check_volumes(forms: &[Form], erofs: bool) -> Result<()> {
    let Some(mut lab) = Lab::new("volume", (2, 0), erofs).await? else {
        return Ok(());
    };
    if version("runc".into())? < (1, 2) {
        skip_optional("runc 1.2 or newer");
        return Ok(());
    }
    let cni = lab.node.containerd.dir.join("cni.d");
    fs::create_dir_all(&cni)?;
    fs::write(cni.join("loopback"), CNI_PLUGIN)?;
    fs::set_permissions(cni.join("loopback"), fs::Permissions::from_mode(0o755))?;
    fs::write(
        cni.join("1.conf"),
        json!({"cniVersion": "0.4.0", "name": "none", "type": "loopback"}).to_string(),
    )?;
    lab.reconfigure(|text| {
        text.replace("/usr/lib/cni", &cni.to_string_lossy()).replace(
            "disable_apparmor",
            "netns_mounts_under_state_dir = true\ndisable_apparmor",
        )
    })?;
    let cri = lab.node.cri().await?.with_user_namespace();
    for form in forms {
        let image = lab.pulled("db", *form).await?;
        if erofs {
            until(&lab.node, || {
                output(&lab.node, &image, "true").and_then(|_| is_on_erofs(&lab.node))
            })?;
        }
        let script = "busybox grep -q ' /data ' /proc/mounts; busybox grep -q 200000 /proc/self/uid_map; \
                      echo > /data/new; stat -c %u:%g /data /data/seed /data/new /bin/busybox";
        let owners = lab.pod(&cri, &image, script).await?;
        ensure!(owners == "999:998\n999:998\n0:0\n0:0\n", "{form:?}: {owners}");
    }
    Ok(())
}

//! A node behaves the same before the installation, after it and after `retire`, on each containerd of
//! `SHOAL_CONTAINERD`.

mod table;

use std::fs;

use anyhow::{Context, Result, ensure};
use nydus_test_support::needs::{program, skip_optional};
use nydus_tests::image::rawtar::{dir, file, tar};
use nydus_tests::image::{self, estargz, smoke};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::cri::Cri;
use nydus_tests::node::machine::{Machine, WAIT_TIMEOUT};
use nydus_tests::process::free_port;
use nydus_tests::registry::Registry;
use serde_json::json;
use toml::{Table, Value};

use self::table::{Fate, Profile, ROWS, Row, Section, Version};
use super::artifacts::{Format, Release, deliver};
use super::lifecycle::ensure_fails;
use super::testbed::{APP, COUNT_STARTS, SWEEP, Testbed, replace_containerd, take_starts};

/// No server has this name, so these images come only through the configured hosts. The first has ten layers, the
/// second a large one.
const MANY: &str = "site.example/many:1";
const LARGE: &str = "site.example/app:1";
/// An eStargz image, which is ordinary to overlayfs and lazy to Shoal.
const LAZY: &str = "registry.example.com/lazy:1";
const CONFIG: &str = "/etc/containerd/config.toml";

/// Prints the owners of a volume, and the options of the root that do not depend on its layers.
const LOOK: &str = r"stat -c %u:%g /volume /volume/seed; echo >/volume/new
busybox grep ' / ' /proc/mounts | busybox grep -oE 'nosuid|nodev|noexec|[a-z]+atime|volatile'";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn node_keeps_its_settings() -> Result<()> {
    if custom_binaries().is_empty() {
        skip_optional("containerd 1.7 or newer in SHOAL_CONTAINERD");
    }
    for containerd in custom_binaries() {
        let Some(testbed) = Testbed::boot_with(1, push_images).await? else {
            return Ok(());
        };
        let machine = &testbed.nodes[0];
        replace_containerd(machine, Some(&containerd))?;
        let runc = program("runc").context("runc is not installed")?;
        machine.sh(&format!("ln -sf {runc:?} /usr/local/sbin/runc"))?;
        deliver(Format::Tarball, Release::Current, &testbed.nodes)?;
        fs::write(machine.path("/srv/front.py"), include_str!("settings/front.py"))?;
        machine.sh(include_str!("settings/prepare.sh"))?;
        machine.sh(COUNT_STARTS)?;
        let version = version_of(machine, "containerd")?;
        let has_user_namespaces = version.0 > 1 && version_of(machine, "runc")? >= (1, 2);
        if version.0 > 1 && !has_user_namespaces {
            skip_optional("runc 1.2 or newer, for the owners in a user namespace");
        }
        for profile in [
            Profile::Tuned,
            Profile::Discarding,
            Profile::Older,
            Profile::Handler,
            Profile::Foreign,
        ] {
            let rows = ROWS
                .iter()
                .filter(|row| row.profile == profile && row.since <= version)
                .collect();
            let node = Node {
                machine,
                version,
                has_user_namespaces,
                rows,
            };
            node.compare()
                .await
                .with_context(|| format!("{profile:?} on containerd {version:?}"))?;
        }
    }
    Ok(())
}

async fn push_images(registry: &Registry) -> Result<()> {
    let client = image::client(&registry.host)?;
    let config = json!({"Env": ["PATH=/bin"], "Volumes": {"/volume": {}}});
    let tars = [
        smoke::tars()?.remove(0),
        tar(&[dir("volume").owner(999, 998), file("volume/seed", "x").owner(999, 998)]),
    ];
    let lazy = tars
        .iter()
        .map(|tar| estargz::layer(tar, 1 << 20))
        .collect::<Result<Vec<_>>>()?;
    image::push(&client, "lazy", "1", &lazy, config.clone()).await?;
    let mut many = Vec::new();
    for (index, bytes) in smoke::random().chunks(1 << 16).take(8).enumerate() {
        many.push(smoke::noise(&index.to_string(), bytes, bytes.len())?);
    }
    for tar in &tars {
        many.push(image::Layer::new(tar)?);
    }
    image::push(&client, "many", "1", &many, config).await.map(drop)
}

fn version_of(machine: &Machine, program: &str) -> Result<Version> {
    let printed = machine.sh(&format!(r"{program} --version | grep -oE '[0-9]+\.[0-9]+' | sed -n 1p"))?;
    let (major, minor) = printed.trim().split_once('.').context("no version")?;
    Ok((major.parse()?, minor.parse()?))
}

/// A machine with the settings of one profile.
struct Node<'a> {
    machine: &'a Machine,
    version: Version,
    has_user_namespaces: bool,
    rows: Vec<&'static Row>,
}

impl Node<'_> {
    async fn compare(&self) -> Result<()> {
        let machine = self.machine;
        let text = self.configuration()?;
        fs::write(machine.path(CONFIG), &text)?;
        machine.sh("systemctl stop containerd; rm -rf /var/lib/containerd/*; systemctl start containerd; : >starts")?;
        let settings = self.dump()?;
        self.ensure_table_is_complete(&settings)?;
        if self.rows.iter().any(|row| row.fate == Fate::Refused) {
            ensure_fails(
                machine,
                "shoal-*/install.sh; shoal-node install",
                "snapshotter.enabled=false",
            )?;
            ensure!(take_starts(machine)? == 0 && fs::read_to_string(machine.path(CONFIG))? == text);
            return Ok(());
        }
        let before = self.observe().await.context("before the installation")?;
        for row in &self.rows {
            ensure!(
                row.effect.is_none_or(|effect| before.contains(effect)),
                "{row:?} has no effect:\n{before}"
            );
        }

        machine
            .sh("shoal-*/install.sh; sed -i 's/^enable_stargz = false/enable_stargz = true/' /etc/nydus/config.toml")?;
        let said = machine.sh("systemctl try-restart nydus-snapshotter; shoal-node install")?;
        let discards = self.rows.iter().any(|row| row.key == "discard_unpacked_layers");
        ensure!(take_starts(machine)? == if discards { 2 } else { 1 }, "{said}");
        let installed = self.dump()?;
        for row in &self.rows {
            let value = |dump| row.path(self.version).into_iter().try_fold(dump, Value::get);
            ensure!(value(&settings).is_some(), "containerd ignores {row:?}");
            ensure!(
                said.contains(&format!("{} does not apply", row.key)) == (row.fate == Fate::Noted),
                "{row:?}: {said}"
            );
            ensure!(
                row.fate != Fate::Kept || value(&installed) == value(&settings),
                "{row:?}"
            );
        }
        let with_shoal = self.observe().await.context("with Shoal")?;
        ensure!(with_shoal == before, "with Shoal:\n{with_shoal}\nbefore:\n{before}");
        self.ensure_lazy().await?;

        let said = machine.sh("shoal-node retire --wait")?;
        ensure!(
            take_starts(machine)? == 1 && fs::read_to_string(machine.path(CONFIG))? == text,
            "{said}"
        );
        let retired = self.observe().await.context("after the retirement")?;
        ensure!(retired == before, "after the retirement:\n{retired}\nbefore:\n{before}");
        Ok(())
    }

    fn configuration(&self) -> Result<String> {
        let [images, runtime] = [Section::Images, Section::Runtime].map(|section| section.plugin(self.version));
        let sandbox = if self.version.0 == 1 {
            "sandbox_image"
        } else {
            "pinned_images.sandbox"
        };
        let mut text = format!(
            "version = {}\n[plugins]\n{images:?}.{sandbox} = 'registry.example.com/pause:1'\n\
             {runtime:?}.disable_apparmor = true\n{runtime:?}.restrict_oom_score_adj = true\n",
            self.version.0 + 1
        );
        for handler in ["runc", "guarded"] {
            text += &format!("{runtime:?}.containerd.runtimes.{handler}.runtime_type = 'io.containerd.runc.v2'\n");
        }
        for row in &self.rows {
            text += &format!("'{}' = {}\n", row.path(self.version).join("'.'"), row.value);
        }
        Ok(text.parse::<Table>()?.to_string())
    }

    fn dump(&self) -> Result<Value> {
        self.machine
            .run(&["containerd", "config", "dump"])?
            .parse::<Table>()?
            .remove("plugins")
            .context("no plugins")
    }

    /// Fails for a key that a new containerd has added. containerd 1.x has the keys of images among all others of CRI.
    fn ensure_table_is_complete(&self, dump: &Value) -> Result<()> {
        let newer = if self.version.0 > 1 {
            &[Section::Images, Section::Verifier][..]
        } else {
            &[]
        };
        for section in [Section::Transfer, Section::Overlayfs].iter().chain(newer) {
            let table = dump[section.plugin(self.version)]
                .as_table()
                .context("a plugin has a table")?;
            let of_registry = table
                .get("registry")
                .and_then(Value::as_table)
                .into_iter()
                .flat_map(Table::keys);
            for key in table.keys().chain(of_registry) {
                let is_listed = ROWS
                    .iter()
                    .any(|row| row.section == *section && row.key.split('.').take(2).any(|part| part == key));
                ensure!(is_listed, "the table has no row for {key} of {section:?}");
            }
        }
        Ok(())
    }

    /// Pulls and runs images, describes how that went, and removes them.
    async fn observe(&self) -> Result<String> {
        let cri = self.machine.cri().await?;
        let at_once = self
            .rows
            .iter()
            .find(|row| row.key == "max_concurrent_downloads")
            .map_or("3", |row| row.value);
        let report = format!("curl -fsS 127.0.0.1:5101/report/{at_once}");
        self.machine.until(&report)?;
        for image in [MANY, LARGE, LAZY] {
            cri.pull(image).await?;
        }
        let mut seen = self.machine.sh(&report)?;
        let forbidden = format!("{APP}:4");
        seen += match cri.pull(&forbidden).await {
            Err(error) if format!("{error:#}").contains("against the policy") => "policy: enforced\n",
            other => other.map(|()| "policy: ignored\n")?,
        };
        for image in [MANY, LAZY] {
            seen += &self.look(&cri.clone().with_handler("guarded"), image).await?;
            let pods = if self.has_user_namespaces {
                cri.clone().with_user_namespace()
            } else {
                cri.clone()
            };
            seen += &self.look(&pods, image).await?;
        }
        for image in [MANY, LARGE, LAZY, &forbidden] {
            cri.remove_image(image).await?;
        }
        self.machine.sh(SWEEP)?;
        Ok(seen)
    }

    async fn look(&self, cri: &Cri, image: &str) -> Result<String> {
        let container = cri
            .start(&format!("p{}", free_port()?), image, &["/bin/sh", "-ec", LOOK])
            .await?;
        let exit = cri.wait(&container, WAIT_TIMEOUT).await?;
        ensure!(
            exit.code == 0 && exit.output.starts_with("999:998\n999:998\n"),
            "{image}: {exit:?}"
        );
        let ctr = |words: &[&str]| {
            self.machine
                .run(&[&["ctr", "-n", "k8s.io"], words, &["info", container.id()]].concat())
        };
        let record: serde_json::Value = serde_json::from_str(&ctr(&["containers"])?)?;
        let snapshotter = record["Snapshotter"]
            .as_str()
            .context("a container has a snapshotter")?;
        let has_label = ctr(&["snapshots", "--snapshotter", snapshotter])?.contains("overlay.upperdir");
        cri.remove(container).await?;
        let handler = if snapshotter == "native" {
            snapshotter
        } else {
            "default"
        };
        Ok(format!(
            "{image}: {}handler: {handler}, upperdir label: {has_label}\n",
            exit.output.replace('\n', ", ")
        ))
    }

    /// The node has gained something too.
    async fn ensure_lazy(&self) -> Result<()> {
        let image = format!("{APP}:3-nydus");
        self.machine.sh(&format!(
            "[ -e converted ] || nydusify convert --source {APP}:3 --target {image}; touch converted"
        ))?;
        let cri = self.machine.cri().await?;
        cri.pull(&image).await?;
        let listed = self.machine.sh("ctr -n k8s.io images check | grep :3-nydus")?;
        ensure!(listed.contains("incomplete"), "{listed}");
        let exit = cri.run("lazy", &image, &["/bin/sh", "-c", smoke::CHECK]).await?;
        ensure!(exit.code == 0, "{exit:?}");
        Ok(())
    }
}

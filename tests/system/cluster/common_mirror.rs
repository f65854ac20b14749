//! Two clusters behind a common mirror, with the settings of docs/guides/clusters.md.

use std::process::Command;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_tests::cluster::noise;
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::{Node, Setup, SwarmSettings, start_mirror};
use nydus_tests::process::run;
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

use crate::package::page::Page;

const GUIDE: &str = "guides/clusters.md";
const SIZE: usize = 8 << 20;

pub(crate) struct Clusters {
    /// The two of `east`, and the two of `west`.
    pub(crate) nodes: Vec<Node>,
    pub(crate) common: Mirror,
    /// Counts what the registry sends.
    link: ThrottlingProxy,
    registry: Registry,
    pub(crate) scratch: Scratch,
}

impl Clusters {
    pub(crate) fn start() -> Result<Self> {
        let scratch = Scratch::new("clusters")?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let link = ThrottlingProxy::open(&registry.host, LinkSpeed::default())?;
        let page = Page::in_language(GUIDE, "toml")?;

        // The fixture sets the listeners, which must be on loopback, and the registry has no TLS.
        let lines = page.block("Set up the common mirror", 0)?.lines();
        let text = Vec::from_iter(lines.filter(|line| !line.contains("listen = "))).join("\n");
        let config = Config::stable_ports()?
            .text(&text.replace("registry.example.com", &link.host))
            .text(&format!("url = 'http://{}'", link.host));
        let common = start_mirror(&scratch.dir("common")?, config, &[])?;

        let entry = page.block("Send each cluster there", 0)?;
        let entry = entry.replace("mirror.example.com:4001", &common.listen);
        let mut nodes = Vec::new();
        for cluster in ["east", "west"] {
            let keys = scratch.dir(cluster)?;
            let mut seeds = Vec::new();
            for number in 1..=2 {
                let member = SwarmSettings::new(&keys, &seeds)?;
                seeds.push(member.listen.clone());
                let setup = Setup {
                    member: Some(member),
                    mirror_sections: entry.clone(),
                    ..Setup::new(&link.host, "")
                };
                nodes.push(Node::start(&keys.join(number.to_string()), &setup)?);
            }
        }
        nodes.iter().try_for_each(|node| node.mirror.wait_for_members(2))?;
        Ok(Self {
            nodes,
            common,
            link,
            registry,
            scratch,
        })
    }

    /// Has all nodes pull a new image at once, and returns the bytes that the registry has sent.
    async fn roll_out(&self, tag: u8) -> Result<u64> {
        let layer = smoke::noise("data", &noise(tag.into(), SIZE), SIZE)?;
        let client = image::client(&self.registry.host)?;
        image::push(&client, "app", &tag.to_string(), &[layer], json!({})).await?;
        let name = format!("{}/app:{tag}", self.link.host);
        let before = self.link.traffic();
        let pull = async |node: &Node| node.cri().await?.pull(&name).await;
        try_join_all(self.nodes.iter().map(pull)).await?;
        self.nodes.iter().try_for_each(Node::settle)?;
        Ok((self.link.traffic() - before).bytes)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_sends_an_image_once_for_two_clusters() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("curl")]) {
        return Ok(());
    }
    let mut clusters = Clusters::start()?;
    let sent = clusters.roll_out(1).await?;
    ensure!(
        (SIZE..SIZE * 11 / 10).contains(&(sent as usize)),
        "{sent} bytes for {SIZE}"
    );

    let page = Page::in_language(GUIDE, "console")?;
    let check = page.block("Check that it works", 0)?.trim_start_matches("$ ");
    let check = check.replace("mirror.example.com:4002", &clusters.common.metrics_listen);
    let printed = run(Command::new("sh").args(["-c", &check]))?;
    let copies = |metric: &str| {
        let line = printed.lines().find(|line| line.contains(metric))?;
        Some(line.rsplit(' ').next()?.parse::<usize>().ok()? / SIZE)
    };
    ensure!(
        copies("source_bytes") == Some(1) && copies("served_bytes") >= Some(2),
        "{printed}"
    );

    clusters.common.stop()?;
    let sent = clusters.roll_out(2).await?;
    ensure!(
        sent as usize >= 2 * SIZE,
        "the clusters are not separate: {sent} bytes for {SIZE}"
    );
    Ok(())
}

//! A P2P cluster whose nodes start the same image at the same time.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use anyhow::Result;
use nydus_tests::node::runner::Runner;
use nydus_tests::node::{Node, Setup, SwarmSettings};
use nydus_tests::registry::throttling_proxy::ThrottlingProxy;
use nydus_tests::scratch::Scratch;
use serde_json::Value;

use crate::table::Row;

pub(crate) const NODES: usize = 3;

pub(crate) struct Swarm {
    nodes: Vec<(Node, Runner)>,
}

impl Swarm {
    /// Starts all nodes and waits until they know each other.
    pub(crate) async fn start(scratch: &Scratch, setup: &Setup, interrupted: &Arc<AtomicBool>) -> Result<Self> {
        let mut nodes: Vec<(Node, Runner)> = Vec::new();
        let mut seeds = Vec::new();
        for number in 1..=NODES {
            let name = format!("s{number}");
            let member = SwarmSettings::new(scratch.path(), &seeds)?;
            seeds.push(member.listen.clone());
            let setup = Setup {
                upstream_mirrors: Vec::new(),
                member: Some(member),
                ..setup.clone()
            };
            let setup = Setup {
                shares_content: true,
                idle_indexing: false,
                experimental: vec!["enable_cluster_index"],
                ..setup
            };
            let node = Node::start(&scratch.dir(&name)?, &setup)?;
            let runner = Runner::new(
                &node.containerd,
                "nydus",
                &scratch.dir(&format!("{name}/logs"))?,
                interrupted,
            )
            .await?;
            runner.warm_up(&setup.pause).await?;
            nodes.push((node, runner));
        }
        nodes
            .iter()
            .try_for_each(|(node, _)| node.mirror.wait_for_members(NODES))?;
        Ok(Self { nodes })
    }

    /// Runs an unconverted image on the first node, waits for the indexes of its `layers`, and runs it on the second.
    pub(crate) async fn run_plain(
        &mut self,
        (label, command): &(&'static str, Vec<String>),
        image: &str,
        layers: &[Value],
    ) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for ((node, runner), place) in self.nodes.iter_mut().zip(["OCI, indexes", "OCI, lazy"]) {
            rows.push(Row::of_member(format!("{place}, {label}"), command, runner, node, image).await?);
            if rows.len() == 1 {
                node.wait_for_indexes(layers)?;
            }
        }
        Ok(rows)
    }

    /// Pulls and runs on all nodes in parallel; returns a row per node, and one for the total registry egress.
    pub(crate) fn run(
        &self,
        (label, command): &(&'static str, Vec<String>),
        throttle: &ThrottlingProxy,
        image: &str,
    ) -> Result<Vec<Row>> {
        let runtime = tokio::runtime::Handle::current();
        let begin = Instant::now();
        let before = throttle.traffic();
        let ended: Vec<Result<Row>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..)
                .zip(&self.nodes)
                .map(|(number, (node, runner))| {
                    let name = format!("swarm {number} of {NODES}, {label}");
                    let runtime = &runtime;
                    scope.spawn(move || runtime.block_on(Row::of_member(name, command, runner, node, image)))
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("no node panics"))
                .collect()
        });
        let mut rows = ended.into_iter().collect::<Result<Vec<_>>>()?;
        rows.push(Row::of_all(
            format!("swarm of {NODES} together"),
            begin.elapsed(),
            before,
            throttle.traffic(),
        ));
        Ok(rows)
    }
}

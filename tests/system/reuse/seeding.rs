//! The cluster gets what no node has had to fetch.

use nydus_test_support::mirror::{Config, Mirror};
use nydus_tests::node::{SwarmSettings, start_mirror};

use super::*;

const TOKEN: &str = "secret";

struct Member {
    node: SharedNydusd,
    mirror: Mirror,
}

fn member(update: &Update, name: &str, swarm: &str) -> Result<Member> {
    let config = Config::stable_ports()?
        .default_registry(&update.registry.host)
        .text(swarm);
    let mirror = start_mirror(&update.scratch.dir(&format!("mirror-{name}"))?, config, &[])?;
    Ok(Member {
        node: SharedNydusd::start(&update.scratch.dir(name)?, &update.registry.host, Some(&mirror))?,
        mirror,
    })
}

fn cluster(update: &Update) -> Result<[Member; 3]> {
    let mut seeds = Vec::new();
    let mut join = |name| {
        let swarm = SwarmSettings::new(update.scratch.path(), &seeds)?;
        seeds.push(swarm.listen.clone());
        member(update, name, &swarm.section())
    };
    let members = [join("a")?, join("b")?, join("c")?];
    members
        .iter()
        .try_for_each(|member| member.mirror.wait_for_members(3))?;
    Ok(members)
}

impl Member {
    async fn complete_new(&mut self, update: &Update) -> Result<()> {
        self.node.template["complete_after"] = json!(0);
        update.mount_new(&self.node).await?;
        wait_for_reuse(&self.node, "new", update.unchanged()).await?;
        self.node.wait_until_cached("new").await
    }

    fn wait_for_seeding(&self, update: &Update) -> Result<()> {
        self.mirror.until("the seeding", || {
            cache_files(&self.node, &update.built[1], "reused").is_empty()
        })
    }

    fn fetched(&self) -> Result<u64> {
        let from = |source: &str| {
            self.mirror
                .metric(&format!("nydus_p2p_source_bytes_total{{source={source:?}}}"))
        };
        Ok(from("registry")? + from("peer")?)
    }
}

async fn seeds_once(needs_token: bool) -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut update = Update::new(400, FILE, [V6; 2])?;
    if needs_token {
        update.registry.only(APP, &format!("Bearer {TOKEN}"));
        update.registry.issue_token(TOKEN, None);
    }
    let [mut first, mut second, mut fresh] = cluster(&update)?;
    update.run_old(&first.node).await?;
    update.run_old(&second.node).await?;
    first.complete_new(&update).await?;
    first.wait_for_seeding(&update)?;
    let before = second.fetched()?;
    second.complete_new(&update).await?;
    second.wait_for_seeding(&update)?;
    let size = update.new.size();
    ensure!(
        (size..size * 11 / 10).contains(&update.sent()),
        "the registry has sent {} of {size}",
        update.sent()
    );
    ensure!(
        second.fetched()? - before < size / 8,
        "the second node has fetched {}",
        second.fetched()? - before
    );

    // One read authorizes the node for the outage.
    fresh.node.template["fs_prefetch"] = json!({"enable": false});
    let root = update.mount_new(&fresh.node).await?;
    update.new.check_file(&root, 0)?;
    update.registry.stop();
    update.new.check(&root)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn public_blob_is_seeded_once() -> Result<()> {
    seeds_once(false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn private_blob_is_seeded_once() -> Result<()> {
    seeds_once(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn seeding_outlasts_a_stopped_mirror_and_a_kill() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(80, FILE, [V6; 2])?;
    let mut only = member(
        &update,
        "only",
        &SwarmSettings::new(update.scratch.path(), &[])?.section(),
    )?;
    update.run_old(&only.node).await?;
    only.mirror.crash()?;
    only.complete_new(&update).await?;
    only.node.kill().await?;
    only.mirror.restart()?;
    only.wait_for_seeding(&update)?;
    ensure!(only.fetched()? >= update.new.size());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_without_a_cluster_seeds_nothing() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(120, FILE, [V6; 2])?;
    let mut alone = member(&update, "alone", "")?;
    update.run_old(&alone.node).await?;
    alone.complete_new(&update).await?;
    alone.wait_for_seeding(&update)?;
    ensure!(update.sent() < update.new.size() / 2, "{} bytes", update.sent());
    Ok(())
}

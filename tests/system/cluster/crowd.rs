//! Registry egress of real mirrors with default settings. `ONLY=crowds make bench` runs larger clusters and measures
//! time.

use std::sync::atomic::AtomicUsize;

use anyhow::{Result, ensure};
use nydus_tests::cluster::crowd::{Crowd, Member, PIECE, in_parallel};
use nydus_tests::cluster::network::NETNS;
use nydus_tests::needs::met;
use nydus_tests::process::programs;

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn slow_links_read_registry_once() -> Result<()> {
    const PIECES: usize = 14;
    if !met(NETNS) {
        return Ok(());
    }
    let crowd = Crowd::start(vec![
        Member {
            programs: programs()?,
            zone: ""
        };
        8
    ])?;
    // A piece takes a third of a second, which is more than `peer_timeout`.
    crowd.shape(25)?;
    let nodes = crowd.nodes();
    let blob = crowd.publish(1, PIECES * PIECE);
    let progress = AtomicUsize::new(0);
    in_parallel(&nodes, |node| crowd.read(node, &blob, &progress))?;
    let sent: usize = crowd.registry.take_sent().iter().map(|sent| sent.length).sum();
    // The limit for a busy machine, 1.15x.
    ensure!(
        sent <= (PIECES + 2) * PIECE,
        "{:.2}x of the blob left the registry: pieces by cause {:?}, incidents {:?}",
        sent as f64 / blob.bytes.len() as f64,
        crowd.counters(&nodes, "nydus_p2p_registry_pieces_total")?,
        crowd.counters(&nodes, "nydus_p2p_swarm_decisions_total")?,
    );
    Ok(())
}

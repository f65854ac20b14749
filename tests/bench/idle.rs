//! The cost of an idle cluster: a thousand members in this process, in a private network.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nydus_backend_core::cluster::crowd::Crowd;
use nydus_tests::cluster::network::VirtualNet;
use nydus_tests::process::memory::{Memory, memory_usage};

const MEMBERS: usize = 1000;
const SAMPLE_TIME: Duration = Duration::from_secs(20);
/// The gossip about new members takes minutes to die down.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) async fn run() -> Result<()> {
    let net = VirtualNet::new(1)?;
    let memory = || memory_usage(std::process::id(), Memory::Anonymous).context("this process has memory");
    let before = memory()?;
    let sockets = net.inside(0, || {
        Ok((0..MEMBERS)
            .map(|_| UdpSocket::bind("127.0.0.1:0"))
            .collect::<Result<_, _>>()?)
    })?;
    let crowd = Crowd::start(sockets).await?;
    let begin = Instant::now();
    let mut rates = sample(&net).await?;
    loop {
        let later = sample(&net).await?;
        let settled = later[1] > 0.9 * rates[1];
        rates = later;
        if settled {
            break;
        }
        ensure!(
            begin.elapsed() < SETTLE_TIMEOUT,
            "members still send {:.0} bytes/s each",
            rates[1]
        );
    }
    ensure!(
        crowd.fewest_known() == MEMBERS,
        "a member knows only {} members",
        crowd.fewest_known()
    );
    println!(
        "\n{MEMBERS} idle members, each: {:.1} packets/s, {:.0} bytes/s sent, {:.0} KiB of memory",
        rates[0],
        rates[1],
        memory()?.saturating_sub(before) as f64 / 1024.0 / MEMBERS as f64,
    );
    Ok(())
}

/// Returns the packets and bytes per second that each member sends.
async fn sample(net: &VirtualNet) -> Result<[f64; 2]> {
    let begin = Instant::now();
    let before = sent(net)?;
    tokio::time::sleep(SAMPLE_TIME).await;
    let seconds = begin.elapsed().as_secs_f64();
    let after = sent(net)?;
    Ok([0, 1].map(|counter| (after[counter] - before[counter]) as f64 / seconds / MEMBERS as f64))
}

/// Returns the packets and bytes, including IP headers, sent over the node's loopback.
fn sent(net: &VirtualNet) -> Result<[u64; 2]> {
    let table = net.inside(0, || Ok(std::fs::read_to_string("/proc/thread-self/net/dev")?))?;
    let line = table
        .lines()
        .find_map(|line| line.trim().strip_prefix("lo:"))
        .context("a line of the loopback")?;
    let field = |at: usize| -> Result<u64> { Ok(line.split_whitespace().nth(at).context("a counter")?.parse()?) };
    Ok([field(9)?, field(8)?])
}

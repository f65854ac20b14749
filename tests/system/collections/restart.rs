//! A model that one nydusd alone holds, while that nydusd is replaced or stopped and the hub is away.

use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;
use nydus_tests::needs::{CONTAINERD, met};

use super::*;

const WEIGHTS: u64 = 96 * MIB;
const UPGRADES: usize = 4;

/// Reads the weights in four parts at once.
fn read_weights(peer: &Member, commit: &str, weights: &[u8]) -> Result<()> {
    let read = |number: usize, part: &[u8]| {
        let first = number * part.len();
        let range = format!("Range: bytes={first}-{}", first + part.len() - 1);
        let answer = peer.get(&format!("/hf/hub/o/m/resolve/{commit}/model.safetensors"), &[&range])?;
        ensure!(
            answer.body == part,
            "{range}: status {}, {} bytes",
            answer.status,
            answer.body.len()
        );
        Ok(())
    };
    std::thread::scope(|scope| {
        let parts = weights.chunks(weights.len() / 4).enumerate();
        let readers: Vec<_> = parts
            .map(|(number, part)| scope.spawn(move || read(number, part)))
            .collect();
        readers
            .into_iter()
            .try_for_each(|reader| reader.join().expect("no panic"))
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: peers wait three seconds for a nydusd that is being replaced"]
async fn peers_read_a_model_through_restarts_of_its_only_holder() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let mut site = Site::new("model-restart")?;
    let files = model(1, WEIGHTS);
    let weights = files[0].1.bytes();
    let commit = site.hub.push("o/m", &files);
    // The peer caches nothing, so each of its reads goes to the holder.
    let [holder, peer] = site.cluster(["", "quota = 0"])?;
    let stack = holder.stack()?;
    stack
        .cri()
        .await?
        .pull(&format!("{}/hf/hub/o/m:main", holder.host))
        .await?;
    let volume = holder.volume(&stack, "model")?;
    ensure_tree(&volume, &files)?;
    let is_offloaded = |node: &Member| node.metric("nydus_p2p_offloaded_bytes") == WEIGHTS;
    holder.until(is_offloaded)?;
    read_weights(&peer, &commit, &weights)?;
    site.set(Some(Fault::Down));

    let daemon = holder.entries("stack/snap/socket").into_iter();
    let mut sockets = daemon.map(|name| holder.dir.join("stack/snap/socket").join(name).join("api.sock"));
    let socket = sockets.find(|socket| socket.exists()).context("nydusd's socket")?;
    let upgrade = || {
        run(Command::new(bin("nydusctl")?)
            .arg("-S")
            .arg(&socket)
            .arg("upgrade")
            .arg(bin("nydusd")?))
    };
    std::thread::scope(|scope| {
        let upgrades = scope.spawn(|| (0..UPGRADES).try_for_each(|_| upgrade().map(drop)));
        while !upgrades.is_finished() {
            read_weights(&peer, &commit, &weights).with_context(|| holder.mirror.log())?;
        }
        upgrades.join().expect("no panic")
    })?;
    ensure!(is_offloaded(&holder), "{}", holder.mirror.log());

    // For longer than readers wait, the pieces are absent. They come back with nydusd.
    let daemons = stack.processes("nydusd");
    daemons.iter().try_for_each(|pid| suspend(*pid))?;
    std::thread::scope(|scope| {
        // This read may fail, because no one else has the pieces.
        scope.spawn(|| read_weights(&peer, &commit, &weights));
        let suspended = holder.until(|node| node.metric("nydus_p2p_offloaded_bytes") == 0);
        daemons.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
        suspended
    })?;
    holder.until(is_offloaded)?;
    peer.until(|peer| read_weights(peer, &commit, &weights).is_ok())?;
    run(Command::new("umount").arg(volume)).map(drop)
}

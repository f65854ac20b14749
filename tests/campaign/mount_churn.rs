//! Images that are mounted and unmounted while nydusd is killed.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_node::layout::Layout;
use nydus_rafs::Algorithm;
use nydus_snapshotter::daemons::bootstrap;
use nydus_test_support::wait;
use nydusd_api::{Client, MountRequest};

use crate::checker::LIMIT;
use crate::rng::Rng;
use crate::testbed::Testbed;

/// Mounts and unmounts the image under other names, and kills nydusd at a random time during each call.
pub(crate) async fn mount_and_unmount(testbed: &Testbed, rng: &mut Rng) -> Result<()> {
    let socket = testbed
        .node
        .nydusd_sockets()
        .into_iter()
        .next()
        .context("nydusd has no socket")?;
    let client = Client::new(socket);
    let rafs = testbed.shared.paths.read().expect("no reader panics").rafs.clone();
    let id = rafs
        .file_name()
        .and_then(|name| name.to_str()?.parse().ok())
        .context("an image has no number")?;
    let layout = Layout::new(testbed.node.dir.join("snap"));
    let config = std::fs::read_to_string(layout.image_config("shared", id))?;
    let source = layout.upper(id).join(bootstrap::PATH);
    let request = MountRequest::rafs(source.to_str().context("paths are UTF-8")?, config);
    for _ in 0..=rng.below(2) {
        let name = format!("extra-{:x}", rng.next());
        for wanted in [true, false] {
            let kill = async {
                // The moment of the kill is random.
                tokio::time::sleep(Duration::from_millis(rng.below(30))).await;
                testbed.kill_nydusd().await
            };
            let (reached, killed) = tokio::join!(set_mounted(&client, &name, &request, wanted), kill);
            reached.with_context(|| format!("{name}: mounted: {wanted}"))?;
            killed?;
            if wanted {
                let file = rng.pick(&testbed.shared.files);
                read(&layout.mounts().join(&name).join(&file.path), &file.sum).await?;
            }
        }
    }
    Ok(())
}

/// Mounts or unmounts an image, with retries, because a response may be lost.
async fn set_mounted(client: &Client, name: &str, request: &MountRequest, wanted: bool) -> Result<()> {
    let begin = Instant::now();
    let path = format!("/{name}");
    wait::until_async("the change of the mount", async || {
        let answer = if wanted {
            client.mount(&path, request).await
        } else {
            client.umount(&path).await
        };
        let info = client.info().await;
        let mounted = info
            .as_ref()
            .ok()
            .and_then(|info| Some(info.backend_collection.as_ref()?.contains_key(&path)));
        if mounted == Some(wanted) {
            return Ok(true);
        }
        ensure!(
            begin.elapsed() < LIMIT,
            "nydusd responded {answer:?}, and then {info:?}"
        );
        Ok(false)
    })
    .await
}

async fn read(path: &Path, sum: &str) -> Result<()> {
    let own = path.to_owned();
    let reading = tokio::task::spawn_blocking(move || std::fs::read(own));
    let bytes = tokio::time::timeout(LIMIT, reading)
        .await
        .with_context(|| format!("{} hangs", path.display()))??;
    let found = Algorithm::Sha256
        .digest(&bytes.with_context(|| path.display().to_string())?)
        .to_string();
    ensure!(found == sum, "{} gave {found}, not {sum}", path.display());
    Ok(())
}

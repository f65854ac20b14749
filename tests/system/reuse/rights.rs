//! Each way in which another tenant's image can name the digests of a cached one. None gets a chunk.

use std::process::Command;

use nydus_tests::process::bin;

use super::*;

const OTHER: &str = "other/app";

#[derive(Debug, Clone, Copy)]
enum Way {
    OtherRepository,
    /// With the same name of the repository.
    OtherRegistry,
    /// An earlier image of that repository has named the cached blob, which the repository lacks.
    NamedBlob,
    /// The same, but its registry has answered for that blob, with bytes of its own.
    ForgedBlob,
    /// It claims the repository, and the snapshotter starts no container of it.
    FalseLabel,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_way_takes_chunks_of_another_repository() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(4, FILE, [V6; 2])?;
    let [victim, _] = &update.built;
    // No registry has its blob.
    let thief = Version(update.old.0[..1].to_vec()).build(V6, &update.scratch.dir("thief")?)?;
    for way in [
        Way::OtherRepository,
        Way::OtherRegistry,
        Way::NamedBlob,
        Way::ForgedBlob,
        Way::FalseLabel,
    ] {
        let dir = update.scratch.dir(&format!("{way:?}"))?;
        let mut command = Command::new(bin("nydusd")?);
        if let Way::FalseLabel = way {
            command.env(
                nydusd_api::backend_source::BACKEND_SOURCE,
                dir.join("none.sock/api/v1/daemons/shared/backend"),
            );
        }
        let mut node = SharedNydusd::launch(command, &dir, &update.registry.host, None)?;

        let honest = node.template.clone();
        let elsewhere = MockRegistry::start();
        let mut foreign = honest.clone();
        if let Way::OtherRegistry | Way::ForgedBlob = way {
            foreign["device"]["backend"]["config"]["host"] = json!(elsewhere.host);
        }
        let repository = if let Way::OtherRepository | Way::NamedBlob = way {
            OTHER
        } else {
            APP
        };
        if let Way::ForgedBlob = way {
            let own = Version::new(9, 1, FILE);
            let forged = own.build(Format::Converted(&["--blob-id", &victim.id()]), &dir.join("forged"))?;
            elsewhere.answer_any_digest(&std::fs::read(&forged.blob)?);
            node.template = foreign.clone();
            own.check(&node.mount("first", &forged.bootstrap, repository).await?)?;
            wait_for_donor(&node, victim, 1)?;
            node.template = honest.clone();
        }
        update.old.check(&node.mount("old", &victim.bootstrap, APP).await?)?;
        node.wait_until_cached("old").await?;
        wait_for_donor(&node, victim, if let Way::ForgedBlob = way { 2 } else { 1 })?;

        node.template = foreign;
        if let Way::NamedBlob = way {
            update.registry.take_requests();
            node.mount("first", &victim.bootstrap, repository).await?;
            wait::until("the question about the blob", || !update.registry.requests().is_empty())?;
        }
        // Completion begins with a scan and a copy.
        node.template["complete_after"] = json!(0);
        let root = node.mount("thief", &thief.bootstrap, repository).await?;
        let has_tried =
            || node.process.log().contains("cannot complete") || node.process.log().contains("image complete");
        wait::until("the completion", has_tried)?;
        if !matches!(way, Way::FalseLabel) {
            ensure!(std::fs::read(root.join(Version::name(0))).is_err(), "{way:?}");
        }
        ensure!(node.reused("thief").await? == 0, "{way:?}");

        node.template = honest;
        node.template["complete_after"] = json!(0);
        update.mount_new(&node).await?;
        wait_for_reuse(&node, "new", update.unchanged()).await?;
    }
    Ok(())
}

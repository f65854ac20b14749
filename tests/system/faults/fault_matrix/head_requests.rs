//! Hosts that reject HEAD or omit the length. Mirrors use HEAD to authorize cached blobs, and `nydusify` to skip existing ones.

use anyhow::{Context, Result, ensure};
use nydus_tests::process::run;
use nydus_tests::registry::fault_injector::{Sky, Weather};
use nydus_tests::registry::fixture::Bed;
use nydus_tests::registry::response_quirk::Oddity;

use super::probe::{Post, expect_right};

const ODDITIES: [Oddity; 2] = [Oddity::NoHead, Oddity::NoLength];

/// A mirror serves cached blobs to authorized clients after its authorizations have expired.
pub(crate) async fn mirror(bed: &Bed, post: &mut Post) -> Result<()> {
    for oddity in ODDITIES {
        let held = post.next();
        post.recovers(held).await?;
        // A restarted mirror keeps its blobs, but has no fresh authorizations.
        post.node.mirror.crash()?;
        post.node.restart_mirror()?;
        post.turn_page();
        let sky = bed.front.registry_sky();
        let before = sky.met_by_mirrors();
        sky.set(Weather::Odd(oddity));
        let read = post.read_cold(held).await;
        sky.set(Weather::Clear);
        expect_right(read?, post).with_context(|| format!("during {oddity:?}"))?;
        ensure!(sky.met_by_mirrors() > before, "{oddity:?} of the registry: the mirror never met it");
        ensure!(!post.page().contains("mirror refuses"), "{oddity:?}: reads went past the mirror\n{}", post.page());
        println!("{oddity:?} of the registry: right");
    }
    Ok(())
}

/// `nydusify` finds existing blobs and uploads missing ones.
pub(crate) fn converter(bed: &Bed) -> Result<()> {
    let work = bed.scratch.path().join("work");
    for (host, sky) in [("registry", bed.front.registry_sky()), ("store", bed.front.store_sky())] {
        for (oddity, chunk) in ODDITIES.into_iter().zip(["0x20000", "0x40000"]) {
            let sky: &Sky = sky;
            let before = sky.met();
            sky.set(Weather::Odd(oddity));
            // Another chunk size gives new blobs.
            let mut convert = bed.convert_to(&format!("{host}-{chunk}"), "docker", &work)?;
            let outcome = run(convert.args(["--fs-chunk-size", chunk]));
            sky.set(Weather::Clear);
            outcome.with_context(|| format!("during {oddity:?} of the {host}"))?;
            ensure!(sky.met() > before, "{oddity:?} of the {host}: nydusify never met it");
            println!("{oddity:?} of the {host}: converted");
        }
    }
    Ok(())
}

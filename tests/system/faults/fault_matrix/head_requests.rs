//! Hosts that reject HEAD or omit the length. Mirrors use HEAD to authorize cached blobs, and `nydusify` to skip
//! existing ones.

use anyhow::{Context, Result, ensure};
use nydus_tests::process::run;
use nydus_tests::registry::fault_injector::ResponseFault;
use nydus_tests::registry::fixture::Fixture;
use nydus_tests::registry::response_quirk::ResponseQuirk;

use super::probe::{Probe, expect_ok};

const QUIRKS: [ResponseQuirk; 2] = [ResponseQuirk::NoHead, ResponseQuirk::NoLength];

/// A mirror serves cached blobs to authorized clients after its authorizations have expired.
pub(crate) async fn mirror(fixture: &Fixture, probe: &mut Probe) -> Result<()> {
    for quirk in QUIRKS {
        let held = probe.next();
        probe.recovers(held).await?;
        // A restarted mirror keeps its blobs, but has no fresh authorizations.
        probe.node.mirror.crash()?;
        probe.node.mirror.restart()?;
        probe.mark_log();
        let injector = fixture.proxy.registry_faults();
        let before = injector.mirror_hits();
        injector.set(ResponseFault::Quirk(quirk));
        let read = probe.read_cold(held).await;
        injector.set(ResponseFault::None);
        expect_ok(read?, probe).with_context(|| format!("during {quirk:?}"))?;
        ensure!(
            injector.mirror_hits() > before,
            "{quirk:?} of the registry: the mirror never hit it"
        );
        ensure!(
            !probe.recent_log().contains("mirror refuses"),
            "{quirk:?}: reads bypassed the mirror\n{}",
            probe.recent_log()
        );
        println!("{quirk:?} of the registry: ok");
    }
    Ok(())
}

/// `nydusify` finds existing blobs and uploads missing ones.
pub(crate) fn converter(fixture: &Fixture) -> Result<()> {
    let work = fixture.scratch.path().join("work");
    for (host, injector) in [
        ("registry", fixture.proxy.registry_faults()),
        ("store", fixture.proxy.store_faults()),
    ] {
        for (quirk, chunk) in QUIRKS.into_iter().zip(["0x20000", "0x40000"]) {
            let before = injector.hits();
            injector.set(ResponseFault::Quirk(quirk));
            // Another chunk size gives new blobs.
            let mut convert = fixture.convert_to(&format!("{host}-{chunk}"), "docker", &work)?;
            let outcome = run(convert.args(["--fs-chunk-size", chunk]));
            injector.set(ResponseFault::None);
            outcome.with_context(|| format!("during {quirk:?} of the {host}"))?;
            ensure!(
                injector.hits() > before,
                "{quirk:?} of the {host}: nydusify never hit it"
            );
            println!("{quirk:?} of the {host}: converted");
        }
    }
    Ok(())
}

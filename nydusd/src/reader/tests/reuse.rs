//! Reads while the scan for donors is late.

use super::fake::Fault;
use super::*;
use crate::cache::{Donors, Scope, Wanted};
use crate::fetch::Reuse;

/// Returns a process whose scan has not ended.
fn scanning(dir: &Path) -> (Fixture, Arc<Reuse>) {
    let mut fixture = Fixture::new(dir, exact(), Fake::default());
    let reuse = Arc::new(Reuse::new(Scope::of("app"), false));
    fixture.store.context.reuse = Some(reuse.clone());
    (fixture, reuse)
}

#[test]
fn read_does_not_wait_for_the_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, _) = scanning(dir.path());
    let sample = Sample::small();
    sample.check(&fixture.open(&sample), 0..sample.len());
}

#[test]
fn late_scan_ends_a_stalled_read() {
    for fault in [Fault::Hang, Fault::Fail] {
        let dir = tempfile::tempdir().unwrap();
        let (fixture, reuse) = scanning(dir.path());
        let old = Sample::new(1, &[5000]);
        let donor = fixture.open(&old);
        old.check(&donor, 0..5000);
        fixture.runtime().block_on(donor.fetcher.offer());

        let new = Sample::new(1, &[5000, 100]);
        let blob = fixture.open(&new);
        fixture.fake.faults.lock().unwrap().push(fault);
        std::thread::scope(|scope| {
            scope.spawn(|| new.check(&blob, 0..5000));
            wait::until("the request", || fixture.requests() == 2).unwrap();
            let wanted = || Wanted {
                chunks: [(nydus_rafs::profile::key(&new.chunks[0]).unwrap(), 0)].into(),
                ..Wanted::default()
            };
            reuse.set_donors(Donors::scan(dir.path(), reuse.repository, wanted).into());
        });
        assert_eq!(fixture.requests(), 2);
    }
}

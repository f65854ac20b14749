use nydus_rafs::Ino;

use super::*;
use crate::fuse::slot::Slots;

const DEADLINE: Duration = Duration::from_secs(30);

/// [`Waiting`] with a manual clock.
struct Fixture {
    waiting: Waiting,
    slots: Slots,
    now: Instant,
    uniques: u64,
}

impl Fixture {
    fn new() -> Self {
        Self {
            waiting: Waiting::default(),
            slots: Slots::default(),
            now: Instant::now(),
            uniques: 0,
        }
    }

    fn enter(&mut self, image: u16, file: u64, local: bool) -> (Read, Admission) {
        self.uniques += 2;
        let node = NodeId::new(MountIndex(image), Ino(file));
        let read = Read {
            unique: self.uniques,
            node,
            offset: 0,
            size: 4096,
            thread: 7,
        };
        let slot = self.slots.add(None);
        slot.begin(read.unique, 15, node.0);
        (
            read,
            self.waiting
                .enter(read, vec![MountIndex(image)], &slot, DEADLINE, local, self.now),
        )
    }

    /// Enters reads; returns those that got a thread.
    fn flood(&mut self, image: u16, files: impl Iterator<Item = u64>) -> Vec<Read> {
        let entered = files.map(|file| self.enter(image, file, false));
        entered
            .filter(|(_, admission)| *admission == Admission::Fetch)
            .map(|(read, _)| read)
            .collect()
    }

    /// Advances the clock; returns the reads that fail.
    fn after(&mut self, time: Duration, fate: ReaderFate) -> Vec<(u64, End)> {
        self.now += time;
        let fates = self
            .waiting
            .signalled()
            .iter()
            .map(|read| (read.unique, fate))
            .collect();
        let steps = self.waiting.review(&fates, |_| false, self.now).into_iter();
        let ended = steps.filter_map(|step| match step {
            Step::Answer(read, end) | Step::Drop(Waiter { read, .. }, end) => Some((read.unique, end)),
            Step::Fetch(_) => None,
        });
        ended.collect()
    }
}

#[test]
fn flood_leaves_threads_for_other_reads() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.flood(1, std::iter::repeat_n(1, 1000)).len(), MAX_PER_FILE);
    assert_eq!(fixture.enter(1, 1, true).1, Admission::Fetch);
    assert_eq!(fixture.flood(1, 2..1000).len(), 256 - MAX_PER_FILE - 1);
    assert_eq!(fixture.flood(2, 0..1000).len(), 256);
    for image in 3..90 {
        assert_eq!(fixture.flood(image, 0..300).len(), 4, "image {image}");
    }
}

#[test]
fn parked_reads_expire_only_without_progress() {
    let mut fixture = Fixture::new();
    let first = fixture.flood(1, std::iter::repeat_n(1, MAX_PER_FILE + 10));
    for (at, read) in first[..3].iter().enumerate() {
        assert_eq!(fixture.after(DEADLINE, ReaderFate::Invisible), []);
        let next = fixture.waiting.finish(read, true, fixture.now).unwrap();
        assert_eq!(next.read.unique, 2 * (MAX_PER_FILE + at + 1) as u64);
    }
    let ended = fixture.after(DEADLINE + GRACE, ReaderFate::Invisible);
    assert!(
        ended.len() == MAX_PER_FILE + 7 && ended.iter().all(|(_, end)| *end == End::Expired),
        "{ended:?}"
    );
}

#[test]
fn signal_ends_dying_or_invisible_reader() {
    let mut fixture = Fixture::new();
    let (read, _) = fixture.enter(1, 1, false);
    assert_eq!(fixture.after(INVISIBLE_READER_TIMEOUT, ReaderFate::Dying), []);
    fixture.slots.interrupt(read.unique);
    assert_eq!(fixture.after(INVISIBLE_READER_TIMEOUT * 10, ReaderFate::Surviving), []);
    assert_eq!(
        fixture.after(Duration::ZERO, ReaderFate::Dying),
        [(read.unique, End::Interrupted)]
    );
    let (read, _) = fixture.enter(1, 2, false);
    fixture.slots.interrupt(read.unique);
    assert_eq!(fixture.after(Duration::ZERO, ReaderFate::Invisible), []);
    assert_eq!(
        fixture.after(INVISIBLE_READER_TIMEOUT, ReaderFate::Invisible),
        [(read.unique, End::Interrupted)]
    );
}

#[test]
fn signalled_reader_third_request_is_refused() {
    for (signalled, third) in [(true, Admission::Refused), (false, Admission::Fetch)] {
        let mut fixture = Fixture::new();
        for _ in 0..2 {
            let (read, admission) = fixture.enter(1, 1, false);
            assert!(admission == Admission::Fetch && (!signalled || fixture.slots.interrupt(read.unique)));
            fixture.after(DEADLINE, ReaderFate::Surviving);
            fixture.waiting.finish(&read, false, fixture.now);
        }
        assert_eq!(fixture.enter(1, 1, false).1, third);
        fixture.after(Duration::from_secs(1), ReaderFate::Invisible);
        assert_eq!(
            fixture.enter(1, 1, false).1,
            Admission::Fetch,
            "the failure is forgotten"
        );
    }
}

#[test]
fn deadline_counts_from_first_request() {
    let mut fixture = Fixture::new();
    for _ in 0..2 {
        let (read, _) = fixture.enter(1, 1, false);
        fixture.after(Duration::from_secs(25), ReaderFate::Invisible);
        fixture.waiting.finish(&read, false, fixture.now);
    }
    let (third, _) = fixture.enter(1, 1, false);
    assert_eq!(fixture.after(Duration::from_secs(10), ReaderFate::Invisible), []);
    assert_eq!(
        fixture.after(GRACE, ReaderFate::Invisible),
        [(third.unique, End::Expired)]
    );
}

#[test]
fn surplus_read_ahead_is_shed() {
    let mut fixture = Fixture::new();
    fixture.flood(1, std::iter::repeat_n(1, MAX_PER_FILE + MAX_PARKED + 2));
    let mut ended = fixture.after(Duration::ZERO, ReaderFate::Invisible);
    ended.sort_unstable_by_key(|(unique, _)| *unique);
    assert_eq!(
        ended,
        [(fixture.uniques - 4, End::Shed), (fixture.uniques - 2, End::Shed)]
    );
}

#[test]
fn reads_wait_while_recovery_advances_and_stay_killable() {
    let mut fixture = Fixture::new();
    let (failed, _) = fixture.enter(1, 1, false);
    fixture.after(DEADLINE, ReaderFate::Invisible);
    fixture.waiting.finish(&failed, false, fixture.now);
    let retries = fixture.flood(1, std::iter::repeat_n(1, MAX_PER_FILE + 1));
    let (unrelated, _) = fixture.enter(2, 1, false);
    let mut ended = Vec::new();
    for _ in 0..5 {
        ended.extend(fixture.after(DEADLINE, ReaderFate::Invisible));
        let now = fixture.now;
        fixture
            .waiting
            .follow_recoveries(|read| (read.node == failed.node).then_some(now), now);
    }
    assert_eq!(ended, [(unrelated.unique, End::Expired)]);
    fixture.slots.interrupt(retries[0].unique);
    assert_eq!(
        fixture.after(Duration::ZERO, ReaderFate::Dying),
        [(retries[0].unique, End::Interrupted)]
    );
    assert_eq!(
        fixture.after(DEADLINE + GRACE, ReaderFate::Invisible).len(),
        MAX_PER_FILE
    );
}

//! Drives both caches and a kubelet with random thresholds and loads. Each cache knows the other's balance only as of
//! their last exchange.

use fastrand::Rng;

use crate::space::*;

const SEEDS: u64 = 400;
const STEPS: u32 = 150;

#[derive(Debug, Clone, Default)]
struct Node {
    size: u64,
    thresholds: Thresholds,
    /// The bytes of other programs, and of images that kubelet can remove.
    foreign: u64,
    unused_images: u64,
    /// nydusd keeps the data of containers.
    nydusd: Balance,
    /// The mirror keeps pins, and has `recent` bytes for a rollout.
    mirror: Balance,
    recent: u64,
    /// What nydusd and the mirror have last told.
    told: [Balance; 2],
}

impl Node {
    fn random(rng: &mut Rng) -> Self {
        let size = rng.u64(4..2000) << 30;
        let share = |hundredths: u16| Share::new(hundredths).of(size);
        let eviction = [0, share(500), share(1000), share(1500), rng.u64(1..size / 4)][rng.usize(..5)];
        let reclaim = [0, 0, share(1000), rng.u64(..size / 20)][rng.usize(..4)];
        let collection = [0, share(1600), share(rng.u16(100..4000))][rng.usize(..3)];
        Self {
            size,
            thresholds: Thresholds {
                eviction,
                eviction_end: if eviction > 0 { eviction + reclaim } else { 0 },
                collection,
                collection_end: if collection > 0 { collection + share(400) } else { 0 },
            },
            foreign: size / 2,
            ..Self::default()
        }
    }

    fn available(&self) -> u64 {
        self.size - self.foreign - self.unused_images - self.nydusd.used - self.mirror.used
    }

    fn account(&self, own: Balance, others: Balance) -> Account {
        let disk = Disk {
            size: self.size,
            available: self.available(),
        };
        let thresholds = self.thresholds;
        Account {
            limits: Limits::default(),
            space: Space {
                disk,
                thresholds,
                others,
            },
            own,
        }
    }

    fn of_nydusd(&self) -> Account {
        self.account(self.nydusd, self.told[1])
    }

    fn of_mirror(&self) -> Account {
        self.account(self.mirror, self.told[0])
    }

    /// Returns how many of `bytes` a cache may add as `data`.
    fn admitted(&self, account: Account, data: Data, bytes: u64) -> u64 {
        let room = account.limit(data).saturating_sub(account.own.used);
        bytes.min(room).min(self.available())
    }

    fn load(&mut self, rng: &mut Rng) {
        let most = self.size >> rng.u32(3..12);
        let bytes = rng.u64(..most);
        match rng.u8(..9) {
            // Other programs bring the node close to a threshold.
            0 => {
                let lines = [self.thresholds.eviction, self.thresholds.eviction_end];
                let free = (lines[rng.usize(..2)] + bytes / 4).saturating_sub(bytes / 8);
                self.foreign = (self.foreign + self.available()).saturating_sub(free);
            }
            1 => self.foreign -= bytes.min(self.foreign),
            2 => self.unused_images += bytes.min(self.available()),
            3 => {
                let read = self.admitted(self.of_nydusd(), Data::InUse, bytes);
                self.nydusd.used += read;
                self.nydusd.kept += read;
            }
            4 => self.complete(bytes),
            5 => self.nydusd.kept -= bytes.min(self.nydusd.kept),
            6 => {
                let written = self.admitted(self.of_mirror(), Data::Shared, bytes);
                self.mirror.used += written;
                self.recent += written;
            }
            7 => self.recent = 0,
            _ => self.pin(bytes / 8),
        }
    }

    fn complete(&mut self, bytes: u64) {
        let room = self
            .available()
            .saturating_sub(self.of_nydusd().left_free(Data::Completion));
        let written = bytes.min(room);
        self.nydusd.used += written;
        self.nydusd.kept += written;
        assert!(written == 0 || self.available() > self.thresholds.eviction, "{self:?}");

        // A node with a point to spare above its threshold completes a small image.
        let threshold = match self.thresholds.eviction {
            0 => RESERVE_BYTES.min(self.size / 20),
            eviction => eviction.max(FULL_BYTES),
        };
        assert!(
            written == bytes || self.available() < threshold + self.size / 100,
            "{self:?}"
        );
    }

    /// Idle data of nydusd gives way to it.
    fn pin(&mut self, bytes: u64) {
        let line = self.of_mirror().left_free(Data::Shared);
        let records = WORKING_BYTES / RECORDS_FRACTION;
        let can_fit = self.available() + self.nydusd.idle().saturating_sub(records) >= line + bytes;
        self.mirror.wanted = bytes;
        self.settle();
        self.mirror.wanted = 0;
        if self.available() >= line + bytes {
            self.mirror.used += bytes;
            self.mirror.kept += bytes;
        } else {
            assert!(!can_fit || self.thresholds.eviction == 0, "{self:?}");
        }
    }

    fn evict_in_nydusd(&mut self) {
        let soft = self.of_nydusd().limit(Data::Idle);
        self.nydusd.used = self.nydusd.used.min(soft).max(self.nydusd.kept);
    }

    fn evict_in_mirror(&mut self) {
        let account = self.of_mirror();
        let spared = (self.mirror.kept + self.recent).min(account.limit(Data::Shared));
        let most = account.limit(Data::Idle).max(spared);
        self.mirror.used = self.mirror.used.min(most).max(self.mirror.kept);
        self.recent = self.recent.min(self.mirror.idle());
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            self.told = [self.nydusd, self.mirror];
            self.evict_in_nydusd();
            self.evict_in_mirror();
        }
    }

    /// Removes unused images, and evicts a pod, whose data becomes idle.
    fn run_kubelet(&mut self) {
        if self.available() < self.thresholds.collection.max(self.thresholds.eviction) {
            let end = self.thresholds.collection_end.max(self.thresholds.eviction_end);
            self.unused_images = self.unused_images.saturating_sub(end - self.available());
        }
        if self.available() < self.thresholds.eviction {
            self.nydusd.kept /= 2;
        }
    }

    fn check(&self) {
        let available = self.available();
        let without_idle = available + self.nydusd.idle() + self.mirror.idle();
        let is_held_below = |line: u64| available < line && without_idle >= line;
        assert!(
            !is_held_below(self.thresholds.eviction),
            "idle data keeps the pressure: {self:?}"
        );
        assert!(
            self.recent > 0 || !is_held_below(self.thresholds.eviction_end),
            "idle data holds up its end: {self:?}"
        );
    }
}

#[test]
fn idle_data_never_keeps_a_node_in_disk_pressure() {
    let mut close_calls = 0;
    for seed in 0..SEEDS {
        let mut rng = Rng::with_seed(seed);
        let mut node = Node::random(&mut rng);
        for _ in 0..STEPS {
            node.load(&mut rng);
            match rng.u8(..4) {
                0 => node.evict_in_nydusd(),
                1 => node.evict_in_mirror(),
                2 => node.run_kubelet(),
                _ => {
                    let was_in_pressure = node.available() < node.thresholds.eviction;
                    node.settle();
                    node.check();
                    close_calls += u32::from(was_in_pressure && node.available() >= node.thresholds.eviction);
                }
            }
        }
    }
    assert!(
        close_calls > 100,
        "the caches have ended the pressure only {close_calls} times"
    );
}

mod model;

use super::*;

const GIB: u64 = 1 << 30;

fn default_thresholds(disk: Disk) -> Thresholds {
    crate::kubelet::Kubelet::default().thresholds(None, disk.size)
}

/// Returns the account of the only cache on a disk.
fn alone(limits: Limits, disk: Disk, used: u64) -> Account {
    let space = Space {
        disk,
        thresholds: default_thresholds(disk),
        others: Balance::default(),
    };
    let own = Balance {
        used,
        ..Balance::default()
    };
    Account { limits, space, own }
}

#[test]
fn budget_follows_free_space() {
    let budget = |quota, available: u64, used: u64| {
        let limits = Limits::new(quota, None, "16%".parse().ok()).unwrap();
        let Budget { soft, hard } = alone(
            limits,
            Disk {
                size: 1000 * GIB,
                available: available * GIB,
            },
            used * GIB,
        )
        .budget();
        (soft / GIB, hard / GIB)
    };
    assert_eq!(budget(None, 300, 50), (150, 190));
    assert_eq!(budget(None, 180, 50), (30, 70));
    assert_eq!(budget(None, 10, 50), (2, 2), "the working minimum");
    assert_eq!(budget(Some(40 * GIB), 180, 50), (30, 40));
    assert_eq!(budget(Some(0), 10, 50), (0, 0), "a quota overrides the working minimum");
    assert_eq!(
        Disk {
            size: 50 * GIB,
            available: 0
        }
        .working_minimum(),
        GIB
    );
    assert_eq!(
        alone(
            Limits::NONE,
            Disk {
                size: GIB,
                available: 0
            },
            GIB
        )
        .budget()
        .soft,
        u64::MAX
    );
}

fn terabyte(available: u64) -> Disk {
    Disk {
        size: 1000 * GIB,
        available: available * GIB,
    }
}

#[test]
fn default_limits_lie_between_the_thresholds_of_kubelet() {
    let limits = |available, used| {
        let kinds = [Data::Idle, Data::Shared, Data::Completion, Data::InUse];
        kinds.map(|data| alone(Limits::default(), terabyte(available), used * GIB).limit(data) / GIB)
    };
    assert_eq!(limits(180, 0), [17, 25, 27, 179]);
    assert_eq!(limits(145, 50), [32, 40, 42, 194]);
    assert_eq!(
        limits(151, 0),
        [0, 0, 0, 150],
        "the working minimum would get pods evicted"
    );
    assert_eq!(limits(100, 0), [2, 2, 2, 99]);
}

#[test]
fn json_tells_the_default_from_the_same_shares() {
    let parse = |text: &str| serde_json::from_str::<Limits>(text).unwrap();
    let default = serde_json::to_string(&Limits::default()).unwrap();
    assert_eq!(
        default,
        r#"{"quota":null,"keep_free":"20%","min_free":"16%","follows_kubelet":true}"#
    );
    assert_eq!([parse(&default), parse("{}")], [Limits::default(); 2]);
    assert!(!parse(r#"{"quota":null,"keep_free":"20%","min_free":"16%"}"#).follows_kubelet());
    assert_eq!(parse(&default.replace("16%", "9%")).min_free.to_string(), "9%");
    assert!(
        Limits::new(Some(GIB), "20%".parse().ok(), None)
            .unwrap()
            .follows_kubelet()
    );
}

#[test]
fn remedy_names_the_limits_that_bind() {
    let remedy = |quota, min_free: &str, data, needed| {
        let limits = Limits::new(quota, None, min_free.parse().ok()).unwrap();
        alone(limits, terabyte(190), 0).remedy(data, needed * GIB)
    };
    assert_eq!(
        remedy(Some(GIB), "", Data::Shared, 3),
        "raise `quota` from 1.0 GiB to 3072MiB"
    );
    assert_eq!(
        remedy(None, "", Data::Shared, 200),
        "the disk has only 190.0 GiB free: free 165GiB more"
    );
    let by_disk = remedy(None, "", Data::Shared, 55);
    assert!(
        by_disk.contains("free 20GiB more, or set `keep_free` to 13% (kubelet"),
        "{by_disk}"
    );
    assert_eq!(
        remedy(Some(GIB), "", Data::Shared, 55),
        format!("raise `quota` from 1.0 GiB to 55GiB; also, {by_disk}")
    );
    assert!(remedy(None, "18%", Data::Idle, 5).ends_with("set `keep_free` to 18%"));
    assert!(remedy(None, "18%", Data::Idle, 15).ends_with("set `keep_free` and `min_free` to 17%"));
    assert!(remedy(None, "18%", Data::Shared, 15).ends_with("set `min_free` to 17%"));
}

#[test]
fn min_free_follows_keep_free() {
    let share = |text: &str| text.parse::<Share>().ok();
    assert_eq!(Limits::new(None, None, None), Ok(Limits::default()));
    assert_eq!(Limits::new(None, share("0"), None), Ok(Limits::NONE));
    assert_eq!(
        Limits::new(None, share(" 12.5 %"), None).unwrap().min_free.to_string(),
        "10%"
    );
    assert!(
        Limits::new(None, None, share("21%"))
            .unwrap_err()
            .contains("keep_free (20%)")
    );
    assert_eq!(["20", "0.2", "101%", "-1%", "%", "1e1%", "5GiB"].map(share), [None; 7]);
}

fn account(eviction: u64, available: u64, own: u64, others: Balance) -> Account {
    let mut account = alone(Limits::default(), terabyte(available), own * GIB);
    account.space.thresholds.eviction = eviction * GIB;
    account.space.thresholds.eviction_end = eviction * GIB;
    account.space.others = others;
    account
}

fn lines(account: &Account) -> [u64; 4] {
    [Data::Idle, Data::Shared, Data::Completion, Data::InUse].map(|data| account.left_free(data) / GIB)
}

#[test]
fn lines_keep_their_distance_from_other_thresholds() {
    let mut node = account(100, 120, 0, Balance::default());
    assert_eq!(lines(&node), [162, 105, 103, 1]);
    node.space.thresholds.eviction_end = 200 * GIB;
    assert_eq!(lines(&node), [212, 105, 103, 1]);
    node.space.others.wanted = 300 * GIB;
    assert_eq!(lines(&node), [405, 105, 103, 1]);

    node.limits = Limits::new(None, "11%".parse().ok(), "1%".parse().ok()).unwrap();
    assert_eq!(lines(&node), [110, 10, 110, 10], "explicit shares keep their meaning");
}

#[test]
fn laptop_has_useful_caches() {
    let mut laptop = account(0, 100, 0, Balance::default());
    laptop.space.thresholds = Thresholds::default();
    assert_eq!(lines(&laptop), [22, 15, 13, 1]);
    assert_eq!(laptop.budget().soft / GIB, 77);
    assert!(!laptop.is_short(0) && laptop.is_short(41 * GIB));
    assert!(!laptop.remedy(Data::Completion, 95 * GIB).contains("kubelet"));
}

#[test]
fn caches_give_up_their_minimum_if_together_they_end_the_pressure() {
    let other = |used: u64| Balance {
        used: used * GIB,
        ..Balance::default()
    };
    assert_eq!(account(150, 147, 2, other(0)).limit(Data::Shared), 2 * GIB);
    assert_eq!(account(150, 147, 2, other(2)).limit(Data::Shared), GIB / 8);
    assert_eq!(account(150, 146, 2, other(2)).limit(Data::Shared), 0);
}

#[test]
fn report_names_the_threshold_and_its_source() {
    let report = |thresholds| ThresholdReport {
        thresholds,
        disk_size: 1000 * GIB,
        source: "why".to_owned(),
    };
    assert_eq!(
        report(default_thresholds(terabyte(0))).to_string(),
        "kubelet evicts pods below 150.0 GiB (15%) free, and images are removed below 160.0 GiB (16%): why"
    );
    assert_eq!(
        report(Thresholds::default()).to_string(),
        "10.0 GiB (1%) is the reserve: why"
    );
}

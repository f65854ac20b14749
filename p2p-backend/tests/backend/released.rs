//! The wire protocol of commit 53f1dc7. `released.hex` is what that commit encoded for the values below, one a line; it
//! never changes.

use nydus_backend_core::cluster::identity::Identity;
use nydus_backend_core::cluster::{Record, SignedAttestation};
use nydus_rafs::Digest;
use nydus_scheduler::grid::Mask;
use nydus_scheduler::protocol::*;
use nydus_scheduler::wire::Message;
use nydus_scheduler::{Member, Object, Peer, Time, View, Zone};

fn same<M: Message + PartialEq + std::fmt::Debug>(recorded: Option<Vec<u8>>, message: &M) {
    let recorded = recorded.unwrap();
    assert_eq!(M::decode(&message.encode()).as_ref(), Ok(message));
    assert!(
        message.encode().starts_with(&recorded),
        "new fields go to the end, which is skipped: {message:?}"
    );
}

#[test]
fn first_release_messages_are_unchanged() {
    let mut recorded = include_str!("released.hex")
        .lines()
        .map(|line| hex::decode(line).unwrap());
    let object = Object(Digest([7; 32]));
    let peer = Peer([9; 32]);
    let mask = Mask::of(1);
    let holders = vec![Holder {
        peer,
        have: mask,
        coming: Mask::of(2),
        backlog: 3,
    }];
    let others = vec![Other {
        peer,
        have: (2..5).into(),
        backlog: 1,
    }];
    for mode in [
        RequestMode::Holder,
        RequestMode::Home,
        RequestMode::NoReferral,
        RequestMode::CachedOnly,
    ] {
        let size = Some(99 << 20);
        let origin = "r.example/a/b".into();
        let have = (0..70).into();
        let urgency = Urgency::Demand;
        same(
            recorded.next(),
            &PieceRequest {
                object,
                size,
                origin,
                group: 5,
                mask,
                offset: 77,
                mode,
                below: 4,
                urgency,
                can_read: false,
                unauthorized: true,
                have,
                backlog: 2,
            },
        );
    }
    for frame in [
        Frame::Pending {
            mask,
            depth: Some(2),
            retry_after: 1500,
        },
        Frame::Refer {
            mask,
            holders: holders.clone(),
        },
        Frame::Busy { mask, holders },
        Frame::Gone { mask },
        Frame::Lease { mask },
        Frame::Denied { mask },
        Frame::Map(HaveMap {
            have: (0..3).into(),
            coming: (3..4).into(),
            backlog: 6,
            others,
            ..HaveMap::default()
        }),
        Frame::Public {
            size: 12_345,
            lasts: 3600,
        },
    ] {
        same(recorded.next(), &frame);
    }
    let update = HolderUpdate {
        object,
        group: 5,
        have: mask,
        reading: Mask::of(3),
        all: true,
    };
    same(
        recorded.next(),
        &Report {
            backlog: 1,
            updates: vec![update],
        },
    );
    same(
        recorded.next(),
        &Summary {
            generation: 8,
            objects: vec![(object, 4)],
            forgotten: vec![(object, 60)],
        },
    );
    assert_eq!(recorded.collect::<Vec<_>>(), records_and_homes());
}

/// Returns the records of a signed piece, and the first bytes of the home nodes of eight groups among twenty members.
fn records_and_homes() -> [Vec<u8>; 3] {
    let signed = SignedAttestation::sign(&Identity::from_seed([1; 32]), &Digest([7; 32]), 21, [5; 32]);
    let member = |number| Member {
        peer: Peer([number; 32]),
        zone: Zone(0),
        since: Time(0),
        home: true,
    };
    let view = View::new((0..20).map(member).collect(), Time(60_000_000));
    let home = |group| view.homes(&Peer([0; 32]), &Object(Digest([7; 32])), group).all[0].0[0];
    let [piece, attestation] = [
        Record::Piece {
            piece: 21,
            offset: 77,
            length: 900,
        },
        Record::Attestation { piece: 21, signed },
    ]
    .map(|record| record.encode().to_vec());
    [piece, attestation, (0..8).map(home).collect()]
}

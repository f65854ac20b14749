//! Members on loopback.

use std::sync::Arc;
use std::time::Duration;

use foca::{Codec as _, Message, PostcardCodec};
use nydus_test_support::wait;
use tokio::net::UdpSocket;

use super::super::identity::Identity;
use super::super::key::{ClusterKey, ClusterKeys};
use super::super::sealed::{Opener, Sealer};
use super::task::MAX_PACKET;
use super::*;

const CAPACITY: usize = 64;

async fn node(seed: u8, key: u8) -> (Members, Member) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let identity = Identity::from_seed([seed; 32]);
    let keys: ClusterKeys = ClusterKey::new([key; 32]).into();
    let me = Member::new(identity.peer(), socket.local_addr().unwrap(), "a", 1, 1);
    let sealer = Sealer::new(&identity, &keys).unwrap();
    let opener = Opener::new(identity.peer(), keys);
    (
        Members::start(Start {
            me: me.clone(),
            socket,
            sealer,
            opener,
            capacity: CAPACITY,
        }),
        me,
    )
}

async fn until(members: &Members, what: impl Fn(&Table) -> bool) {
    wait::until_async("a change of the members", async || what(&members.table()))
        .await
        .unwrap();
}

#[tokio::test]
async fn membership_changes_reach_all_members() {
    let (ann, _) = node(1, 7).await;
    let (bob, bobs) = node(2, 7).await;
    let (eve, eves) = node(3, 7).await;
    for joiner in [&bob, &eve] {
        let list = ann.list().await.unwrap();
        for other in joiner.apply(&list).await.unwrap() {
            joiner.announce(other).await;
        }
    }
    for node in [&ann, &bob, &eve] {
        until(node, |table| table.len() == 3).await;
    }
    eve.change(Standing::Ready, None).await;
    let ready = |table: &Table| {
        let found = table.iter().find(|member| member.peer() == eves.peer());
        found.is_some_and(|member| member.standing == Standing::Ready && member.revision == 1)
    };
    until(&ann, ready).await;
    until(&bob, ready).await;
    bob.leave().await;
    until(&ann, |table| table.iter().all(|member| member.peer() != bobs.peer())).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_other_key_is_ignored() {
    let (ann, _) = node(1, 7).await;
    let (eve, _) = node(2, 8).await;
    let list = ann.list().await.unwrap();
    for other in eve.apply(&list).await.unwrap() {
        eve.announce(other).await;
    }
    pass(1, || {}).await;
    assert_eq!(ann.table().len(), 1);
}

/// Captured log output.
#[derive(Clone, Default)]
struct Log(Arc<std::sync::Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(text)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn restart_is_not_duplicate_peer_id() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let (ann, anns) = node(1, 7).await;
    let (_bob, bobs) = node(2, 7).await;
    // The record of the earlier boot is down, and SWIM periodically announces to such members.
    let earlier = Member::new(anns.peer(), anns.address, "a", 0, 1);
    ann.apply(&write_list([earlier, bobs.clone()])).await.unwrap();
    ann.announce(bobs).await;
    until(&ann, |table| table.len() == 2).await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!(ann.table().len(), 2);
    let message = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    assert_eq!(message, "");
}

/// Starts two members that know each other, and a bare socket as a third.
async fn cluster_with_socket() -> (Vec<Members>, UdpSocket, Member) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let unresponsive = Member::new(
        Identity::from_seed([9; 32]).peer(),
        socket.local_addr().unwrap(),
        "a",
        1,
        1,
    );
    let (nodes, records): (Vec<_>, Vec<_>) = [node(1, 7).await, node(2, 7).await].into_iter().unzip();
    for node in &nodes {
        node.apply(&write_list(records.iter().cloned().chain([unresponsive.clone()])))
            .await
            .unwrap();
        until(node, |table| table.len() == 3).await;
    }
    (nodes, socket, unresponsive)
}

/// Advances time in steps, so that packets are delivered between them.
async fn pass(seconds: u64, mut between: impl FnMut()) {
    for _ in 0..seconds * 20 {
        tokio::time::sleep(Duration::from_millis(50)).await;
        between();
    }
}

#[tokio::test(start_paused = true)]
async fn silent_member_goes_down_later_after_stall() {
    for (stall, present) in [(0, 2), (5, 3)] {
        let (nodes, _socket, _) = cluster_with_socket().await;
        tokio::time::advance(Duration::from_secs(stall)).await;
        pass(25, || {}).await;
        assert!(
            nodes.iter().all(|node| node.table().len() == present),
            "after a stall of {stall} s"
        );
        pass(30, || {}).await;
        assert!(nodes.iter().all(|node| node.table().len() == 2));
    }
}

#[tokio::test(start_paused = true)]
async fn lossy_member_stays_while_answering_announcements() {
    let (nodes, socket, lossy) = cluster_with_socket().await;
    let keys: ClusterKeys = ClusterKey::new([7; 32]).into();
    let mut sealer = Sealer::new(&Identity::from_seed([9; 32]), &keys).unwrap();
    let mut opener = Opener::new(lossy.peer(), keys);
    let socket = socket.into_std().unwrap();
    let answer = || {
        let mut packet = [0; MAX_PACKET];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            let (_, text) = opener.open(&mut packet[..length]).unwrap();
            let asked: foca::Header<Member> = PostcardCodec.decode_header(text).unwrap();
            if asked.message == Message::Announce {
                let feed = foca::Header {
                    src: lossy.clone(),
                    dst: asked.src,
                    src_incarnation: 0,
                    message: Message::Feed,
                };
                socket
                    .send_to(&sealer.seal(&postcard::to_allocvec(&feed).unwrap()), from)
                    .unwrap();
            }
        }
        assert!(nodes.iter().all(|node| node.table().len() == 3));
    };
    pass(60, answer).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_node_declares_no_member_down() {
    let (isolated, _) = node(1, 7).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let other = Member::new(Peer([9; 32]), socket.local_addr().unwrap(), "a", 1, 1);
    isolated.change(Standing::Ready, None).await;
    isolated.apply(&write_list([other])).await.unwrap();
    pass(20, || {}).await;
    assert_eq!(
        read_list(&isolated.list().await.unwrap()).unwrap().len(),
        1,
        "it is alone, and has no verdict to spread"
    );
}

/// Returns forged members at an unreachable address.
fn forged(numbers: std::ops::Range<u16>) -> Vec<Member> {
    let peer = |number: u16| Peer(*blake3::hash(&number.to_le_bytes()).as_bytes());
    numbers
        .map(|number| Member::new(peer(number), ([127, 0, 0, 1], 1).into(), "a", 1, 1))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn forged_members_are_bounded_and_displace_none() {
    let (ann, anns) = node(1, 7).await;
    let (bob, bobs) = node(2, 7).await;
    let (eve, eves) = node(3, 7).await;
    bob.apply(&write_list([anns.clone()])).await.unwrap();
    bob.announce(anns.clone()).await;
    until(&ann, |table| table.len() == 2).await;
    ann.apply(&write_list(forged(0..1000))).await.unwrap();
    until(&ann, |table| table.len() == CAPACITY - CAPACITY / 4 + 1).await;
    // More forged members arrive in packets from a real member.
    eve.apply(&write_list([anns.clone()])).await.unwrap();
    ann.add_direct(eves.peer(), &write_list([eves.clone()])).await;
    eve.apply(&write_list(forged(1000..1040))).await.unwrap();
    eve.announce(anns).await;
    pass(3, || {}).await;
    let there = |table: &Table, peer: Peer| table.iter().any(|member| member.peer() == peer);
    let table = ann.table();
    assert!(table.len() <= CAPACITY - CAPACITY / 4 + 2, "{} members", table.len());
    assert!(there(&table, bobs.peer()), "existing members stay");
    assert!(there(&table, eves.peer()), "authenticated peers are admitted");
    let list = read_list(&ann.list().await.unwrap()).unwrap();
    assert!(list.len() <= CAPACITY + 1, "{} names", list.len());
}

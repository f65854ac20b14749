//! Nodes on loopback, with an echo handler.

use std::os::unix::fs::PermissionsExt as _;

use nydus_test_support::wait;
use tempfile::TempDir;

use super::peer::Peer;
use super::*;

/// Responds in two parts: the request, then the sender's id.
#[derive(Default)]
struct Echo {
    received: Mutex<Vec<(Peer, Vec<u8>)>>,
}

impl PeerHandler for Echo {
    fn requested(&self, from: Peer, body: &[u8]) -> Result<Parts, String> {
        if body == b"malformed" {
            return Err("invalid request".into());
        }
        let (sender, parts) = tokio::sync::mpsc::channel(4);
        let broken = body == b"break off";
        sender.try_send(Ok(Bytes::copy_from_slice(body))).unwrap();
        sender
            .try_send(if broken {
                Err(BrokenOff)
            } else {
                Ok(Bytes::copy_from_slice(&from.0))
            })
            .unwrap();
        Ok(parts)
    }

    fn reported(&self, _: Peer, _: &[u8]) -> Result<(), String> {
        Ok(())
    }

    fn gossiped(&self, from: Peer, text: &[u8]) {
        self.received.lock().unwrap().push((from, text.to_vec()));
    }
}

fn soon() -> tokio::time::Instant {
    tokio::time::Instant::now() + Duration::from_secs(10)
}

/// A node's data directory and configuration, reusable across restarts.
struct Fixture {
    dir: TempDir,
    config: Config,
}

impl Fixture {
    fn new(key: u8, seeds: &[&Node]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cluster_key_file = dir.path().join("key");
        std::fs::write(&cluster_key_file, hex::encode([key; 32])).unwrap();
        std::fs::set_permissions(&cluster_key_file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let listen = SocketAddr::from(([127, 0, 0, 1], 0));
        let seeds = seeds.iter().map(|seed| seed.own().address.to_string()).collect();
        let config = Config {
            listen,
            gossip_listen: listen,
            cluster_key_file,
            seeds,
            ..Config::default()
        };
        Self { dir, config }
    }

    async fn start(&self) -> Node {
        self.start_with(Arc::default()).await
    }

    async fn start_with(&self, echo: Arc<Echo>) -> Node {
        Bound::bind(self.config.clone(), self.dir.path())
            .await
            .unwrap()
            .start(echo)
            .unwrap()
    }
}

impl Node {
    fn own(&self) -> Member {
        let me = self.identity.peer();
        self.table().iter().find(|member| member.peer() == me).unwrap().clone()
    }

    async fn until(&self, what: impl Fn(&Table) -> bool) {
        wait::until_async("a change of the members", async || what(&self.table()))
            .await
            .unwrap();
    }
}

fn ready(count: usize) -> impl Fn(&Table) -> bool {
    move |table| table.iter().filter(|member| member.standing == Standing::Ready).count() == count
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_join_through_seed_and_exchange_requests() {
    let first = Fixture::new(7, &[]).start().await;
    first.until(ready(1)).await;
    let second = Fixture::new(7, &[&first]).start().await;
    let third = Fixture::new(7, &[&first]).start().await;
    for node in [&first, &second, &third] {
        node.until(ready(3)).await;
    }
    let to = third.own();
    let whole = async |body: &'static [u8]| {
        let mut answer = second.request(&to, Bytes::from_static(body), &|| ()).await?;
        answer.whole(1000).await
    };
    for _ in 0..3 {
        let answer = whole(b"what have you").await.unwrap();
        assert_eq!(answer, [&b"what have you"[..], &second.identity.peer().0].concat());
    }
    assert!(
        whole(b"malformed")
            .await
            .unwrap_err()
            .to_string()
            .contains("invalid request")
    );
    assert!(
        whole(b"break off").await.is_err(),
        "an aborted response must not look complete"
    );
    assert!(whole(b"and again").await.is_ok());
    // The address belongs to a different peer.
    let other = Member::new(first.identity.peer(), to.address, "", 1, 1);
    let refused = second
        .request(&other, Bytes::new(), &|| ())
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains(&first.identity.peer().to_string()), "{refused}");

    let gone = third.identity.peer();
    third.leave(soon()).await;
    first
        .until(|table| table.iter().all(|member| member.peer() != gone))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gossip_reaches_only_members() {
    let handlers: [Arc<Echo>; 4] = Default::default();
    let fixture = Fixture::new(7, &[]);
    let first = fixture.start_with(handlers[0].clone()).await;
    first.until(ready(1)).await;
    let second = Fixture::new(7, &[&first]).start_with(handlers[1].clone()).await;
    let third = Fixture::new(7, &[&second]).start_with(handlers[2].clone()).await;
    // Has another cluster key, but a seed in this cluster.
    let outsider = Fixture::new(8, &[&first]).start_with(handlers[3].clone()).await;
    for node in [&first, &second, &third] {
        node.until(ready(3)).await;
    }
    let received = |handler: &Echo| handler.received.lock().unwrap().clone();
    // Gossip is lost until the mesh has formed, and only its arrival shows that. Nodes repeat their summaries too.
    let mut number = 0;
    let has_arrived = async || {
        number += 1;
        third.gossip(Audience::Near, format!("news {number}").into());
        handlers[..2]
            .iter()
            .all(|handler| received(handler).iter().any(|(from, _)| *from == third.identity.peer()))
    };
    wait::until_async("the gossip mesh", has_arrived).await.unwrap();
    assert!(
        received(&handlers[0])
            .iter()
            .all(|(_, text)| text.starts_with(b"news "))
    );
    assert!(received(&handlers[3]).is_empty());
    drop(outsider);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_requester_can_be_introduced() {
    // No seeds, so SWIM cannot connect them.
    let home = Fixture::new(7, &[]).start().await;
    let joiner = Fixture::new(7, &[]).start().await;
    let third = Fixture::new(7, &[]).start().await;
    for node in [&home, &joiner, &third] {
        node.until(ready(1)).await;
    }
    let new = joiner.identity.peer();
    assert!(home.introduction(&[new]).is_none(), "its address is unknown");
    joiner
        .request(&home.own(), Bytes::from_static(b"what have you"), &|| ())
        .await
        .unwrap()
        .whole(1000)
        .await
        .unwrap();
    // On a loaded machine the update may outlast the timeout in `introduce`.
    let knows = |table: &Table| table.iter().any(|member| member.peer() == new);
    home.until(knows).await;
    let introduction = home.introduction(&[new]).expect("the request carried its address");
    third.introduce(&introduction).await;
    third.until(knows).await;
    assert_eq!(third.introduce(&introduction).await, [new]);
    let to = third
        .table()
        .iter()
        .find(|member| member.peer() == new)
        .cloned()
        .expect("it is in the list");
    assert!(third.request(&to, Bytes::from_static(b"and you"), &|| ()).await.is_ok());
    assert!(third.introduce(b"malformed").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_key_and_cloned_identity_cannot_join() {
    let fixture = Fixture::new(7, &[]);
    let first = fixture.start().await;
    first.until(ready(1)).await;
    let outsider = Fixture::new(8, &[&first]).start().await;
    let copy = Fixture::new(7, &[&first]);
    std::fs::copy(fixture.dir.path().join("identity"), copy.dir.path().join("identity")).unwrap();
    let copied = copy.start().await;
    outsider.until(ready(1)).await;
    outsider.reports("cluster key mismatch").await;
    copied.reports("a data directory was copied").await;
    assert_eq!(first.table().len(), 1);
    assert_eq!(outsider.table().len(), 1, "it begins a cluster of its own");
    assert_eq!(copied.own().standing, Standing::Joining, "a copy is never ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_node_is_never_ready() {
    let first = Fixture::new(7, &[]).start().await;
    first.until(ready(1)).await;
    let mut fixture = Fixture::new(7, &[&first]);
    // A closed port.
    fixture.config.advertise = Some(SocketAddr::from(([127, 0, 0, 1], 1)));
    let hidden = fixture.start().await;
    hidden.reports("a member cannot reach us").await;
    assert_eq!(hidden.own().standing, Standing::Joining);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_rejoins_with_higher_boot() {
    let first = Fixture::new(7, &[]).start().await;
    first.until(ready(1)).await;
    let fixture = Fixture::new(7, &[&first]);
    let second = fixture.start().await;
    first.until(ready(2)).await;
    second.leave(soon()).await;
    first.until(ready(1)).await;
    let second = fixture.start().await;
    first.until(ready(2)).await;
    assert_eq!(second.own().boot, 2);
}

impl Node {
    /// Waits for a problem with this text.
    async fn reports(&self, text: &str) {
        wait::until_async(text, async || {
            self.problems().iter().any(|problem| problem.contains(text))
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_node_rejoins() {
    // With one boot since the backup the node repeats that boot; with two it is behind.
    for boots in [1, 2] {
        let first = Fixture::new(7, &[]).start().await;
        first.until(ready(1)).await;
        let fixture = Fixture::new(7, &[&first]);
        Identity::take_up(fixture.dir.path()).unwrap();
        let path = fixture.dir.path().join("identity");
        let backup = std::fs::read(&path).unwrap();
        (1..boots).for_each(|_| drop(Identity::take_up(fixture.dir.path()).unwrap()));
        let before = fixture.start().await;
        first.until(ready(2)).await;
        before.leave(soon()).await;
        first.until(ready(1)).await;
        std::fs::write(&path, backup).unwrap();
        let restored = fixture.start().await;
        first.until(ready(2)).await;
        let boot = restored.own().boot;
        assert!(boot > before.own().boot);
        assert!(
            std::fs::read_to_string(&path)
                .unwrap()
                .contains(&format!("boot = {boot}\n"))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_udp_is_reported() {
    let first = Fixture::new(7, &[]).start().await;
    first.until(ready(1)).await;
    // The advertised port forwards TCP only.
    let forwarder = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut fixture = Fixture::new(7, &[&first]);
    fixture.config.advertise = Some(forwarder.local_addr().unwrap());
    let bound = Bound::bind(fixture.config.clone(), fixture.dir.path()).await.unwrap();
    let behind = bound.address();
    tokio::spawn(async move {
        while let Ok((mut from, _)) = forwarder.accept().await {
            let mut to = tokio::net::TcpStream::connect(behind).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    let isolated = bound.start(Arc::new(Echo::default())).unwrap();
    isolated.reports("no answer over UDP").await;
    assert_eq!(isolated.own().standing, Standing::Joining);
    assert!(isolated.gossip.linked().is_empty());
    assert_eq!((first.own().standing, first.problems()), (Standing::Ready, Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_gossip_port_is_reported_and_avoided() {
    let closed = |seeds: &[&Node]| {
        let mut fixture = Fixture::new(7, seeds);
        // Peers dial the address of `listen`.
        fixture.config.gossip_listen = SocketAddr::from(([127, 0, 0, 2], 0));
        fixture
    };
    let first = closed(&[]).start().await;
    first.until(ready(1)).await;
    let second = closed(&[&first]).start().await;
    second.reports("swarm.gossip_listen").await;
    first
        .until(|table| {
            table
                .iter()
                .any(|member| member.peer() == second.identity.peer() && member.gossip == 0)
        })
        .await;
    assert_eq!(second.gossip_reach(), 1);
    let open = Fixture::new(7, &[&first]).start().await;
    wait::until_async("the gossip mesh", async || open.gossip_reach() == 3)
        .await
        .unwrap();
    assert_eq!(open.problems(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unresolvable_seed_is_reported() {
    let mut fixture = Fixture::new(7, &[]);
    fixture.config.seeds = vec!["seed.invalid".into()];
    fixture
        .start()
        .await
        .reports("seed `seed.invalid` does not resolve")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_neighbours_are_disconnected() {
    let mut nodes = vec![Fixture::new(7, &[]).start().await];
    for count in 1..16 {
        nodes[0].until(ready(count)).await;
        nodes.push(Fixture::new(7, &[&nodes[0]]).start().await);
    }
    // At distances 1, 2, 4 and 8 in both directions, of which the last two coincide.
    wait::until_async("the gossip mesh", async || {
        nodes
            .iter()
            .all(|node| node.gossip_reach() == 16 && node.gossip.linked().len() == 7)
    })
    .await
    .unwrap();
}

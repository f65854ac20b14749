//! Who is in the cluster: SWIM over sealed packets.
//!
//! [`foca`] decides, one task here drives it: it owns the socket and the timers and publishes the list of those alive whenever
//! that changes. A joiner gets the whole list from one member first ([`Members::apply`]), because rumours cannot carry a mass join;
//! it announces itself then, and from there on every node hears of every other.
//!
//! Whoever has the key of the cluster can name members that do not exist, as many as it likes. So the list has a bound
//! (`swarm.most_members`). Nobody who is alive makes room for another one, and what others say fills three quarters of it: the last one
//! is for those who prove on a connection of their own who they are.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use foca::{AccumulatingRuntime, Codec as _, Foca, PeriodicParams, PostcardCodec, Timer};
use rand::rngs::StdRng;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::log_throttle::LogThrottle;
use super::member::{Member, Standing};
use super::peer::Peer;
use super::sealed::{Dropped, OVERHEAD, Opener, Sealer};
use super::timers::Timers;

/// Bytes of a packet on the wire at most, so that no network cuts it.
const PACKET: usize = 1400;
/// Bytes of a list of members at most: some 20,000 of them.
pub(super) const MOST_LIST: usize = 4 << 20;

/// The members that are alive, by peer; we are among them.
pub type Table = Arc<Vec<Member>>;

type Swim = Foca<Member, PostcardCodec, StdRng, foca::NoCustomBroadcast>;

/// How we know of somebody.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// Others say so.
    Hearsay,
    /// It proved who it is.
    Itself,
}

enum Command {
    Apply(Vec<foca::Member<Member>>, Source),
    Announce(Member),
    Change(Standing, Option<SocketAddr>),
    List(oneshot::Sender<Bytes>),
    Leave(oneshot::Sender<()>),
}

/// A handle to the task.
#[derive(Debug, Clone)]
pub(super) struct Members {
    commands: mpsc::Sender<Command>,
    table: watch::Receiver<Table>,
}

/// What the task is made of.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) me: Member,
    pub(super) socket: UdpSocket,
    pub(super) sealer: Sealer,
    pub(super) opener: Opener,
    /// Names in the list at most.
    pub(super) most: usize,
}

impl Members {
    /// Starts the task, which ends when all handles are gone or after [`Members::leave`].
    pub(super) fn start(mut start: Start) -> Self {
        start.opener.know_own(&start.sealer);
        let (commands, receiver) = mpsc::channel(64);
        let (sender, table) = watch::channel(Table::new(vec![start.me.clone()]));
        let foca = Foca::new(start.me, config(), rand::make_rng(), PostcardCodec);
        let task = Task {
            foca,
            socket: start.socket,
            sealer: start.sealer,
            opener: start.opener,
            most: start.most,
            timers: Timers::default(),
            table: sender,
            runtime: AccumulatingRuntime::new(),
            wrong_key: LogThrottle::default(),
            copy: LogThrottle::default(),
            full: LogThrottle::default(),
        };
        tokio::spawn(task.run(receiver));
        Self { commands, table }
    }

    /// Returns the members that are alive now.
    pub(super) fn table(&self) -> Table {
        self.table.borrow().clone()
    }

    /// Returns the list as it changes.
    pub(super) fn watch(&self) -> watch::Receiver<Table> {
        self.table.clone()
    }

    /// Takes in the list that another member gave us; returns who is in it, or none if it is no list.
    pub(super) async fn apply(&self, list: &[u8]) -> Option<Vec<Member>> {
        let list = read_list(list)?;
        let found = list.iter().filter(|member| member.state() != foca::State::Down);
        let found = found.map(|member| member.id().clone()).collect();
        let _ = self.commands.send(Command::Apply(list, Source::Hearsay)).await;
        Some(found)
    }

    /// Takes in one who says where it is, and has proved who it is: a list with `peer` alone.
    pub(super) async fn welcome(&self, peer: Peer, list: &[u8]) {
        if let Some(list) = read_list(list)
            && matches!(&list[..], [only] if only.id().peer() == peer)
        {
            let _ = self.commands.send(Command::Apply(list, Source::Itself)).await;
        }
    }

    /// Tells a member that we are here.
    pub(super) async fn announce(&self, to: Member) {
        let _ = self.commands.send(Command::Announce(to)).await;
    }

    /// Says something new of ourselves.
    pub(super) async fn change(&self, standing: Standing, address: Option<SocketAddr>) {
        let _ = self.commands.send(Command::Change(standing, address)).await;
    }

    /// Returns the whole list, for one who joins.
    pub(super) async fn list(&self) -> Option<Bytes> {
        let (answer, list) = oneshot::channel();
        self.commands.send(Command::List(answer)).await.ok()?;
        list.await.ok()
    }

    /// Tells everybody that we go, and ends the task.
    pub(super) async fn leave(&self) {
        let (answer, left) = oneshot::channel();
        if self.commands.send(Command::Leave(answer)).await.is_ok() {
            let _ = left.await;
        }
    }
}

/// Returns a list of members that are alive.
pub(super) fn write_list(members: impl IntoIterator<Item = Member>) -> Bytes {
    let list: Vec<_> = members.into_iter().map(foca::Member::alive).collect();
    postcard::to_allocvec(&list).unwrap_or_default().into()
}

/// Returns those in a list of members who can be.
pub(super) fn read_list(list: &[u8]) -> Option<Vec<foca::Member<Member>>> {
    let list: Vec<foca::Member<Member>> = postcard::from_bytes(list).ok()?;
    Some(list.into_iter().filter(|member| member.id().is_sound()).collect())
}

/// Probing once a second, a suspect has 8 s to speak up: 5 % dead of 1,000 are known everywhere within 18 s.
pub(super) fn config() -> foca::Config {
    let every = |seconds, members| {
        let num_members = NonZeroUsize::new(members).expect("not zero");
        Some(PeriodicParams { frequency: Duration::from_secs(seconds), num_members })
    };
    foca::Config {
        probe_period: Duration::from_secs(1),
        probe_rtt: Duration::from_millis(300),
        max_transmissions: NonZeroU8::new(12).expect("not zero"),
        suspect_to_down_after: Duration::from_secs(8),
        remove_down_after: Some(Duration::from_secs(3600)),
        max_packet_size: NonZeroUsize::new(PACKET - OVERHEAD).expect("not zero"),
        notify_down_members: true,
        periodic_announce: every(30, 1),
        periodic_announce_to_down_members: every(15, 2),
        periodic_gossip: every(1, 2),
        ..foca::Config::simple()
    }
}

struct Task {
    foca: Swim,
    socket: UdpSocket,
    sealer: Sealer,
    opener: Opener,
    most: usize,
    timers: Timers,
    table: watch::Sender<Table>,
    runtime: AccumulatingRuntime<Member>,
    wrong_key: LogThrottle,
    copy: LogThrottle,
    full: LogThrottle,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut packet = vec![0; 64 << 10];
        loop {
            tokio::select! {
                // What is due first: foca counts on its timers.
                biased;
                timer = self.timers.next() => {
                    let outcome = self.foca.handle_timer(timer, &mut self.runtime);
                    note(outcome, "a timer");
                }
                command = commands.recv() => match command {
                    None => return,
                    Some(Command::Leave(answer)) => {
                        let outcome = self.foca.leave_cluster(&mut self.runtime);
                        note(outcome, "leaving");
                        self.carry_out().await;
                        let _ = answer.send(());
                        return;
                    }
                    Some(command) => self.obey(command),
                },
                received = self.socket.recv_from(&mut packet) => match received {
                    Ok((length, from)) => self.receive(&mut packet[..length], from),
                    // Of an earlier packet that nobody took: ICMP says so.
                    Err(error) => tracing::debug!(%error, "the socket of the members"),
                },
            }
            self.carry_out().await;
        }
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::Apply(list, source) => {
                let list = self.admit(list, source);
                // The first list of a joiner is news to nobody else; all of it would fill its packets for minutes.
                let news = source == Source::Itself || self.foca.num_members() > 0;
                let outcome = self.foca.apply_many(list.into_iter(), news, &mut self.runtime);
                note(outcome, "a list of members");
            }
            Command::Announce(to) => {
                let outcome = self.foca.announce(to, &mut self.runtime);
                note(outcome, "announcing");
            }
            Command::Change(standing, address) => {
                let mut me = self.foca.identity().later();
                me.standing = standing;
                me.address = address.unwrap_or(me.address);
                let outcome = self.foca.change_identity(me, &mut self.runtime);
                note(outcome, "a change of our own");
                self.publish();
            }
            Command::List(answer) => {
                let me = foca::Member::alive(self.foca.identity().clone());
                let all: Vec<_> = self.foca.iter_membership_state().chain([&me]).collect();
                if let Ok(list) = postcard::to_allocvec(&all) {
                    let _ = answer.send(list.into());
                }
            }
            Command::Leave(_) => {}
        }
    }

    fn receive(&mut self, packet: &mut [u8], from: SocketAddr) {
        match self.opener.open(packet) {
            Ok((_, text)) => {
                let outcome = self.take(text);
                note(outcome, "a packet");
            }
            Err(Dropped::WrongKey(theirs)) if self.wrong_key.now() => {
                tracing::warn!(
                    %from, %theirs,
                    "a node has another cluster key; put the same key into both nodes' swarm.cluster_key_file, or take it off our port"
                );
            }
            Err(Dropped::Copy) if self.copy.now() => {
                tracing::error!(
                    %from, peer = %self.foca.identity().peer(),
                    "another node has our own peer id: a data directory was copied; stop one of the two nodes, remove `identity` from its data_dir and start it again"
                );
            }
            Err(dropped) => tracing::trace!(%from, %dropped, "a packet is dropped"),
        }
    }

    /// Returns how many more names there is room for.
    fn room(&self, source: Source) -> usize {
        let most = match source {
            Source::Hearsay => self.most - self.most / 4,
            Source::Itself => self.most,
        };
        most.saturating_sub(self.foca.iter_membership_state().len())
    }

    /// Leaves out those who are new and for whom there is no room.
    fn admit(&mut self, mut list: Vec<foca::Member<Member>>, source: Source) -> Vec<foca::Member<Member>> {
        let mut room = self.room(source);
        if list.len() <= room {
            return list;
        }
        let all = self.foca.iter_membership_state().map(foca::Member::id);
        let known: HashSet<Peer> = all.chain([self.foca.identity()]).map(Member::peer).collect();
        let before = list.len();
        list.retain(|member| {
            let new = !known.contains(&member.id().peer());
            let fits = !new || room > 0;
            room -= usize::from(new && fits);
            fits
        });
        if list.len() < before && self.full.now() {
            tracing::warn!(
                most = self.most,
                "the list of members is full, and new ones are not let in; if the cluster is so large raise swarm.most_members, else one of its nodes makes up members: replace the cluster's key"
            );
        }
        list
    }

    /// Takes in a packet. Where there may be no room for all whom it names, foca gets its head, and then those who stay.
    fn take(&mut self, text: &[u8]) -> Result<(), foca::Error> {
        if text.len() / size_of::<Peer>() <= self.room(Source::Hearsay) {
            return self.foca.handle_data(text, &mut self.runtime);
        }
        let odd = |error| foca::Error::Decode(Box::new(error));
        let mut rest = text;
        let header: foca::Header<Member> = PostcardCodec.decode_header(&mut rest).map_err(odd)?;
        let head = &text[..text.len() - rest.len()];
        let mut named = Vec::new();
        if rest.len() >= 2 {
            for _ in 0..rest.get_u16() {
                named.push(PostcardCodec.decode_member(&mut rest).map_err(odd)?);
            }
        }
        let from = header.src.peer();
        if self.admit(vec![foca::Member::alive(header.src)], Source::Hearsay).is_empty() {
            return Ok(());
        }
        self.foca.handle_data(head, &mut self.runtime)?;
        // The dead are not listened to.
        if self.foca.iter_members().any(|member| member.id().peer() == from) {
            let named = self.admit(named, Source::Hearsay);
            self.foca.apply_many(named.into_iter(), true, &mut self.runtime)?;
        }
        Ok(())
    }

    /// Does what foca wants done.
    async fn carry_out(&mut self) {
        while let Some((to, text)) = self.runtime.to_send() {
            let packet = self.sealer.seal(&text);
            // A full socket loses a packet, as every network does.
            if let Err(error) = self.socket.send_to(&packet, to.address).await {
                tracing::trace!(%error, to = %to.address, "a packet is lost");
            }
        }
        let now = Instant::now();
        while let Some((mut after, timer)) = self.runtime.to_schedule() {
            // The dead are remembered as long as they are few.
            if matches!(timer, Timer::RemoveDown(_)) && self.timers.len() > self.most / 4 {
                after = Duration::ZERO;
            }
            self.timers.set(now + after, timer);
        }
        let mut changed = false;
        while let Some(notification) = self.runtime.to_notify() {
            changed = true;
            tracing::debug!(?notification, "members");
        }
        if changed {
            self.publish();
        }
    }

    fn publish(&mut self) {
        let me = self.foca.identity().clone();
        let sound = self.foca.iter_members().map(foca::Member::id).filter(|member| member.is_sound());
        let mut all: Vec<Member> = sound.filter(|member| member.peer() != me.peer()).cloned().collect();
        all.push(me);
        all.sort_by_key(Member::peer);
        self.opener.forget(|peer: &Peer| all.binary_search_by_key(peer, Member::peer).is_ok());
        self.table.send_if_modified(|table| {
            let changed = **table != all;
            if changed {
                *table = Arc::new(all);
            }
            changed
        });
    }
}

/// What strangers send may be nonsense, and what is late is late.
fn note(outcome: Result<(), foca::Error>, what: &str) {
    if let Err(error) = outcome {
        tracing::debug!(%error, what, "the members' protocol");
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;
    use super::super::key::{ClusterKey, ClusterKeys};
    use super::*;

    const MOST: usize = 64;

    async fn node(seed: u8, key: u8) -> (Members, Member) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let identity = Identity::from_seed([seed; 32]);
        let keys: ClusterKeys = ClusterKey::new([key; 32]).into();
        let me = Member::new(identity.peer(), socket.local_addr().unwrap(), "a", 1, 1);
        let sealer = Sealer::new(&identity, &keys).unwrap();
        let opener = Opener::new(identity.peer(), keys);
        (Members::start(Start { me: me.clone(), socket, sealer, opener, most: MOST }), me)
    }

    async fn until(members: &Members, what: impl Fn(&Table) -> bool) {
        let mut watch = members.watch();
        let waiting = watch.wait_for(|table| what(table));
        tokio::time::timeout(Duration::from_secs(20), waiting).await.expect("in time").unwrap();
    }

    #[tokio::test]
    async fn who_pulls_the_list_and_announces_itself_is_known_to_all_and_its_news_spread() {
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

    #[tokio::test]
    async fn who_has_another_key_is_not_heard() {
        let (ann, _) = node(1, 7).await;
        let (eve, _) = node(2, 8).await;
        let list = ann.list().await.unwrap();
        for other in eve.apply(&list).await.unwrap() {
            eve.announce(other).await;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(ann.table().len(), 1);
    }

    /// What is logged.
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
    async fn after_a_restart_nobody_is_taken_for_a_copy_of_this_node() {
        let log = Log::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
        let _logging = tracing::subscriber::set_default(subscriber);
        let (ann, anns) = node(1, 7).await;
        let (_bob, bobs) = node(2, 7).await;
        // What others remember of her is dead, and the dead are asked from time to time whether they live.
        let earlier = Member::new(anns.peer(), anns.address, "a", 0, 1);
        ann.apply(&write_list([earlier, bobs.clone()])).await.unwrap();
        ann.announce(bobs).await;
        until(&ann, |table| table.len() == 2).await;
        tokio::time::sleep(Duration::from_secs(90)).await;
        assert_eq!(ann.table().len(), 2);
        let told = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        assert_eq!(told, "");
    }

    /// Returns members that somebody made up, at an address where nobody answers.
    fn made_up(numbers: std::ops::Range<u16>) -> Vec<Member> {
        let peer = |number: u16| Peer(*blake3::hash(&number.to_le_bytes()).as_bytes());
        numbers.map(|number| Member::new(peer(number), ([127, 0, 0, 1], 1).into(), "a", 1, 1)).collect()
    }

    #[tokio::test]
    async fn made_up_members_fill_no_memory_and_keep_nobody_out() {
        let (ann, anns) = node(1, 7).await;
        let (bob, bobs) = node(2, 7).await;
        let (eve, eves) = node(3, 7).await;
        bob.apply(&write_list([anns.clone()])).await.unwrap();
        bob.announce(anns.clone()).await;
        until(&ann, |table| table.len() == 2).await;
        ann.apply(&write_list(made_up(0..1000))).await.unwrap();
        until(&ann, |table| table.len() == MOST - MOST / 4 + 1).await;
        // More of them in packets, from one who is a member, and who tells nobody else what it is told.
        eve.apply(&write_list([anns.clone()])).await.unwrap();
        ann.welcome(eves.peer(), &write_list([eves.clone()])).await;
        eve.apply(&write_list(made_up(1000..1040))).await.unwrap();
        eve.announce(anns).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        let there = |table: &Table, peer: Peer| table.iter().any(|member| member.peer() == peer);
        let table = ann.table();
        assert!(table.len() <= MOST - MOST / 4 + 2, "{} members", table.len());
        assert!(there(&table, bobs.peer()), "who was there stays");
        assert!(there(&table, eves.peer()), "who proves who it is comes in");
        let list = read_list(&ann.list().await.unwrap()).unwrap();
        assert!(list.len() <= MOST + 1, "{} names", list.len());
    }
}

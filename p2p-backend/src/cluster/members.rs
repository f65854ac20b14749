//! Membership: SWIM over sealed packets.
//!
//! One task drives [`foca`]: it owns the socket and the timers, and publishes the live members on every change. A
//! joining node first pulls the full list from one member ([`Members::apply`]), because SWIM dissemination cannot keep
//! up with a mass join, and then announces itself.
//!
//! A changed list moves the home nodes, so a slow member must not be declared down. A node asks its suspects directly
//! every second, reads the packets that wait before it acts on a timeout, and accuses no member while it has no
//! [`Contact`] itself.
//!
//! A holder of the cluster key can invent any number of members, so `swarm.most_members` bounds the list. Live members
//! are never evicted. Third-party reports may fill three quarters of it; the rest is reserved for peers that
//! authenticate on a direct connection.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use foca::{AccumulatingRuntime, Codec as _, Foca, Message, PeriodicParams, PostcardCodec, Timer};
use rand::rngs::StdRng;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};

use super::address::canonical;
use super::contact::{Contact, ContactTracker};
use super::log_throttle::LogThrottle;
use super::member::{Member, Standing};
use super::peer::Peer;
use super::sealed::{Dropped, OVERHEAD, Opener, Sealer, decrypted};
use super::timers::{Entry, Timers};

/// Maximum packet size on the wire, to avoid fragmentation.
const MAX_PACKET: usize = 1400;
/// Packets read before a timer: about what a socket buffer holds.
const MAX_BACKLOG: usize = 256;
/// Maximum size of an encoded member list: about 20,000 members.
pub(super) const MAX_LIST_BYTES: usize = 4 << 20;

/// The live members, including this node, sorted by peer id.
pub type Table = Arc<Vec<Member>>;

type Swim = Foca<Member, PostcardCodec, StdRng, foca::NoCustomBroadcast>;

/// Where a member record came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// Reported by another member.
    Indirect,
    /// Sent by the authenticated peer itself.
    Direct,
}

enum Command {
    Apply(Vec<foca::Member<Member>>, Source),
    Announce(Member),
    Change(Box<dyn FnOnce(&mut Member) + Send>, oneshot::Sender<()>),
    List(oneshot::Sender<Bytes>),
    Leave(oneshot::Sender<()>),
}

/// A handle to the task.
#[derive(Debug, Clone)]
pub(super) struct Members {
    me: Peer,
    commands: mpsc::Sender<Command>,
    table: watch::Receiver<Table>,
    contact: watch::Sender<Contact>,
}

/// The task's parameters.
#[derive(Debug)]
pub(super) struct Start {
    pub(super) me: Member,
    pub(super) socket: UdpSocket,
    pub(super) sealer: Sealer,
    pub(super) opener: Opener,
    /// Capacity of the member list.
    pub(super) capacity: usize,
}

impl Members {
    /// Starts the task, which ends when all handles are gone or after [`Members::leave`].
    pub(super) fn start(mut start: Start) -> Self {
        start.opener.register_own(&start.sealer);
        let (commands, receiver) = mpsc::channel(64);
        let (sender, table) = watch::channel(Table::new(vec![start.me.clone()]));
        let (me, contact) = (start.me.peer(), watch::Sender::default());
        let foca = Foca::new(start.me, config(), rand::make_rng(), PostcardCodec);
        let task = Task {
            foca,
            socket: start.socket,
            sealer: start.sealer,
            opener: start.opener,
            capacity: start.capacity,
            timers: Timers::default(),
            table: sender,
            contact: contact.clone(),
            tracker: ContactTracker::default(),
            last_sender: None,
            corrected_boot: false,
            runtime: AccumulatingRuntime::new(),
            wrong_key: LogThrottle::default(),
            duplicate_id: LogThrottle::default(),
            full: LogThrottle::default(),
        };
        tokio::spawn(task.run(receiver));
        Self { me, commands, table, contact }
    }

    /// Returns the live members.
    pub(super) fn table(&self) -> Table {
        self.table.borrow().clone()
    }

    /// Returns this node's record.
    pub(super) fn own(&self) -> Member {
        let table = self.table.borrow();
        table[table.binary_search_by_key(&self.me, Member::peer).expect("the list includes this node")].clone()
    }

    pub(super) fn contact(&self) -> Contact {
        *self.contact.borrow()
    }

    pub(super) fn watch_contact(&self) -> watch::Receiver<Contact> {
        self.contact.subscribe()
    }

    /// Records a peer that joins through this node, and can confirm its address if no member has yet.
    pub(super) fn note_caller(&self, address: SocketAddr) {
        let caller = canonical(address);
        self.contact.send_if_modified(|contact| !contact.answered && contact.caller.replace(caller) != Some(caller));
    }

    /// Subscribes to changes of the member list.
    pub(super) fn watch(&self) -> watch::Receiver<Table> {
        self.table.clone()
    }

    /// Merges another member's list and returns its live entries; none if it is malformed.
    pub(super) async fn apply(&self, list: &[u8]) -> Option<Vec<Member>> {
        let list = read_list(list)?;
        let found = list.iter().filter(|member| member.state() != foca::State::Down);
        let found = found.map(|member| member.id().clone()).collect();
        let _ = self.commands.send(Command::Apply(list, Source::Indirect)).await;
        Some(found)
    }

    /// Adds an authenticated peer's own record; `list` must contain only `peer`.
    pub(super) async fn add_direct(&self, peer: Peer, list: &[u8]) {
        if let Some(list) = read_list(list)
            && matches!(&list[..], [only] if only.id().peer() == peer)
        {
            let _ = self.commands.send(Command::Apply(list, Source::Direct)).await;
        }
    }

    /// Announces this node to a member.
    pub(super) async fn announce(&self, to: Member) {
        let _ = self.commands.send(Command::Announce(to)).await;
    }

    /// Like [`Members::announce`], but gives up if the task is busy.
    pub(super) fn try_announce(&self, to: Member) {
        let _ = self.commands.try_send(Command::Announce(to));
    }

    /// Updates this node's standing and address.
    pub(super) async fn change(&self, standing: Standing, address: Option<SocketAddr>) {
        self.edit(move |me| (me.standing, me.address) = (standing, address.unwrap_or(me.address))).await;
    }

    /// Updates the gossip port in this node's record; zero is none.
    pub(super) async fn set_gossip_port(&self, port: u16) {
        self.edit(move |me| me.gossip = port).await;
    }

    /// Sets the boot counter in this node's record.
    pub(super) async fn raise_boot(&self, boot: u32) {
        self.edit(move |me| me.boot = boot).await;
    }

    /// Returns when the member list has the edited record.
    async fn edit(&self, edit: impl FnOnce(&mut Member) + Send + 'static) {
        let (answer, done) = oneshot::channel();
        if self.commands.send(Command::Change(Box::new(edit), answer)).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Returns the full encoded list, for a joining node.
    pub(super) async fn list(&self) -> Option<Bytes> {
        let (answer, list) = oneshot::channel();
        self.commands.send(Command::List(answer)).await.ok()?;
        list.await.ok()
    }

    /// Announces the departure and ends the task.
    pub(super) async fn leave(&self) {
        let (answer, left) = oneshot::channel();
        if self.commands.send(Command::Leave(answer)).await.is_ok() {
            let _ = left.await;
        }
    }
}

/// Encodes a list of live members.
pub(super) fn write_list(members: impl IntoIterator<Item = Member>) -> Bytes {
    let list: Vec<_> = members.into_iter().map(foca::Member::alive).collect();
    postcard::to_allocvec(&list).unwrap_or_default().into()
}

/// Decodes a member list, skipping invalid records.
pub(super) fn read_list(list: &[u8]) -> Option<Vec<foca::Member<Member>>> {
    let list: Vec<foca::Member<Member>> = postcard::from_bytes(list).ok()?;
    Some(list.into_iter().filter(|member| member.id().is_valid()).collect())
}

/// One probe per second, 8 s of suspicion: if 5 % of 1,000 nodes fail, all others know within 18 s.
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
        max_packet_size: NonZeroUsize::new(MAX_PACKET - OVERHEAD).expect("not zero"),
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
    capacity: usize,
    timers: Timers,
    table: watch::Sender<Table>,
    contact: watch::Sender<Contact>,
    tracker: ContactTracker,
    /// The sender of the latest packet of this tick.
    last_sender: Option<Member>,
    /// Whether a boot correction was sent in this tick; limits what replayed packets can cause.
    corrected_boot: bool,
    runtime: AccumulatingRuntime<Member>,
    wrong_key: LogThrottle,
    duplicate_id: LogThrottle,
    full: LogThrottle,
}

impl Task {
    async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut packet = vec![0; 64 << 10];
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Timers first: foca relies on their punctuality. The tick notes a stall before they act on it.
                biased;
                due = ticks.tick() => {
                    self.receive_backlog(&mut packet);
                    self.tick(due.elapsed());
                }
                timer = self.timers.next() => {
                    self.receive_backlog(&mut packet);
                    self.handle_timer(timer);
                }
                command = commands.recv() => match command {
                    None => return,
                    Some(Command::Leave(answer)) => {
                        let outcome = self.foca.leave_cluster(&mut self.runtime);
                        log_error(outcome, "leave");
                        self.flush().await;
                        let _ = answer.send(());
                        return;
                    }
                    Some(command) => self.handle_command(command),
                },
                received = self.socket.recv_from(&mut packet) => match received {
                    Ok((length, from)) => self.receive(&mut packet[..length], from),
                    // An ICMP error for an earlier packet.
                    Err(error) => tracing::debug!(%error, "membership socket receive failed"),
                },
            }
            self.flush().await;
        }
    }

    /// Handles the packets queued in the socket, so that a stall of this node does not make answers late.
    fn receive_backlog(&mut self, packet: &mut [u8]) {
        for _ in 0..MAX_BACKLOG {
            let Ok((length, from)) = self.socket.try_recv_from(packet) else { return };
            self.receive(&mut packet[..length], from);
        }
    }

    fn handle_timer(&mut self, entry: Entry) {
        if let Some(member) = entry.suspect() {
            // foca would declare a member down even after it has refuted the suspicion.
            let suspected =
                |known: &foca::Member<Member>| known.id() == member && known.state() == foca::State::Suspect;
            if self.tracker.has_lost_contact() || !self.foca.iter_members().any(suspected) {
                return;
            }
            if let Some(suspicion_extension) = self.tracker.suspicion_extension().filter(|_| !entry.postponed) {
                return self.timers.set(Instant::now() + suspicion_extension, Entry { postponed: true, ..entry });
            }
        }
        let outcome = self.foca.handle_timer(entry.timer, &mut self.runtime);
        log_error(outcome, "timer");
    }

    fn tick(&mut self, lag: Duration) {
        self.corrected_boot = false;
        self.tracker.tick(lag, self.foca.iter_members().map(|member| u64::from(member.incarnation())).sum());
        if self.tracker.is_isolated() && self.foca.identity().standing == Standing::Ready {
            // No member is declared down: that would spread when the contact returns.
            tracing::debug!("no member answers; dropping the member list");
            self.foca = Foca::new(self.foca.identity().later(), config(), rand::make_rng(), PostcardCodec);
            self.timers = Timers::default();
            self.publish();
        }
        let alone = self.foca.num_members() == 0;
        let last_sender = self.last_sender.take().filter(|_| self.tracker.needs_probe());
        for member in self.timers.suspects().into_iter().chain(last_sender) {
            self.announce(member);
        }
        let (lost, heard) = (alone || self.tracker.has_lost_contact(), self.tracker.has_heard());
        self.update_contact(|contact| (contact.answered, contact.heard) = (contact.answered && !lost, heard));
        if alone {
            self.tracker.reset();
        }
    }

    fn update_contact(&self, update: impl FnOnce(&mut Contact)) {
        self.contact.send_if_modified(|contact| {
            let before = *contact;
            update(contact);
            *contact != before
        });
    }

    /// Sends an announcement, which a member answers even if this node's record of it is stale.
    fn announce(&mut self, to: Member) {
        let outcome = self.foca.announce(to, &mut self.runtime);
        log_error(outcome, "announce");
    }

    fn change(&mut self, edit: impl FnOnce(&mut Member)) {
        let before = self.foca.identity().clone();
        let mut me = before.clone();
        edit(&mut me);
        if me == before {
            return;
        }
        if me.boot != before.boot {
            self.sealer.set_boot(me.boot);
        }
        if me.address != before.address {
            self.tracker.reset();
            self.update_contact(|contact| contact.answered = false);
        }
        let outcome = self.foca.change_identity(me.later(), &mut self.runtime);
        // After the change foca probes no member until it gets an update.
        let outcome = outcome.and_then(|()| self.foca.apply_many(std::iter::empty(), false, &mut self.runtime));
        log_error(outcome, "identity change");
        self.publish();
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Apply(list, source) => {
                let list = self.admit(list, source);
                // The cluster knows a joining node's first list; rebroadcasting it would fill packets for minutes.
                let broadcast = source == Source::Direct || self.foca.num_members() > 0;
                let outcome = self.foca.apply_many(list.into_iter(), broadcast, &mut self.runtime);
                log_error(outcome, "member list");
            }
            Command::Announce(to) => self.announce(to),
            Command::Change(edit, done) => {
                self.change(edit);
                let _ = done.send(());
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
                let outcome = self.handle_payload(text);
                log_error(outcome, "packet");
                self.note_packet(text);
            }
            Err(Dropped::EarlierBoot { ahead }) if !self.corrected_boot => {
                // To the address in the sealed record. If the packet is a replay, that node has this boot already.
                if let Ok(foca::Header::<Member> { src: mut sender, .. }) =
                    PostcardCodec.decode_header(decrypted(packet))
                    && sender.is_valid()
                {
                    self.corrected_boot = true;
                    sender.boot = ahead;
                    self.announce(sender);
                }
            }
            Err(Dropped::WrongKey(theirs)) if self.wrong_key.now() => {
                tracing::warn!(
                    %from, %theirs,
                    "cluster key mismatch; put the same key into both nodes' swarm.cluster_key_file, or block that node from this port"
                );
            }
            Err(Dropped::DuplicateId) if self.duplicate_id.now() => {
                tracing::error!(
                    %from, peer = %self.foca.identity().peer(),
                    "duplicate peer id: a data directory was copied; stop one of the two nodes, remove `identity` from its data_dir and start it again"
                );
            }
            Err(dropped) => tracing::trace!(%from, %dropped, "membership packet dropped"),
        }
    }

    /// Updates the contact state from a packet's header.
    fn note_packet(&mut self, text: &[u8]) {
        let Ok(foca::Header::<Member> { src, dst, message, .. }) = PostcardCodec.decode_header(text) else { return };
        let me = self.foca.identity();
        if dst.peer() != me.peer() || !src.is_valid() {
            return;
        }
        let answer = matches!(message, Message::Ack(_) | Message::ForwardedAck { .. } | Message::Feed);
        let answer = answer && dst.boot == me.boot && dst.address == me.address;
        let later_boot = if dst.boot > me.boot { dst.boot } else { 0 };
        self.tracker.note_packet();
        if answer {
            self.tracker.reset();
            if message == Message::Feed {
                self.timers.cancel_suspicion(src.peer());
            }
        }
        self.last_sender = Some(src);
        self.update_contact(|contact| {
            (contact.heard, contact.highest_boot) = (true, contact.highest_boot.max(later_boot));
            if answer {
                (contact.answered, contact.caller) = (true, None);
            }
        });
    }

    /// Returns the remaining capacity for records from `source`.
    fn room(&self, source: Source) -> usize {
        let capacity = match source {
            Source::Indirect => self.capacity - self.capacity / 4,
            Source::Direct => self.capacity,
        };
        capacity.saturating_sub(self.foca.iter_membership_state().len())
    }

    /// Filters out new members that exceed the capacity.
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
                most = self.capacity,
                "member list full, new members rejected; raise swarm.most_members if the cluster is this large, else a node is forging members: replace the cluster key"
            );
        }
        list
    }

    /// If the packet's members might exceed the capacity, foca gets only its header and then the admitted members.
    fn handle_payload(&mut self, text: &[u8]) -> Result<(), foca::Error> {
        if text.len() / size_of::<Peer>() <= self.room(Source::Indirect) {
            return self.foca.handle_data(text, &mut self.runtime);
        }
        let malformed = |error| foca::Error::Decode(Box::new(error));
        let mut rest = text;
        let header: foca::Header<Member> = PostcardCodec.decode_header(&mut rest).map_err(malformed)?;
        let head = &text[..text.len() - rest.len()];
        let mut named = Vec::new();
        if rest.len() >= 2 {
            for _ in 0..rest.get_u16() {
                named.push(PostcardCodec.decode_member(&mut rest).map_err(malformed)?);
            }
        }
        let from = header.src.peer();
        if self.admit(vec![foca::Member::alive(header.src)], Source::Indirect).is_empty() {
            return Ok(());
        }
        self.foca.handle_data(head, &mut self.runtime)?;
        // Ignore updates from members that are down.
        if self.foca.iter_members().any(|member| member.id().peer() == from) {
            let named = self.admit(named, Source::Indirect);
            self.foca.apply_many(named.into_iter(), true, &mut self.runtime)?;
        }
        Ok(())
    }

    /// Drains foca's pending packets, timers and notifications.
    async fn flush(&mut self) {
        while let Some((to, text)) = self.runtime.to_send() {
            let packet = self.sealer.seal(&text);
            // SWIM tolerates packet loss, so a failed send is not retried.
            if let Err(error) = self.socket.send_to(&packet, canonical(to.address)).await {
                tracing::trace!(%error, to = %to.address, "membership packet send failed");
            }
        }
        let now = Instant::now();
        while let Some((mut after, timer)) = self.runtime.to_schedule() {
            // Members that are down are retained only while they are few.
            if matches!(timer, Timer::RemoveDown(_)) && self.timers.len() > self.capacity / 4 {
                after = Duration::ZERO;
            }
            self.timers.set(now + after, Entry { timer, postponed: false });
        }
        let mut changed = false;
        while let Some(notification) = self.runtime.to_notify() {
            changed = true;
            tracing::debug!(?notification, "membership changed");
        }
        if changed {
            self.publish();
        }
    }

    fn publish(&mut self) {
        let me = self.foca.identity().clone();
        let valid = self.foca.iter_members().map(foca::Member::id).filter(|member| member.is_valid());
        let mut all: Vec<Member> = valid.filter(|member| member.peer() != me.peer()).cloned().collect();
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

/// Debug level only: malformed and late messages are expected.
fn log_error(outcome: Result<(), foca::Error>, what: &str) {
    if let Err(error) = outcome {
        tracing::debug!(%error, what, "membership protocol error");
    }
}

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;
    use super::super::key::{ClusterKey, ClusterKeys};
    use super::*;

    const CAPACITY: usize = 64;

    async fn node(seed: u8, key: u8) -> (Members, Member) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let identity = Identity::from_seed([seed; 32]);
        let keys: ClusterKeys = ClusterKey::new([key; 32]).into();
        let me = Member::new(identity.peer(), socket.local_addr().unwrap(), "a", 1, 1);
        let sealer = Sealer::new(&identity, &keys).unwrap();
        let opener = Opener::new(identity.peer(), keys);
        (Members::start(Start { me: me.clone(), socket, sealer, opener, capacity: CAPACITY }), me)
    }

    async fn until(members: &Members, what: impl Fn(&Table) -> bool) {
        let mut watch = members.watch();
        let waiting = watch.wait_for(|table| what(table));
        tokio::time::timeout(Duration::from_secs(20), waiting).await.expect("in time").unwrap();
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

    #[tokio::test]
    async fn node_with_other_key_is_ignored() {
        let (ann, _) = node(1, 7).await;
        let (eve, _) = node(2, 8).await;
        let list = ann.list().await.unwrap();
        for other in eve.apply(&list).await.unwrap() {
            eve.announce(other).await;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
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
        let unresponsive = Member::new(Identity::from_seed([9; 32]).peer(), socket.local_addr().unwrap(), "a", 1, 1);
        let (nodes, records): (Vec<_>, Vec<_>) = [node(1, 7).await, node(2, 7).await].into_iter().unzip();
        for node in &nodes {
            node.apply(&write_list(records.iter().cloned().chain([unresponsive.clone()]))).await.unwrap();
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
            assert!(nodes.iter().all(|node| node.table().len() == present), "after a stall of {stall} s");
            pass(30, || {}).await;
            assert!(nodes.iter().all(|node| node.table().len() == 2));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lossy_member_stays_while_answering_announcements() {
        let (nodes, socket, lossy) = cluster_with_socket().await;
        let keys: ClusterKeys = ClusterKey::new([7; 32]).into();
        let mut sealer = Sealer::new(&Identity::from_seed([9; 32]), &keys).unwrap();
        let (mut opener, socket) = (Opener::new(lossy.peer(), keys), socket.into_std().unwrap());
        let answer = || {
            let mut packet = [0; MAX_PACKET];
            while let Ok((length, from)) = socket.recv_from(&mut packet) {
                let (_, text) = opener.open(&mut packet[..length]).unwrap();
                let asked: foca::Header<Member> = PostcardCodec.decode_header(text).unwrap();
                if asked.message == Message::Announce {
                    let feed =
                        foca::Header { src: lossy.clone(), dst: asked.src, src_incarnation: 0, message: Message::Feed };
                    socket.send_to(&sealer.seal(&postcard::to_allocvec(&feed).unwrap()), from).unwrap();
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
        numbers.map(|number| Member::new(peer(number), ([127, 0, 0, 1], 1).into(), "a", 1, 1)).collect()
    }

    #[tokio::test]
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
        tokio::time::sleep(Duration::from_secs(3)).await;
        let there = |table: &Table, peer: Peer| table.iter().any(|member| member.peer() == peer);
        let table = ann.table();
        assert!(table.len() <= CAPACITY - CAPACITY / 4 + 2, "{} members", table.len());
        assert!(there(&table, bobs.peer()), "existing members stay");
        assert!(there(&table, eves.peer()), "authenticated peers are admitted");
        let list = read_list(&ann.list().await.unwrap()).unwrap();
        assert!(list.len() <= CAPACITY + 1, "{} names", list.len());
    }
}

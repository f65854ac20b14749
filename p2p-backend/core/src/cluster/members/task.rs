//! The task that drives SWIM.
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

use crate::cluster::address::canonical;
use crate::cluster::contact::{Contact, ContactTracker};
use crate::cluster::log_throttle::LogThrottle;
use crate::cluster::member::{Member, Standing, Table};
use crate::cluster::peer::Peer;
use crate::cluster::sealed::{Dropped, OVERHEAD, Opener, Sealer, decrypted};
use crate::cluster::timers::{Entry, Timers};

/// Maximum packet size on the wire, to avoid fragmentation.
pub(super) const MAX_PACKET: usize = 1400;
/// Packets read before a timer: about what a socket buffer holds.
const MAX_BACKLOG: usize = 256;

type Swim = Foca<Member, PostcardCodec, StdRng, foca::NoCustomBroadcast>;

/// Where a member record came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Learned {
    /// Reported by another member.
    Indirect,
    /// Sent by the authenticated peer itself.
    Direct,
}

pub(crate) enum Command {
    Apply(Vec<foca::Member<Member>>, Learned),
    Announce(Member),
    Change(Box<dyn FnOnce(&mut Member) + Send>, oneshot::Sender<()>),
    List(oneshot::Sender<Bytes>),
    Lost(oneshot::Sender<Vec<Member>>),
    Leave(oneshot::Sender<()>),
}

/// The task's parameters.
#[derive(Debug)]
pub(crate) struct Start {
    pub me: Member,
    pub socket: UdpSocket,
    pub(crate) sealer: Sealer,
    pub(crate) opener: Opener,
    /// Capacity of the member list.
    pub(crate) capacity: usize,
}

/// One probe per second, 8 s of suspicion: if 5 % of 1,000 nodes fail, all others know within 18 s.
pub(crate) fn config() -> foca::Config {
    let every = |seconds, members| {
        let num_members = NonZeroUsize::new(members).expect("not zero");
        Some(PeriodicParams {
            frequency: Duration::from_secs(seconds),
            num_members,
        })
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

pub(super) struct Task {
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
    pub(crate) fn new(mut start: Start, table: watch::Sender<Table>, contact: watch::Sender<Contact>) -> Self {
        start.opener.register_own(&start.sealer);
        let foca = Foca::new(start.me, config(), rand::make_rng(), PostcardCodec);
        Self {
            foca,
            socket: start.socket,
            sealer: start.sealer,
            opener: start.opener,
            capacity: start.capacity,
            timers: Timers::default(),
            table,
            contact,
            tracker: ContactTracker::default(),
            last_sender: None,
            corrected_boot: false,
            runtime: AccumulatingRuntime::new(),
            wrong_key: LogThrottle::default(),
            duplicate_id: LogThrottle::default(),
            full: LogThrottle::default(),
        }
    }

    /// Drives foca, the SWIM implementation, with packets, timers and commands until the node leaves.
    pub(crate) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        let mut packet = vec![0; 64 << 10];
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Timers first: foca relies on their punctuality. The tick notes a stall before they act on it.
                biased;
                due = ticks.tick() => {
                    // Queued packets are handled first, so that a stall of this node does not make answers seem late.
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
            let Ok((length, from)) = self.socket.try_recv_from(packet) else {
                return;
            };
            self.receive(&mut packet[..length], from);
        }
    }

    fn handle_timer(&mut self, mut entry: Entry) {
        if let Some(member) = entry.suspect() {
            // foca would declare a member down even after it has refuted the suspicion.
            let suspected =
                |known: &foca::Member<Member>| known.id() == member && known.state() == foca::State::Suspect;
            if self.tracker.has_lost_contact() || !self.foca.iter_members().any(suspected) {
                return;
            }
            if let Some(suspicion_extension) = self.tracker.suspicion_extension().filter(|_| !entry.postponed) {
                entry.postponed = true;
                return self.timers.set(Instant::now() + suspicion_extension, entry);
            }
        }
        let outcome = self.foca.handle_timer(entry.timer, &mut self.runtime);
        log_error(outcome, "timer");
    }

    /// Checks once a second whether members still answer this node. `lag` is how late the tick is.
    fn tick(&mut self, lag: Duration) {
        // Each tick allows one more reply to a packet with an old boot counter, which limits the effect of replays.
        self.corrected_boot = false;
        // Incarnations rise when members refute suspicions. Like a late tick, that is a sign of overload.
        self.tracker.tick(
            lag,
            self.foca
                .iter_members()
                .map(|member| u64::from(member.incarnation()))
                .sum(),
        );

        if self.tracker.is_isolated() && self.foca.identity().standing == Standing::Ready {
            // The fault is probably this node's, so it starts over. If it declared the members down instead, that would
            // spread when the contact returns.
            tracing::debug!("no member answers; dropping the member list");
            self.foca = Foca::new(self.foca.identity().later(), config(), rand::make_rng(), PostcardCodec);
            self.timers = Timers::default();
            self.publish();
        }

        let alone = self.foca.num_members() == 0;
        // An announcement asks for an answer, which clears a suspect or shows that this node is reachable.
        let last_sender = self.last_sender.take().filter(|_| self.tracker.needs_probe());
        for member in self.timers.suspects().into_iter().chain(last_sender) {
            self.announce(member);
        }

        let lost = alone || self.tracker.has_lost_contact();
        let heard = self.tracker.has_heard();
        self.update_contact(|contact| {
            // Without `answered` this node counts as unconfirmed, and the joining task has its address checked again.
            contact.answered &= !lost;
            contact.heard = heard;
        });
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

    /// Carries out a request of the rest of the node to read or change the membership.
    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Apply(list, source) => {
                // New members beyond the capacity of the list are left out.
                let list = self.admit(list, source);
                // The cluster knows a joining node's first list; rebroadcasting it would fill packets for minutes.
                let broadcast = source == Learned::Direct || self.foca.num_members() > 0;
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
            // A member is lost if it went down while it was ready, and no live member has taken its address.
            Command::Lost(answer) => {
                let live: HashSet<_> = self.table.borrow().iter().map(|it| it.address).collect();
                let down = self
                    .foca
                    .iter_membership_state()
                    .filter(|it| it.state() == foca::State::Down)
                    .map(foca::Member::id);
                let is_lost =
                    |it: &&Member| it.standing == Standing::Ready && it.is_valid() && !live.contains(&it.address);
                drop(answer.send(down.filter(is_lost).cloned().collect()));
            }
            // `run` handles this command, because it ends the task.
            Command::Leave(_) => {}
        }
    }

    /// Decrypts a membership packet and passes it to foca, or logs why it is dropped.
    fn receive(&mut self, packet: &mut [u8], from: SocketAddr) {
        match self.opener.open(packet) {
            Ok((_, text)) => {
                let outcome = self.handle_payload(text);
                log_error(outcome, "packet");
                self.note_packet(text);
            }
            Err(Dropped::EarlierBoot { ahead }) if !self.corrected_boot => {
                // The sender may run from a restored disk, so it is told the boot counter to overtake, once per tick.
                // The reply goes to the authenticated address, not to `from`, and is harmless if the packet is a
                // replay.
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
                    "cluster key mismatch; put the same key into both nodes' swarm.cluster_key_file, or block that \
                     node from this port"
                );
            }
            Err(Dropped::DuplicateId) if self.duplicate_id.now() => {
                tracing::error!(
                    %from, peer = %self.foca.identity().peer(),
                    "duplicate peer id: a data directory was copied; stop one of the two nodes, remove `identity` \
                     from its data_dir and start it again"
                );
            }
            Err(dropped) => tracing::trace!(%from, %dropped, "membership packet dropped"),
        }
    }

    /// Updates the contact state from a packet's header.
    fn note_packet(&mut self, text: &[u8]) {
        let Ok(foca::Header::<Member> { src, dst, message, .. }) = PostcardCodec.decode_header(text) else {
            return;
        };
        let me = self.foca.identity();
        if dst.peer() != me.peer() || !src.is_valid() {
            return;
        }

        // Only a reply to this node's current boot and address proves that packets travel in both directions.
        let answer = matches!(message, Message::Ack(_) | Message::ForwardedAck { .. } | Message::Feed);
        let answer = answer && dst.boot == me.boot && dst.address == me.address;
        // A member that knows a higher boot counter drops this node's packets, so this node has to catch up.
        let later_boot = if dst.boot > me.boot { dst.boot } else { 0 };

        self.tracker.note_packet();
        if answer {
            // This restarts the count of seconds without an answer, by which a node finds itself isolated.
            self.tracker.reset();
            // `Feed` answers the announcement that is sent to a suspect, which is therefore alive.
            if message == Message::Feed {
                self.timers.cancel_suspicion(src.peer());
            }
        }

        // If answers stay away, `tick` probes this member.
        self.last_sender = Some(src);
        self.update_contact(|contact| {
            contact.heard = true;
            contact.highest_boot = contact.highest_boot.max(later_boot);
            if answer {
                contact.answered = true;
                // The caller is a peer that has joined through this node, and is needed only to get an answer.
                contact.caller = None;
            }
        });
    }

    /// Returns the remaining capacity for records from `source`.
    fn room(&self, source: Learned) -> usize {
        let capacity = match source {
            Learned::Indirect => self.capacity - self.capacity / 4,
            Learned::Direct => self.capacity,
        };
        capacity.saturating_sub(self.foca.iter_membership_state().len())
    }

    /// Filters out new members that exceed the capacity.
    fn admit(&mut self, mut list: Vec<foca::Member<Member>>, source: Learned) -> Vec<foca::Member<Member>> {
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
                "member list full, new members rejected; raise swarm.most_members if the cluster is this large, else \
                 a node is forging members: replace the cluster key"
            );
        }
        list
    }

    /// Passes a decrypted packet to foca. If its members might exceed the capacity of the member list, foca gets only
    /// the header and then the members that fit.
    fn handle_payload(&mut self, text: &[u8]) -> Result<(), foca::Error> {
        // Each member takes at least the size of its id, which bounds their number without parsing.
        if text.len() / size_of::<Peer>() <= self.room(Learned::Indirect) {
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
        if self
            .admit(vec![foca::Member::alive(header.src)], Learned::Indirect)
            .is_empty()
        {
            return Ok(());
        }
        self.foca.handle_data(head, &mut self.runtime)?;
        // Ignore updates from members that are down.
        if self.foca.iter_members().any(|member| member.id().peer() == from) {
            let named = self.admit(named, Learned::Indirect);
            // `true` makes foca gossip these updates on.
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
            let postponed = false;
            self.timers.set(now + after, Entry { timer, postponed });
        }

        let mut changed = false;
        while let Some(notification) = self.runtime.to_notify() {
            changed = true;
            tracing::debug!(?notification, "membership changed");
        }
        if changed {
            // This hands the new member list to the rest of this node, and sends nothing.
            self.publish();
        }
    }

    fn publish(&mut self) {
        let me = self.foca.identity().clone();
        let valid = self
            .foca
            .iter_members()
            .map(foca::Member::id)
            .filter(|member| member.is_valid());
        let mut all: Vec<Member> = valid.filter(|member| member.peer() != me.peer()).cloned().collect();
        all.push(me);
        all.sort_by_key(Member::peer);
        self.opener
            .forget(|peer: &Peer| all.binary_search_by_key(peer, Member::peer).is_ok());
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

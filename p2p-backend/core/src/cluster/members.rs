//! Membership: SWIM over sealed packets.
//!
//! One task drives [`foca`]: it owns the socket and the timers, and publishes the live members on every change. A
//! joining node first pulls the full list from one member ([`Members::apply`]), because SWIM dissemination cannot keep
//! up with a mass join, and then announces itself.

mod task;

use std::net::SocketAddr;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use super::address::canonical;
use super::contact::Contact;
use super::member::{Member, Standing, Table};
use super::peer::Peer;
use task::{Command, Learned, Task};
pub(crate) use task::{Start, config};

/// Maximum size of an encoded member list: about 20,000 members.
pub(super) const MAX_LIST_BYTES: usize = 4 << 20;

/// A handle to the task.
#[derive(Debug, Clone)]
pub(super) struct Members {
    me: Peer,
    commands: mpsc::Sender<Command>,
    table: watch::Receiver<Table>,
    contact: watch::Sender<Contact>,
}

impl Members {
    /// Starts the task, which ends when all handles are gone or after [`Members::leave`].
    pub(crate) fn start(start: Start) -> Self {
        let (commands, receiver) = mpsc::channel(64);
        let (sender, table) = watch::channel(Table::new(vec![start.me.clone()]));
        let me = start.me.peer();
        let contact = watch::Sender::default();
        tokio::spawn(Task::new(start, sender, contact.clone()).run(receiver));
        Self {
            me,
            commands,
            table,
            contact,
        }
    }

    /// Returns the live members.
    pub(crate) fn table(&self) -> Table {
        self.table.borrow().clone()
    }

    /// Returns this node's record.
    pub(crate) fn own(&self) -> Member {
        let table = self.table.borrow();
        table[table
            .binary_search_by_key(&self.me, Member::peer)
            .expect("the list includes this node")]
        .clone()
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
        self.contact
            .send_if_modified(|contact| !contact.answered && contact.caller.replace(caller) != Some(caller));
    }

    /// Subscribes to changes of the member list.
    pub(crate) fn watch(&self) -> watch::Receiver<Table> {
        self.table.clone()
    }

    /// Merges another member's list and returns its live entries; none if it is malformed.
    pub(crate) async fn apply(&self, list: &[u8]) -> Option<Vec<Member>> {
        let list = read_list(list)?;
        let found = list.iter().filter(|member| member.state() != foca::State::Down);
        let found = found.map(|member| member.id().clone()).collect();
        let _ = self.commands.send(Command::Apply(list, Learned::Indirect)).await;
        Some(found)
    }

    /// Adds an authenticated peer's own record; `list` must contain only `peer`.
    pub(super) async fn add_direct(&self, peer: Peer, list: &[u8]) {
        if let Some(list) = read_list(list)
            && matches!(&list[..], [only] if only.id().peer() == peer)
        {
            let _ = self.commands.send(Command::Apply(list, Learned::Direct)).await;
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
    pub(crate) async fn change(&self, standing: Standing, address: Option<SocketAddr>) {
        self.edit(move |me| {
            me.standing = standing;
            if let Some(address) = address {
                me.address = address;
            }
        })
        .await;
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
        if self
            .commands
            .send(Command::Change(Box::new(edit), answer))
            .await
            .is_ok()
        {
            let _ = done.await;
        }
    }

    /// Returns the full encoded list, for a joining node.
    pub(crate) async fn list(&self) -> Option<Bytes> {
        let (answer, list) = oneshot::channel();
        self.commands.send(Command::List(answer)).await.ok()?;
        list.await.ok()
    }

    /// Returns the members that went down in the last hour without leaving, and whose address no other has taken.
    pub(crate) async fn lost(&self) -> Option<Vec<Member>> {
        let (answer, lost) = oneshot::channel();
        self.commands.send(Command::Lost(answer)).await.ok()?;
        lost.await.ok()
    }

    /// Announces the departure and ends the task.
    pub(crate) async fn leave(&self) {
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

#[cfg(test)]
mod tests;

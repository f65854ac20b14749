//! The other nodes: which exist, and which may be asked.

mod health;
mod lateness;
mod unconfirmed;

use std::sync::Arc;
use std::time::Duration;

use crate::context::Context;
use crate::time::Time;
use crate::view::{Peer, View};
use health::PeerHealth;
use lateness::Lateness;
use unconfirmed::UnconfirmedPeers;

/// Time for a holder's report to reach a new home node.
const REPORT_LATENCY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Peers {
    pub(crate) me: Peer,
    pub(crate) health: PeerHealth,
    pub(crate) lateness: Lateness,
    pub(crate) unconfirmed: UnconfirmedPeers,
    view: Arc<View>,
    /// Counts views; zero before the first.
    epoch: u64,
    /// Since when this node has been reachable without a break.
    present_since: Time,
    /// Until then holders may not have reported to this node, which is new or was stalled.
    reports_due: Time,
}

impl Peers {
    pub(crate) fn new(me: Peer, now: Time) -> Self {
        Self {
            me,
            health: PeerHealth::default(),
            lateness: Lateness::default(),
            unconfirmed: UnconfirmedPeers::default(),
            view: Arc::default(),
            epoch: 0,
            present_since: now,
            reports_due: now,
        }
    }

    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// Counts the members, which include this node.
    pub(crate) fn member_count(&self) -> usize {
        self.view.members().len()
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns whether a member joined. One that returns or has restarted is reachable again.
    pub(crate) fn set_view(&mut self, cx: &Context, view: Arc<View>) -> bool {
        let mut joined = false;
        for member in view.members() {
            let before = self.view.member(&member.peer);
            // A quick restart does not take a member out of the view, but begins its time anew.
            let has_restarted = member.home && before.is_some_and(|before| before.since != member.since);
            if before.is_none() || has_restarted {
                self.health.mark_reachable(&member.peer);
                self.lateness.forget(&member.peer);
            }
            joined |= before.is_none();
        }
        if self.epoch == 0 {
            self.reports_due = cx.now + cx.config.rereport + REPORT_LATENCY;
        }
        self.view = view;
        self.epoch += 1;
        joined
    }

    /// Peers timed this node out, and reported their pieces to other home nodes meanwhile.
    pub(crate) fn was_absent(&mut self, cx: &Context) {
        self.present_since = cx.now;
        self.reports_due = cx.now + cx.config.rereport;
    }

    /// Returns until when downloads wait for the first view.
    pub(crate) fn view_deadline(&self, cx: &Context) -> Option<Time> {
        (self.epoch == 0).then(|| self.present_since + cx.config.no_view)
    }

    pub(crate) fn is_newcomer(&self, cx: &Context) -> bool {
        cx.now.since(self.present_since) < cx.config.newcomer
    }

    pub(crate) fn awaits_reports(&self, cx: &Context) -> bool {
        cx.now < self.reports_due + cx.timing.message_slack(cx.now)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.epoch > 0 && self.view.members().iter().all(|member| member.peer == self.me)
    }

    /// Whether a request may be sent to a peer now.
    pub(crate) fn usable(&self, peer: &Peer, now: Time) -> bool {
        *peer != self.me && self.health.usable(peer, now) && !self.lateness.is_passed_over(peer, now)
    }

    /// Returns the members that are not usable, other than those in quarantine.
    pub(crate) fn slow(&self, now: Time) -> Vec<Peer> {
        let is_slow = |peer: &Peer| *peer != self.me && !self.usable(peer, now) && !self.health.quarantined(peer, now);
        let members = self.view.members().iter().map(|member| member.peer);
        members.filter(is_slow).collect()
    }

    /// Returns the first of ranked nodes that is usable, unless that is this node.
    pub(crate) fn first_usable(&self, ranked: &[Peer], now: Time) -> Option<Peer> {
        ranked
            .iter()
            .copied()
            .take_while(|peer| *peer != self.me)
            .find(|peer| self.usable(peer, now))
    }

    pub(crate) fn in_view(&self, peer: &Peer) -> bool {
        self.view.member(peer).is_some()
    }

    /// Whether a peer that another one names is worth remembering.
    pub(crate) fn exists(&self, peer: &Peer, now: Time) -> bool {
        *peer != self.me && (self.in_view(peer) || self.unconfirmed.has(peer, now))
    }

    /// Whether a peer may be named to others: it is usable, and known first-hand.
    pub(crate) fn can_recommend(&self, peer: &Peer, now: Time) -> bool {
        self.usable(peer, now) && (self.in_view(peer) || self.unconfirmed.has_met(peer))
    }

    /// Whether a holder may be named to a peer. Only the home node of a zone asks in another one, and may be sent
    /// anywhere.
    pub(crate) fn may_name(&self, holder: &Peer, to: &Peer) -> bool {
        self.view.are_near(holder, to) || !self.view.are_near(&self.me, to)
    }

    /// Whether the views of other nodes may still lack a peer.
    pub(crate) fn is_recent(&self, peer: &Peer, now: Time) -> bool {
        self.view
            .member(peer)
            .is_none_or(|member| now.since(member.since) < unconfirmed::LIFETIME)
    }

    pub(crate) fn introduce(&mut self, peer: Peer, by: Peer, now: Time) {
        if peer != self.me && !self.in_view(&peer) {
            self.unconfirmed.note(peer, by, now);
        }
    }

    pub(crate) fn clean_up(&mut self, now: Time) {
        let member = |peer: &Peer| self.view.member(peer).is_some();
        self.unconfirmed.clean_up(now, member);
        self.health.clean_up(now, member);
        self.lateness.clean_up(now);
    }
}

//! Fault injection.

use std::collections::BTreeSet;

use nydus_scheduler::Event;
use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::port::{End, ReadEnd, RegistryReadId};

use crate::call::Call;
use crate::calls::WRITE_TIMEOUT;
use crate::event::{Job, SimEvent};
use crate::node::{Node, number, peer};
use crate::registry::RegistryMode;
use crate::scenario::Fault;
use crate::world::{World, object};

impl World<'_> {
    pub(crate) fn fault(&mut self, at: usize) {
        let (_, fault) = &self.scenario.faults[at];
        match fault {
            Fault::Kill { nodes, homes } => self.kill(*nodes, *homes),
            Fault::Pause { nodes, length } => {
                let mut awake: Vec<usize> = (0..self.nodes.len())
                    .filter(|number| self.nodes[*number].asleep <= self.now)
                    .collect();
                self.rng.shuffle(&mut awake);
                let sleepers: BTreeSet<usize> = awake.into_iter().take(*nodes).collect();
                self.count_as_lost(|number| sleepers.contains(&number));
                sleepers
                    .into_iter()
                    .for_each(|number| self.nodes[number].asleep = self.now + length);
            }
            Fault::HangDisks(hangs) => {
                for node in 0..self.nodes.len() {
                    self.nodes[node].disk_hangs = *hangs && self.nodes[node].sickness.is_some();
                    for key in Vec::from_iter(self.nodes[node].blocked.keys().copied()) {
                        self.unblock(node, key);
                    }
                }
            }
            Fault::Cut { share } => {
                for number in 0..self.nodes.len() {
                    self.nodes[number].side = u8::from((number as f64) < *share * self.nodes.len() as f64);
                }
                self.outcome.unavoidable += self.on_one_side_only();
                self.break_cut();
            }
            Fault::Sicken => self.sicken(at),
            Fault::RegistryRate(rate) => self.registry.link.rate = *rate,
            Fault::LinkRate(megabits) => (0..self.nodes.len()).for_each(|node| self.shape(node, *megabits)),
            Fault::Heal => self.nodes.iter_mut().for_each(|node| node.side = 0),
            Fault::UpdateViews => self.update_views(false),
            Fault::Registry(registry_mode) => {
                self.registry.mode = *registry_mode;
                if *registry_mode == RegistryMode::Down {
                    self.break_readings();
                }
            }
            Fault::Evict { node } => self.evict(*node),
            Fault::EvictDone { share } => {
                let done: Vec<usize> = (0..self.nodes.len())
                    .filter(|number| self.nodes[*number].done.is_some())
                    .collect();
                let count = (done.len() as f64 * share) as usize;
                done.into_iter().take(count).for_each(|number| self.evict(number));
            }
        }
    }

    /// Returns, per piece, the most bytes that one of these live nodes holds.
    fn there(&self, of: impl Fn(usize) -> bool) -> Vec<u64> {
        let nodes = || {
            self.nodes
                .iter()
                .enumerate()
                .filter(|(number, node)| node.alive && of(*number))
                .map(|(_, node)| node)
        };
        let at = |node: &Node, key: (u32, u32)| {
            let coming = node.coming.get(&key).copied().unwrap_or(0);
            if node.disk.contains_key(&key) { PIECE } else { coming }
        };
        let pieces =
            (0..self.scenario.objects).flat_map(|name| (0..self.scenario.pieces).map(move |piece| (name, piece)));
        pieces
            .map(|key| nodes().map(|node| at(node, key)).max().unwrap_or(0))
            .collect()
    }

    /// Records the bytes that only these nodes hold as unavailable.
    fn count_as_lost(&mut self, with: impl Fn(usize) -> bool) {
        let awake = |number: usize| self.nodes[number].asleep <= self.now;
        let before = self.there(awake);
        let after = self.there(|number| awake(number) && !with(number));
        self.outcome.unavoidable += before
            .iter()
            .zip(&after)
            .map(|(before, after)| before - after)
            .sum::<u64>();
    }

    /// Returns the additional bytes that the two sides of a partition must read because they cannot share.
    fn on_one_side_only(&self) -> u64 {
        let lacks = |there: Vec<u64>| there.into_iter().map(|there| PIECE - there).sum::<u64>();
        let sides = [0, 1].map(|side| lacks(self.there(|number| self.nodes[number].side == side)));
        sides.iter().sum::<u64>() - lacks(self.there(|_| true))
    }

    fn evict(&mut self, number: usize) {
        for name in 0..self.scenario.objects {
            self.notify(self.now, number, Event::Evict { object: object(name) });
        }
    }

    /// Kills `count` nodes; with `homes`, half of them are home nodes of the object.
    pub(crate) fn kill(&mut self, count: usize, homes: bool) {
        let mut victims = BTreeSet::new();
        if homes {
            let groups = self.scenario.pieces.div_ceil(GROUP);
            let mut all: Vec<usize> = (0..groups)
                .filter_map(|group| self.view.homes(&peer(0), &object(0), group).all.first().map(number))
                .collect();
            self.rng.shuffle(&mut all);
            victims.extend(
                all.into_iter()
                    .filter(|number| self.nodes[*number].alive)
                    .take(count.div_ceil(2)),
            );
        }
        while victims.len() < count {
            let number = self.rng.usize(..self.nodes.len());
            if self.nodes[number].alive {
                victims.insert(number);
            }
        }
        self.count_as_lost(|number| victims.contains(&number));
        for number in victims {
            let node = &mut self.nodes[number];
            node.alive = false;
            node.silent = number % 2 == 0;
            if node.done.is_none() && node.counts() {
                self.unfinished -= 1;
            }
            let silent = node.silent;
            let affected: Vec<u64> = self
                .calls
                .iter()
                .filter(|(_, call)| call.to == number || call.from == number)
                .map(|(id, _)| *id)
                .collect();
            for id in affected {
                let Call { from, to, .. } = self.calls[&id];
                if from == number {
                    self.calls.entry(id).and_modify(|call| call.left = true);
                    let after = if silent { WRITE_TIMEOUT } else { self.scenario.latency };
                    self.schedule(self.now + after, SimEvent::Work(to, Job::Hung { call: id }));
                } else if self.streams.remove(&id).is_some() && !silent {
                    let reset = Job::Closed {
                        call: id,
                        end: End::Broken,
                    };
                    self.schedule(self.now + self.delay(None, Some(from)), SimEvent::Work(from, reset));
                }
            }
            for stream in std::mem::take(&mut self.nodes[number].readings).into_values() {
                self.streams.remove(&stream);
            }
        }
    }

    /// Calls across a partition go silent; the serving node notices later.
    pub(crate) fn break_cut(&mut self) {
        let across = |call: &Call| self.nodes[call.from].side != self.nodes[call.to].side;
        let affected: Vec<_> = self
            .calls
            .iter()
            .filter(|(_, call)| across(call))
            .map(|(id, call)| (*id, call.to))
            .collect();
        for (call, to) in affected {
            self.schedule(self.now + WRITE_TIMEOUT, SimEvent::Work(to, Job::Hung { call }));
        }
    }

    pub(crate) fn break_readings(&mut self) {
        for number in 0..self.nodes.len() {
            for (reading, stream) in std::mem::take(&mut self.nodes[number].readings) {
                self.streams.remove(&stream);
                let event = Event::ReadEnded {
                    reading: RegistryReadId(reading),
                    end: ReadEnd::Failed,
                };
                self.notify(self.now + self.scenario.latency, number, event);
            }
        }
    }
}

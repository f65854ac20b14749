//! Invariants checked during a run.

use std::collections::{BTreeMap, BTreeSet};

use nydus_scheduler::grid::group_of;
use nydus_scheduler::port::Misbehavior;
use nydus_scheduler::{Object, Peer};

use crate::attack::Attack;
use crate::node::number;
use crate::world::World;

impl World<'_> {
    pub(crate) fn check_quarantine(
        &mut self,
        by: usize,
        peer: Peer,
        misbehavior: Misbehavior,
        object: Object,
        piece: u32,
    ) {
        let culprit = number(&peer);
        let guilty = matches!(
            self.nodes[culprit].attack,
            Some(Attack::WrongBytes | Attack::FalseAttestation)
        );
        // Accusations by nodes that sign false attestations prove nothing.
        if !guilty && self.nodes[by].attack != Some(Attack::FalseAttestation) {
            let what = format!(
                "node {by} put honest node {culprit} in quarantine for {misbehavior:?}, {object:?} piece {piece}"
            );
            self.outcome.violation(what);
        }
    }

    /// Returns the serving peer if a call waits for a piece that this peer lacks too.
    fn waits(&self, id: u64, object: u32, piece: u32) -> Option<usize> {
        let call = self.calls.get(&id)?;
        let open = !call.left
            && !call.closed
            && call.promised.without(call.dismissed).has(piece)
            && self.reaches(call.from, call.to);
        // A node may abandon one piece of a request without notifying its peer.
        let open = open && self.nodes[call.from].scheduler.expects(call.outgoing, piece);
        let server = &self.nodes[call.to];
        let has = server.disk.contains_key(&(object, piece)) || server.coming.contains_key(&(object, piece));
        (open && !has && server.attack.is_none()).then_some(call.to)
    }

    /// Checks whether a promise put its receiver on a wait cycle. No other promise can have closed one.
    pub(crate) fn check_waits(&mut self, object: u32, piece: u32, start: usize) {
        let mut edges = BTreeMap::new();
        let mut next = vec![start];
        while let Some(node) = next.pop() {
            if edges.contains_key(&node) {
                continue;
            }
            let mut calls = self.promises.remove(&(object, piece, node)).unwrap_or_default();
            calls.retain(|id| self.calls.get(id).is_some_and(|call| !call.left && !call.closed));
            let to: Vec<usize> = calls.iter().filter_map(|id| self.waits(*id, object, piece)).collect();
            if !calls.is_empty() {
                self.promises.insert((object, piece, node), calls);
            }
            next.extend(to.iter().copied());
            edges.insert(node, to);
        }
        if let Some(node) = find_cycle(&edges) {
            let now = self.now;
            let group = group_of(piece);
            let what = format!("{now} us: wait cycle for piece {piece} (group {group}) through node {node}");
            self.outcome.violation(format!("{what}: {edges:?}"));
        }
    }
}

/// Returns a node on a cycle of these edges, if there is one.
pub fn find_cycle(edges: &BTreeMap<usize, Vec<usize>>) -> Option<usize> {
    let mut done = BTreeSet::new();
    for start in edges.keys() {
        let mut path = vec![(*start, 0)];
        let mut on_path = BTreeSet::from([*start]);
        while let Some((node, next)) = path.last_mut() {
            let to = edges.get(node).and_then(|to| to.get(*next)).copied();
            *next += 1;
            match to {
                Some(to) if on_path.contains(&to) => return Some(to),
                Some(to) if done.contains(&to) => {}
                Some(to) => {
                    on_path.insert(to);
                    path.push((to, 0));
                }
                None => {
                    let (node, _) = path.pop().expect("the path is not empty");
                    on_path.remove(&node);
                    done.insert(node);
                }
            }
        }
    }
    None
}

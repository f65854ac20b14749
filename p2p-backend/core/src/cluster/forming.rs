//! The first seconds of a node, in which its cluster may be starting too.
//!
//! Nodes that read before they know each other would each read the registry. So work that is not urgent waits for
//! [`Formed`].

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::member::{Standing, Table};
use super::members::Members;

/// After this long a node goes on with the members that it has.
const LIMIT: Duration = Duration::from_secs(3);
/// Until then missing seeds are asked at this interval.
pub(crate) const INTERVAL: Duration = Duration::from_millis(100);
/// A member list is complete when it has not changed for this long: in that time the nodes that ask for a seed have
/// found it.
const QUIET: Duration = Duration::from_millis(400);
/// Members that are asked for their lists in each interval.
const FANOUT: usize = 2;

/// What the last round of discovery has found of the seeds.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seeds {
    /// Those that do not resolve or have not answered, and are no members.
    pub missing: usize,
    pub(super) include_this_node: bool,
}

/// Tells whether the node has stopped expecting other members.
#[derive(Debug, Clone)]
pub(crate) struct Formed {
    early: CancellationToken,
    deadline: Instant,
}

impl Formed {
    pub(crate) fn is_reached(&self) -> bool {
        self.early.is_cancelled() || Instant::now() >= self.deadline
    }

    pub(crate) async fn wait(&self) {
        self.early
            .run_until_cancelled(tokio::time::sleep_until(self.deadline))
            .await;
    }
}

/// Decides when [`Formed`] is reached.
#[derive(Debug)]
pub(super) struct Forming {
    pub(super) formed: Formed,
    /// The member list and the time of its last change, once there was a sign that other nodes are starting.
    watched: Option<(Table, Instant)>,
}

impl Forming {
    pub(crate) fn begin() -> Self {
        Self {
            formed: Formed {
                early: CancellationToken::new(),
                deadline: Instant::now() + LIMIT,
            },
            watched: None,
        }
    }

    /// Takes the result of a round of discovery.
    pub(super) fn observe(&mut self, seeds: Seeds, table: Table) {
        let ready = table.iter().filter(|member| member.standing == Standing::Ready).count();
        // A dead seed of a running cluster is not worth a wait.
        let lacks_seeds = seeds.missing > 0 && seeds.missing >= ready.saturating_sub(1);
        let has_news = match &self.watched {
            Some((before, _)) => *before != table,
            None => seeds.include_this_node || table.iter().any(|member| member.standing == Standing::Joining),
        };
        if lacks_seeds || has_news {
            self.watched = Some((table, Instant::now()));
        } else if self.watched.as_ref().is_none_or(|(_, since)| since.elapsed() >= QUIET) {
            self.end();
        }
    }

    pub(crate) fn end(&self) {
        self.formed.early.cancel();
    }
}

/// Asks members for their lists during the first seconds. SWIM alone spreads a new member once a second.
pub(super) async fn exchange_lists(members: Members) {
    let begin = Instant::now();
    while begin.elapsed() < LIMIT {
        tokio::time::sleep(INTERVAL).await;
        if members.contact().answered {
            let me = members.own().peer();
            let table = members.table();
            let others = table.iter().filter(|member| member.peer() != me);
            for member in others.sample(&mut rand::make_rng::<StdRng>(), FANOUT) {
                members.try_announce(member.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::member::Member;
    use super::super::peer::Peer;
    use super::*;

    /// Returns the milliseconds until the end. Each round has its missing seeds and its ready members, and the last one
    /// repeats.
    async fn duration(include_this_node: bool, rounds: &[(usize, u8)]) -> u128 {
        let member = |number| {
            let mut member = Member::new(Peer([number; 32]), ([10, 0, 0, 1], 1).into(), "", 1, 1);
            member.standing = Standing::Ready;
            member
        };
        let begin = Instant::now();
        let mut forming = Forming::begin();
        for &(missing, ready) in rounds.iter().chain(rounds.last().into_iter().cycle()) {
            forming.observe(
                Seeds {
                    missing,
                    include_this_node,
                },
                Table::new((0..ready).map(member).collect()),
            );
            if forming.formed.is_reached() {
                break;
            }
            tokio::time::advance(INTERVAL).await;
        }
        begin.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn node_waits_only_while_others_may_be_starting() {
        assert_eq!(duration(false, &[(0, 1)]).await, 0, "no seeds");
        assert_eq!(
            duration(false, &[(1, 3)]).await,
            0,
            "a running cluster with a dead seed"
        );
        assert_eq!(duration(true, &[(0, 1)]).await, 400, "the only seed");
        assert_eq!(duration(false, &[(2, 1), (0, 3), (0, 8)]).await, 600, "late seeds");
        assert_eq!(duration(true, &[(1, 1)]).await, 3000, "a seed that never comes");
    }
}

//! Joins the summaries of nodes. A name that one node knows applies to the blobs of all.

use std::collections::{BTreeMap, HashMap, HashSet};

use nydus_control::socket::status::{Cluster, Item, Node, NodeState, Problem, Traffic, Transfer};

use super::summary::Summary;
use crate::names::{Key, MIN_SIZE, Name, Rank};

const MAX_ITEMS: usize = 200;
const MAX_TRANSFERS: usize = 500;
const UNNAMED: &str = "(blobs without a known name)";
const NO_INDEXER: &str = "finds no running indexer in the cluster, so new images get no index; see the indexer's pod";

#[derive(Debug)]
pub(super) struct Reported {
    /// As the member list has it.
    pub node: Node,
    pub(super) summary: Summary,
}

/// Merges the nodes' summaries into the cluster's status: which node holds and fetches how much of each image or model.
/// Private names are hidden unless `shows_private`.
pub(crate) fn join(all: &[Reported], shows_private: bool) -> Cluster {
    let names = merge(all);
    let shown = |name: &Name| (name.is_public || shows_private).then(|| name.text.clone());
    let mut by_blob = HashMap::<Key, Vec<usize>>::new();
    for (at, name) in names.iter().enumerate() {
        for blob in name.blobs.keys() {
            by_blob.entry(*blob).or_default().push(at);
        }
    }
    let mut items: Vec<Item> = names
        .iter()
        .map(|name| Item {
            name: shown(name),
            size: name.size(),
            held: Vec::new(),
        })
        .collect();

    let mut transfers = Vec::new();
    let mut problems = Vec::new();
    for (node, Reported { summary, .. }) in all.iter().enumerate() {
        let mut held = BTreeMap::<usize, u64>::new();
        for (blob, bytes) in &summary.held {
            for at in by_blob.get(blob).into_iter().flatten() {
                let sum = held.entry(*at).or_default();
                *sum = sum.saturating_add(names[*at].blobs[blob].min(*bytes));
            }
        }
        for (at, bytes) in held.iter().filter(|(_, bytes)| **bytes > 0) {
            items[*at].held.push((node, *bytes));
        }

        let mut running = BTreeMap::<Option<usize>, Transfer>::new();
        for fetching in &summary.fetching {
            // Of the images that share a layer, one that this node has been asked for names the transfer.
            let is_own = |at: &&usize| summary.names.iter().any(|own| own.key == names[**at].key);
            let at = by_blob
                .get(&fetching.blob)
                .and_then(|all| all.iter().find(is_own).or(all.first()))
                .copied();
            let transfer = running.entry(at).or_insert_with(|| Transfer {
                node,
                name: at.map_or_else(|| Some(UNNAMED.into()), |at| items[at].name.clone()),
                size: at.map_or(0, |at| items[at].size),
                held: at.and_then(|at| held.get(&at).copied()).unwrap_or(0),
                is_prefetch: true,
                reads_origin: false,
            });
            transfer.is_prefetch &= fetching.is_prefetch;
            transfer.reads_origin |= fetching.reads_origin;
        }
        transfers.extend(running.into_values());

        let mut texts = summary.problems.clone();
        // Failed reads are a node's first problem. Their images are reported apart, because they may be private.
        if let Some(first) = texts
            .first_mut()
            .filter(|_| shows_private && !summary.unreadable.is_empty())
        {
            *first = format!("{first}; affected: {}", summary.unreadable.join(", "));
        }
        problems.extend(texts.into_iter().map(|text| Problem { node, text }));
    }
    problems.extend(slow_nodes(all));
    let indexer = all.iter().find_map(|one| one.summary.indexer.clone());
    if indexer.is_none() && all.first().is_some_and(|own| own.summary.misses_indexer) {
        let text = NO_INDEXER.to_owned();
        problems.push(Problem { node: 0, text });
    }

    items.retain(|item| !item.held.is_empty());
    items.sort_by_cached_key(|item| (std::cmp::Reverse(item.size), item.name.clone()));
    let more_items = items.len().saturating_sub(MAX_ITEMS);
    items.truncate(MAX_ITEMS);
    transfers.truncate(MAX_TRANSFERS);

    let traffic = all
        .iter()
        .map(|one| one.summary.traffic)
        .fold(Traffic::default(), Traffic::plus);
    let saved = traffic.served.saturating_sub(traffic.cost());
    Cluster {
        nodes: nodes(all),
        traffic,
        saved,
        items,
        more_items,
        transfers,
        problems,
        indexer,
        ..Cluster::default()
    }
}

/// Names the nodes that their peers pass over. One that is down has a problem already.
fn slow_nodes(all: &[Reported]) -> Vec<Problem> {
    let reporters_of = |slow: &Reported| -> Vec<usize> {
        (0..all.len())
            .filter(|at| all[*at].summary.slow_peers.contains(&slow.node.address))
            .collect()
    };
    let reporters: Vec<Vec<usize>> = all.iter().map(reporters_of).collect();
    let problem = |(node, own): (usize, &Vec<usize>)| {
        // To a slow node all others seem slow, so a reporter with more complaints against itself does not count.
        let peers = match own
            .iter()
            .filter(|reporter| reporters[**reporter].len() <= own.len())
            .count()
        {
            0 => return None,
            1 => "1 peer passes".to_owned(),
            count => format!("{count} peers pass"),
        };
        let text = format!(
            "is slow or does not deliver, so {peers} it over; check its link, load, disk and route to the registry"
        );
        (all[node].node.state == NodeState::Ready).then_some(Problem { node, text })
    };
    reporters.iter().enumerate().filter_map(problem).collect()
}

fn nodes(all: &[Reported]) -> Vec<Node> {
    let describe = |Reported { node, summary }: &Reported| {
        let is_unique = all.iter().filter(|other| other.summary.name == summary.name).count() == 1;
        let name = if is_unique && !summary.name.is_empty() {
            &summary.name
        } else {
            &node.address
        };
        let Summary {
            traffic, stored, room, ..
        } = *summary;
        Node {
            name: name.clone(),
            traffic,
            stored,
            room,
            ..node.clone()
        }
    };
    all.iter().map(describe).collect()
}

/// Merges the display names that the nodes have for blobs. A repository keeps only the blobs that no image has, and a
/// last entry collects the blobs without a name.
fn merge(all: &[Reported]) -> Vec<Name> {
    let mut merged = BTreeMap::<Key, Name>::new();
    for name in all.iter().flat_map(|one| &one.summary.names) {
        let known = merged.entry(name.key).or_insert_with(|| name.clone());
        if name.rank > known.rank {
            known.text = name.text.clone();
            known.rank = name.rank;
        }
        known.is_public |= name.is_public;
        known.blobs.extend(&name.blobs);
    }

    let (mut repositories, mut names): (Vec<Name>, Vec<Name>) =
        merged.into_values().partition(|name| name.rank == Rank::Repository);
    let mut named: HashSet<Key> = names.iter().flat_map(|name| name.blobs.keys()).copied().collect();
    for name in repositories.iter_mut() {
        name.blobs.retain(|blob, _| named.insert(*blob));
    }

    // Most repositories are left with only an image configuration, which is too small to be worth a row.
    names.extend(repositories.into_iter().filter(|name| name.size() >= MIN_SIZE));

    let mut rest = Name::default();
    rest.text = UNNAMED.into();
    rest.is_public = true;
    for (blob, bytes) in all
        .iter()
        .flat_map(|one| &one.summary.held)
        .filter(|(blob, _)| !named.contains(blob))
    {
        let size = rest.blobs.entry(*blob).or_default();
        *size = (*size).max(*bytes);
    }
    names.extend(Some(rest).filter(|rest| rest.size() >= MIN_SIZE));
    names
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn reported(summary: &Value) -> Reported {
        Reported {
            node: Node::default(),
            summary: Summary::decode(summary.to_string().as_bytes()).unwrap(),
        }
    }

    #[test]
    fn slow_node_is_named_and_its_complaints_are_not() {
        let node = |(address, slow): (&str, &[&str])| Reported {
            node: Node {
                address: address.into(),
                ..Node::default()
            },
            ..reported(&json!({"slow_peers": slow}))
        };
        let mut all = [("a", &["c"][..]), ("b", &["c", "gone"]), ("c", &["a", "b"])].map(node);
        let problems = join(&all, false).problems;
        assert!(
            matches!(&problems[..], [Problem { node: 2, text }] if text.contains("2 peers")),
            "{problems:?}"
        );
        all[2].node.state = NodeState::Leaving;
        assert_eq!(join(&all, false).problems, []);
    }

    #[test]
    fn indexer_is_missed_unless_any_node_has_it_and_its_reads_are_no_saving() {
        let own = json!({"misses_indexer": true, "traffic": {"served": 9, "origin": 4, "since": 7}});
        let other = json!({"indexer": {}, "traffic": {"served": 3, "indexer": 3, "since": 5}});
        let all = [own, json!({}), other].map(|summary| reported(&summary));
        assert_eq!(join(&all[..2], false).problems[0].text, NO_INDEXER);
        let whole = join(&all, false);
        assert_eq!((whole.problems.len(), whole.saved, whole.traffic.since), (0, 5, 5));
    }

    #[test]
    fn names_of_one_node_apply_to_all() {
        const MIB: u64 = 1 << 20;
        let image = json!({"key": 1, "text": "r/app:1", "rank": "Full", "blobs": {"1": 4 * MIB, "2": 2 * MIB}});
        let repository = json!({"key": 2, "text": "r/app", "is_open": true, "blobs": {"1": 4 * MIB, "3": 3 * MIB}});
        let all = [
            json!({"names": [image], "held": {"1": 4 * MIB, "2": 2 * MIB}, "traffic": {"served": 9, "origin": 6}}),
            json!({"names": [repository], "held": {"1": MIB, "3": MIB, "4": MIB}, "traffic": {"served": 5},
                   "fetching": [{"blob": 1, "is_prefetch": true, "reads_origin": false}]}),
        ]
        .map(|summary| reported(&summary));
        let item = |name: &str, size, held: &[_]| Item {
            name: Some(name.into()),
            size: size * MIB,
            held: held.into(),
        };
        let full = join(&all, true);
        let public = join(&all, false);
        let rest = [item("r/app", 3, &[(1, MIB)]), item(UNNAMED, 1, &[(1, MIB)])];
        assert_eq!(
            full.items,
            [&[item("r/app:1", 6, &[(0, 6 * MIB), (1, MIB)])][..], &rest].concat()
        );
        assert_eq!(
            (full.saved, full.transfers[0].name.as_deref(), full.transfers[0].held),
            (8, Some("r/app:1"), MIB)
        );
        assert!(!serde_json::to_string(&public).unwrap().contains("app:1") && public.items[1..] == rest);
    }
}

//! Brings the main journal of an earlier release to this release's format.
//!
//! That happens in memory, and the next change saves it with one rename. 0.1.4 drops the version when it saves, so a
//! step must leave the records of that release as they are.

use super::{PullMode, Records};

const VERSION: u32 = 1;

pub(super) fn run(records: &mut Records) {
    let has_edits = records.kept.has_snapshotter || !records.pulls.config.is_empty();
    if records.version.is_none() && has_edits {
        // Releases that recorded no mode always pulled locally from a list.
        records.kept.pull_mode.get_or_insert(PullMode::LocalForHosts);
    }
    records.version = Some(VERSION);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_old_installation_gets_a_pull_mode() {
        for (stored, mode) in [
            (
                json!({"kept": {"has_snapshotter": true}}),
                Some(PullMode::LocalForHosts),
            ),
            (
                json!({"kept": {"has_snapshotter": true, "pull_mode": "transfer"}}),
                Some(PullMode::Transfer),
            ),
            (json!({"version": 1, "kept": {"has_snapshotter": true}}), None),
            (json!({}), None),
        ] {
            let mut records: Records = serde_json::from_value(stored.clone()).expect("records");
            run(&mut records);
            assert_eq!((records.version, records.kept.pull_mode), (Some(1), mode), "{stored}");
        }
    }
}

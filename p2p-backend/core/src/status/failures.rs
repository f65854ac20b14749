//! The images that this node's containers could not read. The mirror cannot tell by itself, because nydusd has other
//! sources.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use nydus_control::socket::status::{RECENT_FAILURE, UnreadableImage};

use crate::names::shortened;

const MAX_ENTRIES: usize = 1024;

/// Until when each image and cause is shown.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<(String, String), Instant>);

impl Failures {
    /// Adds a report, and forgets what is no longer recent. An image stays although it is not reported again: the error
    /// may have ended its last container.
    pub(crate) fn update(&mut self, reported: Vec<UnreadableImage>, now: Instant) {
        for UnreadableImage { image, cause, age } in reported {
            let until = now + Duration::from_secs(RECENT_FAILURE.saturating_sub(age));
            self.0.insert((shortened(&image), shortened(&cause)), until);
            if self.0.len() > MAX_ENTRIES {
                self.0.pop_last();
            }
        }
        self.0.retain(|_, until| now < *until);
    }

    pub(crate) fn images(&self) -> BTreeSet<String> {
        self.0.keys().map(|(image, _)| image.clone()).collect()
    }

    /// Names no image, because anyone may see it.
    pub(super) fn problem(&self) -> Option<String> {
        let causes: BTreeSet<&str> = self.0.keys().map(|(_, cause)| cause.as_str()).collect();
        let causes = Vec::from_iter(causes).join(", ");
        (!self.0.is_empty())
            .then(|| format!("failed reads gave containers I/O errors ({causes}); run `shoal-node doctor` there"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_shown_while_it_is_recent() {
        let mut failures = Failures::default();
        let now = Instant::now();
        failures.update(
            vec![UnreadableImage {
                image: "r/app".into(),
                cause: "denied".into(),
                age: RECENT_FAILURE - 2,
            }],
            now,
        );
        failures.update(Vec::new(), now + Duration::from_secs(1));
        assert!(failures.problem().is_some_and(|text| text.contains("denied")));
        failures.update(Vec::new(), now + Duration::from_secs(2));
        assert_eq!(failures.problem(), None);
    }
}

//! Decides whether Docker's pulls of unconverted images may skip layers.
//!
//! `docker save` exports with containerd's `WithSkipMissing`: it leaves out what the content store lacks, succeeds, and
//! asks no snapshotter. So an export is whole only if the pull has skipped nothing.

use nydus_host::private;

use crate::docker::{Docker, Launch};
use crate::layout::Layout;

/// The content of [`Layout::docker_pulls`] on a host whose Docker was lazy before an upgrade.
const LAZY: &str = "lazy\n";
const WHOLE: &str = "whole\n";

/// Returns whether they skip layers. `setting` is `image.lazy_docker_pulls`. Blocks.
pub fn are_lazy(layout: &Layout, setting: Option<bool>) -> bool {
    setting.unwrap_or_else(|| match std::fs::read_to_string(layout.docker_pulls()) {
        Ok(recorded) => recorded == LAZY,
        // A database without the file is of a release that always skipped them.
        Err(_) => {
            let docker = Docker::of(Launch::running().unwrap_or_default());
            layout.records().exists() && docker.is_ok_and(|docker| docker.uses_snapshotter)
        }
    })
}

/// Does the same before the database is opened, and keeps the answer for the starts that find one. Blocks.
pub(crate) fn settle(layout: &Layout, setting: Option<bool>) -> bool {
    let are_lazy = are_lazy(layout, setting);
    // A setting ends what an upgrade has kept.
    let recorded = if are_lazy && setting.is_none() { LAZY } else { WHOLE };
    let path = layout.docker_pulls();
    let is_recorded = std::fs::read_to_string(&path).is_ok_and(|text| text == recorded);
    if !is_recorded && let Err(error) = private::write(&path, recorded) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "cannot record whether Docker's pulls are lazy; set image.lazy_docker_pulls"
        );
    }
    are_lazy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_host_stays_whole_and_a_setting_ends_what_was_kept() {
        let root = tempfile::tempdir().unwrap();
        let layout = Layout::new(root.path());
        assert!(!settle(&layout, None));
        assert_eq!(std::fs::read_to_string(layout.docker_pulls()).unwrap(), WHOLE);

        std::fs::write(layout.docker_pulls(), LAZY).unwrap();
        assert!(settle(&layout, None) && settle(&layout, None));
        assert!(settle(&layout, Some(true)));
        assert!(!settle(&layout, None));
    }
}

//! The unit that finishes a retirement once the last container has gone.

use std::path::Path;

use anyhow::Result;

use crate::files;
use crate::reload;
use crate::service::systemctl;

pub(crate) const UNIT: &str = "shoal-retire.service";
pub(crate) const UNIT_FILE: &str = "/etc/systemd/system/shoal-retire.service";

pub(crate) fn is_under_way() -> bool {
    Path::new(UNIT_FILE).exists()
}

/// Ends a retirement. The caller holds the lock, so the unit is between two steps.
pub(crate) fn cancel() -> Result<()> {
    if is_under_way() {
        systemctl(&["stop", UNIT])?;
        unschedule()?;
        say!("cancelled the removal of Shoal");
    }
    Ok(())
}

/// Deletes the unit. Its process, which may be this one, ends when it sees that.
pub(crate) fn unschedule() -> Result<()> {
    if is_under_way() {
        systemctl(&["disable", "--no-reload", UNIT])?;
        files::replace(Path::new(UNIT_FILE), None, 0)?;
        reload::if_harmless()?;
    }
    Ok(())
}

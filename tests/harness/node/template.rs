//! The shipped template of nydusd.

use anyhow::Result;
use nydus_test_support::mirror::Mirror;
use serde_json::{Value, json};

/// Returns it with this mirror or none, and independent of the machine's free space.
pub fn shipped(mirror: Option<&Mirror>) -> Result<Value> {
    let mut template: Value = serde_json::from_str(include_str!("../../../config/nydusd-config.json"))?;
    let entry =
        |mirror: &Mirror| json!({"host": mirror.url(), "ping_url": format!("http://{}/healthy", mirror.health_listen)});
    template["device"]["backend"]["config"]["mirrors"] = mirror.into_iter().map(entry).collect();
    template["device"]["cache"]["config"]["keep_free"] = json!("0%");
    Ok(template)
}

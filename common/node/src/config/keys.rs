//! The keys of upstream's config.toml that have no effect here, and its values for "unset".

use anyhow::{Result, bail};
use toml::{Table, Value};

const UNSUPPORTED: &str = "it is not supported yet and has no effect";
const ROTATION: &str = "this log is not rotated by the program: use logrotate or log_to_stdout";
const MEMORY: &str = "to limit nydusd's memory, set MemoryMax= in a drop-in of nydus-snapshotter.service";
const SCRAPE: &str = "metrics are collected at each scrape";
const UNUSED: &str = "upstream ignores it too";
const RENEWAL: &str = "credentials are renewed when a registry rejects them";

/// Setting one of these logs a warning with its reason.
const IGNORED: &[(&str, &str)] = &[
    ("system.debug.daemon_cpu_profile_duration_secs", UNSUPPORTED),
    ("system.debug.pprof_address", UNSUPPORTED),
    ("daemon.failover_policy", UNSUPPORTED),
    ("cgroup.enable", MEMORY),
    ("cgroup.memory_limit", MEMORY),
    ("log.log_rotation_max_size", ROTATION),
    ("log.log_rotation_max_backups", ROTATION),
    ("log.log_rotation_max_age", ROTATION),
    ("log.log_rotation_local_time", ROTATION),
    ("log.log_rotation_compress", ROTATION),
    ("metrics.hung_io_interval", SCRAPE),
    ("metrics.collect_interval", SCRAPE),
    ("remote.convert_vpc_registry", UNUSED),
    ("remote.auth.credential_renewal_interval", RENEWAL),
    ("cache_manager.disable", UNUSED),
    ("cache_manager.gc_period", UNUSED),
    ("image.public_key_file", UNSUPPORTED),
    ("experimental.enable_backend_source", RENEWAL),
    ("experimental.tarfs.mount_tarfs_on_host", UNSUPPORTED),
    ("experimental.tarfs.tarfs_hint", UNSUPPORTED),
    ("experimental.tarfs.max_concurrent_proc", UNSUPPORTED),
    ("experimental.tarfs.export_mode", UNSUPPORTED),
];

/// Setting one of these is an error, because ignoring it would not give the requested behavior.
const REJECTED: &[(&str, &str)] = &[
    ("snapshot.enable_kata_volume", "Kata volumes are not supported"),
    (
        "image.validate_signature",
        "signatures of bootstraps are not checked yet",
    ),
    ("experimental.tarfs.enable_tarfs", "tarfs is not supported yet"),
];

/// Returns `table` without those keys, and without the empty strings and zeros that upstream treats as unset. `prefix`
/// is its dotted path. A value must have the type of its default: serde would also fill a table from a list.
pub(super) fn in_effect(prefix: &str, table: Table, defaults: &Table, warnings: &mut Vec<String>) -> Result<Table> {
    let mut kept = Table::new();
    for (key, value) in table {
        let path = format!("{prefix}{key}");
        let reason = |list: &[(&str, &'static str)]| list.iter().find(|(name, _)| *name == path).map(|(_, why)| *why);
        let default = defaults.get(&key);
        if let Some(default) = default.filter(|default| !default.same_type(&value)) {
            bail!("key {path} must be {}, found {}", type_name(default), value.type_str());
        }
        if let Value::Table(inner) = value {
            let defaults = default.and_then(Value::as_table).cloned().unwrap_or_default();
            let prefix = format!("{path}.");
            let inner = in_effect(&prefix, inner, &defaults, warnings)?;
            if !inner.is_empty() || !IGNORED.iter().any(|(name, _)| name.starts_with(&prefix)) {
                kept.insert(key, inner.into());
            }
            continue;
        }
        match (value, reason(IGNORED), reason(REJECTED)) {
            (value, ..) if is_unset(&value) => {}
            (Value::Boolean(false), Some(_), _) | (Value::Boolean(false), _, Some(_)) => {}
            (_, Some(why), _) => warnings.push(format!("key {path} is ignored: {why}")),
            (_, _, Some(why)) => bail!("{path}: {why}: set it to false"),
            (value, None, None) => drop(kept.insert(key, value)),
        }
    }
    Ok(kept)
}

fn is_unset(value: &Value) -> bool {
    value.as_str() == Some("") || value.as_integer() == Some(0)
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Boolean(_) => "true or false",
        Value::String(_) => "a quoted string",
        Value::Array(_) => "a list of quoted strings in brackets",
        Value::Table(_) => "a table",
        _ => "a number",
    }
}

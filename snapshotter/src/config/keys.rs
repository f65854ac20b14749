//! The keys of config.toml, with their types and support status.

use toml::{Table, Value};

use super::ConfigError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Type {
    Bool,
    Int,
    Text,
    Texts,
    /// A number, or a string such as `10%`.
    Amount,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Support {
    Supported,
    /// Has no effect; setting it logs a warning with this reason.
    Ignored(&'static str),
    /// Setting it is an error, because ignoring it would not give the requested behavior.
    Rejected(&'static str),
}

use Support::{Ignored, Rejected, Supported};
use Type::{Amount, Bool, Int, Text, Texts};

const UNSUPPORTED: &str = "it is not supported yet and has no effect";
const ROTATION: &str = "this log is not rotated by the program: use logrotate or log_to_stdout";

const KEYS: &[(&str, Type, Support)] = &[
    ("version", Int, Supported),
    ("root", Text, Supported),
    ("address", Text, Supported),
    ("uid", Int, Supported),
    ("gid", Int, Supported),
    ("daemon_mode", Text, Supported),
    ("cleanup_on_close", Bool, Supported),
    ("containerd.address", Text, Supported),
    ("kubernetes.events", Bool, Supported),
    ("kubernetes.node_name", Text, Supported),
    ("mirror.data_dir", Text, Supported),
    ("mirror.lend_hosts", Bool, Supported),
    ("mirror.share_content", Bool, Supported),
    ("system.enable", Bool, Supported),
    ("system.address", Text, Supported),
    ("system.uid", Int, Supported),
    ("system.gid", Int, Supported),
    (
        "system.debug.daemon_cpu_profile_duration_secs",
        Int,
        Ignored(UNSUPPORTED),
    ),
    ("system.debug.pprof_address", Text, Ignored(UNSUPPORTED)),
    ("daemon.nydusd_config", Text, Supported),
    ("daemon.nydusd_path", Text, Supported),
    ("daemon.nydusimage_path", Text, Supported),
    ("daemon.fs_driver", Text, Supported),
    ("daemon.recover_policy", Text, Supported),
    ("daemon.threads_number", Int, Supported),
    ("daemon.log_rotation_size", Int, Supported),
    ("daemon.failover_policy", Text, Ignored(UNSUPPORTED)),
    (
        "cgroup.enable",
        Bool,
        Ignored("to limit nydusd's memory, set MemoryMax= in a drop-in of nydus-snapshotter.service"),
    ),
    (
        "cgroup.memory_limit",
        Amount,
        Ignored("to limit nydusd's memory, set MemoryMax= in a drop-in of nydus-snapshotter.service"),
    ),
    ("log.log_to_stdout", Bool, Supported),
    ("log.level", Text, Supported),
    ("log.dir", Text, Supported),
    ("log.log_rotation_max_size", Int, Ignored(ROTATION)),
    ("log.log_rotation_max_backups", Int, Ignored(ROTATION)),
    ("log.log_rotation_max_age", Int, Ignored(ROTATION)),
    ("log.log_rotation_local_time", Bool, Ignored(ROTATION)),
    ("log.log_rotation_compress", Bool, Ignored(ROTATION)),
    ("metrics.address", Text, Supported),
    (
        "metrics.hung_io_interval",
        Text,
        Ignored("metrics are collected at each scrape"),
    ),
    (
        "metrics.collect_interval",
        Text,
        Ignored("metrics are collected at each scrape"),
    ),
    ("remote.convert_vpc_registry", Bool, Ignored("upstream ignores it too")),
    ("remote.skip_ssl_verify", Bool, Supported),
    ("remote.mirrors_config.dir", Text, Supported),
    ("remote.auth.enable_kubeconfig_keychain", Bool, Supported),
    ("remote.auth.kubeconfig_path", Text, Supported),
    ("remote.auth.enable_cri_keychain", Bool, Supported),
    ("remote.auth.image_service_address", Text, Supported),
    ("remote.auth.enable_kubelet_credential_providers", Bool, Supported),
    ("remote.auth.credential_provider_config", Text, Supported),
    ("remote.auth.credential_provider_bin_dir", Text, Supported),
    (
        "remote.auth.credential_renewal_interval",
        Text,
        Ignored("credentials are renewed when a registry rejects them"),
    ),
    ("snapshot.enable_nydus_overlayfs", Bool, Supported),
    ("snapshot.nydus_overlayfs_path", Text, Supported),
    (
        "snapshot.enable_kata_volume",
        Bool,
        Rejected("Kata volumes are not supported: set it to false"),
    ),
    ("snapshot.sync_remove", Bool, Supported),
    ("snapshot.enable_overlayfs_volatile", Bool, Supported),
    ("cache_manager.disable", Bool, Ignored("upstream ignores it too")),
    ("cache_manager.gc_period", Text, Ignored("upstream ignores it too")),
    ("cache_manager.cache_dir", Text, Supported),
    ("image.index_keys", Texts, Supported),
    ("image.index_repository", Text, Supported),
    ("image.index_repository_auth", Text, Supported),
    ("image.index_repository_key", Text, Supported),
    ("image.lazy_docker_pulls", Bool, Supported),
    ("image.public_key_file", Text, Ignored(UNSUPPORTED)),
    (
        "image.validate_signature",
        Bool,
        Rejected("signatures of bootstraps are not checked yet: set it to false"),
    ),
    ("experimental.enable_stargz", Bool, Supported),
    ("experimental.enable_referrer_detect", Bool, Supported),
    ("experimental.enable_index_detect", Bool, Supported),
    ("experimental.enable_cluster_index", Bool, Supported),
    (
        "experimental.enable_backend_source",
        Bool,
        Ignored("nydusd always requests a new credential when the one in its root-only file is rejected"),
    ),
    (
        "experimental.tarfs.enable_tarfs",
        Bool,
        Rejected("tarfs is not supported yet: set it to false"),
    ),
    ("experimental.tarfs.mount_tarfs_on_host", Bool, Ignored(UNSUPPORTED)),
    ("experimental.tarfs.tarfs_hint", Bool, Ignored(UNSUPPORTED)),
    ("experimental.tarfs.max_concurrent_proc", Int, Ignored(UNSUPPORTED)),
    ("experimental.tarfs.export_mode", Text, Ignored(UNSUPPORTED)),
];

/// A configuration file with checked types.
#[derive(Debug, Default)]
pub(super) struct Keys(Table);

impl Keys {
    /// Checks all keys, and returns a warning for each that has no effect.
    pub(super) fn check(table: Table) -> Result<(Self, Vec<String>), ConfigError> {
        let mut warnings = Vec::new();
        walk("", &table, &mut warnings)?;
        Ok((Self(table), warnings))
    }

    pub(super) fn text(&self, path: &str) -> Option<&str> {
        // As upstream, treat an empty string as unset.
        self.value(path)?.as_str().filter(|text| !text.is_empty())
    }

    pub(super) fn texts(&self, path: &str) -> impl Iterator<Item = &str> {
        let all = self.value(path).and_then(Value::as_array).into_iter().flatten();
        all.filter_map(Value::as_str).filter(|text| !text.is_empty())
    }

    pub(super) fn flag(&self, path: &str) -> Option<bool> {
        self.value(path)?.as_bool()
    }

    pub(super) fn number(&self, path: &str) -> Option<i64> {
        self.value(path)?.as_integer()
    }

    fn value(&self, path: &str) -> Option<&Value> {
        debug_assert!(
            KEYS.iter()
                .any(|(known, _, support)| *known == path && *support == Supported),
            "{path} is not listed as supported"
        );
        let mut keys = path.split('.');
        let mut value = self.0.get(keys.next()?)?;
        for key in keys {
            value = value.get(key)?;
        }
        Some(value)
    }
}

/// Checks the keys of `table` against [`KEYS`], recursively. `prefix` is the dotted path of the table.
fn walk(prefix: &str, table: &Table, warnings: &mut Vec<String>) -> Result<(), ConfigError> {
    for (key, value) in table {
        let path = if prefix.is_empty() {
            key.clone()
        } else {
            format!("{prefix}.{key}")
        };
        if let Some((_, wanted, support)) = KEYS.iter().find(|(known, ..)| *known == path) {
            if !has_type(*wanted, value) {
                return Err(ConfigError::Type {
                    key: path,
                    wanted: wanted.name(),
                    got: value.type_str(),
                });
            }
            match support {
                Ignored(why) if is_set(value) => warnings.push(format!("key {path} is ignored: {why}")),
                Rejected(why) if is_set(value) => {
                    return Err(ConfigError::Value {
                        key: path,
                        why: (*why).to_owned(),
                    });
                }
                _ => {}
            }
        } else if KEYS.iter().any(|(known, ..)| known.starts_with(&format!("{path}."))) {
            match value {
                Value::Table(inner) => walk(&path, inner, warnings)?,
                _ => {
                    return Err(ConfigError::Type {
                        key: path,
                        wanted: "a table",
                        got: value.type_str(),
                    });
                }
            }
        } else {
            warnings.push(format!("key {path} is unknown and ignored: is it misspelt?"));
        }
    }
    Ok(())
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Bool => "true or false",
            Int => "a number",
            Text => "a quoted string",
            Texts => "a list of quoted strings in brackets",
            Amount => "a number or a quoted string",
        }
    }
}

fn has_type(wanted: Type, value: &Value) -> bool {
    match wanted {
        Bool => value.is_bool(),
        Int => value.is_integer(),
        Text => value.is_str(),
        Texts => value.as_array().is_some_and(|all| all.iter().all(Value::is_str)),
        Amount => value.is_integer() || value.is_str(),
    }
}

/// Whether a value differs from the empty string, false and zero, which sample files use for "unset".
fn is_set(value: &Value) -> bool {
    match value {
        Value::Boolean(flag) => *flag,
        Value::Integer(number) => *number != 0,
        Value::String(text) => !text.is_empty(),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file with one key.
    fn file(key: &str, value: Value) -> Table {
        let mut parts = key.rsplit('.');
        let mut table = Table::new();
        table.insert(parts.next().expect("a key").to_owned(), value);
        for part in parts {
            table = Table::from_iter([(part.to_owned(), Value::Table(table))]);
        }
        table
    }

    #[test]
    fn wrong_type_error_names_key() {
        let values = [
            Value::Boolean(true),
            Value::Integer(7),
            Value::Float(1.5),
            Value::String("text".to_owned()),
            Value::Array(vec![Value::Integer(1)]),
            Value::Table(Table::from_iter([("x".to_owned(), Value::Integer(1))])),
            Value::Datetime("2026-01-02".parse().expect("a date")),
        ];
        for (key, wanted, _) in KEYS {
            for value in values.iter().filter(|value| !has_type(*wanted, value)) {
                let error = Keys::check(file(key, value.clone())).expect_err(key).to_string();
                assert!(
                    error.contains(key) && error.contains(wanted.name()),
                    "{key} = {value}: {error}"
                );
            }
        }
    }

    #[test]
    fn table_rejects_scalar_value() {
        for (key, ..) in KEYS {
            let Some((table, _)) = key.rsplit_once('.') else {
                continue;
            };
            let error = Keys::check(file(table, Value::Integer(1)))
                .expect_err(table)
                .to_string();
            assert!(error.contains(table) && error.contains("a table"), "{table}: {error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_toml_never_panics(text in "[a-z_.\\[\\]=\"0-9\n ]{0,80}") {
            if let Ok(table) = text.parse::<Table>() {
                let _ = Keys::check(table);
            }
        }
    }
}

//! The command that a container of an image runs, from the image's configuration.

use std::path::PathBuf;

use serde_json::Value;

/// A command and its search paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Command {
    /// The entry point and its arguments.
    pub words: Vec<String>,
    /// `PATH`.
    pub path: Vec<PathBuf>,
    /// The working directory.
    pub directory: PathBuf,
    /// The locale that programs load.
    pub locale: Option<String>,
    /// `PYTHONPATH`.
    pub python_path: Vec<PathBuf>,
}

/// The default if the image sets no `PATH`.
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

impl Command {
    /// Reads the command from an OCI or Docker image configuration; `None` if there is none.
    pub(crate) fn of(config: &Value) -> Option<Self> {
        let config = config.get("config")?;
        let list = |key: &str| {
            config
                .get(key)
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str)
        };
        let words: Vec<String> = list("Entrypoint").chain(list("Cmd")).map(str::to_owned).collect();
        let variable = |name: &str| list("Env").find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let paths = |value: &str| {
            value
                .split(':')
                .filter(|path| path.starts_with('/'))
                .map(PathBuf::from)
                .collect()
        };
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"]
            .into_iter()
            .find_map(variable)
            .filter(|name| !name.is_empty());
        let directory = config.get("WorkingDir").and_then(Value::as_str).unwrap_or_default();
        (!words.is_empty()).then(|| Self {
            words,
            path: paths(variable("PATH").unwrap_or(DEFAULT_PATH)),
            directory: PathBuf::from("/").join(directory),
            locale: locale.filter(|name| !matches!(*name, "C" | "POSIX")).map(str::to_owned),
            python_path: variable("PYTHONPATH").map(paths).unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn command_is_read_from_config() {
        let config = json!({"config": {
            "Entrypoint": ["/entry.sh"], "Cmd": ["server", "--port=1"], "WorkingDir": "/app",
            "Env": ["PATH=/opt/bin:/bin", "LANG=C.UTF-8", "PYTHONPATH=/app/lib::relative"],
        }});
        let command = Command::of(&config).unwrap();
        assert_eq!(command.words, ["/entry.sh", "server", "--port=1"]);
        assert_eq!(command.path, [PathBuf::from("/opt/bin"), "/bin".into()]);
        assert_eq!(
            (command.directory, command.locale),
            ("/app".into(), Some("C.UTF-8".into()))
        );
        assert_eq!(command.python_path, [PathBuf::from("/app/lib")]);
        for none in [
            json!({}),
            json!({"config": null}),
            json!({"config": {"Cmd": null, "Env": 7}}),
        ] {
            assert_eq!(Command::of(&none), None, "{none}");
        }
    }
}

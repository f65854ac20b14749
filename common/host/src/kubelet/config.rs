//! Computes kubelet's effective settings as its `cmd/kubelet/app/server.go` does: the file, then the drop-ins, then the
//! flags.

use std::fs;
use std::path::{Path, PathBuf};

use crate::input::if_exists;
use serde_json::{Map, Value, json};

use super::{Amount, Kubelet, Signal, read_text};
use crate::text;
use crate::units::{Share, Size};

const HARD: &str = "evictionHard";
const SOFT: &str = "evictionSoft";
const RECLAIM: &str = "evictionMinimumReclaim";
const HIGH: &str = "imageGCHighThresholdPercent";
const LOW: &str = "imageGCLowThresholdPercent";
const NODEFS: &str = "nodefs.available";
const IMAGEFS: &str = "imagefs.available";
/// The flags that replace a whole map, each with its key and the sign between a signal and its value.
const MAP_FLAGS: [(&str, &str, char); 3] = [
    ("eviction-hard", HARD, '<'),
    ("eviction-soft", SOFT, '<'),
    ("eviction-minimum-reclaim", RECLAIM, '='),
];
const NUMBER_FLAGS: [(&str, &str); 2] = [("image-gc-high-threshold", HIGH), ("image-gc-low-threshold", LOW)];

/// Parses a KubeletConfiguration, which is YAML or JSON.
pub fn parse(text: &str) -> Result<Map<String, Value>, String> {
    let text = text::without_bom(text);
    if let Ok(object) = serde_json::from_str(text) {
        return Ok(object);
    }
    let first_line = |error: serde_saphyr::Error| error.to_string().lines().next().unwrap_or_default().to_owned();
    // kubelet reads only the first document, and takes the last value of a repeated key.
    let options = serde_saphyr::options! { duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins };
    let documents = serde_saphyr::from_multiple_with_options::<Value>(text, options).map_err(first_line);
    match documents.map(|documents| documents.into_iter().next().unwrap_or_default()) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(_) => Err("it is not a KubeletConfiguration".to_owned()),
        Err(_) if text.trim().is_empty() => Ok(Map::new()),
        Err(error) => Err(format!("it is not valid YAML or JSON: {error}")),
    }
}

/// Splits a file of arguments or a unit into words, without comments, quotes and escapes.
pub fn words(text: &str) -> Vec<String> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    let words = lines
        .flat_map(str::split_whitespace)
        .map(|word| word.replace(['"', '\'', '\\'], ""));
    words.filter(|word| !word.is_empty()).collect()
}

pub(super) fn read(path: &Path) -> Result<Map<String, Value>, String> {
    parse(&read_text(path)?).map_err(|why| format!("{}: {why}", path.display()))
}

/// The arguments of a program, and where its paths lead.
#[derive(Debug, Clone, Default)]
pub(super) struct CommandLine {
    pub(super) args: Vec<String>,
    pub(super) directory: PathBuf,
    /// Its root directory, if that is not ours.
    pub(super) root: Option<PathBuf>,
}

impl CommandLine {
    pub(super) fn values(&self, name: &str) -> Vec<&str> {
        crate::processes::flag_values(&self.args, &[name])
    }

    /// Returns the path that a flag names, as this process reaches it.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        let path = self.values(name).pop().filter(|path| !path.is_empty())?;
        Some(self.resolve(path))
    }

    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        let absolute = self.directory.join(path);
        match (&self.root, absolute.strip_prefix("/")) {
            (Some(root), Ok(relative)) => root.join(relative),
            _ => absolute,
        }
    }
}

/// The settings so far, and where those for the disk come from.
#[derive(Debug)]
struct Merged {
    settings: Value,
    sources: Vec<String>,
}

impl Merged {
    /// Applies a JSON merge patch, as kubelet does with a drop-in.
    fn patch(&mut self, source: &str, patch: Map<String, Value>) {
        if [HARD, SOFT, RECLAIM, HIGH, LOW]
            .iter()
            .any(|key| patch.contains_key(*key))
        {
            self.sources.push(source.to_owned());
        }
        merge(&mut self.settings, Value::Object(patch));
    }

    /// Only this step has defaults for `evictionHard`. A partial map gets none, unless it asks for them.
    fn load(&mut self, path: &Path) -> Result<(), String> {
        let file = read(path)?;
        let is_unset = file.get(HARD).is_none_or(Value::is_null);
        let wants_defaults = file.get("mergeDefaultEvictionSettings") == Some(&Value::Bool(true));
        self.patch(&path.to_string_lossy(), file);
        if is_unset || wants_defaults {
            self.add_defaults();
        }
        Ok(())
    }

    fn add_defaults(&mut self) {
        let defaults = Kubelet::default();
        for (name, signal) in [(NODEFS, defaults.nodefs), (IMAGEFS, defaults.imagefs)] {
            if let Some(Amount::Share(share)) = signal.hard
                && self.settings[HARD][name].is_null()
            {
                merge(&mut self.settings, json!({HARD: {name: share}}));
            }
        }
    }

    fn apply_flags(&mut self, command: &CommandLine) {
        for (flag, key, sign) in MAP_FLAGS {
            let values = command.values(flag);
            if values.is_empty() {
                continue;
            }
            let pairs = values.iter().flat_map(|value| value.split(','));
            let entries = pairs.filter_map(|pair| pair.split_once(sign));
            self.settings[key] = entries.map(|(signal, amount)| (signal.trim(), amount.trim())).collect();
            self.sources.push(format!("--{flag}"));
        }
        for (flag, key) in NUMBER_FLAGS {
            if let Some(percent) = command.values(flag).pop().and_then(|value| value.parse::<u8>().ok()) {
                self.settings[key] = percent.into();
                self.sources.push(format!("--{flag}"));
            }
        }
    }

    fn signal(&self, name: &str) -> Result<Signal, String> {
        let amount = |key: &str| match &self.settings[key][name] {
            Value::Null => Ok(None),
            Value::String(text) => parse_amount(text).map_err(|()| format!("{key} has {text:?} for {name}")),
            number => Ok(number.as_u64().map(Amount::Bytes)),
        };
        Ok(Signal {
            hard: amount(HARD)?,
            soft: amount(SOFT)?,
            minimum_reclaim: amount(RECLAIM)?,
            file_systems: Vec::new(),
        })
    }

    fn percent(&self, key: &str) -> Option<u8> {
        u8::try_from(self.settings[key].as_u64()?).ok()
    }
}

/// Returns the thresholds of a kubelet with this command line, for all file systems.
pub(super) fn effective(command: &CommandLine) -> Result<Kubelet, String> {
    let mut merged = Merged {
        settings: json!({}),
        sources: Vec::new(),
    };
    let file = command.path("config");
    let directory = command.path("config-dir");
    if let Some(path) = &file {
        merged.load(path)?;
    }
    if let Some(directory) = &directory {
        for path in drop_ins(directory, &["conf"])? {
            merged.patch(&path.to_string_lossy(), read(&path)?);
        }
    }
    // Older releases of kubelet have the defaults without a file too.
    if file.is_none() && merged.settings[HARD].is_null() {
        merged.add_defaults();
    }
    merged.apply_flags(command);

    let defaults = Kubelet::default();
    let source = if merged.sources.is_empty() {
        defaults.source
    } else {
        format!("set by {}", merged.sources.join(", "))
    };
    Ok(Kubelet {
        source,
        nodefs: merged.signal(NODEFS)?,
        imagefs: merged.signal(IMAGEFS)?,
        collection_begin: merged.percent(HIGH).unwrap_or(defaults.collection_begin),
        collection_end: merged.percent(LOW).unwrap_or(defaults.collection_end),
    })
}

/// Lists the files with one of these endings in a directory and below it, in lexical order.
pub(super) fn drop_ins(directory: &Path, endings: &[&str]) -> Result<Vec<PathBuf>, String> {
    let mut entries = if_exists(fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>))
        .map_err(|error| format!("{}: {error}", directory.display()))?
        .unwrap_or_default();
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(drop_ins(&path, endings)?);
        } else if endings.iter().any(|ending| path.extension() == Some(ending.as_ref())) {
            files.push(path);
        }
    }
    Ok(files)
}

/// Applies a patch of RFC 7386.
fn merge(target: &mut Value, patch: Value) {
    let Value::Object(entries) = patch else {
        *target = patch;
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in entries {
        merge(&mut target[key.as_str()], value);
    }
}

/// Parses a percentage or a quantity of Kubernetes. "100%" turns a threshold off, as "0%" does.
fn parse_amount(text: &str) -> Result<Option<Amount>, ()> {
    if text == "100%" {
        return Ok(None);
    }
    let amount = if text.ends_with('%') {
        text.parse::<Share>().ok().map(Amount::Share)
    } else {
        // A quantity may have an exponent in place of a unit.
        let number = text.parse::<f64>().ok().map(|bytes| bytes as u64);
        let with_unit = text.parse::<Size>().ok().map(|size| size.0);
        with_unit.or(number).map(Amount::Bytes)
    };
    amount.map(Some).ok_or(())
}

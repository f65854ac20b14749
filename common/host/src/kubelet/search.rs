//! Finds kubelet's process, its arguments, and the file systems that it watches.
//!
//! It needs only what `/proc` shows to every user, because the mirror has no capabilities.

use std::collections::HashMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config::{self, CommandLine, words};
use super::{FileSystem, Kubelet, read_text};
use crate::processes;

const K3S_CONFIG: &str = "/etc/rancher/k3s/config.yaml";
const K3S_DATA: &str = "/var/lib/rancher/k3s";
/// The flag with which k3s starts kubelet before 1.32. Since then, a drop-in has these values.
const K3S_EVICTION: &str = "--eviction-hard=imagefs.available<5%,nodefs.available<5%";
const K3S_RECLAIM: &str = "--eviction-minimum-reclaim=imagefs.available=10%,nodefs.available=10%";
/// All processes are listed at one of so many searches, because containerd and the snapshotter may start after kubelet.
const FULL_SEARCH: u32 = 12;
const SNAPSHOTTER_PREFIX: &str = "io.containerd.snapshotter.v1.";

/// The programs that matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    Kubelet,
    /// It has kubelet within.
    K3s,
    /// The same, of MicroK8s.
    Kubelite,
    Containerd,
    Snapshotter,
}

impl Program {
    /// The kernel keeps 15 characters of a name.
    fn named(name: &str) -> Option<Self> {
        match name {
            "kubelet" => Some(Self::Kubelet),
            "k3s-server" | "k3s-agent" => Some(Self::K3s),
            "kubelite" => Some(Self::Kubelite),
            "containerd" => Some(Self::Containerd),
            "containerd-nydu" => Some(Self::Snapshotter),
            _ => None,
        }
    }

    fn is_kubelet(self) -> bool {
        matches!(self, Self::Kubelet | Self::K3s | Self::Kubelite)
    }
}

/// A process's directory in `/proc`, and the time of its start.
type Identity = (PathBuf, Option<u64>);

#[derive(Debug)]
struct Process {
    found: processes::Process,
    program: Program,
    command: CommandLine,
}

impl Process {
    /// Returns `None` for another program, for one that root has not started, and for one in a container that has
    /// its own process IDs, such as a node of kind.
    fn inspect(found: processes::Process) -> Option<Self> {
        let program = Program::named(&found.name().ok()?)?;
        // The mirror may not look at the program of a root process, and goes by the user alone.
        let is_roots = found.is_started_by_root();
        if !found.is_on_host() || !is_roots.unwrap_or_else(|error| error.kind() == ErrorKind::PermissionDenied) {
            return None;
        }
        let has_own_root = found.has_same_root().is_ok_and(|is_same| !is_same);
        let command = CommandLine {
            args: found.arguments().ok()?,
            directory: found.path().join("cwd").read_link().unwrap_or("/".into()),
            root: has_own_root.then(|| found.path().join("root")),
        };
        let is_query = command.args.iter().any(|arg| arg == "--version" || arg == "dump");
        (!is_query).then_some(Self {
            found,
            program,
            command,
        })
    }

    fn identity(&self) -> Identity {
        (self.found.path().to_owned(), self.found.started())
    }

    /// Returns the command line that its kubelet has.
    fn kubelet_command(&self) -> Result<CommandLine, String> {
        let args = match (self.program, self.command.path("kubelet-args-file")) {
            (Program::K3s, _) => k3s_kubelet_args(&self.k3s_command()?),
            (Program::Kubelite, Some(file)) => words(&read_text(&file)?),
            _ => self.command.args.clone(),
        };
        Ok(CommandLine {
            args,
            ..self.command.clone()
        })
    }

    /// k3s erases its arguments, so they are taken from its files and from its unit.
    fn k3s_command(&self) -> Result<CommandLine, String> {
        let mut args = Vec::new();
        let main = self.command.resolve(K3S_CONFIG);
        let drop_ins = config::drop_ins(&main.with_extension("yaml.d"), &["yaml", "yml"])?;
        for path in main.exists().then_some(main).into_iter().chain(drop_ins) {
            for (key, value) in config::read(&path)? {
                let name = key.trim_end_matches('+');
                // A later file replaces a list, unless its key ends in a plus.
                if name == key {
                    args.retain(|arg: &String| !arg.starts_with(&format!("--{name}=")));
                }
                let values = value.as_array().cloned().unwrap_or(vec![value]);
                args.extend(
                    values
                        .iter()
                        .filter_map(Value::as_str)
                        .map(|text| format!("--{name}={text}")),
                );
            }
        }

        let unit = self.found.units(".service").unwrap_or_default().pop();
        let unit = unit.map(|name| self.command.resolve("/etc/systemd/system").join(name));
        if let Some(unit) = unit.filter(|path| path.exists()) {
            args.extend(words(&read_text(&unit)?));
        }
        args.extend(self.command.args.iter().cloned());
        Ok(CommandLine {
            args,
            ..self.command.clone()
        })
    }

    /// Returns the directories in which it may keep images.
    fn image_directories(&self) -> Vec<PathBuf> {
        let (default_config, default_root) = match self.program {
            Program::Containerd => ("/etc/containerd/config.toml", Some("/var/lib/containerd")),
            Program::Snapshotter => ("/etc/nydus/config.toml", None),
            Program::K3s => {
                let command = self.k3s_command().unwrap_or_default();
                return with_snapshotters(command.resolve(&format!("{}/agent/containerd", k3s_data(&command))));
            }
            Program::Kubelet | Program::Kubelite => return Vec::new(),
        };
        let command = &self.command;
        let file = command.path("config").or(command.path("c"));
        let configured = || {
            let text = read_text(&file.unwrap_or(command.resolve(default_config))).ok()?;
            let table: toml::Table = text.parse().ok()?;
            Some(command.resolve(table.get("root")?.as_str()?))
        };
        let root = command.path("root").or_else(configured);
        let root = root.or(default_root.map(|path| command.resolve(path)));
        root.map(with_snapshotters).unwrap_or_default()
    }
}

/// Adds the directories of containerd's snapshotters, each of which may be a mount point.
fn with_snapshotters(root: PathBuf) -> Vec<PathBuf> {
    let entries = fs::read_dir(&root).into_iter().flatten().flatten();
    let snapshotters = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(SNAPSHOTTER_PREFIX));
    snapshotters.map(|entry| entry.path()).chain([root]).collect()
}

fn k3s_data(k3s: &CommandLine) -> &str {
    k3s.values("data-dir")
        .pop()
        .or(k3s.values("d").pop())
        .unwrap_or(K3S_DATA)
}

/// Follows `pkg/daemons/agent` of k3s: its own settings, and then each `kubelet-arg`.
fn k3s_kubelet_args(k3s: &CommandLine) -> Vec<String> {
    let given = k3s.values("kubelet-arg").into_iter();
    let given: Vec<String> = given.map(|arg| format!("--{}", arg.trim_start_matches('-'))).collect();
    let name = |arg: &str| arg.split('=').next().unwrap_or_default().to_owned();

    let drop_ins = format!("{}/agent/etc/kubelet.conf.d", k3s_data(k3s));
    if k3s.resolve(&drop_ins).is_dir() {
        // k3s has copied the operator's files there.
        let others = given.into_iter().filter(|arg| !name(arg).starts_with("--config"));
        return others.chain([format!("--config-dir={drop_ins}")]).collect();
    }
    let mut args = Vec::from([K3S_EVICTION, K3S_RECLAIM].map(str::to_owned));
    args.retain(|own| given.iter().all(|arg| name(arg) != name(own)));
    args.extend(given);
    args
}

/// Remembers the processes that it has found, so that it need not list all each time.
#[derive(Debug)]
pub(super) struct Search {
    proc: PathBuf,
    known: Vec<PathBuf>,
    searches: u32,
    /// The settings of each kubelet when it was first seen.
    loaded: HashMap<Identity, Kubelet>,
}

impl Default for Search {
    fn default() -> Self {
        Self::within(Path::new("/proc"))
    }
}

impl Search {
    pub(super) fn within(proc: &Path) -> Self {
        Self {
            proc: proc.to_owned(),
            known: Vec::new(),
            searches: 0,
            loaded: HashMap::new(),
        }
    }

    fn processes(&mut self) -> Vec<Process> {
        let running = self.known.iter().cloned().flat_map(processes::Process::at);
        let known: Vec<Process> = running.filter_map(Process::inspect).collect();
        self.searches = (self.searches + 1) % FULL_SEARCH;
        let has_kubelet = known.iter().any(|process| process.program.is_kubelet());
        if known.len() == self.known.len() && has_kubelet && self.searches > 0 {
            return known;
        }
        let all = processes::all_in(&self.proc).into_iter().flatten();
        let found: Vec<Process> = all.filter_map(Process::inspect).collect();
        self.known = found.iter().map(|process| process.found.path().to_owned()).collect();
        found
    }

    /// Returns the node's kubelet. Of several, it takes the one that evicts first.
    pub(super) fn run(&mut self) -> Option<Kubelet> {
        let processes = self.processes();
        let kubelets = processes.iter().filter(|process| process.program.is_kubelet());
        let mut earlier = std::mem::take(&mut self.loaded);
        let all = kubelets.map(|process| {
            let identity = process.identity();
            let mut loaded = earlier.remove(&identity);
            let described = describe(process, &processes, &mut loaded);
            self.loaded.extend(loaded.map(|loaded| (identity, loaded)));
            described.unwrap_or_else(|why| Kubelet::assumed(&format!("its settings are unreadable: {why}")))
        });
        all.max_by_key(strictness)
    }
}

fn strictness(kubelet: &Kubelet) -> u64 {
    kubelet.thresholds(None, 100 << 30).eviction
}

/// `loaded` keeps the first settings. kubelet reads its files only at its start, so until the next one an edit counts
/// only if it is no less strict.
fn describe(process: &Process, all: &[Process], loaded: &mut Option<Kubelet>) -> Result<Kubelet, String> {
    let command = process.kubelet_command()?;
    let written = config::effective(&command).or_else(|why| loaded.clone().ok_or(why))?;
    let loaded = loaded.get_or_insert_with(|| written.clone());
    let mut kubelet = std::cmp::max_by_key(loaded.clone(), written, strictness);
    let root = command.path("root-dir").unwrap_or(command.resolve("/var/lib/kubelet"));
    kubelet.nodefs.file_systems.extend(FileSystem::of(&root));

    // Another runtime than containerd may have its images anywhere.
    let is_runtime = |process: &Process| matches!(process.program, Program::Containerd | Program::K3s);
    let endpoint = command.values("container-runtime-endpoint").pop();
    if all.iter().any(is_runtime)
        && endpoint.is_none_or(|socket| !socket.contains("crio") && !socket.contains("docker"))
    {
        let directories = all.iter().flat_map(Process::image_directories);
        kubelet.imagefs.file_systems = directories.flat_map(|path| FileSystem::of(&path)).collect();
    }
    Ok(kubelet)
}

/// Returns why a kubelet may run although this process has found none.
pub(super) fn obstacle() -> Option<&'static str> {
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
        Some("this program's pod does not see the node's processes")
    } else if !Path::new("/proc/1/comm").exists() {
        Some("/proc hides the node's processes from this program")
    } else {
        None
    }
}

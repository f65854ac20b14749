//! The node's kubelet, and its image endpoint, through which the snapshotter sees pull secrets.

mod unit;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_host::text;
use serde_json::Value;

use crate::containerd::Containerd;
use crate::containerd::kinds::{self, KubeletSettings};
use crate::document::line_end;
use crate::files;
use crate::files::Change;
use crate::http;
use crate::journal::Reader;
use crate::records::Journal;
use crate::reload;
use crate::service::{self, Service};
use crate::settings::names;
use crate::starts;

const KEY: &str = "imageServiceEndpoint";
const FLAG: &str = "image-service-endpoint";
const DROP_IN: &str = "zz-shoal.conf";
const EMPTY: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
/// kubeadm's unit passes this path in a variable, which only a running kubelet shows.
const KUBEADM_CONFIG: &str = "/var/lib/kubelet/config.yaml";
/// How long a kubelet without a health port must run to count as started.
const SETTLED: Duration = Duration::from_secs(10);

#[derive(Debug, Clone)]
pub(crate) struct Kubelet {
    pub(crate) service: Service,
    /// Its configuration and drop-ins. A later one wins.
    files: Vec<PathBuf>,
}

impl Kubelet {
    pub(crate) fn find() -> Result<Option<Self>> {
        let service = match Service::find("kubelet")? {
            Some(running) if running.pid.is_some() => Some(with_starting_unit(running)?),
            stopped => kinds::built_in_kubelet()?.or(stopped),
        };
        Ok(service.map(Self::of))
    }

    pub(crate) fn of(service: Service) -> Self {
        let default = Some(PathBuf::from(KUBEADM_CONFIG)).filter(|path| service.pid.is_none() && path.exists());
        let directory = service.path_flag(&["config-dir"]);
        let entries = directory.into_iter().flat_map(fs::read_dir).flatten().flatten();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        files.retain(|path| path.extension().is_some_and(|ending| ending == "conf"));
        files.sort();
        files.splice(..0, service.path_flag(&["config"]).or(default));
        Self { service, files }
    }

    /// Returns a key's value and the file that has the last word on it.
    fn setting(&self, key: &str) -> Result<Option<(&Path, Value)>> {
        for path in self.files.iter().rev() {
            let file = parse(&files::read(path)?.unwrap_or_default()).with_context(|| path.display().to_string())?;
            if let Some(value) = file.get(key) {
                return Ok(Some((path, value.clone())));
            }
        }
        Ok(None)
    }

    /// Whether its images go through `socket`.
    pub(crate) fn uses(&self, socket: &Path) -> Result<bool> {
        Ok(match self.service.flag(&[FLAG]) {
            Some(endpoint) => names(endpoint, socket),
            // No process shows the flags of that one.
            None if kinds::of_unit(&self.service).facts().hides_kubelet && self.has_own_flag() => true,
            None => self
                .setting(KEY)?
                .is_some_and(|(_, value)| names(value.as_str().unwrap_or_default(), socket)),
        })
    }

    /// Whether its files name an image service other than the runtime's.
    pub(crate) fn has_endpoint(&self) -> Result<bool> {
        let value = |key| anyhow::Ok(self.setting(key)?.map(|(_, value)| value).filter(|value| value != ""));
        Ok(value(KEY)?.is_some() && value(KEY)? != value("containerRuntimeEndpoint")?)
    }

    /// Returns the image service that its files name, unless that is one of `known`.
    pub(crate) fn other_endpoint(&self, known: &[&Path]) -> Result<Option<String>> {
        if self.service.flag(&[FLAG]).is_some() || !self.has_endpoint()? {
            return Ok(None);
        }
        let endpoint = self
            .setting(KEY)?
            .and_then(|(_, value)| value.as_str().map(str::to_owned));
        Ok(endpoint.filter(|endpoint| !known.iter().any(|socket| names(endpoint, socket))))
    }

    /// Whether a restart of containerd restarts it too.
    pub(crate) fn shares_unit(&self, containerd: &Containerd) -> bool {
        self.service.distribution().is_some() && self.service.unit == containerd.service.unit
    }

    /// Whether its unit has the flag from `shoal-node`.
    pub(crate) fn has_own_flag(&self) -> bool {
        self.service
            .own_unit("kubelet")
            .is_some_and(|unit| unit::drop_in(unit).exists())
    }

    /// Returns the changes that make it use `socket`; `None` if only the operator can do that.
    pub(crate) fn additions(&self, socket: &Path) -> Result<Option<Vec<Change>>> {
        let endpoint = endpoint(socket);
        let by_flag = |unit| unit::changes(unit, &self.service, &endpoint).map(Some);
        let unit = match self.service.own_unit("kubelet") {
            Some(unit) if self.has_own_flag() => return by_flag(unit),
            _ if self.uses(socket)? => return Ok(Some(Vec::new())),
            Some(unit) if self.service.flag(&[FLAG]).is_none() => unit,
            _ => return Ok(None),
        };
        let path = self
            .setting(KEY)?
            .map(|(path, _)| path)
            .or(self.files.first().map(PathBuf::as_path));
        match (kinds::of_unit(&self.service).facts().kubelet, path) {
            (KubeletSettings::AsFlag, _) => by_flag(unit),
            (KubeletSettings::InDropIn, _) => match self.service.path_flag(&["config-dir"]) {
                Some(directory) => Self::by_drop_in(&directory, &endpoint).map(Some),
                None => by_flag(unit),
            },
            (KubeletSettings::InItsFiles, Some(path)) if self.knows_key()? => Self::by_edit(path, &endpoint).map(Some),
            (KubeletSettings::InItsFiles, _) if unit::passes_flags(unit, &self.service)? => by_flag(unit),
            (KubeletSettings::InItsFiles, _) => Ok(None),
        }
    }

    /// Tells the operator how to do what [`Self::additions`] cannot.
    pub(crate) fn manual_step(&self, socket: &Path) -> String {
        let flag = flag(socket);
        match (kinds::flags_file(&self.service), &self.service.unit) {
            (Some(file), Some(unit)) => format!("add the line {flag} to {}, and restart {unit}", file.display()),
            _ => format!("start it with {flag}"),
        }
    }

    /// The key came with Kubernetes 1.27.
    fn knows_key(&self) -> Result<bool> {
        let printed = service::output(Command::new(&self.service.program).arg("--version"))?;
        Ok(service::version(&printed).is_none_or(|version| version >= (1, 27)))
    }

    fn by_drop_in(directory: &Path, endpoint: &str) -> Result<Vec<Change>> {
        let path = directory.join(DROP_IN);
        let before = files::read(&path)?;
        let after = edit(EMPTY, Some(endpoint))?;
        Ok(Vec::from_iter(Change::new(&path, before, Some(after))))
    }

    fn by_edit(path: &Path, endpoint: &str) -> Result<Vec<Change>> {
        let before = files::read(path)?.with_context(|| format!("kubelet's {} does not exist", path.display()))?;
        let after = edit(&before, Some(endpoint)).with_context(|| format!("editing {}", path.display()))?;
        Ok(Vec::from_iter(Change::new(path, Some(before), Some(after))))
    }

    /// Restarts a running kubelet, and waits until it is healthy, which it is only with a working image endpoint.
    async fn restart(&self, health: Option<&str>) -> Result<()> {
        let Some(unit) = self.service.own_unit("kubelet").filter(|_| self.service.pid.is_some()) else {
            return Ok(());
        };
        let begin = Instant::now();
        service::restart(unit, async || match health {
            Some(address) => http::get_tcp(address, "/healthz").await.map(drop),
            None => (begin.elapsed() > SETTLED).then_some(()).context("it has exited"),
        })
        .await
    }

    /// Returns the address of the health port, if it answers.
    pub(crate) async fn health(&self) -> Result<Option<String>> {
        let value = |flag: &str, key: &str, default: &str| {
            let set = self.setting(key)?.map(|(_, value)| value.to_string().replace('"', ""));
            let flag = self.service.flag(&[flag]).map(str::to_owned);
            anyhow::Ok(flag.or(set).unwrap_or(default.to_owned()))
        };
        let host = value("healthz-bind-address", "healthzBindAddress", "127.0.0.1")?;
        let address = format!("{host}:{}", value("healthz-port", "healthzPort", "10248")?);
        Ok(http::get_tcp(&address, "/healthz").await.is_ok().then_some(address))
    }
}

/// Gives a running kubelet the unit that has started it. With `kubeletCgroups`, which k0s always sets, it has left that
/// unit's cgroup.
fn with_starting_unit(kubelet: Service) -> Result<Service> {
    const UNIT: &str = "kubelet.service";
    let has_moved = service::has_systemd() && kubelet.own_unit("kubelet").is_none();
    if !has_moved || !kubelet.is_started_by_root().is_ok_and(|is| is) {
        return Ok(kubelet);
    }
    let unit = if service::property(UNIT, "MainPID")?.parse().ok() == kubelet.pid {
        Some(UNIT.to_owned())
    } else if let Some(parent) = kubelet.parent().filter(|parent| parent.own_unit("kubelet").is_some()) {
        parent.unit
    } else {
        // It has outlived the process that started it.
        Service::of_distribution("containerd")?.and_then(|sibling| sibling.unit)
    };
    Ok(Service {
        unit: unit.or(kubelet.unit),
        ..kubelet
    })
}

/// Whether a drop-in of its unit comes or goes with `changes`, or has done so since kubelet last started well.
fn needs_reload(journal: &Journal, changes: &[Change]) -> bool {
    let mut all = journal.pending(Reader::Kubelet).iter().chain(changes);
    all.any(|change| change.path.ends_with(unit::DROP_IN))
}

/// Fails while `changes` need a reload of systemd that has to wait.
pub(crate) fn ensure_changeable(journal: &Journal, changes: &[Change]) -> Result<()> {
    if needs_reload(journal, changes) {
        reload::ensure_possible()?;
    }
    Ok(())
}

/// Has systemd read a drop-in that has come or gone.
pub(crate) fn reload_unit(journal: &Journal) -> Result<()> {
    if needs_reload(journal, &[]) {
        service::systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

/// Returns the changes that stop kubelet from using `socket`.
pub(crate) fn removals(kubelet: Option<&Kubelet>, journal: &Journal, socket: &Path) -> Result<Vec<Change>> {
    let flag = kubelet.and_then(|kubelet| kubelet.service.flag(&[FLAG]));
    let mut paths = kubelet.map(|kubelet| kubelet.files.clone()).unwrap_or_default();
    let drop_in = kubelet
        .and_then(|kubelet| kubelet.service.own_unit("kubelet"))
        .map(unit::drop_in);

    // The flag is ours if it comes from our systemd drop-in, which a killed run may have deleted before the restart.
    let is_being_removed =
        |path: &Path| journal.is_pending(Reader::Kubelet) && journal.history(Reader::Kubelet, path).is_some();
    let is_own_flag = drop_in
        .as_deref()
        .is_some_and(|path| path.exists() || is_being_removed(path));
    paths.extend(drop_in);
    let file = kubelet.and_then(|kubelet| kinds::flags_file(&kubelet.service));
    let place = file.map(|file| format!(" from {}", file.display())).unwrap_or_default();
    let unit = kubelet
        .and_then(|kubelet| kubelet.service.unit.as_deref())
        .unwrap_or("it");
    ensure!(
        is_own_flag || !flag.is_some_and(|endpoint| names(endpoint, socket)),
        "kubelet would not start without the snapshotter: remove its flag --{FLAG}{place}, and restart {unit}"
    );
    let mut changes = Vec::new();
    for path in journal.with_edited(Reader::Kubelet, paths) {
        let Some(before) = files::read(&path)? else { continue };
        if path.ends_with(unit::DROP_IN) || path.ends_with(DROP_IN) {
            changes.extend(Change::new(&path, Some(before), None));
            continue;
        }
        let context = || format!("editing {}", path.display());
        let value = |text: &str| anyhow::Ok(parse(text)?.get(KEY).and_then(Value::as_str).map(str::to_owned));
        let current = value(&before).with_context(context)?;
        if !current.is_some_and(|endpoint| names(&endpoint, socket)) {
            continue;
        }

        // A file without other edits gets its original text back. In any other, only the key is reset.
        let after = match journal.history(Reader::Kubelet, &path) {
            Some(history) if history.is_restorable(Some(&before)) => history.original.clone(),
            history => {
                let original = history.and_then(|history| history.original.as_deref());
                let old = value(original.unwrap_or_default())?;
                Some(edit(&before, old.as_deref().filter(|old| !names(old, socket))).with_context(context)?)
            }
        };
        changes.extend(Change::new(&path, Some(before), after));
    }
    Ok(changes)
}

/// Writes the files and restarts kubelet. If it does not start, it gets its earlier files back.
pub(crate) async fn apply(
    kubelet: Option<&Kubelet>,
    containerd: &Containerd,
    journal: &mut Journal,
    changes: &[Change],
) -> Result<()> {
    if changes.is_empty() && !journal.is_pending(Reader::Kubelet) {
        return Ok(());
    }
    let health = match kubelet {
        Some(kubelet) => kubelet.health().await?,
        None => None,
    };
    let restart = async |journal: &Journal| {
        reload_unit(journal)?;
        match kubelet {
            Some(kubelet) => kubelet.restart(health.as_deref()).await,
            None => Ok(()),
        }
    };
    // A restart would interrupt the containers that are starting.
    starts::wait(&containerd.client().impatient()).await;
    ensure_changeable(journal, changes)?;
    let mut outcome = journal.apply(Reader::Kubelet, changes);
    if outcome.is_ok() {
        outcome = restart(journal).await;
    }
    if let Err(error) = &outcome {
        journal.roll_back(Reader::Kubelet)?;
        restart(journal)
            .await
            .with_context(|| format!("{error:#}; with its earlier configuration"))?;
    }

    // kubelet runs with its files either way, so no change stays pending for the next run.
    journal.settle(Reader::Kubelet)?;
    outcome.context("kubelet's configuration was restored")
}

pub(crate) fn endpoint(socket: &Path) -> String {
    format!("unix://{}", socket.display())
}

pub(crate) fn flag(socket: &Path) -> String {
    format!("--{FLAG}={}", endpoint(socket))
}

fn parse(text: &str) -> Result<serde_json::Map<String, Value>> {
    nydus_host::kubelet::config::parse(text).map_err(anyhow::Error::msg)
}

/// Sets or removes [`KEY`] in YAML or JSON, and leaves all other bytes.
///
/// Each place and spelling that could be right is tried, and the parser tells which has the intended meaning.
fn edit(text: &str, endpoint: Option<&str>) -> Result<String> {
    let mut wanted = parse(text)?;
    let candidates = candidate_edits(text, endpoint);

    match endpoint {
        Some(endpoint) => wanted.insert(KEY.to_owned(), endpoint.into()),
        None => wanted.remove(KEY),
    };
    let is_json = |text: &str| text::from_json::<Value>(text).is_ok();
    let fits = |new: &String| is_json(new) == is_json(text) && parse(new).is_ok_and(|new| new == wanted);
    candidates.into_iter().find(fits).with_context(|| match endpoint {
        Some(endpoint) => format!("its layout is unknown: add `{KEY}: {endpoint}` yourself, and restart kubelet"),
        None => format!("its layout is unknown: remove `{KEY}` yourself, and restart kubelet"),
    })
}

/// Returns variants of `text` in which [`KEY`] may be set to `endpoint`, or removed. Many are invalid.
fn candidate_edits(text: &str, endpoint: Option<&str>) -> Vec<String> {
    let splice = |range: Range<usize>, new: &str| [&text[..range.start], new, &text[range.end..]].concat();
    let end = line_end(text);
    let mut candidates = Vec::new();
    let line_start = |at: usize| {
        text[..at]
            .rfind('\n')
            .map_or(text.len() - text::without_bom(text).len(), |at| at + 1)
    };
    let quoted = endpoint.map(|endpoint| Value::from(endpoint).to_string());

    // An existing key gets the new value. Or it is removed with its line, or with the comma after or before it.
    for (at, _) in text.match_indices(KEY) {
        let Some(colon) = text[at..].find(':').map(|offset| at + offset + 1) else {
            continue;
        };
        let start = text.len() - text[colon..].trim_start().len();
        let stop = text[start..]
            .find([' ', '\t', ',', '}', '\r', '\n'])
            .map_or(text.len(), |offset| start + offset);
        if let Some(quoted) = &quoted {
            candidates.extend([splice(start..stop, quoted), splice(colon..colon, &format!(" {quoted}"))]);
            continue;
        }
        let key = text[..at].trim_end_matches(['"', '\'']).len();
        let line = line_start(at)..text[stop..].find('\n').map_or(text.len(), |offset| stop + offset + 1);
        let comma = text[..key].trim_end().strip_suffix(',').map_or(key, str::len);
        let after = stop + usize::from(text[stop..].starts_with(','));
        candidates.extend([splice(line, ""), splice(key..after, ""), splice(comma..stop, "")]);
    }
    if let Some(quoted) = &quoted {
        // A new key goes beside `kind`, which every such file has at its top level.
        for (at, _) in text.match_indices("kind") {
            let key = text[..at].trim_end_matches(['"', '\'']).len();
            let line = line_start(at);
            let indent = &text[line..key.max(line)];
            if indent.trim().is_empty() {
                let entries = [format!("{KEY}: {quoted}"), format!("\"{KEY}\": {quoted},")];
                candidates.extend(entries.map(|entry| splice(line..line, &format!("{indent}{entry}{end}"))));
            }
            candidates.push(splice(key..key, &format!("\"{KEY}\": {quoted},")));
        }
    }
    candidates
}

#[cfg(test)]
mod tests;

//! The node's containerd: its program, files and socket, and changes of its configuration.

pub(crate) mod drop_ins;
pub(crate) mod kinds;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_node::config::Config;
use toml_edit::{Array, Item};

use self::drop_ins::DropIns;
use self::kinds::Kind;
use crate::client::Client;
use crate::docker;
use crate::document::Document;
use crate::files;
use crate::files::Change;
use crate::journal::Reader;
use crate::node::Node;
use crate::records::{Journal, PullMode};
use crate::service::{self, Service};
use crate::settings::{self, Dump, NYDUS, Plugin, Stage};

pub(crate) const SOCKET: &str = "/run/containerd/containerd.sock";
/// A file without settings. Every containerd from 1.6 on reads this version.
pub(crate) const EMPTY: &str = "version = 2\n";
const KNOWS_EROFS_IMAGES: (u32, u32) = (2, 3);

#[derive(Debug, Clone)]
pub(crate) struct Containerd {
    pub(crate) service: Service,
    pub(crate) version: (u32, u32),
    pub(crate) kind: &'static dyn Kind,
    pub(crate) config: PathBuf,
    pub(crate) socket: PathBuf,
    /// The planned texts of files, which hide those on disk.
    pub(crate) planned: BTreeMap<PathBuf, Option<String>>,
}

impl Containerd {
    pub(crate) async fn find(node: &Node) -> Result<Self> {
        let service = match &node.containerd {
            Some(socket) => {
                let stream = tokio::net::UnixStream::connect(socket).await;
                let peer = stream.and_then(|stream| stream.peer_cred());
                let peer = peer.with_context(|| format!("connecting to {}", socket.display()))?;
                let service = Service::of_process(peer.pid().context("the socket's process is not visible here")?)?;
                let name = service.program.file_name().unwrap_or_default().to_string_lossy();
                ensure!(
                    ["containerd", "k3s"].contains(&&*name),
                    "{} belongs to {name}: give --containerd the socket of containerd",
                    socket.display()
                );
                service
            }
            None => Service::find("containerd")?
                .context("containerd is not running and has no unit: install and start it")?,
        };
        Self::of(service, node.containerd.clone())
    }

    /// Does the same on a host that may have none. One that dockerd or a rootless nerdctl runs for itself does not
    /// count.
    pub(crate) async fn find_if_any(node: &Node) -> Result<Option<Self>> {
        let is_dockers = |found: &Service| {
            let config = found.path_flag(&["config"]).unwrap_or_default();
            config.ends_with("containerd/containerd.toml") && config.iter().any(|part| part == "docker")
        };
        let is_running = Service::of_root("containerd")?.is_some_and(|found| !is_dockers(&found));
        let exists = is_running || node.containerd.is_some() || Service::of_unit("containerd.service")?.is_some();
        Ok(if exists { Some(Self::find(node).await?) } else { None })
    }

    /// Returns a distribution's containerd and the ordinary one, as far as they can be inspected.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let services = [Service::of_distribution("containerd"), Service::find("containerd")];
        let services = services.into_iter().flatten().flatten();
        services.flat_map(|service| Self::of(service, None))
    }

    /// Finds the version, configuration file and socket of the containerd that `service` runs.
    pub(crate) fn of(service: Service, socket: Option<PathBuf>) -> Result<Self> {
        let printed = service::output(command(&service).arg("--version"))?;
        let version =
            service::version(&printed).with_context(|| format!("containerd's version is unreadable: {printed}"))?;
        let (kind, config) = kinds::of_config(&service)?;
        let socket = socket.or(service.path_flag(&["address", "a"]));
        let socket = socket.or(kind.facts().socket.map(PathBuf::from));
        let mut found = Self {
            service,
            version,
            kind,
            config,
            socket: socket.clone().unwrap_or(SOCKET.into()),
            planned: BTreeMap::new(),
        };
        // A file that containerd rejects is reported by the step that needs it.
        if let (None, Ok(Dump(dump))) = (socket, found.dump()) {
            let paths = [
                &["plugins", "io.containerd.server.v1.grpc", "address"][..],
                &["grpc", "address"],
            ];
            let address = paths
                .into_iter()
                .filter_map(|path| dump.string(path))
                .find(|address| !address.is_empty());
            found.socket = address.unwrap_or(SOCKET).into();
        }
        Ok(found)
    }

    pub(crate) fn check_version(&self) -> Result<()> {
        let (major, minor) = self.version;
        ensure!(
            self.version >= (1, 6),
            "containerd {major}.{minor} is too old: Shoal needs 1.6 or newer"
        );
        Ok(())
    }

    pub(crate) fn client(&self) -> Client {
        Client::at(&self.socket)
    }

    /// Returns it as it will be with these changes, which are not written.
    pub(crate) fn after(&self, changes: &[Change]) -> Self {
        let mut later = self.clone();
        later
            .planned
            .extend(changes.iter().map(|change| (change.path.clone(), change.after.clone())));
        later
    }

    pub(crate) fn read(&self, path: &Path) -> Result<Option<String>> {
        self.planned
            .get(path)
            .map_or_else(|| files::read(path), |text| Ok(text.clone()))
    }

    /// Returns the newest version of the configuration that it reads, which is also that of its dump.
    fn config_version(&self) -> i64 {
        match self.version {
            (..=1, _) => 2,
            (2, ..=2) => 3,
            _ => 4,
        }
    }

    /// Returns the start of a new file. NVIDIA's toolkit gives its drop-in the version of the dump, and containerd 2.3
    /// does not start with an import that is newer than the main file.
    fn new_file(&self) -> String {
        if self.kind.facts().is_generated {
            EMPTY.to_owned()
        } else {
            format!("version = {}\n", self.config_version())
        }
    }

    /// Returns the change that gives a main file which Shoal has created the version of its newest import, as far as
    /// containerd reads that.
    pub(crate) fn version_change(&self, journal: &Journal) -> Result<Option<Change>> {
        let is_created = journal
            .history(Reader::Containerd, &self.config)
            .is_some_and(|history| history.original.is_none());
        let (Some(before), mut main) = self.load(&self.config)? else {
            return Ok(None);
        };
        // The operator's keys may lose their meaning in another version.
        if !is_created || drop_ins::has_other_settings(&before)? {
            return Ok(None);
        }
        let Some(mut newest) = version_of(&main) else {
            return Ok(None);
        };
        for path in self.files()? {
            let (_, file) = self.load(&path)?;
            newest = newest.max(version_of(&file).unwrap_or(1));
        }
        main.set(&["version"], newest.min(self.config_version()).into())?;
        Ok(Change::new(&self.config, Some(before), Some(main.text())))
    }

    pub(crate) fn load(&self, path: &Path) -> Result<(Option<String>, Document)> {
        let text = self.read(path)?;
        let file = Document::parse(text.as_deref().unwrap_or(&self.new_file()));
        Ok((
            text,
            file.with_context(|| format!("{} is not valid TOML", path.display()))?,
        ))
    }

    /// Has containerd's program load its files, or copies of them with the planned changes.
    pub(crate) fn dump(&self) -> Result<Dump> {
        if self.planned.is_empty() {
            return self.dump_of(&self.config);
        }
        // In memory, so that a full disk does not matter. The copies may hold passwords.
        let draft = || tempfile::NamedTempFile::new_in("/run").or_else(|_| tempfile::NamedTempFile::new());
        let mut copies: Vec<tempfile::NamedTempFile> = Vec::new();
        // Each copy imports only the next one, which keeps their order.
        for path in self.files()?.iter().rev() {
            let (_, mut file) = self.load(path)?;
            file.remove(&[kinds::IMPORTS]);
            let next = copies.last().map(|next| next.path().display().to_string());
            file.set(&["imports"], Array::from_iter(next).into())?;
            let copy = draft().and_then(|copy| fs::write(&copy, file.text()).map(|()| copy));
            copies.push(copy.with_context(|| format!("making a temporary copy of {}", path.display()))?);
        }
        self.dump_of(copies.last().context("containerd has a main file")?.path())
            .context("trying the changes on a copy")
    }

    fn dump_of(&self, config: &Path) -> Result<Dump> {
        let mut command = command(&self.service);
        if config.exists() {
            command.arg("--config").arg(config);
        }
        let printed = service::output(command.args(["config", "dump"]));
        let printed = printed.with_context(|| format!("containerd rejects {} or an import", self.config.display()))?;
        Ok(Dump(
            Document::parse(&printed).context("reading `containerd config dump`")?,
        ))
    }

    /// Returns the directory below which it keeps the layers of overlayfs, unless that is the default.
    pub(crate) fn custom_root(&self, Dump(dump): &Dump) -> Option<String> {
        let of_overlayfs = dump.string(&["plugins", "io.containerd.snapshotter.v1.overlayfs", "root_path"]);
        let of_containerd = self.service.flag(&["root"]).or(dump.string(&["root"]));
        let named = of_overlayfs
            .filter(|path| !path.is_empty())
            .or(of_containerd)
            .map(|root| root.trim_end_matches('/'));
        named
            .filter(|root| *root != "/var/lib/containerd")
            .map(str::to_owned)
            .or(self.kind.root(&self.config))
    }

    /// Says what the operator has to do with the lines, if the file cannot be changed here.
    pub(crate) fn manual_step(&self) -> Option<String> {
        let config = self.config.display();
        if let Some(step) = self.kind.manual_step(self) {
            return Some(step);
        }
        let Some(unit) = self.service.own_unit("containerd") else {
            return Some(format!(
                "containerd has no systemd unit of its own: make these changes in {config}, or in what \
                 generates it, and restart containerd"
            ));
        };
        docker::restarts_with(unit).then(|| {
            format!(
                "systemd would restart Docker with {unit}, and so stop its containers: make these changes in \
                 {config}, and restart containerd when they may stop"
            )
        })
    }

    /// Returns the main file and its imports, in the order in which containerd loads them.
    pub(crate) fn files(&self) -> Result<Vec<PathBuf>> {
        let mut files = vec![self.config.clone()];
        let mut next = 0;
        while let Some(path) = files.get(next).cloned() {
            // Not those of the dump: from 2.2 on it shows a default that is never loaded.
            for pattern in imports(&self.load(&path)?.1) {
                // containerd 1.6 looks for a relative pattern in its working directory.
                let is_pattern = pattern.to_string_lossy().contains('*');
                let base = if is_pattern && self.version < (1, 7) {
                    &self.service.directory
                } else {
                    path.parent().unwrap_or(&path)
                };
                for import in self.expand(&base.join(pattern)) {
                    if !files.contains(&import) {
                        files.push(import);
                    }
                }
            }
            next += 1;
        }
        Ok(files)
    }

    /// Returns the files that match an absolute pattern after the planned changes, sorted.
    fn expand(&self, pattern: &Path) -> Vec<PathBuf> {
        let mut found = expand(pattern);
        found.retain(|path| !self.planned.contains_key(path));
        let within_folder = glob::MatchOptions {
            require_literal_separator: true,
            ..glob::MatchOptions::new()
        };
        for (path, text) in &self.planned {
            let is_match =
                glob::Pattern::new(&as_glob(pattern)).is_ok_and(|glob| glob.matches_path_with(path, within_folder));
            if is_match && text.is_some() {
                found.push(path.clone());
            }
        }
        found.sort();
        found
    }

    /// Returns the changes that bring containerd up to `stage`; none if it is there, however it got there.
    pub(crate) fn additions(&self, snapshotter: &Config, stage: Stage, mode: PullMode) -> Result<Vec<Change>> {
        self.check_version()?;
        let dump = self.dump()?;
        let lacks_settings = !dump.missing(&snapshotter.address, stage).is_empty();

        // Once pods use the snapshotter, `disable_snapshot_annotations` must fit the way in which CRI pulls.
        let sets_mode = stage == Stage::Selected
            && (!mode.has_its_annotations(&dump) || (lacks_settings && mode != PullMode::Transfer));
        if !lacks_settings && !sets_mode {
            return Ok(Vec::new());
        }

        // Our `unpack_config` replaces the default one, so it must repeat the entry for EROFS where that works.
        let has_mkfs = std::env::split_paths(service::PATH).any(|directory| directory.join("mkfs.erofs").exists());
        let plugin = Plugin {
            address: &snapshotter.address,
            root: &snapshotter.root,
            remap_ids: service::kernel()? >= (5, 19),
            keeps_erofs: self.version >= KNOWS_EROFS_IMAGES && has_mkfs,
        };
        self.edit(drop_ins::SNAPSHOTTER, |files| {
            if lacks_settings {
                settings::add(files, self.version.0, plugin, stage)?;
            }
            if sets_mode {
                settings::set_annotations(files, self.version.0, mode)?;
            }
            Ok(())
        })
    }

    /// Returns the changes after which containerd uses the differ if it `is_wanted` and can be, and otherwise not.
    pub(crate) fn differ_changes(&self, journal: &Journal, is_wanted: bool) -> Result<Vec<Change>> {
        let dump = self.dump()?;
        let is_wanted = is_wanted && dump.stage() == Stage::Selected && dump.has_hook_for_differ(self.version);
        if is_wanted && !(dump.names_differ() && dump.pulls_through_differ()) {
            return self.edit(drop_ins::SNAPSHOTTER, |files| {
                settings::differ::add(files, self.version.0, &dump)
            });
        }
        if is_wanted || !dump.names_differ() {
            return Ok(Vec::new());
        }

        let mut changes = Vec::new();
        for path in self.files()? {
            let (before, mut file) = self.load(&path)?;
            let original = journal
                .history(Reader::Containerd, &path)
                .and_then(|it| it.original.as_deref());
            settings::differ::remove(&mut file, &Document::parse(original.unwrap_or(EMPTY))?)?;
            changes.extend(before.and_then(|before| Change::new(&path, Some(before), Some(file.text()))));
        }
        Ok(changes)
    }

    /// Returns the changes that take out what Shoal has written for a newer containerd. After a downgrade, CRI would
    /// not start with that.
    pub(crate) fn unknown_settings(&self) -> Result<Vec<Change>> {
        self.edit(drop_ins::SNAPSHOTTER, |files| {
            if self.version < KNOWS_EROFS_IMAGES {
                for file in files.iter_mut() {
                    settings::remove_erofs_unpacker(file);
                }
            }
            Ok(())
        })
    }

    /// Returns the changes that `edit` makes to the files, in the order in which they are loaded. Those of a
    /// distribution go to `drop_in`.
    pub(crate) fn edit(&self, drop_in: &str, edit: impl FnOnce(&mut [Document]) -> Result<()>) -> Result<Vec<Change>> {
        let paths = self.files()?;
        let (texts, mut files): (Vec<_>, Vec<_>) = paths.iter().map(|path| self.load(path)).collect::<Result<_>>()?;
        edit(&mut files).with_context(|| format!("editing {}", self.config.display()))?;
        let edits = paths
            .iter()
            .zip(texts)
            .zip(files)
            .filter(|(_, file)| file.text() != self.new_file());
        let changes: Vec<_> = edits
            .filter_map(|((path, before), file)| Change::new(path, before, Some(file.text())))
            .collect();
        match DropIns::of(self)? {
            Some(drop_ins) => drop_ins.collect(drop_in, &changes),
            None => Ok(changes),
        }
    }

    /// Returns the changes that take containerd back to `stage`.
    pub(crate) fn removals(&self, journal: &Journal, stage: Stage) -> Result<Vec<Change>> {
        let mut changes = self.kind.removals(self, stage)?;
        let mut paths = journal.with_edited(Reader::Containerd, self.files()?);
        paths.retain(|path| !kinds::is_template(path));
        if let Some(drop_ins) = DropIns::of(self)? {
            changes.extend(drop_ins.removal(stage)?);
            // A new template can change the directory that is imported.
            for left in paths
                .iter()
                .filter(|path| path.ends_with(drop_ins::SNAPSHOTTER) && !drop_ins.contains(path))
            {
                changes.extend(Change::new(left, files::read(left)?, None));
            }
            // The operator may have configured the snapshotter in another.
            let has_snapshotter = |path: &Path| fs::read_to_string(path).is_ok_and(|text| text.contains(NYDUS));
            paths = expand(&drop_ins.path("*.toml"));
            paths.retain(|path| *path != drop_ins.path(drop_ins::SNAPSHOTTER) && has_snapshotter(path));
        }
        for path in paths {
            changes.extend(self.removal_in(&path, journal, stage)?);
        }
        Ok(changes)
    }

    /// Takes one file back to `stage`: restores its original if possible, and otherwise removes Shoal's keys.
    fn removal_in(&self, path: &Path, journal: &Journal, stage: Stage) -> Result<Option<Change>> {
        let may_restore = stage == Stage::Absent && !journal.pulls.are_the_charts;
        let (Some(before), mut file) = self.load(path)? else {
            return Ok(None);
        };
        let after = match journal.history(Reader::Containerd, path) {
            Some(history) if may_restore && history.is_restorable(Some(&before)) => history.original.clone(),
            history => {
                // Another installer may have copied CRI's section from the main file.
                let is_copy = Dump(file.clone()).stage() == Stage::Selected;
                let history = history.or(journal.history(Reader::Containerd, &self.config).filter(|_| is_copy));
                let original = history.map_or(Some(&*before), |history| history.original.as_deref());
                let mut original = Document::parse(original.unwrap_or(EMPTY))?;
                if journal.kept.has_left_annotations {
                    settings::copy_annotations(&file, &mut original)?;
                }
                settings::remove(&mut file, &original, stage)?;
                Some(file.text())
            }
        };
        Ok(Change::new(path, Some(before), after))
    }

    /// Returns the stage of the running process, which may have read other files than those on disk.
    pub(crate) async fn running_stage(&self, root: &Path) -> Result<Stage> {
        let client = self.client().impatient();
        let is_ours =
            |directory: PathBuf| directory == root || directory.ends_with("io.containerd.snapshotter.v1.nydus");
        Ok(match client.has_snapshotter(NYDUS).await? {
            false => Stage::Absent,
            true if self.has_cri().await? && is_ours(client.image_directory().await?) => Stage::Selected,
            true => Stage::Registered,
        })
    }

    pub(crate) async fn has_cri(&self) -> Result<bool> {
        Ok(self.cri_plugins().await?.any(|plugin| plugin.error.is_none()))
    }

    /// Returns why CRI has failed; `None` if it runs or is disabled.
    pub(crate) async fn cri_error(&self) -> Result<Option<String>> {
        Ok(self.cri_plugins().await?.find_map(|plugin| Some(plugin.error?.message)))
    }

    async fn cri_plugins(&self) -> Result<impl Iterator<Item = nydus_containerd::messages::Plugin>> {
        let plugins = self.client().impatient().plugins().await?.into_iter();
        Ok(plugins.filter(|plugin| plugin.kind == "io.containerd.grpc.v1" && plugin.id == "cri"))
    }

    /// Whether its dump shows a change of Shoal's only after the distribution has generated its files anew.
    pub(crate) fn dump_needs_restart(&self) -> Result<bool> {
        Ok(DropIns::of(self)?.is_some_and(|drop_ins| drop_ins.need_restart()))
    }
}

pub(crate) fn version_of(file: &Document) -> Option<i64> {
    file.get(&["version"])?.as_integer()
}

fn imports(file: &Document) -> Vec<PathBuf> {
    let list = file
        .get(&["imports"])
        .or(file.get(&[kinds::IMPORTS]))
        .and_then(Item::as_array);
    list.into_iter()
        .flatten()
        .filter_map(|path| path.as_str().map(PathBuf::from))
        .collect()
}

pub(crate) fn command(service: &Service) -> Command {
    use std::os::unix::process::CommandExt as _;
    let mut command = Command::new(&service.program);
    // k3s is one program that acts by the name under which it is called.
    command.arg0("containerd").current_dir(&service.directory);
    command
}

/// Returns the existing files that match an absolute pattern, sorted.
pub(crate) fn expand(pattern: &Path) -> Vec<PathBuf> {
    // As in containerd, a directory that cannot be read has no matches.
    let found = glob::glob(&as_glob(pattern)).into_iter().flatten().flatten();
    found.filter(|path| path.is_file()).collect()
}

/// For containerd, a name without `*` is no pattern. Go negates a class with `^` and not `!`, and knows no `**`.
fn as_glob(pattern: &Path) -> String {
    let pattern = pattern.to_string_lossy();
    if !pattern.contains('*') {
        return glob::Pattern::escape(&pattern);
    }
    pattern.replace("[!", "[\0!").replace("[^", "[!").replace("**", "*")
}

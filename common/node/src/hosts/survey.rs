//! Reads the directories of `hosts.toml` files, and CRI's older settings, into one table.
//!
//! For a registry containerd reads one folder: in each directory in turn it looks for `HOST_PORT_`, `HOST:PORT` and
//! `_default`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use axum::http::{HeaderName, HeaderValue};
use nydus_host::{input, text};
use nydus_rafs::Algorithm;
use nydus_registry::hosts::{DEFAULT, Host, Hosts};
use nydus_registry::http::{CertificateFile, Certificates, HttpError, ProxyVariables, is_loopback};

use super::section::{self, Section};
use super::{Cri, docker, podman};
use crate::docker::{CERTS, Docker, Launch, PID_FILE};

/// nerdctl reads these, whatever CRI does.
const USUAL_DIRECTORIES: &str = "/etc/containerd/certs.d:/etc/docker/certs.d";

/// Inode, size and time of change; none for a path that does not exist.
type Stamp = Option<(u64, u64, i64, i64)>;

/// Whether CRI obeys an entry. If it may not, it pulls from the registry itself, which therefore stays a host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obeyed {
    Yes,
    Perhaps,
    No,
}

/// The hosts of all registries at one time.
#[derive(Debug, Default)]
pub struct Survey {
    pub hosts: Hosts,
    /// Those of the mirror, if it alone follows Docker or podman.
    of_mirror: Option<Hosts>,
    /// The table before this one.
    earlier: Hosts,
    /// The name in [`Hosts::bundles`] of each file that was read.
    bundles: BTreeMap<PathBuf, String>,
    stamps: BTreeMap<PathBuf, Stamp>,
}

impl Survey {
    /// Reads the hosts of all registries. Of containerd's sources, the first that names a registry wins. `first` are
    /// directories that come before containerd's, separated by colons. Blocks.
    pub fn take(first: &str, cri: &Cri, earlier: &Hosts) -> Self {
        let mut survey = Self {
            earlier: earlier.clone(),
            ..Self::default()
        };
        survey.read_directories(first, |_| Obeyed::Yes);
        let front = Hosts {
            registries: std::mem::take(&mut survey.hosts.registries),
            ..Hosts::default()
        };

        // CRI may ignore a file, as containerd 1.x does one without `host` tables. The registry itself then stays a
        // host.
        survey.read_directories(&cri.config_path, |is_hostless| {
            if cri.ignores_files || (cri.is_old && is_hostless) {
                Obeyed::No
            } else {
                Obeyed::Yes
            }
        });
        survey.read_older_settings(cri);
        // Newer releases read these by default.
        let has_default = cri.config_path.is_empty() && !cri.is_old && !cri.ignores_files;
        let others = if has_default { Obeyed::Perhaps } else { Obeyed::No };
        survey.read_directories(&cri.transfer_path, |_| others);
        survey.read_directories(USUAL_DIRECTORIES, |_| others);
        survey.put_in_front(&front);
        let accounts = cri
            .configs
            .iter()
            .filter_map(|(host, config)| Some((host.to_ascii_lowercase(), config.auth.encoded()?)));
        survey.hosts.accounts = accounts.collect();
        survey.hosts.proxy.clone_from(&cri.proxy);
        survey.hosts.enforces_policy = cri.enforces_policy;
        survey
    }

    /// Reads Docker's settings again, and follows them as far as Docker uses Shoal: on any other host they would only
    /// weaken or divert containerd's pulls. Blocks.
    pub fn follow_docker(&mut self, docker: &mut Docker) {
        self.watch(Path::new(PID_FILE));
        let launch = Launch::running();
        self.watch(&launch.as_ref().unwrap_or(&docker.launch).config());
        let failure = docker.reread(launch).err();

        let known_problems = self.hosts.problems.len();
        let folders = self.read_apart(CERTS);
        let mut problems = self.hosts.problems.split_off(known_problems);
        let table = docker::hosts_of(docker, &folders);
        if !docker.uses_snapshotter && !docker::has_local_mirror(&table) {
            return;
        }

        problems.extend(failure.map(|error| format!("{}; its earlier settings stay", text::report(&*error))));
        self.hosts.problems.extend(problems);
        let joined = docker::join(&self.hosts, table, &docker.proxy);
        if docker.uses_snapshotter {
            self.hosts = joined;
        } else {
            self.of_mirror = Some(joined);
        }
    }

    /// Has the mirror reach registries as podman and CRI-O do, if they pull through it. Call it last. Blocks.
    pub fn follow_podman(&mut self) {
        let path = Path::new(podman::DROP_IN);
        self.watch(path);
        let drop_in = self.unless_absent(path, input::read_text(path, input::MAX_CONFIG));
        if drop_in.is_empty() {
            return;
        }
        let folders = self.read_apart(podman::CERTS);
        match podman::hosts_of(&drop_in, &folders) {
            Ok(table) => {
                let mut joined = docker::join(self.of_mirror(), table, &ProxyVariables::default());
                joined.bundles.clone_from(&self.hosts.bundles);
                self.of_mirror = Some(joined);
            }
            Err(error) => self.report(format!("{} is invalid: {}", path.display(), text::report(&*error))),
        }
    }

    /// Returns the hosts in another engine's `directories`, without adding them to containerd's.
    fn read_apart(&mut self, directories: &str) -> Hosts {
        let of_containerd = std::mem::take(&mut self.hosts.registries);
        self.read_directories(directories, |_| Obeyed::No);
        Hosts {
            registries: std::mem::replace(&mut self.hosts.registries, of_containerd),
            ..Hosts::default()
        }
    }

    /// Records a problem once, however many hosts and engines read its file.
    fn report(&mut self, problem: String) {
        if !self.hosts.problems.contains(&problem) {
            self.hosts.problems.push(problem);
        }
    }

    /// Returns the hosts at which the mirror is to read.
    pub fn of_mirror(&self) -> &Hosts {
        self.of_mirror.as_ref().unwrap_or(&self.hosts)
    }

    /// Has the next look read all files again.
    pub fn outdate(&mut self) {
        self.stamps.clear();
    }

    /// Stands for a survey of an earlier process.
    pub fn saved(hosts: Hosts) -> Self {
        Self {
            hosts: Hosts {
                problems: Vec::new(),
                ..hosts
            },
            ..Self::default()
        }
    }

    /// Whether a file or folder has changed since. Blocks.
    pub(super) fn is_outdated(&self) -> bool {
        self.stamps.is_empty() || self.stamps.iter().any(|(path, before)| stamp(path) != *before)
    }

    /// Called before `path` is read, so that no change is missed.
    fn watch(&mut self, path: &Path) {
        self.stamps.entry(path.to_owned()).or_insert_with(|| stamp(path));
    }

    /// Where an entry of `front` ends with the registry itself, it continues with containerd's hosts for it.
    fn put_in_front(&mut self, front: &Hosts) {
        let mut joined = BTreeMap::new();
        for name in front.registries.keys().chain(self.hosts.registries.keys()) {
            let Some(mut hosts) = front.entry(name).cloned() else {
                continue;
            };
            if let Some(behind) = self.hosts.entry(name)
                && hosts
                    .pop_if(|last| last.is_bare() && !last.is_foreign_to(name))
                    .is_some()
            {
                let is_new = |host: &&Host| {
                    hosts
                        .iter()
                        .all(|known| known.root != host.root || known.headers != host.headers)
                };
                hosts.extend(Vec::from_iter(behind.iter().filter(is_new).cloned()));
            }
            joined.insert(name.clone(), hosts);
        }
        self.hosts.registries.extend(joined);
    }

    /// Adds the hosts of each registry folder in `directories`, unless an earlier folder has that registry. `obeyed`
    /// says whether CRI follows a file, given whether that lacks a `host` table.
    fn read_directories(&mut self, directories: &str, obeyed: impl Fn(bool) -> Obeyed) {
        for directory in directories.split(':').filter(|path| !path.is_empty()).map(Path::new) {
            // `_default` matches every registry, so containerd never gets to a later directory.
            if self.hosts.registries.contains_key(DEFAULT) {
                return;
            }
            // Each path's state is noted before it is read, so that any later change makes this survey outdated.
            self.watch(directory);
            let listed = directory
                .read_dir()
                .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
            let folders: BTreeSet<PathBuf> = self.unless_absent(directory, listed);

            // containerd prefers `HOST_PORT_` to `HOST:PORT`, which is their reverse order.
            for folder in folders.iter().rev() {
                self.watch(folder);
                let name = registry_of(folder).to_ascii_lowercase();
                if !folder.is_dir() || self.hosts.registries.contains_key(&name) {
                    continue;
                }
                let (mut hosts, is_hostless) = self.read_folder(folder, &name);
                let obeyed = obeyed(is_hostless);
                for host in &mut hosts {
                    // Such a host is not sent the image's credential.
                    host.is_ignored_by_cri |= obeyed == Obeyed::No && host.is_foreign_to(&name);
                }
                // A CRI that ignores the file pulls from the registry itself, so that is added if the file names only
                // other hosts.
                if obeyed != Obeyed::Yes && hosts.iter().all(|host| host.is_foreign_to(&name)) {
                    hosts.push(Host::default());
                }
                self.hosts.registries.insert(name, hosts);
            }
        }
    }

    /// Returns the hosts of the registry `name`, and whether it has neither a `host` table nor hosts kept from before.
    fn read_folder(&mut self, folder: &Path, name: &str) -> (Vec<Host>, bool) {
        let path = folder.join("hosts.toml");
        self.watch(&path);
        let content = self.unless_absent(&path, input::read(&path, input::MAX_CONFIG));
        let content = String::from_utf8_lossy(&content);
        let mut hosts = Vec::new();
        let mut sections = section::parse(&content, folder).unwrap_or_else(|error| {
            self.report(format!(
                "{} is invalid, so containerd passes over it: {}",
                path.display(),
                text::report(&*error)
            ));
            // A typing error ends new pulls, and must not end the containers that run.
            hosts = self.earlier.registries.get(name).cloned().unwrap_or_default();
            let is_used = |name: &String| hosts.iter().any(|host| host.certificates.authorities.contains(name));
            let used = self
                .earlier
                .bundles
                .clone()
                .into_iter()
                .filter(|(name, _)| is_used(name));
            self.hosts.bundles.extend(used);
            vec![Section::default()]
        });
        // containerd 1.x takes a file without hosts for none, and so reads the certificates beside it.
        if let [only] = &mut sections[..]
            && only.files.is_empty()
        {
            only.files = self.unless_absent(folder, CertificateFile::list(folder));
        }
        let kept = hosts.len();
        for section in sections {
            let host = self.load(section);
            if !hosts[..kept].contains(&host) {
                hosts.push(host);
            }
        }
        (hosts, kept == 0 && !section::has_host_table(&content))
    }

    /// Adds the hosts of CRI's `registry.mirrors` and `registry.configs` for the registries that have none yet.
    fn read_older_settings(&mut self, cri: &Cri) {
        if self.hosts.registries.contains_key(DEFAULT) {
            return;
        }
        let with_tls = cri
            .configs
            .iter()
            .filter(|(_, config)| config.tls.is_some())
            .map(|(name, _)| name);
        for name in cri.mirrors.keys().chain(with_tls) {
            let mut hosts = Vec::new();
            let mirrors = cri.mirrors.get(name).or(cri.mirrors.get("*"));
            for address in mirrors.iter().flat_map(|mirrors| &mirrors.endpoint) {
                match endpoint(address) {
                    Ok(host) => hosts.push(host),
                    Err(error) => {
                        self.report(format!(
                            "an endpoint of registry.mirrors.{name:?} is passed over: {error}"
                        ));
                    }
                }
            }

            // The registry itself comes last, unless it is among the endpoints.
            if hosts.iter().all(|host| host.is_foreign_to(name)) {
                hosts.push(Host::default());
            }
            let hosts = hosts
                .into_iter()
                .map(|host| self.load(with_older_tls(host, name, cri)))
                .collect();
            let name = if name == "*" { DEFAULT } else { name };
            self.hosts.registries.entry(name.to_ascii_lowercase()).or_insert(hosts);
        }
    }

    /// Reads a section's certificate files into its host. Unreadable files and invalid headers are reported and left
    /// out.
    fn load(&mut self, Section { mut host, files }: Section) -> Host {
        for file in files {
            for path in file.paths().iter() {
                self.watch(path);
            }
            let added = match &file {
                CertificateFile::Authority(path) => {
                    // The host gets only a name for the file's CAs, which are stored once for all hosts.
                    self.bundle(path).map(|name| host.certificates.authorities.push(name))
                }
                CertificateFile::Client(_) => host.certificates.add(&file),
            };
            if let Err(error) = added {
                self.report(format!("{error}; lazy reads go without them"));
            }
        }
        let is_invalid = |(name, value): &mut (String, String)| {
            HeaderName::try_from(&*name).is_err() || HeaderValue::try_from(&*value).is_err()
        };
        for (name, _) in host.headers.extract_if(.., is_invalid) {
            self.report(format!(
                "the header {name:?} of a hosts.toml cannot be sent; correct it"
            ));
        }
        host
    }

    /// Returns the name of the CAs in a file.
    fn bundle(&mut self, path: &Path) -> Result<String, HttpError> {
        if let Some(name) = self.bundles.get(path) {
            return Ok(name.clone());
        }
        let mut found = Certificates::default();
        found.add(&CertificateFile::Authority(path.to_owned()))?;
        let name = Algorithm::Blake3
            .digest(found.authorities.concat().as_bytes())
            .to_string();
        self.hosts.bundles.insert(name.clone(), found.authorities);
        self.bundles.insert(path.to_owned(), name.clone());
        Ok(name)
    }

    fn unless_absent<T: Default>(&mut self, path: &Path, read: io::Result<T>) -> T {
        read.unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                self.report(format!(
                    "cannot read {}, so lazy reads do not follow it: {error}",
                    path.display()
                ));
            }
            T::default()
        })
    }
}

/// Unlike in `hosts.toml`, a path is taken as it is.
fn endpoint(address: &str) -> anyhow::Result<Host> {
    let root = section::root(address)?;
    let url = url::Url::parse(&root)?;
    Ok(Host {
        root: Some(if url.path() == "/" { root + "/v2" } else { root }),
        has_either_scheme: !address.contains("://") && is_loopback(&url),
        ..Host::default()
    })
}

fn with_older_tls(host: Host, registry: &str, cri: &Cri) -> Section {
    let name = host.authority(registry);
    let config = cri.configs.get(&name).or(cri.configs.get(&format!("{name}:443")));
    let tls = config.and_then(|config| config.tls.clone()).unwrap_or_default();
    let mut files = vec![
        CertificateFile::Authority(tls.ca_file.into()),
        CertificateFile::Client([tls.cert_file.into(), tls.key_file.into()]),
    ];
    files.retain(|file| !file.paths()[0].as_os_str().is_empty());
    Section {
        host: Host {
            skip_verify: tls.insecure_skip_verify,
            ..host
        },
        files,
    }
}

/// Returns the name of a folder, with a port after a colon.
pub fn registry_of(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let with_port = name.strip_suffix('_').and_then(|name| name.rsplit_once('_'));
    with_port.map_or(name.to_string(), |(host, port)| format!("{host}:{port}"))
}

fn stamp(path: &Path) -> Stamp {
    path.metadata()
        .ok()
        .map(|found| (found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
}

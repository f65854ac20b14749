//! Mounts for programs outside containers. Each has a nydusd with a holder, which outlives this command and ends with
//! the mount.
//!
//! ```text
//!     WORK_DIR/mount-XXXXXX/     mountpoint, image.boot, *.blob.meta, nydusd.json, api.sock, nydusd.log, cache/
//! ```

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::errno::Errno;
use nydus_control::launch::{Launch, Service};
use nydus_control::offload;
use nydus_control::socket::collections::Image;
use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_registry::registry::Reference;
use nydus_registry::{BackendKind, Credential};
use nydusd_api::config::Template;
use nydusd_api::holder::{self, HolderClient};
use nydusd_api::{Client, bootstrap};
use serde_json::json;

use crate::cache::{places, terminal};
use crate::filter::Filter;
use crate::mirror::{self, Login, MirrorSocket};

pub(crate) const WORK_DIR: &str = "/var/lib/nydusctl";
pub(crate) const STATE_PREFIX: &str = "mount-";
/// In MiB.
const LOG_ROTATION: u64 = 10;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The work directory, locked.
struct WorkDir {
    path: PathBuf,
    _lock: File,
}

impl WorkDir {
    async fn open(path: &Path) -> anyhow::Result<Self> {
        let open = || {
            let (path, lock) =
                private::create_dir(path).and_then(|()| Ok((path.canonicalize()?, File::open(path)?)))?;
            lock.lock().map(|()| Self { path, _lock: lock })
        };
        let work_dir =
            open().with_context(|| format!("could not use {} (--work-dir); are you root?", path.display()))?;
        // Those of an earlier boot, and of mounts that umount(8) has ended.
        for state in work_dir.states()? {
            if !is_served(&state).await
                && !mountpoint_of(&state).is_some_and(|dir| nydusd::crashed::is_mountpoint(&dir))
            {
                remove(&state)?;
            }
        }
        Ok(work_dir)
    }

    fn states(&self) -> anyhow::Result<Vec<PathBuf>> {
        Ok(states(&self.path)?)
    }
}

/// Returns the directory of each mount in a work directory.
pub(crate) fn states(work_dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(work_dir)?.collect::<Result<Vec<_>, _>>()?;
    let is_state = |entry: &&fs::DirEntry| entry.file_name().as_bytes().starts_with(STATE_PREFIX.as_bytes());
    Ok(entries.iter().filter(is_state).map(fs::DirEntry::path).collect())
}

fn mountpoint_of(state: &Path) -> Option<PathBuf> {
    fs::read_link(state.join("mountpoint")).ok()
}

async fn is_served(state: &Path) -> bool {
    let socket = state.join("api.sock");
    HolderClient::of(&socket).status().is_ok()
        || !Client::new(socket)
            .info()
            .await
            .is_err_and(|error| error.is_unreachable())
}

fn remove(state: &Path) -> anyhow::Result<()> {
    fs::remove_dir_all(state).with_context(|| format!("could not remove {}", state.display()))
}

/// Resolves a path without entering it: the mount of a dead nydusd fails every access.
fn resolve(dir: &Path) -> anyhow::Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    let in_parent = || Some(dir.parent()?.canonicalize().ok()?.join(dir.file_name()?));
    Ok(in_parent()
        .filter(|dir| nydusd::crashed::is_mountpoint(dir))
        .or_else(|| dir.canonicalize().ok())
        .unwrap_or(dir))
}

/// Mounts `url` at `dir` on the host: has the mirror make an image of it, and starts a nydusd for that image.
pub(super) async fn mount(
    mirror: MirrorSocket,
    login: &Login,
    url: String,
    filter: &Filter,
    dir: &Path,
    template: Option<PathBuf>,
    work_dir: &Path,
) -> anyhow::Result<Image> {
    let mut credential = login.credential(&url)?;
    let dir = resolve(dir)?;
    let mirror = mirror.with(credential.clone());
    let require_free = || match nydusd::crashed::is_mountpoint(&dir) {
        true => bail!(
            "something is mounted at {0} already; `nydusctl umount {0}`, or name another directory",
            dir.display()
        ),
        false => Ok(()),
    };
    require_free()?;
    ensure!(dir.is_dir() || !dir.exists(), "{} is not a directory", dir.display());

    let template = load(template)?;
    let crate::image::Made { image, fits_twice } = crate::image::make(&mirror, url, filter).await?;

    // The mirror may have resolved the URL to a Hugging Face repository, for which `HF_TOKEN` applies.
    if matches!(credential, Credential::Anonymous) && image.url.starts_with("hf://") {
        credential = login.credential(&image.url)?;
    }
    let layer = bootstrap_layer(&mirror, &image)
        .await
        .with_context(|| format!("could not read the bootstrap of {}", image.reference))?;
    fs::create_dir_all(&dir).with_context(|| format!("could not make {}", dir.display()))?;
    // Opening locks out other mount commands and removes the state of ended mounts. Another command may have taken the
    // mountpoint before the lock.
    let work_dir = WorkDir::open(work_dir).await?;
    require_free()?;

    // The state directory is temporary until nydusd has started, so a failure removes it.
    let others = work_dir.states()?;
    let state = tempfile::Builder::new()
        .prefix(STATE_PREFIX)
        .permissions(private::directory_permissions())
        .tempdir_in(&work_dir.path)?;
    let write = || {
        std::os::unix::fs::symlink(resolve(&dir)?, state.path().join("mountpoint"))?;
        bootstrap::unpack(&layer[..], state.path())?;
        private::create_dir(&state.path().join("cache"))?;
        // The caches of the other mounts are linked, because one may hold another revision of the same files.
        for (number, other) in others.iter().enumerate() {
            let link = format!("cache/{}{number}", nydusd::cache::SIBLING);
            std::os::unix::fs::symlink(other.join("cache"), state.path().join(link))?;
        }
        anyhow::Ok(private::write(
            &state.path().join("nydusd.json"),
            configure(template, &image, &credential, state.path(), fits_twice)?,
        )?)
    };
    write().with_context(|| format!("could not prepare {}", state.path().display()))?;

    start(state.path(), &dir).await?;
    drop(state.keep());
    Ok(image)
}

/// Returns the named template, else the snapshotter's if that is for registries, else a plain one.
fn load(named: Option<PathBuf>) -> anyhow::Result<Template> {
    let is_for_registries = |template: &Template| template.backend_type() == Some(BackendKind::Registry);
    let found = if named.is_some() {
        named.clone()
    } else {
        places::template(None)?
    };
    if let Some(path) = &found {
        let template = Template::load(path).with_context(|| format!("could not use {}", path.display()))?;
        if is_for_registries(&template) {
            return Ok(template);
        }
        ensure!(
            named.is_none(),
            "{} needs a backend of the type `registry`",
            path.display()
        );
    }
    let plain = json!({
        "device": {"backend": {"type": "registry", "config": {}}},
        "enable_xattr": true,
        "complete_after": 300,
        "fs_prefetch": {"enable": true},
    });
    Ok(Template::parse(&plain.to_string())?)
}

/// Returns the configuration of a nydusd that reads `image` through the mirror and caches it below `state`.
/// `fits_twice` tells whether there is room for the mirror's copy beside nydusd's.
fn configure(
    mut template: Template,
    image: &Image,
    credential: &Credential,
    state: &Path,
    fits_twice: bool,
) -> anyhow::Result<String> {
    let reference: Reference = image.reference.parse()?;
    for key in ["auth", "registry_token", "proxy"] {
        template.remove_backend(key);
    }
    template.set_backend("host", reference.host());
    template.set_backend("repo", reference.repository());
    // The cache of this mount ends with it, so the mirror keeps the data for the next one if it can.
    let headers = if fits_twice {
        json!({offload::HEADER: offload::OFF})
    } else {
        json!({})
    };
    template.set_backend(
        "mirrors",
        json!([{"host": format!("http://{}", image.mirror), "headers": headers}]),
    );
    match (credential, credential.basic_header()) {
        (Credential::Bearer(token), _) => template.set_backend("registry_token", token.as_str()),
        (_, Some(header)) => template.set_backend("auth", header.trim_start_matches("Basic ")),
        _ => {}
    }
    template.set_work_dir(&state.join("cache"));
    template.default_prefetch_all(false);
    Ok(template.to_json())
}

async fn bootstrap_layer(mirror: &MirrorSocket, image: &Image) -> anyhow::Result<Vec<u8>> {
    let response = mirror
        .get("/images/layer", &[("url", &format!("oci://{}", image.reference))], 0)
        .await?;
    let mut body = response.into_body();
    let mut layer = Vec::new();
    while let Some(bytes) = mirror::next(&mut body).await? {
        layer.extend_from_slice(&bytes);
    }
    Ok(layer)
}

async fn start(state: &Path, dir: &Path) -> anyhow::Result<()> {
    let beside = std::env::current_exe()?.with_file_name("nydusd");
    let program = if beside.exists() { beside } else { "nydusd".into() };
    let mut launch = Launch::new(&program, dir);
    launch.image(&state.join(bootstrap::FILE_NAME), &state.join("nydusd.json"));
    launch.command().env(holder::VARIABLE, holder::ON).current_dir("/");

    let socket = &state.join("api.sock");
    let log = &state.join("nydusd.log");
    let service = Service {
        socket,
        log,
        log_rotation: LOG_ROTATION,
        start_timeout: START_TIMEOUT,
    };
    // This fails if nydusd has not come as far as to start a holder.
    let stop_holder = async { drop(HolderClient::of(socket).close()) };
    launch
        .detached(&service, stop_holder)
        .await
        .with_context(|| format!("could not start {}", program.display()))?;
    Ok(())
}

/// Undoes `nydusctl mount`: unmounts `dir`, waits for its nydusd to end, and deletes its state and cache.
pub(crate) async fn umount(dir: &Path, work_dir: &Path) -> anyhow::Result<()> {
    let dir = resolve(dir)?;
    let work_dir = WorkDir::open(work_dir).await?;
    let state = work_dir
        .states()?
        .into_iter()
        .find(|state| mountpoint_of(state).as_ref() == Some(&dir));
    let state = state.with_context(|| {
        format!(
            "`nydusctl mount` has mounted nothing at {}, unless with another --work-dir",
            dir.display()
        )
    })?;

    // nydusd saves its profile after it has closed its socket, which would make the directory again. A zombie has no
    // `exe`.
    let pid = HolderClient::of(&state.join("api.sock"))
        .status()
        .ok()
        .and_then(|status| status.pid);
    let is_running = || pid.is_some_and(|pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok());

    match nix::mount::umount(&dir) {
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(Errno::EBUSY) => bail!(
            "{0} is in use; end the programs that `fuser -vm {0}` shows",
            dir.display()
        ),
        Err(error) => return Err(error).with_context(|| format!("could not unmount {}", dir.display())),
    }
    if_exists(fs::remove_file(state.join("mountpoint")))?;
    let begun = Instant::now();
    while is_running() || is_served(&state).await {
        if begun.elapsed() > STOP_TIMEOUT {
            terminal::note(
                "Note: a container or another mount still has the files; nydusd ends with it, and the next \
                 mount frees its cache",
            );
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // Without a holder, the process is not known, and may still write.
    while fs::remove_dir_all(&state).is_err_and(|error| error.kind() == ErrorKind::DirectoryNotEmpty)
        && begun.elapsed() < STOP_TIMEOUT
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if state.exists() { remove(&state) } else { Ok(()) }
}

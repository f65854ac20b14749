//! `hold-ports`: the service that keeps the mirror's ports from other users; see [`nydus_host::ports`].
//!
//! containerd and other clients trust whatever listens there with their tags and credentials. As the one root service
//! that every host with a mirror has, it also starts the [upkeep](pulls::upkeep) of their files.

mod stand_in;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_control::mirror_config;
use nydus_control::mirror_config::MirrorConfig;
use nydus_control::socket::unshared::has_chart;
use nydus_host::{input, notify, ports, text};
use tokio::net::TcpSocket;

use self::stand_in::StandIn;
use crate::pulls;
use crate::sources;

const INTERVAL: Duration = Duration::from_millis(500);
/// With `pod_listen`, whose callers are refused for so long after the mirror has closed it.
const STAND_IN_INTERVAL: Duration = Duration::from_millis(100);

const DISABLED: &str = "/etc/nydus/nydus-p2p.disabled";
const MASK: &str = "/etc/systemd/system/nydus-p2p.service";
/// The list is written by an unprivileged user.
const MAX_PORTS: usize = 4;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// End when this file is gone, as after a removal
    #[arg(long, value_name = "FILE")]
    while_exists: PathBuf,
    /// The mirror's directory [default: that of its configuration]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

/// An address, and the only user who may listen there.
type Reservation = (SocketAddr, u32);

pub(crate) async fn run(options: &Options) -> Result<()> {
    // Only the chart names the directory, and its installer does the upkeep.
    if options.data_dir.is_none() {
        let program = std::env::current_exe().context("finding shoal-node")?;
        std::thread::spawn(move || pulls::upkeep::repeat(&program));
    }
    let mut held = BTreeMap::new();
    let mut stand_in = StandIn::default();
    let mut pod_listen = None;
    let mut reported = None;
    let mut supervisor = std::env::var_os("NOTIFY_SOCKET");
    while options.while_exists.exists() {
        // After an error, such as a configuration that is being edited, the ports stay as they are.
        let outcome = wanted(options).and_then(|wanted| {
            pod_listen = wanted.get(ports::POD_LISTEN).copied();
            hold(&mut held, &wanted)
        });
        let outcome = outcome.and(stand_in.follow(pod_listen).context("answering for the mirror"));
        let problem = outcome.err().map(|error| text::report(&*error));
        if problem != reported {
            say!("{}", problem.as_deref().unwrap_or("the problem is gone"));
            reported = problem;
        }
        if let Some(address) = supervisor.take() {
            notify::send(&address, "READY=1").context("notifying systemd")?;
        }
        let interval = if stand_in.is_cheap() {
            STAND_IN_INTERVAL
        } else {
            INTERVAL
        };
        tokio::time::sleep(interval).await;
    }
    Ok(())
}

/// Returns the `data_dir` of the mirror that the node's configuration describes.
pub(crate) fn configured_data_dir() -> Result<PathBuf> {
    Ok(MirrorConfig::load(Path::new(mirror_config::PATH))?
        .unwrap_or_default()
        .data_dir)
}

/// Whether the operator has turned the host's mirror off, maybe for one in a pod.
fn is_mirror_off() -> bool {
    let is_masked = Path::new(MASK).read_link().is_ok_and(|target| target == *"/dev/null");
    !has_chart() && (is_masked || Path::new(DISABLED).exists())
}

fn wanted(options: &Options) -> Result<Vec<Reservation>> {
    let data_dir = match &options.data_dir {
        Some(data_dir) => data_dir.clone(),
        // containerd, podman and pip do not check who listens there.
        None if is_mirror_off() && !pulls::is_any_routed()? && !sources::is_any_routed()? => return Ok(Vec::new()),
        None => configured_data_dir()?,
    };
    let path = data_dir.join(ports::LIST);
    let read = || io::Result::Ok((input::read(&path, input::MAX_CONFIG)?, data_dir.metadata()?.uid()));
    let (list, owner) = match read() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.with_context(|| format!("reading {}", path.display()))?,
    };
    let list = String::from_utf8_lossy(&list);
    let reservations = list.lines().take(MAX_PORTS).map(|line| Ok((line.parse()?, owner)));
    let reservations: Result<Vec<Reservation>> = reservations.collect();
    reservations.with_context(|| format!("{} is invalid: restart the mirror", path.display()))
}

/// Holds exactly the `wanted` ports, as far as they can be had.
fn hold(held: &mut BTreeMap<Reservation, TcpSocket>, wanted: &[Reservation]) -> Result<()> {
    for (address, _) in held.keys().filter(|reservation| !wanted.contains(reservation)) {
        say!("releasing {address}");
    }
    held.retain(|reservation, _| wanted.contains(reservation));
    let mut outcome = Ok(());
    for &(address, owner) in wanted {
        if held.contains_key(&(address, owner)) {
            continue;
        }
        match reserve(address, owner) {
            Ok(socket) => {
                say!("holding {address} for user {owner}");
                held.insert((address, owner), socket);
            }
            Err(error) => {
                outcome = Err(error).with_context(|| format!("cannot hold {address}; `ss -ltnp` may show why"));
            }
        }
    }
    outcome
}

fn reserve(address: SocketAddr, owner: u32) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    fchown(&socket, Some(owner), None)?;
    // `SO_REUSEADDR` would let every user bind beside a socket that does not listen.
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    Ok(socket)
}

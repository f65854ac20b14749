//! The daemon's side of failover: saving state for a successor, and taking over from a predecessor.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nydus_host::sync::lock;
use nydusd_api::holder::{HolderClient, holder_socket};
use nydusd_api::types::DaemonState;

use super::{Daemon, DaemonError, Ending, Inheritance, Instance, Link, Saved, Session};
use crate::failover::{Connection, Inherited, supervisor};
use crate::fuse::requests::{Observer, Requests};
use crate::fuse::session::Resumed;
use crate::sys::mount;

/// Milliseconds that a request may exceed its deadline.
const GRACE_MS: u64 = 5_000;

/// What a daemon does on SIGTERM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// Unmount and exit.
    Stop,
    /// Containers use the images: exit without unmounting, so that the holder starts a successor.
    Pause,
    /// Containers use the images, and the holder cannot be restarted.
    Ignore,
}

impl Inherited {
    /// Makes `daemon` serve this state, and blocks until it does. Fails if the state cannot be read.
    pub fn take_over(self, daemon: &Daemon, apisock: Option<&Path>) -> Result<(), DaemonError> {
        daemon.resume(self.0, apisock.map(holder_socket))
    }
}

impl Daemon {
    /// Starts the holder, without which readers get errors when this daemon dies. Fails if there is no session.
    pub fn start_holder(&self, apisock: Option<&Path>) -> io::Result<()> {
        let session = self.state().session.clone();
        let session = session.ok_or_else(|| io::Error::other("no FUSE session is running"))?;
        self.save_changes(&session)?;
        let link = Link::start(
            &session,
            apisock.map(holder_socket),
            self.0.settings.supervisor.is_none(),
        )?;
        // Set once, here or in `resume`.
        self.0.link.get_or_init(|| link);
        Ok(())
    }

    /// Takes over from a dead daemon: INIT to RUNNING. Fails if its state cannot be read. Images that cannot be opened
    /// are retried.
    fn resume(&self, inherited: Inheritance, holder: Option<PathBuf>) -> Result<(), DaemonError> {
        let mut options = self.0.settings.session.clone();
        let failed = |source| self.failed(source);

        let observer = inherited.main.memory.try_clone().and_then(Observer::new);
        let document = observer.and_then(|observer| observer.document()).map_err(failed)?;
        let mut saved: Saved = serde_json::from_slice(&document).map_err(|error| failed(error.into()))?;
        self.restore_settings(&mut saved);
        if let Err(error) = self.delete_stray_lists(&saved) {
            tracing::warn!(%error, "cannot delete the unused lists of shared files of the previous nydusd");
        }

        let reopened = self.reopen(&saved.images);
        let mounts: HashMap<_, _> = reopened
            .iter()
            .filter_map(|image| Some((image.mount(), image.instance.clone()?)))
            .collect();
        for instance in mounts.values() {
            self.apply_runtime_settings(instance);
        }

        let images = mounts.len();
        // The saved mode overrides the command line, which need not match the mounts.
        options.mode = saved.mode;
        saved.restore(&self.0.namespace, mounts);
        self.enforce_cache_limits();
        self.serve_mirror();

        // The requests are taken last: while a file is being opened, the holder may have to answer a scanner.
        let main = inherit(&inherited.main, inherited.by_fault).map_err(failed)?;
        let noxattr = inherited.noxattr.as_ref().map(|it| inherit(it, inherited.by_fault));
        let noxattr = noxattr.transpose().map_err(failed)?;
        let left = main.unanswered.len() + noxattr.as_ref().map_or(0, |it| it.unanswered.len());
        let namespace = self.0.namespace.clone();
        let runtime = self.0.runtime.clone();
        let session = Arc::new(Session::resume(main, noxattr, options, namespace, runtime));
        {
            let mut state = self.state();
            state.session = Some(session.clone());
            state.reported = DaemonState::Running;
        }
        self.0.session_started.notify_one();

        self.save_changes(&session).map_err(failed)?;
        // Without a supervisor, the holder process starts the next successor.
        let starts = self.0.settings.supervisor.is_none();
        let link = Link::resume(inherited, &session, holder, starts).map_err(failed)?;
        self.0.link.get_or_init(|| link);
        tracing::info!(images, requests = left, "took over the mounts of the previous nydusd");

        for instance in self.0.namespace.all() {
            instance.resume(&self.0.runtime);
        }
        if let Err(error) = self.retry_in_background(reopened) {
            tracing::error!(%error, "cannot retry the images that were not reopened");
        }

        // The previous daemon may have died before it told the kernel of changed mounts, so that is repeated.
        self.invalidate(&self.0.namespace.stale_names());
        Ok(())
    }

    /// Takes over what the previous nydusd had learned at run time.
    fn restore_settings(&self, saved: &mut Saved) {
        *lock(&self.0.dynamic) = std::mem::take(&mut saved.values);
        lock(&self.0.certificates).contents = std::mem::take(&mut saved.certificates);
        *lock(&self.0.responses) = std::mem::take(&mut saved.responses);
        *lock(&self.0.cache_limits) = std::mem::take(&mut saved.cache_limits);
    }

    /// Reports to the holder that this daemon serves, its API included.
    pub fn confirm_takeover(&self) {
        if let Some(link) = self.0.link.get() {
            link.serving();
        }
    }

    /// Decides how to handle SIGTERM or SIGINT. Blocks.
    pub fn on_termination(&self) -> Termination {
        let Some(link) = self.0.link.get().filter(|_| self.0.settings.supervisor.is_none()) else {
            return Termination::Stop;
        };
        let is_used = mount::is_used_by_overlay(&self.0.settings.session.mountpoint).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the mount tables; assuming that containers use the images");
            true
        });
        match is_used {
            false => Termination::Stop,
            true if link.wait_for_holder() => Termination::Pause,
            true => Termination::Ignore,
        }
    }

    /// Makes the holder exit without starting a successor.
    pub fn close_link(&self) {
        if let Some(link) = self.0.link.get() {
            link.close();
        }
    }

    /// Reports a shutdown to the holder.
    pub(super) fn end_link(&self, ending: Ending) {
        match self.0.link.get() {
            // The supervisor starts the next daemon.
            Some(link) if ending == Ending::Leave && self.0.settings.supervisor.is_some() => link.leave(),
            Some(link) => link.close(),
            None => {}
        }
    }

    /// Sends the holder's socket path to the supervisor.
    pub(super) fn send_to_supervisor(&self, supervisor: &Path) -> Result<(), DaemonError> {
        // Between the takeover and the start there is no link yet. The holder stays the same, and will have this
        // daemon's layout.
        let taken_over = lock(&self.0.takeover_socket).clone();
        if let Some(holder) = taken_over {
            return supervisor::send(supervisor, &holder, crate::fuse::requests::LAYOUT)
                .map_err(|error| self.failed(error));
        }
        let link = self.0.link.get().ok_or(DaemonError::Unsupported)?;
        let holder = link.path().ok_or(DaemonError::Unsupported)?;
        supervisor::send(supervisor, holder, link.layout()).map_err(|error| self.failed(error))
    }

    /// Receives the holder's socket path from the supervisor: INIT to READY.
    pub(super) fn prepare_takeover(&self, supervisor: &Path) -> Result<(), DaemonError> {
        let holder = supervisor::receive(supervisor).map_err(|error| self.failed(error))?;
        *lock(&self.0.takeover_socket) = Some(holder);
        self.state().reported = DaemonState::Ready;
        Ok(())
    }

    /// Takes over once the previous daemon has exited: READY to RUNNING.
    pub(super) fn finish_takeover(&self) -> Result<(), DaemonError> {
        let Some(holder) = lock(&self.0.takeover_socket).take() else {
            return Err(DaemonError::Unexpected("Start"));
        };
        let inherited = Inheritance::apply_to(&HolderClient::at(holder.clone())).map_err(|error| self.failed(error))?;
        self.resume(inherited, Some(holder))?;
        self.confirm_takeover();
        Ok(())
    }

    fn failed(&self, source: io::Error) -> DaemonError {
        DaemonError::Kernel {
            mountpoint: self.0.settings.session.mountpoint.clone(),
            source,
        }
    }

    /// Waits for the session to start. Returns `None` if shutdown is requested first.
    pub(super) async fn wait_for_session(&self) -> Option<Arc<Session>> {
        loop {
            if let Some(session) = self.state().session.clone() {
                return Some(session);
            }
            tokio::select! {
                biased;
                () = self.0.ending.cancelled() => return None,
                () = self.0.session_started.notified() => {}
            }
        }
    }

    /// Applies the runtime settings to a reopened image.
    pub(super) fn apply_runtime_settings(&self, instance: &Instance) {
        let values = lock(&self.0.dynamic).get(instance.mountpoint()).cloned();
        for (key, value) in values.iter().flatten() {
            instance.change(key, value);
        }
    }

    /// Saves each change of the mounts for a successor, before the kernel can see it.
    fn save_changes(&self, session: &Session) -> io::Result<()> {
        let daemon = Arc::downgrade(&self.0);
        let memories = Vec::from_iter(session.connections()?.into_iter().map(|(_, requests)| requests));
        let mode = session.mode();
        self.0.namespace.record(move |table, pending| {
            let Some(daemon) = daemon.upgrade() else { return };
            // The holder kills a nydusd with overdue requests, so its limit must cover the longest read deadline.
            let slowest = table
                .images()
                .map(|image| image.description().config.request_deadline().as_millis())
                .max();
            let deadline = slowest.and_then(|limit| u64::try_from(limit).ok()).unwrap_or(0) + GRACE_MS;
            for requests in &memories {
                requests.raise_deadline(deadline);
            }
            let values = lock(&daemon.dynamic).clone();
            let certificates = lock(&daemon.certificates).contents.clone();
            let responses = lock(&daemon.responses).clone();
            let written = Saved::of(table, mode, pending, values, certificates, responses)
                .and_then(|saved| serde_json::to_vec(&saved.with_cache_limits(lock(&daemon.cache_limits).clone())))
                .map_err(io::Error::from)
                .and_then(|document| memories[0].write_document(&document));
            if let Err(error) = written {
                tracing::error!(%error, "cannot save the mount state; a failover would lose the last change");
            }
        });
        Ok(())
    }
}

/// Takes over the requests of a dead daemon's connection.
fn inherit(connection: &Connection, by_fault: bool) -> io::Result<Resumed> {
    let (requests, unanswered) = Requests::inherit(connection.memory.try_clone()?, by_fault)?;
    Ok(Resumed {
        device: connection.device.try_clone()?,
        requests: Some(requests),
        unanswered,
    })
}

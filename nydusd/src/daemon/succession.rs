//! What one daemon leaves to the next.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::{Daemon, DaemonError, Ending, Inheritance, Instance, Link, Saved, Session, lock};
use crate::api::types::DaemonState;
use crate::failover::{HolderClient, holder_socket, supervisor};
use crate::fuse::inodes::MountIndex;
use crate::fuse::namespace::Changed;
use crate::fuse::requests::Requests;

/// How long a request may take beyond the deadline of its read.
const GRACE: u64 = 5_000;

impl Daemon {
    /// Starts a process that keeps what a successor needs. Without it readers get errors when this daemon dies.
    ///
    /// # Errors
    /// When there is nothing to keep, or the process cannot be started.
    pub fn provide_for_death(&self, apisock: Option<&Path>) -> io::Result<()> {
        let session = self.state().session.clone();
        let session = session.ok_or_else(|| io::Error::other("no FUSE session is running"))?;
        let (device, requests) =
            session.inheritance().ok_or_else(|| io::Error::other("shared request memory is unavailable"))?;
        self.record_in(requests);
        let link = Link::start(device, requests, apisock.map(holder_socket), self.0.settings.supervisor.is_none())?;
        // Set once, here or by a successor.
        self.0.link.get_or_init(|| link);
        Ok(())
    }

    /// Takes over from a daemon that died: INIT to RUNNING.
    ///
    /// # Errors
    /// When what it left cannot be read. Images that cannot be opened are no reason: their readers get errors.
    pub(crate) fn succeed(&self, inherited: Inheritance, holder: Option<PathBuf>) -> Result<(), DaemonError> {
        let mut options = self.0.settings.session.clone();
        let mountpoint = options.mountpoint.clone();
        let failed = |source| DaemonError::Kernel { mountpoint: mountpoint.clone(), source };
        let memory = inherited.memory.try_clone().map_err(failed)?;
        let (requests, unanswered) = Requests::inherit(memory, inherited.by_fault).map_err(failed)?;
        let document = requests.document().map_err(failed)?;
        let mut saved: Saved = serde_json::from_slice(&document).map_err(|error| failed(error.into()))?;
        let values = std::mem::take(&mut saved.values);
        let mounts = self.open_again(&saved);
        for (mountpoint, changed) in &values {
            for instance in mounts.values().filter(|instance| instance.mountpoint() == mountpoint) {
                changed.iter().for_each(|(key, value)| instance.change(key, value));
            }
        }
        *lock(&self.0.dynamic) = values;
        let (images, left) = (mounts.len(), unanswered.len());
        // The command line need not say what is mounted.
        options.mode = saved.mode;
        saved.restore(&self.0.namespace, mounts);
        let device = inherited.device.try_clone().map_err(failed)?;
        let (namespace, runtime) = (self.0.namespace.clone(), self.0.runtime.clone());
        let session = Session::resume(device, options.clone(), namespace, runtime, Some(requests.clone()), unanswered);
        {
            let mut state = self.state();
            state.session = Some(Arc::new(session));
            state.reported = DaemonState::Running;
        }
        self.0.serves.notify_one();
        self.record_in(&requests);
        let starts = self.0.settings.supervisor.is_none();
        let link = Link::resume(inherited, &requests, holder, starts).map_err(failed)?;
        self.0.link.get_or_init(|| link);
        tracing::info!(images, requests = left, "took over the mounts of the previous nydusd");
        for instance in self.0.namespace.all() {
            instance.start_prefetch(&self.0.runtime);
        }
        // The kernel may have been told of some of them.
        let mut changed = self.0.namespace.unrevoked();
        // The kernel keeps the mode of the root, which an earlier release showed as 0755.
        changed.push(Changed::root());
        self.revoke(&changed);
        Ok(())
    }

    /// Tells the process that handed everything over that this one serves, its API included.
    pub fn confirm_succession(&self) {
        if let Some(link) = self.0.link.get() {
            link.serving();
        }
    }

    /// Says that there is nothing to take over any more.
    pub fn close_link(&self) {
        if let Some(link) = self.0.link.get() {
            link.close();
        }
    }

    /// Says so in the way that fits the end of this daemon.
    pub(super) fn end_link(&self, ending: Ending) {
        match self.0.link.get() {
            // The supervisor starts the next daemon.
            Some(link) if ending == Ending::Leave && self.0.settings.supervisor.is_some() => link.leave(),
            Some(link) => link.close(),
            None => {}
        }
    }

    /// Tells a supervisor where a successor finds the holder.
    pub(super) fn inform(&self, supervisor: &Path) -> Result<(), DaemonError> {
        let holder = self.0.link.get().and_then(|link| link.path()).ok_or(DaemonError::Unsupported)?;
        supervisor::send(supervisor, holder).map_err(|error| self.failed(error))
    }

    /// Learns from a supervisor where the holder is: INIT to READY.
    pub(super) fn prepare_to_succeed(&self, supervisor: &Path) -> Result<(), DaemonError> {
        let holder = supervisor::receive(supervisor).map_err(|error| self.failed(error))?;
        *lock(&self.0.awaited) = Some(holder);
        self.state().reported = DaemonState::Ready;
        Ok(())
    }

    /// Takes over once the last daemon is gone: READY to RUNNING.
    pub(super) fn apply(&self) -> Result<(), DaemonError> {
        let Some(holder) = lock(&self.0.awaited).take() else { return Err(DaemonError::Unexpected("Start")) };
        let inherited = HolderClient::at(holder.clone()).apply().map_err(|error| self.failed(error))?;
        self.succeed(inherited, Some(holder))?;
        self.confirm_succession();
        Ok(())
    }

    fn failed(&self, source: io::Error) -> DaemonError {
        DaemonError::Kernel { mountpoint: self.0.settings.session.mountpoint.clone(), source }
    }

    /// Waits until something is served, or this daemon is to end.
    pub(super) async fn served_or_ending(&self) -> Option<Arc<Session>> {
        loop {
            if let Some(session) = self.state().session.clone() {
                return Some(session);
            }
            tokio::select! {
                biased;
                () = self.0.ending.cancelled() => return None,
                () = self.0.serves.notified() => {}
            }
        }
    }

    /// Opens what was mounted, some images at a time.
    fn open_again(&self, saved: &Saved) -> HashMap<MountIndex, Arc<Instance>> {
        let opened = Mutex::new(HashMap::new());
        let left = Mutex::new(saved.images.iter());
        let open = || {
            while let Some(image) = { lock(&left).next() } {
                let spec = image.recipe().map_err(|error| error.to_string());
                let spec = spec.and_then(|recipe| recipe.spec().map_err(|error| error.to_string()));
                match spec.and_then(|(spec, extensions)| self.open(spec, extensions).map_err(|error| error.to_string()))
                {
                    Ok(instance) => drop(lock(&opened).insert(image.mount(), instance)),
                    Err(error) => {
                        tracing::error!(mount = image.mount().0, %error, "cannot reopen image after failover; its reads will fail");
                    }
                }
            }
        };
        let threads = std::thread::available_parallelism().map_or(2, usize::from).min(saved.images.len());
        std::thread::scope(|scope| {
            for _ in 1..threads {
                scope.spawn(open);
            }
            open();
        });
        opened.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Has what is mounted written down for a successor, before the kernel sees it.
    fn record_in(&self, requests: &Arc<Requests>) {
        let (daemon, requests) = (Arc::downgrade(&self.0), requests.clone());
        let mode = self.state().session.as_ref().map_or(self.0.settings.session.mode, |session| session.mode());
        self.0.namespace.record(move |table, revoking| {
            let Some(daemon) = daemon.upgrade() else { return };
            let slowest = table.images().map(|image| image.spec().config.request_deadline().as_millis()).max();
            requests.be_patient(slowest.and_then(|limit| u64::try_from(limit).ok()).unwrap_or(0) + GRACE);
            let (values, mode) = (lock(&daemon.dynamic).clone(), mode);
            let written = Saved::of(table, mode, revoking, values)
                .and_then(|saved| serde_json::to_vec(&saved))
                .map_err(io::Error::from)
                .and_then(|document| requests.write_document(&document));
            if let Err(error) = written {
                tracing::error!(%error, "cannot save the mount state; a failover would lose the last change");
            }
        });
    }
}

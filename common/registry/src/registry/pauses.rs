//! Keeps a refused password from being sent again and again, which would lock its account.
//!
//! After a refusal, a login without a repository shows whether the password is at fault. If so, it pauses for all
//! repositories, and otherwise only for what was refused. Logins take turns, so that one learns the refusal for all.
//!
//! The snapshotter and its daemons share one file, which also outlasts their restarts. The mirror runs as another user
//! and so has its own, and tells a caller in a [header](REFUSED) what it knows of that caller's password. A program that
//! names no file has no pauses.

mod table;

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use http::{HeaderName, HeaderValue, Method, StatusCode};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_host::{input, private};

use super::{Call, Refusal, RegistryError};
use crate::credentials::Credential;
pub(super) use table::Extent;
use table::{Account, Plan, Subject, Table};

/// The file's name, beside the snapshotter's socket for nydusd and in the mirror's `data_dir`.
pub const FILE: &str = "logins.json";
/// Has the refusals that a mirror has met with its caller's password, as when it lends the same account.
pub const REFUSED: HeaderName = HeaderName::from_static("x-shoal-refused");

/// For this long after a password was accepted, requests with it do not take turns.
const TRUSTED: Duration = Duration::from_secs(2);
/// The longest wait for a turn while no refusal is known. A slow request must not hold up others for more.
const BRIEF_WAIT: Duration = Duration::from_millis(200);
/// The same after a refusal. Harbor takes 1.5 s for each.
const LONG_WAIT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(5);
const MAX_TRUSTED: usize = 256;

static MEMORY: Mutex<Option<Memory>> = Mutex::new(None);

/// Has this process remember refused passwords, together with all others that name `path`.
pub fn remember_in(path: PathBuf) {
    *lock(&MEMORY) = Some(Memory {
        path,
        stamp: None,
        table: Table::default(),
        accepted: Lru::default(),
    });
}

/// Whether any password is paused.
pub fn any() -> bool {
    with_memory(|memory| memory.table.has_pause(SystemTime::now())).unwrap_or(false)
}

/// Ends the pauses of a credential with which containerd has got into a registry.
pub fn end(credential: &Credential) {
    if let Some(mark) = credential.mark() {
        update(|table| table.end_pauses(&mark));
    }
}

/// Returns the value of [`REFUSED`] for a caller with this [mark](super::MARK), if there is any.
pub fn report(mark: &HeaderValue) -> Option<HeaderValue> {
    let mark = mark.to_str().ok()?;
    let known = with_memory(|memory| memory.table.logins_of(mark))??;
    super::secret(&serde_json::to_string(&known).ok()?).ok()
}

/// Takes over what the node's mirror has reported about this credential.
pub(super) fn adopt(credential: &Credential, report: &HeaderValue) {
    match serde_json::from_slice::<Table>(report.as_bytes()) {
        Ok(known) => {
            if let Some(known) = credential.mark().and_then(|mark| known.logins_of(&mark)) {
                update(|table| table.adopt(known, SystemTime::now()));
            }
        }
        Err(error) => tracing::debug!(%error, "a mirror's report of refused logins is invalid"),
    }
}

/// One use of a password.
pub(super) struct Attempt {
    subject: Subject,
    /// The same at the registry, if this one goes to a mirror.
    behind: Option<Subject>,
    method: Method,
    ignores_pause: bool,
    began: SystemTime,
    /// A lock that makes the node's other logins with this password wait.
    turn: Option<File>,
}

impl Attempt {
    /// Returns none for a credential that no login sends, and in a program without pauses.
    pub(super) fn new(credential: &Credential, server: String, call: &Call<'_>) -> Option<Self> {
        lock(&MEMORY).as_ref()?;
        let subject = Subject {
            account: Account {
                mark: credential.mark()?,
                server,
            },
            repository: call.repository.to_owned(),
            path: call.url.path().to_owned(),
        };
        Some(Self {
            subject,
            behind: None,
            method: call.method.clone(),
            ignores_pause: call.ignores_pause,
            began: SystemTime::now(),
            turn: None,
        })
    }

    /// Has the password go to `mirror`. Its refusal may be its own, and so stops no login at the registry.
    pub(super) fn through(mut self, mirror: &str) -> Self {
        self.behind = Some(self.subject.clone());
        self.subject.account.server = format!("{mirror} for {}", self.subject.account.server);
        self
    }

    fn plan(&self) -> Plan {
        let decide = |table: &Table, now| match self.behind.as_ref().map(|it| table.left_for_mirrors(it, now)) {
            Some(left) if !left.is_zero() => Plan::Withhold(left),
            _ => table.plan(&self.subject, now),
        };
        read(decide).filter(|_| !self.ignores_pause).unwrap_or(Plan::Send)
    }

    pub(super) fn is_paused(&self) -> bool {
        matches!(self.plan(), Plan::Withhold(_))
    }

    pub(super) fn pauses_renewals(&self) -> bool {
        !self.ignores_pause && read(|table, now| table.pauses_renewals(&self.subject, now)) == Some(true)
    }

    pub(super) fn was_login_refused(&self) -> bool {
        read(|table, now| table.has_refused_login(&self.subject.account, now)) == Some(true)
    }

    pub(super) fn was_repository_refused(&self) -> bool {
        read(|table, now| table.has_refused_repository(&self.subject, now)) == Some(true)
    }

    /// Returns once the password may be sent, and fails during its pause.
    ///
    /// `check` logs in without a repository, and runs only if that is due. `is_refusal` interprets its error.
    pub(super) async fn begin(
        &mut self,
        check: impl Future<Output = Result<(), RegistryError>>,
        is_refusal: impl Fn(&RegistryError) -> bool,
    ) -> Result<(), RegistryError> {
        let plan = self.wait_for_turn().await;
        self.began = SystemTime::now();
        match plan {
            Plan::Send | Plan::Retry => return Ok(()),
            Plan::Withhold(left) => return Err(self.earlier_refusal(left)),
            Plan::Check => {}
        }

        match check.await {
            Err(error) if is_refusal(&error) => {
                self.refuse_login();
                return Err(error);
            }
            Err(error @ RegistryError::Http(_)) => return Err(error),
            // A mirror may fail the check in an outage, and yet serve the request.
            Err(error) if error.is_transient() => tracing::debug!(%error, "cannot check a refused password"),
            // Any other answer shows that the server does not object to the password.
            Ok(()) | Err(_) => self.accept_login(),
        }
        Ok(())
    }

    async fn wait_for_turn(&mut self) -> Plan {
        let arrived = Instant::now();
        loop {
            let plan = self.plan();
            let patience = match plan {
                Plan::Withhold(_) => Duration::ZERO,
                Plan::Send if self.ignores_pause || self.is_trusted() => Duration::ZERO,
                Plan::Send => BRIEF_WAIT,
                Plan::Retry | Plan::Check => LONG_WAIT,
            };
            if self.turn.is_some() || arrived.elapsed() >= patience {
                return plan;
            }
            match self.take_turn(patience).await {
                // The plan is made again, because the last holder may have been refused meanwhile.
                Ok(turn) => self.turn = Some(turn),
                Err(TryLockError::WouldBlock) => tokio::time::sleep(POLL).await,
                Err(TryLockError::Error(error)) => {
                    tracing::debug!(%error, "a login cannot wait for the node's others");
                    return plan;
                }
            }
        }
    }

    fn is_trusted(&self) -> bool {
        let accepted = with_memory(|memory| memory.accepted.peek(&self.subject.account).copied());
        accepted.flatten().is_some_and(|at| at.elapsed() < TRUSTED)
    }

    async fn take_turn(&self, patience: Duration) -> Result<File, TryLockError> {
        // Two digits of the hash bound the number of files, although a provider issues ever new passwords.
        let extension = format!("{:.2}.lock", self.subject.account.mark);
        let path = with_memory(|memory| memory.path.with_extension(extension)).unwrap_or_default();
        // An on-access scanner that waits for this very read would not let the file be opened.
        let mut options = tokio::fs::OpenOptions::from(private::options());
        let opened = tokio::time::timeout(patience, options.append(true).create(true).open(path)).await;
        let file = opened.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let file = file.map_err(TryLockError::Error)?.into_std().await;
        file.try_lock()?;
        Ok(file)
    }

    fn earlier_refusal(&self, left: Duration) -> RegistryError {
        let seconds = left.as_secs() + 1;
        RegistryError::Refused(Box::new(Refusal {
            method: self.method.clone(),
            url: self.subject.account.server.clone(),
            status: StatusCode::UNAUTHORIZED,
            retry_after: None,
            // A mirror relays it, so that its caller can show another password.
            challenges: vec![HeaderValue::from_static("Basic realm=\"registry\"")],
            by_mirror: false,
            body: format!("earlier; this password is not sent again for {seconds} s").into(),
        }))
    }

    pub(super) fn accept_login(&self) {
        with_memory(|memory| memory.accepted.insert(self.subject.account.clone(), Instant::now()));
        update(|table| table.accept_login(&self.subject.account, self.began));
    }

    pub(super) fn accept_repository(&self) {
        update(|table| table.accept_repository(&self.subject, self.began));
    }

    pub(super) fn refuse_login(&self) {
        let pause = update(|table| table.refuse_login(&self.subject.account, self.began, SystemTime::now()));
        if let Some(pause) = pause.filter(|pause| !pause.is_zero()) {
            tracing::warn!(
                server = self.subject.account.server,
                ?pause,
                "a password is refused, and pauses so that its account is not locked; give the node the current one"
            );
        }
    }

    pub(super) fn refuse_repository(&self, extent: Extent) {
        // A request without a repository has counted against the login.
        if self.subject.repository.is_empty() {
            return;
        }
        let pause = update(|table| table.refuse_repository(&self.subject, extent, self.began, SystemTime::now()));
        tracing::debug!(
            server = self.subject.account.server,
            repository = self.subject.repository,
            ?pause,
            "a password is refused in a repository"
        );
    }
}

/// This process's copy of the file. It also serves while the file cannot be written.
struct Memory {
    path: PathBuf,
    /// Inode, length and time of change of the file that was read last.
    stamp: Option<(u64, u64, i64, i64)>,
    table: Table,
    /// When each password was last accepted.
    accepted: Lru<Account, Instant, MAX_TRUSTED>,
}

impl Memory {
    /// Costs one `stat` while the file is unchanged.
    fn refresh(&mut self) {
        let Ok(found) = self.path.metadata() else {
            return;
        };
        let stamp = (found.ino(), found.len(), found.ctime(), found.ctime_nsec());
        if self.stamp.replace(stamp) == Some(stamp) {
            return;
        }
        match load(&self.path) {
            Ok(table) => self.table = table,
            Err(error) => tracing::warn!(
                path = %self.path.display(),
                %error,
                "cannot read the refused logins; the next refusal replaces the file"
            ),
        }
    }

    /// Takes no lock, which a stopped program would keep. A lost update costs one login.
    fn save(&self) -> io::Result<()> {
        let draft = self.path.with_extension(format!("{}.new", std::process::id()));
        private::write(&draft, serde_json::to_vec(&self.table)?)?;
        fs::rename(draft, &self.path)
    }
}

fn load(path: &Path) -> io::Result<Table> {
    Ok(serde_json::from_slice(&input::read(path, input::MAX_STATE)?)?)
}

fn with_memory<T>(act: impl FnOnce(&mut Memory) -> T) -> Option<T> {
    let mut memory = lock(&MEMORY);
    let memory = memory.as_mut()?;
    memory.refresh();
    Some(act(memory))
}

fn read<T>(look: impl FnOnce(&Table, SystemTime) -> T) -> Option<T> {
    with_memory(|memory| look(&memory.table, SystemTime::now()))
}

fn update<T>(change: impl FnOnce(&mut Table) -> T) -> Option<T> {
    with_memory(|memory| {
        let before = memory.table.clone();
        let outcome = change(&mut memory.table);
        if memory.table != before
            && let Err(error) = memory.save()
        {
            tracing::warn!(
                path = %memory.path.display(),
                %error,
                "cannot save the refused logins, so the node's other programs may repeat them"
            );
        }
        outcome
    })
}

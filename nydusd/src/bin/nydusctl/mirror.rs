//! Calls the routes of collections on the mirror's control socket, whose bodies are streams.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use nydus_control::client::{self, Body, Client, Error};
use nydus_control::socket::SOCKET;
use nydus_control::socket::collections::{HUB_AUTHORIZATION, Line, Named, RetryAfter, WithOmissions};
use nydus_host::input;
use nydus_host::sync::lock;
use nydus_registry::Credential;
use nydus_registry::registry::{Reference, RegistryError};
use nydus_registry::store::{AccessKey, Role};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::cache::places;
use crate::cache::terminal::escape;
use crate::progress::{self, Meter};

/// Bytes of a JSON response.
const MAX_RESPONSE: usize = 256 << 20;
/// Longer than the mirror waits for any source.
const SILENCE: Duration = Duration::from_secs(600);
/// How long a request that fails for a passing reason is repeated without progress: the mirror may be restarting.
pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// How long one request waits for rate limits in all.
const LIMIT_PATIENCE: Duration = Duration::from_secs(3600);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) const URLS: &str = "\
URL is hf://ORG/MODEL[@REVISION[--WORD]][/PATH], https://…, s3://BUCKET/KEY, oci://REGISTRY/REPOSITORY:TAG, or a name \
that `put` has printed. Its hub, server or registry must be configured in nydus-p2p.toml. --WORD keeps only the \
weight files with WORD in their path.

Without --credential-file, every URL of a hub uses HF_TOKEN, s3:// the AWS key, profile or role of this command, and \
oci:// Docker's config.json.";

#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Places")]
pub(super) struct Place {
    /// Configuration of nydus-p2p [default: /etc/nydus/nydus-p2p.toml]
    #[arg(long, value_name = "FILE")]
    mirror_config: Option<PathBuf>,
    /// Data directory of nydus-p2p [default: `data_dir` in its configuration]
    #[arg(long, value_name = "DIR")]
    mirror_dir: Option<PathBuf>,
}

impl Place {
    pub(super) fn mirror(self) -> anyhow::Result<MirrorSocket> {
        Ok(MirrorSocket::at(
            &self
                .mirror_dir
                .map_or_else(|| places::mirror_dir(self.mirror_config), Ok)?,
        ))
    }
}

#[derive(Debug, Default, Args)]
pub(super) struct Login {
    /// File with TOKEN or USER:PASSWORD, for this call alone
    #[arg(long, value_name = "FILE")]
    credential_file: Option<PathBuf>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .map(|value| value.trim().to_owned())
        .filter(|value| !value.is_empty())
}

impl Login {
    /// Reads the credential for `url` from the given file, or else from where the usual client of its scheme keeps it.
    pub(super) fn credential(&self, url: &str) -> anyhow::Result<Credential> {
        if let Some(file) = &self.credential_file {
            let text = input::read_text(file, input::MAX_CONFIG)
                .with_context(|| format!("could not read {}", file.display()))?;
            return match text.lines().next().unwrap_or_default().trim() {
                line if line.is_empty() || line.contains(char::is_control) => {
                    bail!("the first line of {} is not TOKEN or USER:PASSWORD", file.display())
                }
                line => Ok(line.split_once(':').map_or_else(
                    || Credential::Bearer(line.to_owned()),
                    |(user, password)| Credential::Basic {
                        user: user.into(),
                        password: password.into(),
                    },
                )),
            };
        }
        Ok(match url.split_once("://").unwrap_or_default() {
            ("hf", _) => variable("HF_TOKEN").map(Credential::Bearer),
            ("s3", _) if variable("AWS_SESSION_TOKEN").is_none() => {
                let key = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY"));
                key.map(|(user, password)| Credential::Basic { user, password })
            }
            ("oci", name) => name
                .parse::<Reference>()
                .ok()
                .map(|name| Credential::from_docker_config(&name.name()))
                .transpose()?,
            _ => None,
        }
        .unwrap_or_default())
    }

    /// Returns the mirror with the credential for a URL. For S3 that may be the command's own role, whose key is
    /// renewed.
    pub(super) async fn log_in(&self, mirror: MirrorSocket, url: &str) -> anyhow::Result<MirrorSocket> {
        let mut mirror = mirror.with(self.credential(url)?);
        if !url.starts_with("s3://") || mirror.credential != Credential::Anonymous {
            return Ok(mirror);
        }
        let role = Role::of_process(&variable("AWS_DEFAULT_REGION").unwrap_or_else(|| "us-east-1".into()));
        let problem = match role.key().await {
            Ok(None) => return Ok(mirror),
            Ok(Some(_)) => {
                mirror.role = Some(role);
                match mirror.try_listing(url).await {
                    Err(refusal @ Failure::Refused { .. }) => anyhow::Error::from(refusal),
                    // The command itself reports a mirror that is down.
                    _ => return Ok(mirror),
                }
            }
            Err(error) => error.into(),
        };
        // A public bucket refuses a role that has no right to it, and the mirror may have an account of its own.
        mirror.role = None;
        if mirror.try_listing(url).await.is_err() {
            return Err(problem);
        }
        progress::say(&format!(
            "warning: reading without this command's AWS identity: {}",
            escape(&format!("{problem:#}"))
        ));
        Ok(mirror)
    }
}

/// Prints what a result leaves out, and returns the result.
pub(super) fn warn_of<T>(WithOmissions { value, omissions }: WithOmissions<T>) -> T {
    for warning in &omissions.warnings {
        progress::say(&format!("warning: {}", escape(warning)));
    }
    value
}

/// Takes a name without a scheme for that of an image.
pub(super) fn url_of(name: &str) -> Result<String, std::convert::Infallible> {
    Ok(if name.contains("://") {
        name.to_owned()
    } else {
        format!("oci://{name}")
    })
}

/// Reads a duration such as `90m` or `1d12h`, and returns its end in seconds since 1970.
pub(super) fn end_of(ttl: &str) -> Result<u64, String> {
    let seconds = |part: &str| {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let unit = [("s", 1), ("m", 60), ("h", 3600), ("d", 86_400), ("w", 604_800)]
            .into_iter()
            .find(|(name, _)| *name == unit)?
            .1;
        Some(u64::from(number.trim().parse::<u32>().ok()?) * unit)
    };
    let total: Option<u64> = ttl.trim().split_inclusive(char::is_alphabetic).map(seconds).sum();
    let total = total
        .filter(|total| *total > 0)
        .ok_or("give a time such as 90s, 30m, 24h or 7d")?;
    Ok(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() + total)
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(
        "cannot reach the mirror at {}: {source}; is nydus-p2p running (see --mirror-dir), and are you root?",
        socket.display()
    )]
    Connect { socket: PathBuf, source: io::Error },
    #[error("the mirror's response broke off ({0}); see the log of nydus-p2p")]
    Broken(String),
    #[error("{text}")]
    Refused { status: StatusCode, text: String },
    #[error("cannot renew the key of this command's AWS role")]
    Role(#[source] Box<RegistryError>),
}

fn broken(error: impl ToString) -> Failure {
    Failure::Broken(error.to_string())
}

/// Decides whether to try again.
pub(super) struct Retries {
    /// The most bytes that were done, and since when nothing more was.
    best: (u64, Option<Instant>),
}

impl Retries {
    pub(super) fn new() -> Self {
        Self { best: (0, None) }
    }

    /// Pauses if an attempt that has reached `done` bytes is to be repeated, and else returns its error.
    pub(super) async fn pause_or_give_up(&mut self, error: anyhow::Error, done: u64) -> anyhow::Result<()> {
        if done > self.best.0 {
            self.best = (done, None);
        }
        let is_passing = error.downcast_ref::<Failure>().is_some_and(|failure| match failure {
            Failure::Refused { status, text } => {
                matches!(status.as_u16(), 429 | 502..=504) && RetryAfter::find(text).is_none()
            }
            Failure::Connect { .. } | Failure::Broken(_) | Failure::Role(_) => true,
        });
        if !is_passing || self.best.1.get_or_insert_with(Instant::now).elapsed() > PATIENCE {
            return Err(error);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

#[derive(Debug)]
pub(super) struct MirrorSocket {
    socket: PathBuf,
    credential: Credential,
    /// Its key replaces `credential`.
    role: Option<Role>,
    /// The end of the last wait of which the user was told.
    announced: Mutex<Option<Instant>>,
}

impl MirrorSocket {
    pub(super) fn at(data_dir: &std::path::Path) -> Self {
        Self {
            socket: data_dir.join(SOCKET),
            credential: Credential::Anonymous,
            role: None,
            announced: Mutex::default(),
        }
    }

    pub(super) fn with(self, credential: Credential) -> Self {
        Self { credential, ..self }
    }

    async fn role_key(&self) -> Result<Option<Arc<AccessKey>>, Failure> {
        let Some(role) = &self.role else { return Ok(None) };
        role.key().await.map_err(|error| Failure::Role(error.into()))
    }

    async fn try_listing(&self, url: &str) -> Result<(), Failure> {
        self.call::<IgnoredAny>("/files/list", &Named { url: url.to_owned() })
            .await
            .map(drop)
    }

    /// Repeats an attempt that was refused with a new key of the role: once, and whenever the key has expired
    /// meanwhile.
    async fn renewing<T>(&self, attempt: &mut impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut is_first = true;
        loop {
            let used = self.role.as_ref().zip(self.role_key().await?);
            let outcome = attempt().await;
            let (Err(Failure::Refused { .. }), Some((role, key))) = (&outcome, used) else {
                return outcome;
            };
            let may_repeat = std::mem::take(&mut is_first) || key.has_expired();
            if !may_repeat
                || role
                    .replace(&key)
                    .await
                    .map_err(|error| Failure::Role(error.into()))?
                    .is_none()
            {
                return outcome;
            }
        }
    }

    /// Returns a successful response.
    pub(super) async fn send(&self, mut request: Builder, body: Body) -> Result<Response<Incoming>, Failure> {
        let authorization = if let Credential::Bearer(token) = &self.credential {
            Some(format!("Bearer {token}"))
        } else if let Some(key) = self.role_key().await? {
            let (user, password) = key.to_account();
            Credential::Basic { user, password }.basic_header()
        } else {
            self.credential.basic_header()
        };
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        } else if let Some(token) = variable("HF_TOKEN").filter(|token| !token.contains(char::is_control)) {
            request = request.header(HUB_AUTHORIZATION, format!("Bearer {token}"));
        }
        let client = Client::unix(&self.socket);
        let response = async { client.send(request, body).await.map_err(|error| self.describe(error)) };
        self.unless_hung(response).await
    }

    /// Fails once the mirror answers nothing at all. A request itself may take any time, for a slow source or a large
    /// upload.
    async fn unless_hung<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let client = Client::unix(&self.socket).with_timeout(PATIENCE);
        let hang = async {
            loop {
                tokio::time::sleep(PROBE_INTERVAL).await;
                if let Err(error @ Error::Timeout(_)) = client.get("/").await {
                    return Err(broken(error));
                }
            }
        };
        tokio::select! {
            done = work => done,
            hung = hang => hung,
        }
    }

    /// Repeats an attempt when the rate limit that it has met ends.
    async fn patiently<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        let mut waited = Duration::ZERO;
        loop {
            let outcome = self.renewing(&mut attempt).await;
            let Err(Failure::Refused { text, .. }) = &outcome else {
                return outcome;
            };
            let Some(RetryAfter(wait)) = RetryAfter::find(text).filter(|_| waited < LIMIT_PATIENCE) else {
                return outcome;
            };
            let wait = wait.clamp(RETRY_PAUSE, LIMIT_PATIENCE);
            self.announce(wait, text);
            tokio::time::sleep(wait).await;
            waited += wait;
        }
    }

    /// Whether a request is waiting for the end of a rate limit.
    pub(super) fn awaits_limit(&self) -> bool {
        lock(&self.announced).is_some_and(|end| end > Instant::now())
    }

    /// Many requests meet the same limit.
    fn announce(&self, wait: Duration, why: &str) {
        let mut announced = lock(&self.announced);
        if announced.is_none_or(|end| end <= Instant::now()) {
            *announced = Some(Instant::now() + wait);
            progress::say(&format!("waiting for {} s: {}", wait.as_secs(), escape(why)));
        }
    }

    fn describe(&self, error: Error) -> Failure {
        match error {
            Error::Connect(source) => Failure::Connect {
                socket: self.socket.clone(),
                source,
            },
            Error::Malformed(_) => Failure::Refused {
                status: StatusCode::BAD_REQUEST,
                text: error.to_string(),
            },
            Error::Timeout(_) | Error::Broken(_) | Error::Answer(_) => broken(error),
            Error::Refused { status, body } => {
                let text = match serde_json::from_slice::<Line<()>>(&body) {
                    Ok(Line::Error(text)) => text,
                    _ => format!("the mirror returned {status}: {}", String::from_utf8_lossy(&body)),
                };
                Failure::Refused { status, text }
            }
        }
    }

    pub(super) async fn get(
        &self,
        path: &str,
        query: &[(&str, &str)],
        from: u64,
    ) -> Result<Response<Incoming>, Failure> {
        self.patiently(async || {
            let request = Request::get(nydusd_api::client::with_query(path, query));
            let request = if from > 0 {
                request.header("range", format!("bytes={from}-"))
            } else {
                request
            };
            self.send(request, Body::default()).await
        })
        .await
    }

    async fn post(&self, path: &str, request: &impl Serialize) -> Result<Response<Incoming>, Failure> {
        let body = client::full(serde_json::to_vec(request).map_err(broken)?);
        self.send(Request::builder().method(Method::POST).uri(path), body).await
    }

    pub(super) async fn call<T: DeserializeOwned>(&self, path: &str, request: &impl Serialize) -> Result<T, Failure> {
        let response = self.patiently(async || self.post(path, request).await).await?;
        serde_json::from_slice(&self.unless_hung(whole(response)).await?).map_err(broken)
    }

    /// Makes a long request, and shows its progress.
    pub(super) async fn follow<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        verb: &'static str,
    ) -> Result<T, Failure> {
        let mut meter = Meter::new(verb);
        let show = |line| {
            if let Line::Progress { done, total } = line {
                meter.show(done, total, None);
            }
        };
        self.watch(path, request, show).await
    }

    /// Makes a long request, and passes the lines before its end to `show`.
    pub(super) async fn watch<T: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        mut show: impl FnMut(Line<T>),
    ) -> Result<T, Failure> {
        self.patiently(async || {
            let body = self.post(path, request).await?.into_body();
            self.unless_hung(Self::read_lines(body, &mut show)).await
        })
        .await
    }

    async fn read_lines<T: DeserializeOwned>(mut body: Incoming, mut show: impl FnMut(Line<T>)) -> Result<T, Failure> {
        let mut buffer = Vec::new();
        loop {
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                match serde_json::from_slice(buffer.drain(..=end).as_slice()).map_err(broken)? {
                    line @ (Line::Progress { .. } | Line::Update(_)) => show(line),
                    Line::Result(result) => return Ok(result),
                    Line::Error(text) => {
                        return Err(Failure::Refused {
                            status: StatusCode::OK,
                            text,
                        });
                    }
                }
            }
            buffer.extend_from_slice(&next(&mut body).await?.ok_or_else(|| broken("no result"))?);
        }
    }
}

/// Returns the next bytes of a body, or none at its end.
pub(super) async fn next(body: &mut Incoming) -> Result<Option<Bytes>, Failure> {
    let frame = tokio::time::timeout(SILENCE, body.frame())
        .await
        .map_err(broken)?
        .transpose()
        .map_err(broken)?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

pub(super) async fn whole(response: Response<Incoming>) -> Result<Bytes, Failure> {
    client::whole(response, MAX_RESPONSE).await.map_err(broken)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_mirror_fails_request() {
        let dir = tempfile::tempdir().unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        let mirror = MirrorSocket::at(dir.path());
        let error = tokio::time::timeout(SILENCE, mirror.get("/any", &[], 0))
            .await
            .unwrap()
            .unwrap_err();
        assert!(error.to_string().contains("no answer within 30s"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn mirror_that_hangs_in_its_answer_fails_request() {
        use std::io::{Read as _, Write as _};

        let dir = tempfile::tempdir().unwrap();
        let listener = std::os::unix::net::UnixListener::bind(dir.path().join(SOCKET)).unwrap();
        // The paused clock waits for a blocking task.
        let server = tokio::task::spawn_blocking(move || {
            let (mut caller, _) = listener.accept().unwrap();
            caller.read_exact(&mut [0]).unwrap();
            caller
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")
                .unwrap();
            (listener, caller)
        });
        let began = tokio::time::Instant::now();
        let error = MirrorSocket::at(dir.path())
            .follow::<()>("/any", &(), "pinned")
            .await
            .unwrap_err();
        assert!(began.elapsed() < 2 * PATIENCE, "{error}");
        drop(server.await.unwrap());
    }

    #[test]
    fn times_have_units() {
        let left = |ttl| {
            end_of(ttl)
                .ok()
                .map(|end| (end - UNIX_EPOCH.elapsed().unwrap().as_secs() + 30) / 60)
        };
        assert_eq!(
            ["120s", "1d 12h", "2w"].map(left),
            [Some(2), Some(36 * 60), Some(14 * 24 * 60)]
        );
        assert_eq!(["", "24", "0s", "h", "1é", "-1h", "1.5h"].map(left), [None; 7]);
    }
}

//! Answers on `pod_listen` while the mirror restarts, so that downloads in pods go on by themselves.
//!
//! `hf` resumes a broken download, but gives up at a refused connection. It repeats only some requests after a 429, and
//! pip does so only a few times. So each answer is held back, and then redirects these clients to the same URL.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_host::{ports, sockets};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Reservation, reserve};

/// After this, the mirror counts as down, and connections are refused.
const MAX_ABSENCE: Duration = Duration::from_secs(180);
/// Below the 10 s that `hf` waits for an answer.
const HOLD: Duration = Duration::from_secs(8);
/// For so long a request is redirected although the mirror is not back. uv follows ten redirects, and the others more.
const MAX_REDIRECTING: Duration = Duration::from_secs(64);
/// Parts of `User-Agent`. Another client, such as `curl -f`, might take a redirect for an empty file.
const FOLLOWERS: [&str; 3] = [" hf_hub/", " pip/", " uv/"];
const MAX_CONNECTIONS: usize = 512;
const MAX_REQUEST: usize = 16 << 10;
const TRY_AGAIN: &str = "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 35\r\n\r\n\
    this node's mirror is not running.\n";

#[derive(Debug, Default)]
pub(super) struct StandIn {
    /// When the mirror was last seen listening.
    seen: Option<Instant>,
    /// The address on which it listens until the guard is dropped.
    serving: Option<(SocketAddr, DropGuard)>,
    /// Whether `sock_diag` has found the mirror at the last look. The tables in /proc take milliseconds.
    is_cheap: bool,
}

/// Where the mirror is when a request has been held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mirror {
    Back,
    Expected,
    Overdue,
}

impl StandIn {
    /// Listens on `pod_listen` if the mirror has just stopped doing so, and otherwise does not.
    pub(super) fn follow(&mut self, pod_listen: Option<Reservation>) -> io::Result<()> {
        self.serving
            .take_if(|(own, _)| pod_listen.is_none_or(|(address, _)| address != *own));
        self.is_cheap = false;
        let Some((address, owner)) = pod_listen else {
            return Ok(());
        };
        // If that quick way finds nothing or is closed, the tables decide.
        self.is_cheap = self.serving.is_none() && matches!(sockets::is_listening(address), Ok(true));
        let has_mirror = self.is_cheap || ports::owners(address)?.len() > usize::from(self.serving.is_some());
        if has_mirror {
            self.seen = Some(Instant::now());
        }
        if has_mirror || self.seen.is_none_or(|seen| seen.elapsed() > MAX_ABSENCE) {
            self.serving = None;
        } else if self.serving.is_none() {
            let socket = reserve(address, owner)?;
            // The accepted connections belong to root. Without this they would keep the mirror's user from the port.
            socket.set_reuseaddr(true)?;
            let listener = socket.listen(MAX_CONNECTIONS as u32)?;
            let ended = CancellationToken::new();
            tokio::spawn(serve(listener, ended.clone()));
            self.serving = Some((address, ended.drop_guard()));
        }
        Ok(())
    }

    /// Whether [`Self::follow`] can be called often.
    pub(super) fn is_cheap(&self) -> bool {
        self.is_cheap
    }
}

async fn serve(listener: TcpListener, ended: CancellationToken) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let overdue = Instant::now() + MAX_REDIRECTING;
    let closed = CancellationToken::new();
    while let Some(accepted) = ended.run_until_cancelled(listener.accept()).await {
        // A connection without a slot is closed, which is no worse than a refusal.
        if let (Ok((stream, _)), Ok(slot)) = (accepted, slots.clone().try_acquire_owned()) {
            let closed = closed.clone();
            tokio::spawn(async move {
                // Its caller learns of a failure by the closed connection.
                drop(timeout(2 * HOLD, answer(stream, closed, overdue)).await);
                drop(slot);
            });
        }
    }
    // In this order, so that a redirected request can reach only the mirror.
    drop(listener);
    closed.cancel();
}

async fn answer(mut stream: TcpStream, closed: CancellationToken, overdue: Instant) -> io::Result<()> {
    let mut request = Vec::with_capacity(MAX_REQUEST);
    stream.read_buf(&mut request).await?;
    let request = String::from_utf8_lossy(&request);
    // A builder asks the registry itself as soon as the mirror fails.
    if path_of(&request).starts_with("/v2/") {
        return Ok(());
    }
    let mirror = match closed.run_until_cancelled(tokio::time::sleep(HOLD)).await {
        None => Mirror::Back,
        Some(()) if Instant::now() < overdue => Mirror::Expected,
        Some(()) => Mirror::Overdue,
    };
    let answer = redirect(&request, mirror).unwrap_or_else(|| TRY_AGAIN.to_owned());
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await
}

fn path_of(request: &str) -> &str {
    request.split(' ').nth(1).unwrap_or_default()
}

/// Returns an answer that makes the caller repeat `request`, if that is what it should do.
fn redirect(request: &str, mirror: Mirror) -> Option<String> {
    let is_worthwhile = match mirror {
        Mirror::Back => true,
        // After a failed HEAD, `hf` takes the file from its own cache, or else tries again.
        Mirror::Expected => !request.starts_with("HEAD "),
        Mirror::Overdue => false,
    };
    let mut headers = request.lines().filter_map(|line| line.split_once(':'));
    let (_, agent) = headers.find(|(name, _)| name.eq_ignore_ascii_case("user-agent"))?;
    let follows = FOLLOWERS.iter().any(|name| agent.contains(name));
    let path = path_of(request);
    let is_own_path = path.starts_with('/') && !path.starts_with("//") && path.bytes().all(|it| it.is_ascii_graphic());
    (is_worthwhile && follows && is_own_path).then(|| {
        format!("HTTP/1.1 307 Temporary Redirect\r\nLocation: {path}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
    })
}

#[cfg(test)]
mod tests {
    use super::Mirror::{Back, Expected, Overdue};
    use super::*;

    #[test]
    fn only_clients_that_follow_are_redirected() {
        let hf = "unknown/None; hf_hub/2.8.0; python/3.11.2";
        for (line, agent, mirror, is_redirected) in [
            ("GET /hf/hub/api/models/a?b=c", hf, Expected, true),
            ("GET /pypi/pypi/simple/a/", "pip/26.3.1 {}", Expected, true),
            ("GET /pypi/pypi/simple/a/", "uv/0.13.15 {}", Back, true),
            ("GET /a", hf, Overdue, false),
            ("HEAD /a", hf, Expected, false),
            ("HEAD /a", hf, Back, true),
            ("GET /a", "curl/7.88.1", Back, false),
            ("GET //example.com/a", hf, Back, false),
            ("GET http://example.com/a", hf, Back, false),
            ("GET /a\r\nSet-Cookie:a", hf, Back, false),
        ] {
            let request = format!("{line} HTTP/1.1\r\nuser-agent: {agent}\r\n\r\n");
            let location = format!("\r\nLocation: {}\r\n", path_of(line));
            let has_location = redirect(&request, mirror).map(|answer| answer.contains(&location));
            assert_eq!(has_location, is_redirected.then_some(true), "{line} {agent} {mirror:?}");
        }
    }
}

//! A host of a `hosts.toml` in front of a registry: with a path, TLS, a client certificate, a header or a fault.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// What a host demands of a request.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    /// Its path in place of `/v2`.
    pub root: &'static str,
    /// The value of the header `X-Site`.
    pub header: Option<&'static str>,
    /// Base64 of `user:password`. It is exchanged for a token at `/token`.
    pub account: Option<&'static str>,
    /// The status of all requests whose path has this text.
    pub fault: Option<(&'static str, u16)>,
    /// The URL to which it redirects Shoal's reads of blobs.
    pub redirect: Option<String>,
    /// Shoal's reads of blobs wait while it is locked.
    pub gate: Arc<tokio::sync::Mutex<()>>,
}

/// It stops when dropped.
#[derive(Debug)]
pub struct SiteHost {
    /// `SCHEME://HOST:PORT`.
    pub url: String,
    is_contacted: Arc<AtomicBool>,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

#[derive(Clone)]
struct Server {
    url: String,
    registry: String,
    rules: Rules,
    tls: Option<TlsAcceptor>,
    requests: Arc<Mutex<Vec<String>>>,
}

impl SiteHost {
    /// Starts one on loopback.
    pub async fn start(registry: &str, tls: Option<TlsAcceptor>, rules: Rules) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!(
            "{}://{}",
            if tls.is_some() { "https" } else { "http" },
            listener.local_addr()?
        );
        let requests = Arc::default();
        let server = Server {
            url: url.clone(),
            registry: registry.to_owned(),
            rules,
            tls,
            requests: Arc::clone(&requests),
        };
        let is_contacted = Arc::new(AtomicBool::new(false));
        let noted = is_contacted.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                noted.store(true, Ordering::Relaxed);
                // An error means that the client has left, or was refused by TLS.
                tokio::spawn(server.clone().accept(stream));
            }
        });
        Ok(Self {
            url,
            is_contacted,
            requests,
            task,
        })
    }

    /// Returns `HOST:PORT`.
    pub fn host(&self) -> &str {
        self.url.rsplit('/').next().unwrap_or_default()
    }

    /// Returns whether a client has connected since the last call.
    pub fn take_contact(&self) -> bool {
        self.is_contacted.swap(false, Ordering::Relaxed)
    }

    /// Returns the line and the headers of each request since the last call.
    pub fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().expect("no holder panics"))
    }
}

impl Drop for SiteHost {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Server {
    async fn accept(self, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => self.serve(tls.accept(stream).await?).await,
            None => self.serve(stream).await,
        }
    }

    /// Serves one request.
    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<()> {
        let mut stream = BufReader::new(stream);
        if stream.fill_buf().await?.first() == Some(&TLS_HANDSHAKE) {
            return Ok(stream.write_all(response(400, "", "").as_bytes()).await?);
        }
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        self.requests
            .lock()
            .expect("no holder panics")
            .push(head.replace("\r\n", " | "));
        if let Some(answer) = self.own_answer(&head)? {
            stream.write_all(answer.as_bytes()).await?;
            stream.shutdown().await?;
            // A body that is left unread would reset the connection.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
            return Ok(());
        }
        if is_own_read(&head) {
            drop(self.rules.gate.lock().await);
        }
        let head = head.replacen(&format!(" {}/", self.rules.root), " /v2/", 1);
        let mut registry = TcpStream::connect(&self.registry).await?;
        registry
            .write_all(head.replacen("\r\n", "\r\nConnection: close\r\n", 1).as_bytes())
            .await?;
        tokio::io::copy_bidirectional(&mut stream, &mut registry).await?;
        Ok(())
    }

    fn own_answer(&self, head: &str) -> Result<Option<String>> {
        let path = head.split(' ').nth(1).context("no request")?;
        let has = |header: String| head.lines().any(|line| line.eq_ignore_ascii_case(&header));
        let Rules {
            root,
            header,
            account,
            fault,
            ref redirect,
            ..
        } = self.rules;
        let refusal = |status| Ok(Some(response(status, "", "")));
        if let Some(account) = account.filter(|_| path.starts_with("/token")) {
            if !has(format!("authorization: Basic {account}")) {
                return refusal(401);
            }
            return Ok(Some(response(200, "", &format!(r#"{{"token": "{}"}}"#, self.url))));
        }
        if header.is_some_and(|value| !has(format!("x-site: {value}"))) {
            return refusal(403);
        }
        if account.is_some() && !has(format!("authorization: Bearer {}", self.url)) {
            let challenge = format!(
                "WWW-Authenticate: Bearer realm=\"{}/token\",service=\"site\"\r\n",
                self.url
            );
            return Ok(Some(response(401, &challenge, "")));
        }
        if let Some(url) = redirect.as_ref().filter(|_| is_own_read(head)) {
            return Ok(Some(response(307, &format!("Location: {url}{path}\r\n"), "")));
        }
        match fault {
            Some((part, status)) if path.contains(part) => refusal(status),
            _ if !path.starts_with(&format!("{root}/")) => refusal(404),
            _ => Ok(None),
        }
    }
}

fn is_own_read(head: &str) -> bool {
    head.starts_with("GET ") && head.contains("/blobs/") && !head.contains("User-Agent: containerd/")
}

fn response(status: u16, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

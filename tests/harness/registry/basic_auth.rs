//! A plain HTTP proxy that presents a registry under another name and password. It records foreign credentials and
//! fails blob reads on demand.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::Result;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_host::sync::lock;
use tokio::net::TcpListener;
use tokio::sync::{RwLock, RwLockWriteGuard};

use crate::registry::scripted::{Action, forward};
use crate::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};

/// The user name of every proxy.
pub const USER: &str = "puller";

/// How blob reads fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// With this status.
    Status(u16),
    /// They get no response.
    Silent,
    /// Connections are closed.
    Down,
}

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct BasicAuthProxy {
    /// `host:port`.
    pub host: String,
    throttle: ThrottlingProxy,
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    upstream: String,
    http: reqwest::Client,
    /// Base64 of `user:password`; none if it is public.
    auth: Option<String>,
    state: Mutex<Shared>,
    refusals: RwLock<()>,
}

#[derive(Debug, Default)]
struct Shared {
    fault: Option<Fault>,
    /// The headers of further passwords that it accepts.
    granted: BTreeSet<String>,
    /// Whether it accepts a request without a credential too.
    is_public: bool,
    foreign: BTreeSet<String>,
    wrong_logins: u64,
    blobs: u64,
    /// The paths of all requests.
    paths: Vec<String>,
}

impl BasicAuthProxy {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP).
    pub async fn start(upstream: &str, password: Option<&str>) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let throttle = ThrottlingProxy::open(&listener.local_addr()?.to_string(), LinkSpeed::default())?;
        let inner = Arc::new(Inner {
            upstream: upstream.to_owned(),
            http: reqwest::Client::builder().no_proxy().build()?,
            auth: password.map(|password| STANDARD.encode(format!("{USER}:{password}"))),
            state: Mutex::default(),
            refusals: RwLock::default(),
        });
        tokio::spawn(axum::serve(listener, Router::new().fallback(serve).with_state(inner.clone())).into_future());
        Ok(Self {
            host: throttle.host.clone(),
            throttle,
            inner,
        })
    }

    /// Returns its credential in the format of a Docker configuration.
    pub fn auth(&self) -> Option<&str> {
        self.inner.auth.as_deref()
    }

    /// Accepts a further password of the user, or withdraws it.
    pub fn set_valid(&self, password: &str, is_valid: bool) {
        let header = format!("Basic {}", STANDARD.encode(format!("{USER}:{password}")));
        let granted = &mut self.inner.state().granted;
        if is_valid {
            granted.insert(header);
        } else {
            granted.remove(&header);
        }
    }

    /// Also serves callers without a credential from now on. As at Docker Hub, a wrong one is still refused.
    pub fn make_public(&self) {
        self.inner.state().is_public = true;
    }

    /// Answers no request with a wrong credential until the result is dropped.
    pub async fn hold_refusals(&self) -> RwLockWriteGuard<'_, ()> {
        self.inner.refusals.write().await
    }

    /// Returns the number of requests with a wrong credential.
    pub fn wrong_logins(&self) -> u64 {
        self.inner.state().wrong_logins
    }

    /// Sets or clears the fault.
    pub fn fail(&self, fault: Option<Fault>) {
        self.inner.state().fault = fault;
        if fault == Some(Fault::Down) {
            self.throttle.block();
        } else {
            self.throttle.unblock();
        }
    }

    /// Returns the number of requests.
    pub fn requests(&self) -> u64 {
        self.throttle.traffic().requests
    }

    /// Returns the paths of the requests that it has received, in order.
    pub fn paths(&self) -> Vec<String> {
        self.inner.state().paths.clone()
    }

    /// Returns the number of blob requests served.
    pub fn blobs(&self) -> u64 {
        self.inner.state().blobs
    }

    /// Returns the credentials that it has received and rejected.
    pub fn foreign(&self) -> BTreeSet<String> {
        self.inner.state().foreign.clone()
    }
}

impl Inner {
    fn state(&self) -> MutexGuard<'_, Shared> {
        lock(&self.state)
    }
}

async fn serve(State(inner): State<Arc<Inner>>, mut request: Request) -> Response {
    inner.state().paths.push(request.uri().path().to_owned());
    let authorization = request.headers_mut().remove(AUTHORIZATION);
    let authorization = authorization.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let is_granted = match &authorization {
        Some(header) => inner.state().granted.contains(header),
        None => inner.state().is_public,
    };
    if !is_granted && authorization != inner.auth.as_ref().map(|auth| format!("Basic {auth}")) {
        if let Some(wrong) = authorization {
            inner.state().foreign.insert(wrong);
            inner.state().wrong_logins += 1;
            drop(inner.refusals.read().await);
        }
        return (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic realm=\"guard\"")]).into_response();
    }
    if request.uri().path().contains("/blobs/") {
        let fault = inner.state().fault;
        match fault {
            Some(Fault::Status(status)) => return StatusCode::from_u16(status).expect("a status").into_response(),
            Some(Fault::Silent | Fault::Down) => std::future::pending().await,
            None => inner.state().blobs += 1,
        }
    }
    let response = forward(&inner.http, &inner.upstream, request, &Action::Forward).await;
    response.unwrap_or_else(|error| (StatusCode::BAD_GATEWAY, error.to_string()).into_response())
}

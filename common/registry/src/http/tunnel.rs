//! Raw byte streams to a host, over the same route as an HTTPS request.

use std::io;
use std::sync::Arc;

use futures::FutureExt as _;
use http::{HeaderMap, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use reqwest::Url;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::ServiceExt as _;

use super::{Http, HttpError, authority};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// A connection to a host or its proxy.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

impl Http {
    /// Connects to the host of `url`: through the environment's proxy with `CONNECT` and `headers`, or directly if
    /// those are `None`.
    pub async fn tunnel(&self, url: &Url, headers: Option<HeaderMap>) -> Result<Box<dyn Stream>, HttpError> {
        // A client for public addresses gets no tunnel, because nothing below checks that the address is public.
        if self.0.is_public_only || !self.0.options.reach.covers_url(url) {
            return Err(HttpError::Forbidden { host: authority(url) });
        }
        let proxy = self.0.environment.proxy_for(url).zip(headers);
        let limit = self.timeouts().connect;
        let name = proxy.as_ref().map(|(proxy, _)| authority(proxy));
        let connecting = async {
            match proxy {
                Some((proxy, headers)) => self.connect_through(proxy, url, headers).await,
                None => Ok(Box::new(self.connect(url).await?) as Box<dyn Stream>),
            }
        };
        let (reason, slow) = match tokio::time::timeout(limit, connecting).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => (error.to_string(), false),
            Err(_) => (format!("no connection within {} s", limit.as_secs_f32()), true),
        };
        Err(HttpError::Connect {
            host: authority(url),
            proxy: name,
            reason,
            slow,
        })
    }

    pub(super) async fn connect(&self, url: &Url) -> io::Result<TcpStream> {
        let found = super::lookup::look_up(host(url), url.port_or_known_default().unwrap_or_default()).await?;
        let allowed: Vec<_> = found
            .into_iter()
            .filter(|address| self.0.options.reach.covers(address.ip()))
            .collect();
        let stream = TcpStream::connect(&*allowed).await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Opens a `CONNECT` tunnel through `proxy` to the host of `url`.
    async fn connect_through(&self, proxy: &Url, url: &Url, headers: HeaderMap) -> Result<Box<dyn Stream>, Failure> {
        let stream: Box<dyn Stream> = match proxy.scheme() {
            "http" => Box::new(self.connect(proxy).await?),
            "https" => {
                let mut tls = self.0.proxy_tls.clone();
                // The tunnel speaks HTTP/1.1, so the proxy must not negotiate HTTP/2.
                tls.alpn_protocols.clear();
                let name = ServerName::try_from(host(proxy).to_owned())?;
                Box::new(
                    TlsConnector::from(Arc::new(tls))
                        .connect(name, self.connect(proxy).await?)
                        .await?,
                )
            }
            scheme => return Err(format!("{scheme} proxies are not supported").into()),
        };

        let target: Uri = url.as_str().parse()?;
        // The matcher decodes the proxy's user and password.
        let intercept = Matcher::builder()
            .all(proxy.as_str())
            .build()
            .intercept(&target)
            .ok_or("invalid proxy URL")?;
        // `Tunnel` expects a connector, so it gets one that hands out the open stream once.
        let mut stream = Some(TokioIo::new(stream));
        let connector = tower::service_fn(move |_| {
            std::future::ready(stream.take().ok_or_else(|| io::Error::other("connected twice")))
        });
        let mut tunnel = Tunnel::new(intercept.uri().clone(), connector).with_headers(headers);
        if let Some(account) = intercept.basic_auth() {
            tunnel = tunnel.with_auth(account.clone());
        }
        // Boxed, because the compiler cannot show across an await that the future of a generic service is `Send`.
        let opening = tunnel.oneshot(target).boxed();
        Ok(opening.await?.into_inner())
    }
}

fn host(url: &Url) -> &str {
    url.host_str().unwrap_or_default().trim_matches(['[', ']'])
}

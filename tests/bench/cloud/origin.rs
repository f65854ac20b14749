//! The origin: a [`PacedServer`], behind nginx for TLS and HTTP/2.

use std::fmt;
use std::net::{SocketAddr, TcpStream};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, bail};
use nydus_test_support::authority::Authority;
use nydus_tests::process::{Process, free_port};
use nydus_tests::scratch::Scratch;

use super::paced::{CONNECTION_HEADER, Hosts, PacedServer, Storage};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http1,
    /// With TLS. A client may still choose HTTP/1.1.
    Http2,
}

/// An entry of `ORIGINS`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Profile {
    pub(super) protocol: Protocol,
    megabytes_per_second: NonZeroU32,
}

pub(crate) struct Origin {
    pub(crate) host: String,
    /// `None` without TLS.
    pub(crate) ca: Option<PathBuf>,
    pub(crate) server: PacedServer,
    _nginx: Option<(Process, Scratch)>,
}

impl Origin {
    pub(super) fn start(profile: Profile, first_byte: Duration, blobs: PathBuf) -> Result<Self> {
        let server = PacedServer::start(
            Storage::Blobs(blobs),
            first_byte,
            f64::from(profile.megabytes_per_second.get()) * 1e6,
        )?;
        if profile.protocol == Protocol::Http1 {
            return Ok(Self {
                host: server.address.to_string(),
                ca: None,
                server,
                _nginx: None,
            });
        }
        let scratch = Scratch::new("cloud-nginx")?;
        let authority = Authority::generate(scratch.path())?;
        let host = format!("127.0.0.1:{}", free_port()?);
        let nginx = start_nginx(scratch.path(), &[&host], "http2", server.address)?;
        Ok(Self {
            host,
            ca: Some(authority.ca()),
            server,
            _nginx: Some((nginx, scratch)),
        })
    }

    /// Serves the files of a registry as hosted ones do: with TLS, a token, and for each blob a redirect to a store.
    pub(crate) fn hosted(registry: PathBuf, first_byte: Duration, bytes_per_second: f64) -> Result<Self> {
        let server = PacedServer::start(Storage::Registry(registry), first_byte, bytes_per_second)?;
        let scratch = Scratch::new("cloud-nginx")?;
        let authority = Authority::generate(scratch.path())?;
        let host = format!("127.0.0.1:{}", free_port()?);
        let store = format!("127.0.0.1:{}", free_port()?);
        let nginx = start_nginx(scratch.path(), &[&host, &store], "", server.address)?;
        server.act_as_hosted(Hosts {
            registry: host.clone(),
            store: store.replace("127.0.0.1", "localhost"),
        });
        Ok(Self {
            host,
            ca: Some(authority.ca()),
            server,
            _nginx: Some((nginx, scratch)),
        })
    }

    pub(super) fn scheme(&self) -> &'static str {
        if self.ca.is_some() { "https" } else { "http" }
    }
}

/// `dir` has the certificate.
fn start_nginx(dir: &Path, hosts: &[&str], protocol: &str, upstream: SocketAddr) -> Result<Process> {
    let listen = Vec::from_iter(hosts.iter().map(|host| format!("listen {host} ssl {protocol};"))).concat();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path tmp;"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{ worker_connections 4096; }}
        http {{
            access_log off; keepalive_requests 1000000; http2_chunk_size 16k; {temporary}
            upstream paced {{ server {upstream}; keepalive 256; }}
            server {{
                {listen}
                ssl_certificate server.pem; ssl_certificate_key server.key; ssl_protocols TLSv1.3;
                location / {{
                    proxy_pass http://paced; proxy_http_version 1.1;
                    proxy_buffering off; proxy_buffer_size 256k; proxy_buffers 4 256k;
                    proxy_set_header Connection ''; proxy_set_header {CONNECTION_HEADER} $connection;
                }}
            }}
        }}"
    );
    std::fs::write(dir.join("nginx.conf"), config)?;
    let mut command = Command::new("nginx");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
    let mut nginx = Process::start("nginx", command, &dir.join("nginx.log"))?;
    nginx.wait_until(|| TcpStream::connect(hosts[0]).is_ok())?;
    Ok(nginx)
}

impl FromStr for Profile {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.split_once('x').map(|(protocol, rate)| (protocol, rate.parse())) {
            Some(("h1", Ok(megabytes_per_second))) => Ok(Self {
                protocol: Protocol::Http1,
                megabytes_per_second,
            }),
            Some(("h2", Ok(megabytes_per_second))) => Ok(Self {
                protocol: Protocol::Http2,
                megabytes_per_second,
            }),
            _ => bail!("`ORIGINS` names `{text}`; write a protocol and MB/s, such as h1x80 or h2x10"),
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            Protocol::Http1 => "HTTP/1.1",
            Protocol::Http2 => "TLS and HTTP/2",
        };
        write!(
            f,
            "{protocol} at {} MB/s for each connection",
            self.megabytes_per_second
        )
    }
}

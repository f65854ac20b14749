//! A private certificate authority.
//!
//! It runs `openssl`, which saves a dependency for generating certificates.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};

use crate::needs::{Need, met};
use crate::process::{Process, free_port};

const NAMES: &str = "DNS:localhost,DNS:registry.test,DNS:inner.test,DNS:registry.shoal.test,DNS:registry.example.com,\
                     DNS:registry-1.docker.io";
const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

/// A CA in `ca.pem`, and a server's `server.pem` and `server.key` for one address, `localhost` and a few names that do
/// not resolve.
#[derive(Debug, Clone)]
pub struct Authority {
    dir: PathBuf,
    _temporary: Option<Arc<TempDir>>,
}

impl Authority {
    /// Generates one for `127.0.0.1` in a directory of its own. Returns `None` if the test has to be skipped.
    pub fn temporary() -> Option<Self> {
        met(&[Need::Program("openssl")]).then(|| {
            let temporary = tempfile::tempdir().expect("a temporary directory");
            let authority = Self::generate(temporary.path()).expect("openssl creates certificates");
            Self {
                _temporary: Some(Arc::new(temporary)),
                ..authority
            }
        })
    }

    /// Generates one for `127.0.0.1` in `dir`.
    pub fn generate(dir: &Path) -> Result<Self> {
        Self::generate_for(dir, Ipv4Addr::LOCALHOST)
    }

    /// Generates one for `address` in `dir`.
    pub fn generate_for(dir: &Path, address: Ipv4Addr) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let names =
            format!("subjectAltName=IP:{address},{NAMES}\nextendedKeyUsage=serverAuth\nbasicConstraints=CA:FALSE\n");
        std::fs::write(dir.join("names"), names)?;
        let authority = Self {
            dir: dir.to_owned(),
            _temporary: None,
        };
        authority.issue_all(NEW_KEY)?;
        Ok(authority)
    }

    /// Replaces the server's key by one of RSA, which is slow to generate.
    pub fn reissue_with_rsa(&self) -> Result<()> {
        self.issue("-newkey rsa:2048 -nodes")
    }

    /// Replaces the keys of the CA and the server by ones on this curve.
    pub fn reissue_on(&self, curve: &str) -> Result<()> {
        self.issue_all(&NEW_KEY.replace("prime256v1", curve))
    }

    /// Returns the path of one of its files.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns the path of the CA's certificate.
    pub fn ca(&self) -> PathBuf {
        self.file("ca.pem")
    }

    /// Returns the server's side of TLS, which offers `protocols` by ALPN.
    pub fn acceptor(&self, protocols: &[&[u8]]) -> Result<TlsAcceptor> {
        self.acceptor_with(protocols, WebPkiClientVerifier::no_client_auth())
    }

    /// Returns a server's side that demands a client certificate of this CA.
    pub fn mutual_acceptor(&self) -> Result<TlsAcceptor> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca())?)?;
        let provider = Arc::new(crypto::ring::default_provider());
        self.acceptor_with(
            &[],
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?,
        )
    }

    /// Adds `client.cert`, `client.key` and `ca.crt`, which makes its directory a folder in Docker's layout.
    pub fn issue_client(&self) -> Result<()> {
        std::fs::copy(self.ca(), self.file("ca.crt"))?;
        std::fs::write(self.file("usage"), "extendedKeyUsage=clientAuth\n")?;
        self.openssl(&format!(
            "req {NEW_KEY} -keyout client.key -out client.csr -subj /CN=node"
        ))?;
        self.openssl("x509 -req -in client.csr -CA ca.pem -CAkey ca.key -days 2 -extfile usage -out client.cert")
    }

    fn acceptor_with(&self, protocols: &[&[u8]], clients: Arc<dyn ClientCertVerifier>) -> Result<TlsAcceptor> {
        let chain = CertificateDer::pem_file_iter(self.file("server.pem"))?.collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_file(self.file("server.key"))?;
        let mut config = ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain, key)?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// Puts TLS in front of the server at `inner`, until the runtime stops. Returns `host:port`.
    pub async fn wrap(&self, inner: SocketAddr) -> Result<String> {
        self.wrap_at("127.0.0.1:0", inner).await
    }

    /// The same at a given address.
    pub async fn wrap_at(&self, address: &str, inner: SocketAddr) -> Result<String> {
        let acceptor = self.acceptor(&[])?;
        let listener = TcpListener::bind(address).await?;
        let host = listener.local_addr()?.to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = acceptor.accept(stream);
                tokio::spawn(async move {
                    // Go's servers answer a plain request with a message; others close the connection, as this one
                    // does.
                    let mut outer = handshake.await?;
                    tokio::io::copy_bidirectional(&mut outer, &mut TcpStream::connect(inner).await?).await
                });
            }
        });
        Ok(host)
    }

    /// Starts OpenSSL's server, which has algorithms that rustls lacks, and returns its `host:port`. It answers GET
    /// with a page.
    pub fn openssl_server(&self, options: &str) -> Result<(Process, String)> {
        let host = format!("127.0.0.1:{}", free_port()?);
        let arguments = format!("s_server -www -accept {host} -cert server.pem -key server.key {options}");
        let mut command = Command::new("openssl");
        command.args(arguments.split(' ')).current_dir(&self.dir);
        let mut server = Process::start("openssl", command, &self.file("server.log"))?;
        server.wait_until(|| std::net::TcpStream::connect(&host).is_ok())?;
        Ok((server, host))
    }

    fn issue_all(&self, new_key: &str) -> Result<()> {
        self.openssl(&format!(
            "req -x509 {new_key} -keyout ca.key -out ca.pem -days 2 -subj /CN=shoal-authority"
        ))?;
        self.issue(new_key)
    }

    fn issue(&self, new_key: &str) -> Result<()> {
        self.openssl(&format!(
            "req {new_key} -keyout server.key -out server.csr -subj /CN=registry"
        ))?;
        self.openssl(
            "x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile names -out server.pem",
        )
    }

    fn openssl(&self, arguments: &str) -> Result<()> {
        let output = Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(&self.dir)
            .output();
        let output = output.context("could not run openssl")?;
        ensure!(
            output.status.success(),
            "openssl {arguments}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

//! A private CA, and TLS servers with its certificate.
//!
//! The `openssl` program creates the certificates, which saves a dependency.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use nydus_backend::http::Tls;
use nydus_test_support::needs;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

/// A CA, and a certificate that it issued for 127.0.0.1.
pub(crate) struct Authority {
    dir: tempfile::TempDir,
}

impl Authority {
    pub(crate) fn new() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let run = |arguments: &str| {
            let done = Command::new("openssl").args(arguments.split(' ')).current_dir(dir.path()).output();
            done.is_ok_and(|done| done.status.success())
        };
        let names = "subjectAltName=IP:127.0.0.1,DNS:registry.test,DNS:inner.test\nextendedKeyUsage=serverAuth\n";
        std::fs::write(dir.path().join("names"), names).unwrap();
        let made = run(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.pem -days 2 -subj /CN=authority",
        ) && run("req -newkey rsa:2048 -nodes -keyout server.key -out server.csr -subj /CN=server")
            && run(
                "x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile names -out server.pem",
            );
        if !made {
            needs::skip("an `openssl` that creates certificates");
        }
        made.then_some(Self { dir })
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns client settings that trust the CA.
    pub(crate) fn trusted(&self) -> Tls {
        Tls { ca_cert_files: vec![self.file("ca.pem")], ..Tls::default() }
    }

    /// Returns an acceptor with the certificate; `protocols` are offered by ALPN.
    pub(crate) fn acceptor(&self, protocols: &[&[u8]]) -> TlsAcceptor {
        let chain = CertificateDer::pem_file_iter(self.file("server.pem")).unwrap();
        let chain = chain.collect::<Result<_, _>>().unwrap();
        let key = PrivateKeyDer::from_pem_file(self.file("server.key")).unwrap();
        let mut config = ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .unwrap();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        TlsAcceptor::from(Arc::new(config))
    }

    /// Puts TLS in front of the server at `inner`; returns the address.
    pub(crate) async fn wrap(&self, inner: SocketAddr) -> String {
        self.wrap_at("127.0.0.1:0", inner).await
    }

    pub(crate) async fn wrap_at(&self, address: &str, inner: SocketAddr) -> String {
        let acceptor = self.acceptor(&[]);
        let listener = tokio::net::TcpListener::bind(address).await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    // Go's servers answer a plain request with a message; others close the connection, as this one does.
                    let Ok(mut outer) = acceptor.accept(stream).await else { return };
                    let mut inner = tokio::net::TcpStream::connect(inner).await.unwrap();
                    drop(tokio::io::copy_bidirectional(&mut outer, &mut inner).await);
                });
            }
        });
        host
    }
}

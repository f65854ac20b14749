//! A private certificate authority.
//!
//! It runs `openssl`, to avoid a dependency for generating certificates.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, crypto};

use crate::process::run;

/// A CA with a server certificate for `127.0.0.1`, `localhost`, and the unresolvable names `registry.bin.test` and
/// `registry.example.com`.
#[derive(Debug, Clone)]
pub struct Authority {
    dir: PathBuf,
}

impl Authority {
    /// Generates the keys and certificates in `dir`.
    pub fn generate(dir: &Path) -> Result<Self> {
        Self::generate_for(dir, Ipv4Addr::LOCALHOST)
    }

    /// Generates them with `address` instead of `127.0.0.1`.
    pub fn generate_for(dir: &Path, address: Ipv4Addr) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let names = format!(
            "subjectAltName=IP:{address},DNS:localhost,DNS:registry.shoal.test,DNS:registry.example.com\nextendedKeyUsage=serverAuth\nbasicConstraints=CA:FALSE\n"
        );
        std::fs::write(dir.join("names"), names)?;
        for arguments in [
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout ca.key -out ca.pem -days 2 -subj /CN=shoal-authority",
            "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout server.key -out server.csr -subj /CN=registry",
            "x509 -req -in server.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile names -out server.pem",
        ] {
            run(Command::new("openssl").args(arguments.split(' ')).current_dir(dir))?;
        }
        Ok(Self { dir: dir.to_owned() })
    }

    /// Returns the path of the CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Returns the TLS configuration of a server.
    pub fn server(&self) -> Result<Arc<ServerConfig>> {
        let chain = CertificateDer::pem_file_iter(self.dir.join("server.pem"))?.collect::<Result<_, _>>()?;
        let key = PrivateKeyDer::from_pem_file(self.dir.join("server.key"))?;
        let config = ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        Ok(Arc::new(config))
    }
}

//! CAs and client certificates that are given by their contents.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nydus_host::input;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};

use super::HttpError;

/// What the TLS of one host needs besides the system's CAs.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Debug)]
#[serde(default)]
#[debug("{} CAs, {} client certificates", self.authorities.len(), self.clients.len())]
pub struct Certificates {
    /// Each as hex of DER. A file of CAs may also hold a key, which is thus left behind.
    pub authorities: Vec<String>,
    /// Each a chain and its key, as PEM.
    pub clients: Vec<String>,
}

/// A file that [`Certificates`] can take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateFile {
    /// CAs.
    Authority(PathBuf),
    /// A chain and its key, which may be the same file.
    Client([PathBuf; 2]),
}

impl CertificateFile {
    /// Lists a folder in Docker's layout: `*.crt` are CAs, and each `*.cert` is a client's, with its key in itself or
    /// in `*.key`.
    pub fn list(folder: &Path) -> io::Result<Vec<Self>> {
        let mut paths = folder
            .read_dir()?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        let classify = |path: PathBuf| match path.extension()?.to_str()? {
            "crt" => Some(Self::Authority(path)),
            "cert" => {
                let key = Some(path.with_extension("key")).filter(|key| key.exists());
                Some(Self::Client([path.clone(), key.unwrap_or(path)]))
            }
            _ => None,
        };
        Ok(paths
            .into_iter()
            .filter(|path| !path.is_dir())
            .filter_map(classify)
            .collect())
    }

    /// Returns the one or two paths.
    pub fn paths(&self) -> &[PathBuf] {
        match self {
            Self::Authority(path) => std::slice::from_ref(path),
            Self::Client(paths) => paths,
        }
    }
}

impl Certificates {
    /// Reads, checks and adds a file of CA certificates, or a client certificate with its key.
    pub fn add(&mut self, file: &CertificateFile) -> Result<(), HttpError> {
        let read = |path: &Path| match input::read(path, input::MAX_LIST) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes)
                .trim_start_matches('\u{feff}')
                .to_owned()),
            Err(error) => Err(HttpError::certificates(path, error)),
        };
        match file {
            CertificateFile::Authority(path) => {
                let found = chain(&read(path)?).map_err(|reason| HttpError::certificates(path, reason))?;
                self.authorities.extend(found.iter().map(hex::encode));
            }
            CertificateFile::Client([path, key]) => {
                let pem = if path == key {
                    read(path)?
                } else {
                    format!("{}\n{}", read(path)?, read(key)?)
                };
                client(&pem).map_err(|reason| HttpError::certificates(path, reason))?;
                self.clients.push(pem);
            }
        }
        Ok(())
    }

    pub(super) fn roots(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let decode = |text| {
            hex::decode(text)
                .map(CertificateDer::from)
                .map_err(|error| error.to_string())
        };
        self.authorities.iter().map(decode).collect()
    }

    pub(super) fn resolver(&self) -> Result<Arc<dyn ResolvesClientCert>, String> {
        Ok(Arc::new(Clients(
            self.clients.iter().map(|pem| client(pem)).collect::<Result<_, _>>()?,
        )))
    }
}

/// Like Go, passes over the blocks that are malformed.
fn chain(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .take(pem.len())
        .flatten()
        .collect();
    if found.is_empty() {
        Err("there is no PEM certificate in it".to_owned())
    } else {
        Ok(found)
    }
}

fn client(pem: &str) -> Result<Arc<CertifiedKey>, String> {
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| "it has no PEM key without a passphrase")?;
    let key = super::curves::signing_key(&key)
        .ok_or("its key is not supported: use RSA of 2048 to 4096 bits, P-256, P-384, P-521 or Ed25519")?;
    Ok(Arc::new(CertifiedKey::new(chain(pem)?, key)))
}

#[derive(Debug)]
struct Clients(Vec<Arc<CertifiedKey>>);

impl ResolvesClientCert for Clients {
    /// Chooses the first that the server may accept. A certificate has its issuer's name in the encoding in which the
    /// server lists it.
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let names_issuer = |certificate: &CertificateDer<'_>| {
            issuers
                .iter()
                .any(|issuer| certificate.windows(issuer.len().max(1)).any(|part| part == *issuer))
        };
        let mut usable = self
            .0
            .iter()
            .filter(|client| client.key.choose_scheme(schemes).is_some());
        usable
            .find(|client| issuers.is_empty() || client.cert.iter().any(names_issuer))
            .cloned()
    }

    fn has_certs(&self) -> bool {
        !self.0.is_empty()
    }
}

//! Ed25519 keys, in the PEM files that openssl writes.

use std::io;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_host::input;
use nydus_rafs::Algorithm;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};

/// What precedes the 32 bytes of a public key in DER (RFC 8410).
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// The same for a private one.
const PRIVATE_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const MAKE: &str = "`openssl genpkey -algorithm ed25519 -out index.key`";
const DERIVE: &str = "`openssl pkey -in index.key -pubout`";

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} is no private Ed25519 key in PEM, or has a password; make one with {MAKE}", .0.display())]
    NotPrivate(PathBuf),
    #[error("{} is no public Ed25519 key in PEM; make one with {MAKE} and {DERIVE}", .0.display())]
    NotPublic(PathBuf),
    #[error("{} has a private key, which must not be on a node; give the output of {DERIVE}", .0.display())]
    Secret(PathBuf),
}

/// A key that was pasted from YAML may be indented.
fn read_pem(path: &Path) -> Result<String, KeyError> {
    let text = input::read_text(path, input::MAX_CONFIG).map_err(|error| KeyError::Read {
        path: path.into(),
        error,
    })?;
    Ok(text.split(['\n', '\r']).flat_map(|line| [line.trim(), "\n"]).collect())
}

/// A key of 32 bytes fits on one line.
fn pem(kind: &str, prefix: &[u8], key: &[u8; 32]) -> String {
    let der = STANDARD.encode([prefix, key].concat());
    format!("-----BEGIN {kind} KEY-----\n{der}\n-----END {kind} KEY-----\n")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// Reads a file with one key or more. Blocks.
    pub fn read_all(path: &Path) -> Result<Vec<Self>, KeyError> {
        let text = read_pem(path)?;
        if text.contains("PRIVATE KEY") {
            return Err(KeyError::Secret(path.into()));
        }
        let blocks = SubjectPublicKeyInfoDer::pem_slice_iter(text.as_bytes());
        let keys: Option<Vec<Self>> = blocks
            .map(|der| Some(Self(der.ok()?.strip_prefix(PUBLIC_PREFIX)?.try_into().ok()?)))
            .collect();
        keys.filter(|keys| !keys.is_empty())
            .ok_or_else(|| KeyError::NotPublic(path.into()))
    }

    /// Returns the first 16 digits of the sha256 of its DER.
    pub fn id(&self) -> String {
        hex::encode(&Algorithm::Sha256.digest(&[PUBLIC_PREFIX, &self.0].concat()).0[..8])
    }

    pub fn to_pem(&self) -> String {
        pem("PUBLIC", PUBLIC_PREFIX, &self.0)
    }

    pub(super) fn has_signed(&self, message: &str, signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.0);
        STANDARD
            .decode(signature)
            .is_ok_and(|signature| key.verify(message.as_bytes(), &signature).is_ok())
    }
}

/// Its `Debug` shows only the public half.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Blocks.
    pub fn read(path: &Path) -> Result<Self, KeyError> {
        Self::from_pem(read_pem(path)?.as_bytes()).ok_or_else(|| KeyError::NotPrivate(path.into()))
    }

    pub fn from_pem(text: &[u8]) -> Option<Self> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(text).ok()?;
        // openssl leaves out the public half, which is all that could be checked.
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_pkcs8_der())
            .ok()
            .map(Self)
    }

    /// Returns the PEM of a new key, whose `seed` must be random.
    pub fn pem_of_seed(seed: &[u8; 32]) -> String {
        pem("PRIVATE", PRIVATE_PREFIX, seed)
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(
            self.0
                .public_key()
                .as_ref()
                .try_into()
                .expect("an Ed25519 key has 32 bytes"),
        )
    }

    pub(super) fn sign(&self, message: &str) -> String {
        STANDARD.encode(self.0.sign(message.as_bytes()))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn key(seed: u8) -> SigningKey {
        SigningKey(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap())
    }

    #[test]
    fn written_keys_are_read_again() {
        let private = SigningKey::from_pem(SigningKey::pem_of_seed(&[7; 32]).as_bytes()).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, private.public().to_pem()).unwrap();
        assert_eq!(PublicKey::read_all(file.path()).unwrap(), [key(7).public()]);
    }

    #[test]
    fn edited_files_are_read_and_other_keys_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: String| {
            std::fs::write(&file, text).unwrap();
            PublicKey::read_all(file.path()).map_err(|error| error.to_string())
        };
        let pem = |der: &[u8]| {
            format!(
                "-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----",
                STANDARD.encode(der)
            )
        };
        let keys = [key(1).public(), key(2).public()];
        let [one, two] = keys.map(|key| pem(&[PUBLIC_PREFIX, &key.0].concat()));
        assert_eq!(
            read(format!("\u{feff}{one}\n# the next\n{two}").replace('\n', " \r\n  ")),
            Ok(keys.into())
        );
        assert!(
            read(one.replace("PUBLIC", "PRIVATE"))
                .unwrap_err()
                .contains("must not be on a node")
        );
        for wrong in [
            String::new(),
            format!("{one}\n{}", pem(&[0x30; 91])),
            one[..60].to_owned(),
        ] {
            assert!(read(wrong).unwrap_err().contains("no public Ed25519 key"));
        }
    }
}

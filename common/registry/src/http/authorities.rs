//! Trusted CAs. The system's are several hundred files, loaded at the first verification, so that a client of a local
//! mirror never reads them (10 ms of a daemon's start).

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

/// Verifies certificates against the system's CAs and the configured ones.
#[derive(Debug)]
struct Authorities {
    own: RootCertStore,
    skip_verify: bool,
    provider: Arc<CryptoProvider>,
    loaded: OnceLock<Result<Verifier, Error>>,
}

/// A certificate verifier and its roots.
#[derive(Debug)]
struct Verifier {
    verifier: Arc<WebPkiServerVerifier>,
    authorities: Arc<RootCertStore>,
}

/// webpki's error for a CA certificate used as a server certificate; it is raised after the validity period was
/// checked.
const CA_AS_END_ENTITY: &str = "CaUsedAsEndEntity";

impl Verifier {
    /// Whether the certificate is itself a trusted CA, and so needs no issuer.
    fn is_trusted_root(&self, certificate: &CertificateDer<'_>) -> bool {
        let mut itself = RootCertStore::empty();
        itself.add(certificate.clone().into_owned()).is_ok()
            && itself.roots.iter().all(|one| self.authorities.roots.contains(one))
    }
}

/// Adds the CA certificates of a PEM file.
pub(super) fn read(pem: &[u8], into: &mut RootCertStore) -> Result<(), String> {
    let before = into.len();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| error.to_string())?;
        into.add(certificate).map_err(|error| error.to_string())?;
    }
    if into.len() == before {
        return Err("there is no PEM certificate in it".to_owned());
    }
    Ok(())
}

/// Returns a TLS client configuration that trusts the system's CAs and `own`.
pub(super) fn config(own: RootCertStore, skip_verify: bool) -> Result<ClientConfig, Error> {
    let provider = Arc::clone(&super::curves::PROVIDER);
    let authorities = Authorities {
        own,
        skip_verify,
        provider: Arc::clone(&provider),
        loaded: OnceLock::new(),
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(authorities))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

impl Authorities {
    /// Returns the verifier for the configured and the system's CA certificates, which are loaded at the first call.
    fn loaded(&self) -> Result<&Verifier, Error> {
        let read = || {
            let mut all = self.own.clone();
            let system = rustls_native_certs::load_native_certs();
            for error in &system.errors {
                tracing::warn!(%error, "could not load some system CA certificates");
            }
            let (read, unusable) = all.add_parsable_certificates(system.certs);
            tracing::debug!(read, unusable, "loaded the system CA certificates");
            if all.is_empty() {
                tracing::warn!(
                    "this system has no certificate authorities: install ca-certificates, or name some \
                     in ca_cert_files or SSL_CERT_FILE"
                );
                return Err(Error::InvalidCertificate(CertificateError::UnknownIssuer));
            }
            let authorities = Arc::new(all);
            let verifier =
                WebPkiServerVerifier::builder_with_provider(Arc::clone(&authorities), Arc::clone(&self.provider))
                    .build()
                    .map_err(|error| Error::General(error.to_string()))?;
            Ok(Verifier { verifier, authorities })
        };
        self.loaded.get_or_init(read).as_ref().map_err(Clone::clone)
    }
}

impl ServerCertVerifier for Authorities {
    /// Verifies a certificate in the usual way, but also accepts one that is itself among the trusted roots.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.skip_verify {
            return Ok(ServerCertVerified::assertion());
        }
        let loaded = self.loaded()?;
        match loaded
            .verifier
            .verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        {
            // Many guides for small registries create self-signed certificates with the CA flag.
            Err(Error::InvalidCertificate(CertificateError::Other(why)))
                if why.to_string() == CA_AS_END_ENTITY && loaded.is_trusted_root(end_entity) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            // Go accepts a server's own certificate in place of its CA's.
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) if loaded.is_trusted_root(end_entity) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        self.loaded()?
            .verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        self.loaded()?
            .verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

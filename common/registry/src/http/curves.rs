//! The elliptic-curve algorithms that Go has and ring lacks: the curve P-521, and ECDSA with SHA-512.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use p521::elliptic_curve::sec1::ToSec1Point as _;
use ring::digest::{self, SHA256, SHA384, SHA512};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::SignatureScheme::{ECDSA_NISTP256_SHA256, ECDSA_NISTP384_SHA384};
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup};
use rustls::pki_types::alg_id::{ECDSA_P256, ECDSA_P384, ECDSA_P521, ECDSA_SHA256, ECDSA_SHA384, ECDSA_SHA512};
use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme};

const SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// A scheme of TLS 1.3 means its first algorithm. In TLS 1.2 it names only the hash, so a key on any curve may use it.
static ALGORITHMS: [(SignatureScheme, Ecdsa); 5] = [
    (SCHEME, Ecdsa::new(Curve::P521, &SHA512, ECDSA_SHA512)),
    (SCHEME, Ecdsa::new(Curve::P384, &SHA512, ECDSA_SHA512)),
    (SCHEME, Ecdsa::new(Curve::P256, &SHA512, ECDSA_SHA512)),
    (ECDSA_NISTP384_SHA384, Ecdsa::new(Curve::P521, &SHA384, ECDSA_SHA384)),
    (ECDSA_NISTP256_SHA256, Ecdsa::new(Curve::P521, &SHA256, ECDSA_SHA256)),
];

/// ring's algorithms, and after them these.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = rustls::crypto::ring::default_provider();
    let supported = &mut provider.signature_verification_algorithms;
    let mut all = supported.all.to_vec();
    let mut mapping = supported.mapping.to_vec();
    mapping.push((SCHEME, &[]));
    for (scheme, algorithms) in &mut mapping {
        let mut extended = algorithms.to_vec();
        for (_, algorithm) in ALGORITHMS.iter().filter(|(its, _)| its == scheme) {
            extended.push(algorithm);
            all.push(algorithm);
        }
        *algorithms = extended.leak();
    }
    supported.all = all.leak();
    supported.mapping = mapping.leak();
    provider.kx_groups.push(&P521Group);
    Arc::new(provider)
});

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
}

impl Ecdsa {
    const fn new(curve: Curve, hash: &'static digest::Algorithm, id: AlgorithmIdentifier) -> Self {
        Self { curve, hash, id }
    }
}

impl Curve {
    fn verify(&self, key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        match self {
            Self::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            Self::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
            Self::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.curve
            .verify(key, digest::digest(self.hash, message).as_ref(), signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => ECDSA_P256,
            Curve::P384 => ECDSA_P384,
            Curve::P521 => ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// Loads a client's key of any supported kind.
pub(super) fn signing_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    match rustls::crypto::ring::sign::any_supported_type(key) {
        Ok(key) => Some(key),
        Err(_) => Some(Arc::new(P521Key(
            p521::SecretKey::from_der(key.secret_der()).ok()?.into(),
        ))),
    }
}

#[derive(Debug, Clone)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        if offered.contains(&SCHEME) {
            Some(Box::new(self.clone()))
        } else {
            None
        }
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: p521::ecdsa::DerSignature = self
            .0
            .try_sign(message)
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SCHEME
    }
}

/// In TLS 1.2, a server shows a certificate only to a client that offers its curve for the key exchange.
#[derive(Debug)]
struct P521Group;

impl SupportedKxGroup for P521Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut bytes = p521::FieldBytes::default();
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| Error::FailedToGetRandomBytes)?;
        // This leaves 521 bits, of whose values one in 2^262 is no key.
        bytes[0] &= 1;
        let secret = p521::SecretKey::from_bytes(&bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
        Ok(Box::new(P521Exchange {
            public: secret.public_key().to_sec1_point(false),
            secret,
        }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: p521::SecretKey,
    public: p521::Sec1Point,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer = p521::PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        Ok(self.secret.diffie_hellman(&peer).raw_secret_bytes().as_slice().into())
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_bytes()
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

//! Registries with a private CA, and protection against downgrades to HTTP.

use nydus_registry::Credential;
use nydus_registry::http::{CertificateFile, Certificates, Pools};
use nydus_registry::http::{HttpError, Tls};
use nydus_registry::registry::{Client, ClientOptions, RegistryError, Scheme};
use nydus_test_support::authority::Authority;
use nydus_test_support::registry::digest;

use crate::server::{Reply, Server, long_timeouts, sample, trusting};

fn options(scheme: Scheme, tls: Tls) -> ClientOptions {
    ClientOptions {
        scheme,
        tls,
        timeouts: long_timeouts(),
        ..ClientOptions::default()
    }
}

async fn read(host: &str, options: ClientOptions) -> Result<bytes::Bytes, RegistryError> {
    Client::new(host, options)
        .unwrap()
        .blob_range("r", &digest(b"x"), 0..5)
        .await
}

#[tokio::test]
async fn private_ca_is_trusted_only_if_configured() {
    let (Some(authority), Some(other)) = (Authority::temporary(), Authority::temporary()) else {
        return;
    };
    let inner = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    let host = authority.wrap(inner.address).await.unwrap();
    for scheme in [Scheme::Https, Scheme::Auto] {
        read(&host, options(scheme, trusting(&authority))).await.unwrap();
        read(
            &host,
            options(
                scheme,
                Tls {
                    skip_verify: true,
                    ..Tls::default()
                },
            ),
        )
        .await
        .unwrap();
        for tls in [trusting(&other), Tls::default()] {
            let error = read(&host, options(scheme, tls)).await.unwrap_err();
            assert!(
                matches!(error, RegistryError::Http(HttpError::Untrusted { .. })),
                "{error:?}"
            );
            assert!(error.to_string().contains(&host) && !error.is_transient(), "{error}");
        }
    }
}

#[tokio::test]
async fn https_never_becomes_http() {
    let plain = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    let insecure = Tls {
        skip_verify: true,
        ..Tls::default()
    };
    let credential = Credential::Basic {
        user: "u".into(),
        password: "p".into(),
    };
    let options = ClientOptions {
        credential,
        ..options(Scheme::Https, insecure)
    };
    assert!(read(&plain.host(), options).await.is_err());
    assert!(plain.seen().is_empty(), "{:?}", plain.seen());
}

#[tokio::test]
async fn plain_loopback_registry_is_detected() {
    let plain = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    read(&plain.host(), options(Scheme::Auto, Tls::default()))
        .await
        .unwrap();
    // A registry that is down is probed again.
    let unused_address = Server::unused_address();
    let client = Client::new(&unused_address.to_string(), options(Scheme::Auto, Tls::default())).unwrap();
    assert!(client.blob_range("r", &digest(b"x"), 0..5).await.is_err());
    let _server = Server::start_at(unused_address, |seen| Reply::ranged(seen, &sample(100))).await;
    client.blob_range("r", &digest(b"x"), 0..5).await.unwrap();
    // The response of a Go TLS server to plain requests.
    let go = Server::start(|_| Reply::new(400).body("Client sent an HTTP request to an HTTPS server.\n")).await;
    assert!(read(&go.host(), options(Scheme::Auto, Tls::default())).await.is_err());
    assert_eq!(go.count("/blobs/"), 0);
}

#[tokio::test]
async fn p521_and_sha512_work_for_ca_server_and_client() {
    let Some(authority) = Authority::temporary() else {
        return;
    };
    for (curve, flags) in [
        ("P-521", "-tls1_3 -groups P-521"),
        ("P-521", "-tls1_2"),
        ("P-384", "-tls1_2 -sigalgs ECDSA+SHA512 -client_sigalgs ECDSA+SHA384"),
        ("P-256", "-tls1_2 -sigalgs ECDSA+SHA512 -client_sigalgs ECDSA+SHA256"),
    ] {
        authority.reissue_on(curve).unwrap();
        let flags = format!("{flags} -Verify 1 -verify_return_error -CAfile ca.pem");
        let (_server, host) = authority.openssl_server(&flags).unwrap();
        let mut certificates = Certificates::default();
        certificates
            .add(&CertificateFile::Client([authority.ca(), authority.file("ca.key")]))
            .unwrap();
        let ping = async || {
            let pools = Pools::default().with(certificates.clone());
            Client::new(
                &host,
                ClientOptions {
                    pools,
                    ..options(Scheme::Https, trusting(&authority))
                },
            )
            .unwrap()
            .ping()
            .await
        };
        ping().await.expect(&flags);
        // A CA of the same name, whose key has not signed the server's certificate.
        authority.reissue_on(curve).unwrap();
        assert!(
            matches!(ping().await, Err(RegistryError::Http(HttpError::Untrusted { .. }))),
            "{flags}"
        );
    }
}

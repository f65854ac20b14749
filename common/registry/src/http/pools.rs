//! Connection pools shared between clients.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use nydus_host::input;
use nydus_host::sync::lock;
use reqwest::Url;

use super::{Certificates, Http, HttpError, HttpOptions, Inner, MirrorPort, ProxyVariables};

/// A process's connection pools, one for each set of options in use. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Pools(..)")]
pub struct Pools {
    all: Arc<Mutex<HashMap<PoolKey, Weak<Inner>>>>,
    pub(super) is_public_only: bool,
    pub(super) certificates: Arc<Certificates>,
    pub(super) inherited: Arc<ProxyVariables>,
    pub(super) mirror_port: MirrorPort,
}

/// Includes the contents of the certificate files, so that a renewed file gets a new pool.
type PoolKey = (
    HttpOptions,
    Vec<Vec<u8>>,
    Arc<Certificates>,
    Arc<ProxyVariables>,
    MirrorPort,
);

impl Pools {
    /// Returns pools that refuse all but HTTPS to public addresses, and so whatever would go through a proxy.
    pub fn public_only() -> Self {
        Self {
            is_public_only: true,
            ..Self::default()
        }
    }

    /// Returns a handle whose pools also use these certificates.
    #[must_use]
    pub fn with(&self, certificates: Certificates) -> Self {
        Self {
            certificates: Arc::new(certificates),
            ..self.clone()
        }
    }

    /// Returns a handle whose pools use this proxy, unless the process has its own.
    #[must_use]
    pub(crate) fn inheriting(&self, proxy: ProxyVariables) -> Self {
        Self {
            inherited: Arc::new(proxy),
            ..self.clone()
        }
    }

    /// Returns a handle whose pools send nothing to a stranger who holds the port of the mirror at `url` on loopback.
    /// All pools do that for the node's own mirror.
    #[must_use]
    pub fn for_mirror(&self, url: &Url) -> Self {
        let mut pools = self.clone();
        pools.mirror_port.named = url.port_or_known_default();
        pools
    }

    /// Returns a handle for clients without any secret, which may use a mirror whose owner is hidden from them.
    #[must_use]
    pub(crate) fn without_secrets(&self) -> Self {
        let mut pools = self.clone();
        pools.mirror_port.is_anonymous = true;
        pools
    }

    /// Returns the pool with these options, creating it if none is in use. Reads certificate files, but opens no
    /// connection. Fails for an unreadable or empty certificate file, or an invalid proxy URL.
    pub(crate) fn get(&self, options: HttpOptions) -> Result<Http, HttpError> {
        let mut contents = Vec::new();
        for path in &options.tls.ca_cert_files {
            let unread = |error| HttpError::certificates(path, error);
            contents.push(input::read_named(path, input::MAX_LIST).map_err(unread)?);
        }
        let key = (
            options,
            contents,
            self.certificates.clone(),
            self.inherited.clone(),
            self.mirror_port,
        );
        let mut all = lock(&self.all);
        if let Some(pool) = all.get(&key).and_then(Weak::upgrade) {
            return Ok(Http(pool));
        }
        let (options, contents, ..) = &key;
        let http = Http::new(self, options.clone(), contents, None)?;
        all.retain(|_, pool| pool.strong_count() > 0);
        all.insert(key, Arc::downgrade(&http.0));
        Ok(http)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Proxy, Timeouts, Tls};
    use super::*;

    #[test]
    fn equal_options_share_pool() {
        let pools = Pools::default();
        let options = |proxy: Proxy| HttpOptions {
            timeouts: Timeouts::MIRROR,
            proxy,
            ..HttpOptions::default()
        };
        let get = |proxy: Proxy| pools.get(options(proxy)).unwrap();
        let first = get(Proxy::Direct);
        assert!(Arc::ptr_eq(&first.0, &get(Proxy::Direct).0));
        assert!(!Arc::ptr_eq(&first.0, &get(Proxy::Environment).0));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.pem");
        let with_file = || {
            let tls = Tls {
                ca_cert_files: vec![path.clone()],
                ..Tls::default()
            };
            pools.get(HttpOptions {
                tls,
                ..options(Proxy::Direct)
            })
        };
        assert!(matches!(with_file(), Err(HttpError::Certificates { .. })));
        std::fs::write(&path, "no certificate").unwrap();
        assert!(matches!(with_file(), Err(HttpError::Certificates { .. })));
    }
}

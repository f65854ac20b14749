//! Refuses the requests of a web page whose name has been rebound to loopback.
//!
//! A browser sends the page's name and the port that it connects to. Port forwards, Services and reverse proxies send
//! an address, `localhost` or another port.

use std::net::{Ipv4Addr, SocketAddr};

use http::header::HOST;
use http::{Method, Request, Version};

const HTTP_PORT: u16 = 80;

/// The names by which a listener on loopback may be called, besides addresses and `localhost`.
#[derive(Debug, Clone)]
pub struct AllowedHosts {
    /// The key of the configuration that they come from.
    pub key: &'static str,
    pub names: Vec<String>,
}

/// Whether the caller takes this server for a proxy. In HTTP/2 every request has an authority, and it names the server.
pub fn is_proxied<B>(request: &Request<B>) -> bool {
    request.method() == Method::CONNECT || (request.uri().authority().is_some() && request.version() < Version::HTTP_2)
}

impl AllowedHosts {
    /// Guards a loopback listener against DNS rebinding, by refusing unknown host names. The error is the reply's text.
    pub(super) fn check<B>(&self, request: &Request<B>, listener: SocketAddr) -> Result<(), String> {
        if !listener.ip().to_canonical().is_loopback() || is_proxied(request) {
            return Ok(());
        }
        let headers = request
            .headers()
            .get_all(HOST)
            .iter()
            .map(|host| String::from_utf8_lossy(host.as_bytes()));
        let authority = request.uri().authority().map(|authority| authority.as_str().into());
        for host in headers.chain(authority) {
            let (name, port) = match host.rsplit_once(':') {
                Some((name, port)) => (name, port.parse().ok()),
                None => (&*host, Some(HTTP_PORT)),
            };

            // A rebinding page has to name this listener's port, so requests for other ports pass.
            if port == Some(listener.port()) && !self.admits(name) {
                return Err(format!(
                    "the Host {name:?} is refused on loopback, against DNS rebinding: use localhost, or \
                     put the name into `{}`\n",
                    self.key
                ));
            }
        }
        Ok(())
    }

    fn admits(&self, name: &str) -> bool {
        let normal = |name: &str| name.trim_end_matches('.').to_ascii_lowercase();
        let name = normal(name);
        let is_address = name.starts_with('[') || name.parse::<Ipv4Addr>().is_ok();
        // RFC 6761 reserves all of this domain for loopback.
        let is_localhost = name.rsplit('.').next() == Some("localhost");
        is_address || is_localhost || self.names.iter().any(|allowed| normal(allowed) == name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_name_with_own_port_is_refused() {
        let hosts = AllowedHosts {
            key: "key",
            names: vec!["Mirror.lan".into()],
        };
        for (listener, target, host, is_admitted) in [
            ("127.0.0.1:4001", "/", "page.example:4001", false),
            ("127.0.0.1:4001", "//page.example/", "page.example.:04001", false),
            ("127.0.0.1:4001", "/", "localhost.page.example:4001", false),
            ("127.0.0.1:4001", "/", "127.0.0.1.page.example:4001", false),
            ("127.0.0.1:4001", "/", "a{b}.mirror.lan:4001", false),
            ("[::1]:4001", "/", "page:4001", false),
            ("127.0.0.2:80", "/", "page.example", false),
            ("127.0.0.1:4001", "/", "LOCALHOST:4001", true),
            ("127.0.0.1:4001", "/", "mirror.localhost:4001", true),
            ("127.0.0.1:4001", "/", "192.0.2.1:4001", true),
            ("[::1]:4001", "/", "[::1]:4001", true),
            ("[::1]:80", "/", "[::1]", true),
            ("127.0.0.1:4001", "/", "mirror.LAN.:4001", true),
            ("127.0.0.1:4001", "/", "front.example", true),
            ("127.0.0.1:4001", "/", "front.example:8080", true),
            (
                "127.0.0.1:4001",
                "http://registry.example:4001/v2/",
                "registry.example:4001",
                true,
            ),
            ("0.0.0.0:4001", "/", "shoal.svc:4001", true),
        ] {
            let request = Request::get(target).header(HOST, host).body(()).unwrap();
            assert_eq!(
                hosts.check(&request, listener.parse().unwrap()).is_ok(),
                is_admitted,
                "{host} at {listener}"
            );
        }
    }
}

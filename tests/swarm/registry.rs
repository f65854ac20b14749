//! The simulated registry: uplink, latency and failure modes.

use crate::net::Link;

/// The registry's behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryMode {
    /// It serves all requests.
    Healthy,
    /// It responds to requests beyond this many per second with 429 and a Retry-After of one second.
    RateLimited(u64),
    /// It requires a token.
    RequiresToken,
    /// It pauses for some seconds in the first piece of each response that it begins, as when its storage hangs.
    Pausing,
    /// It cannot be reached.
    Down,
}

/// The registry.
#[derive(Debug)]
pub struct Registry {
    /// Its uplink.
    pub link: Link,
    /// Microseconds to the first byte.
    pub latency: u64,
    /// Its current behaviour.
    pub mode: RegistryMode,
    /// Requests for bytes.
    pub requests: u64,
    /// Requests answered with 429.
    pub refused: u64,
    second: (u64, u64),
}

impl Registry {
    /// Returns a healthy registry.
    pub fn new(rate: u64, latency: u64) -> Self {
        Self {
            link: Link::new(rate),
            latency,
            mode: RegistryMode::Healthy,
            requests: 0,
            refused: 0,
            second: (0, 0),
        }
    }

    /// Counts a request, and returns whether it exceeds the rate limit.
    pub fn is_rate_limited(&mut self, now: u64) -> bool {
        let RegistryMode::RateLimited(limit) = self.mode else {
            return false;
        };
        if self.second.0 != now / 1_000_000 {
            self.second = (now / 1_000_000, 0);
        }
        self.second.1 += 1;
        let refused = self.second.1 > limit;
        if refused {
            self.refused += 1;
        }
        refused
    }
}

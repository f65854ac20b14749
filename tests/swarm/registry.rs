//! The simulated registry: uplink, latency and failure modes.

use crate::net::Line;

/// The registry's behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mood {
    /// It serves all requests.
    Well,
    /// It responds to requests beyond this many per second with 429 and a Retry-After of one second.
    Sparing(u64),
    /// It requires a token.
    Strict,
    /// It cannot be reached.
    Down,
}

/// The registry.
#[derive(Debug)]
pub struct Registry {
    /// Its uplink.
    pub line: Line,
    /// Microseconds to the first byte.
    pub latency: u64,
    /// Its current behaviour.
    pub mood: Mood,
    /// Requests for bytes.
    pub requests: u64,
    /// Requests answered with 429.
    pub refused: u64,
    /// Requests rejected for arriving before their Retry-After.
    pub early: u64,
    second: (u64, u64),
    /// When throttled nodes may retry.
    pub open_at: u64,
}

impl Registry {
    /// Returns a healthy registry.
    pub fn new(rate: u64, latency: u64) -> Self {
        Self {
            line: Line::new(rate),
            latency,
            mood: Mood::Well,
            requests: 0,
            refused: 0,
            early: 0,
            second: (0, 0),
            open_at: 0,
        }
    }

    /// Counts a request, and returns whether it exceeds the rate limit.
    pub fn too_many(&mut self, now: u64) -> bool {
        let Mood::Sparing(most) = self.mood else { return false };
        if self.second.0 != now / 1_000_000 {
            self.second = (now / 1_000_000, 0);
        }
        self.second.1 += 1;
        let refused = self.second.1 > most;
        if refused {
            self.refused += 1;
        }
        refused
    }
}

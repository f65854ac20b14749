//! The rate limits of huggingface.co: fixed windows for the address and for each account, separately for the API and
//! for `/resolve/`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::server::{Request, Response};

/// The requests of each kind that one window allows.
#[derive(Debug, Clone, Copy)]
pub struct Quota {
    /// For all callers without a token.
    pub anonymous: u64,
    /// For each token.
    pub account: u64,
    /// The length of a window.
    pub window: Duration,
}

/// Counts requests, and refuses those beyond a quota.
#[derive(Debug, Default)]
pub struct RateLimit {
    /// All requests that count.
    pub counted: u64,
    /// Those that got 429.
    pub refused: u64,
    quota: Option<Quota>,
    /// The beginning of each window, and its requests.
    windows: HashMap<(String, &'static str), (Instant, u64)>,
}

impl RateLimit {
    /// Starts from zero.
    pub fn reset(&mut self, quota: Option<Quota>) {
        *self = Self {
            quota,
            ..Self::default()
        };
    }

    pub(super) fn refusal(&mut self, request: &Request) -> Option<Response> {
        let kind = match request.path() {
            // The hub's CDN answers these.
            path if path.starts_with("/api/resolve-cache/") => return None,
            path if path.starts_with("/api/") => "api",
            _ => "resolvers",
        };
        self.counted += 1;
        let Quota {
            anonymous,
            account,
            window,
        } = self.quota?;
        let token = request.header("authorization");
        self.windows.retain(|_, (begin, _)| begin.elapsed() < window);
        let (begin, used) = self
            .windows
            .entry((token.to_owned(), kind))
            .or_insert((Instant::now(), 0));
        *used += 1;
        (*used > if token.is_empty() { anonymous } else { account }).then(|| {
            self.refused += 1;
            let left = window.saturating_sub(begin.elapsed()).as_millis().div_ceil(1000);
            Response::new(429).header("RateLimit", format!("\"{kind}\";r=0;t={left}"))
        })
    }
}

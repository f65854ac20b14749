//! Response bodies with a stall timeout.

use std::time::Duration;

use bytes::Bytes;
use reqwest::Response;

use super::HttpError;
use super::error::root_cause;
use super::lanes::Lane;

/// For all of a token or an error message. Background tasks read them too, and a body that drips never stalls.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// A response body with a stall timeout.
#[derive(derive_more::Debug)]
#[debug("Body(host: {host:?})")]
pub struct Body {
    pub(super) host: String,
    pub(crate) stall: Duration,
    pub(super) response: Response,
    /// The pool that the response came through, if known.
    pub(super) lane: Option<Lane>,
    /// What [`Body::peek`] has read.
    pub(super) peeked: Vec<u8>,
}

impl Body {
    /// Multiplies the stall timeout.
    pub fn wait_longer(&mut self, factor: u32) {
        self.stall = self.stall.saturating_mul(factor);
    }

    /// Returns the next bytes, or `None` at the end. Cancel-safe. A body shorter than its declared length is
    /// [`HttpError::Broken`].
    pub async fn next(&mut self) -> Result<Option<Bytes>, HttpError> {
        if self.peeked.is_empty() {
            self.receive().await
        } else {
            Ok(Some(std::mem::take(&mut self.peeked).into()))
        }
    }

    /// Returns the rest of the body if that has at most `limit` bytes. [`Body::next`] still returns all of them.
    pub async fn peek(&mut self, limit: usize) -> Result<Option<&[u8]>, HttpError> {
        let end = tokio::time::Instant::now() + MESSAGE_TIMEOUT;
        while self.peeked.len() <= limit {
            let received = tokio::time::timeout_at(end, self.receive()).await;
            match received.map_err(|_| HttpError::Stalled {
                host: self.host.clone(),
                limit: MESSAGE_TIMEOUT,
            })?? {
                Some(bytes) => self.peeked.extend_from_slice(&bytes),
                None => return Ok(Some(&self.peeked)),
            }
        }
        Ok(None)
    }

    /// Returns what [`Body::peek`] has read.
    pub fn peeked(&self) -> &[u8] {
        &self.peeked
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, HttpError> {
        let wait = self.lane.as_ref().map(|lane| lane.wait(self.stall));
        let Ok(outcome) = tokio::time::timeout(self.stall, self.response.chunk()).await else {
            drop(wait);
            return Err(HttpError::Stalled {
                host: self.host.clone(),
                limit: self.stall,
            });
        };
        if let Some(wait) = wait {
            wait.complete();
        }
        outcome.map_err(|error| HttpError::Broken {
            host: self.host.clone(),
            reason: root_cause(&error),
        })
    }

    /// Like [`Body::beginning`], for a token or an error message. One that takes too long is empty and incomplete.
    pub(crate) async fn message(self, limit: usize) -> (Bytes, bool) {
        tokio::time::timeout(MESSAGE_TIMEOUT, self.beginning(limit))
            .await
            .unwrap_or((Bytes::new(), false))
    }

    /// Returns up to `limit` bytes, and whether the body is complete. An error ends the read early.
    pub async fn beginning(mut self, limit: usize) -> (Bytes, bool) {
        let mut held = Vec::new();
        while held.len() <= limit {
            match self.next().await {
                Ok(Some(piece)) => held.extend_from_slice(&piece),
                Ok(None) => break,
                Err(_) => return (held.into(), false),
            }
        }
        let whole = held.len() <= limit;
        held.truncate(limit);
        (held.into(), whole)
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn dripping_message_is_given_up() {
        let pause = Duration::from_secs(7);
        let drips = stream::repeat("x").then(move |text| async move {
            tokio::time::sleep(pause).await;
            std::io::Result::Ok(text)
        });
        let response = http::Response::new(reqwest::Body::wrap_stream(drips)).into();
        let mut body = Body {
            host: String::new(),
            stall: 2 * pause,
            response,
            lane: None,
            peeked: Vec::new(),
        };
        assert!(matches!(
            body.peek(100).await,
            Err(HttpError::Stalled {
                limit: MESSAGE_TIMEOUT,
                ..
            })
        ));
        assert_eq!(body.message(100).await, (Bytes::new(), false));
    }
}

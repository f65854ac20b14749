//! Retries of transient registry errors.

use std::time::Duration;

use anyhow::Context as _;

use super::place::PlaceError;

/// Attempts per transfer.
pub(super) const TRIES: u32 = 5;

/// Returns the delay before retry number `attempt` (from 1). The registry's `Retry-After` takes precedence.
pub(super) fn pause(attempt: u32, asked: Option<Duration>) -> Duration {
    asked.unwrap_or(Duration::from_millis(500 << attempt.min(5))).min(Duration::from_secs(60))
}

/// Runs `ask`, and retries transient errors.
pub(super) async fn persist<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T, PlaceError>) -> anyhow::Result<T> {
    let mut attempt = 0;
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            Err(error) => {
                attempt += 1;
                if attempt >= TRIES || !error.is_transient() {
                    return Err(error).with_context(|| what.to_owned());
                }
                tracing::warn!(%error, attempt, "{what} failed; retrying");
                tokio::time::sleep(pause(attempt, error.retry_after())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_and_follow_retry_after_up_to_a_minute() {
        let pauses: Vec<u64> = (1..TRIES).map(|attempt| pause(attempt, None).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8]);
        assert_eq!([30, 3600].map(|seconds| pause(1, Some(Duration::from_secs(seconds))).as_secs()), [30, 60]);
    }
}
